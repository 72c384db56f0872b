//! Keeps certificates that have expired or are not valid yet from replacing those in use.

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The certificates of a `tls` block.
pub(super) struct Files<'a> {
    /// Each `cert_file`, with the certificates in it.
    pub(super) chains: Vec<(&'a str, Vec<CertificateDer<'static>>)>,
    pub(super) ca_file: &'a str,
    pub(super) authorities: &'a [CertificateDer<'static>],
}

/// A certificate outside its validity period.
#[derive(Debug, thiserror::Error)]
#[error("{path}: certificate {number} {problem}")]
pub struct Outdated {
    path: String,
    /// Its position in the file, from 1.
    number: usize,
    problem: &'static str,
}

/// Why `certificate` is not valid at `now_s`, if so.
fn problem(certificate: &CertificateDer<'_>, now_s: i64) -> Option<&'static str> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let validity = certificate.validity();
    if now_s > validity.not_after.timestamp() {
        return Some("has expired");
    }
    (now_s < validity.not_before.timestamp()).then_some("is not valid yet")
}

fn subject(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(certificate.subject().as_raw().to_vec())
}

/// Refuses the first of `certificates` that is not valid at `now_s` and `matters`.
fn check_file(
    path: &str,
    certificates: &[CertificateDer<'static>],
    now_s: i64,
    matters: impl Fn(&CertificateDer<'static>) -> bool,
) -> Result<(), Outdated> {
    for (number, certificate) in (1..).zip(certificates) {
        if let Some(problem) = problem(certificate, now_s).filter(|_| matters(certificate)) {
            let path = path.to_owned();
            return Err(Outdated {
                path,
                number,
                problem,
            });
        }
    }
    Ok(())
}

/// Checks that `new` is no worse than `current`. Chains and CA bundles often carry an expired certificate that nobody
/// needs, which must not block a renewal.
pub(super) fn check(new: &Files<'_>, current: &Files<'_>, now_s: i64) -> Result<(), Outdated> {
    let is_valid = |certificate: &CertificateDer<'static>| problem(certificate, now_s).is_none();
    for ((path, chain), (_, in_use)) in new.chains.iter().zip(&current.chains) {
        if in_use.first().is_some_and(is_valid) {
            check_file(path, chain, now_s, |certificate| !in_use.contains(certificate))?;
        }
    }
    let valid_subjects = |files: &Files<'_>| -> Vec<_> {
        let valid = files.authorities.iter().filter(|one| is_valid(one));
        valid.map(subject).collect()
    };
    let (before, after) = (valid_subjects(current), valid_subjects(new));
    check_file(new.ca_file, new.authorities, now_s, |authority| {
        let name = subject(authority);
        let is_lost = before.contains(&name) && !after.contains(&name);
        is_lost || (after.is_empty() && !before.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};

    use super::*;

    /// A day in 2030.
    const NOW_S: i64 = 1_900_000_000;

    /// A certificate that is valid for two years from the start of `year`.
    fn certificate(name: &str, year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.not_before, params.not_after) = (date_time_ymd(year, 1, 1), date_time_ymd(year + 2, 1, 1));
        params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .der()
            .clone()
    }

    /// The refusals of `new` as a chain and as a CA bundle.
    fn refusals(current: &[&CertificateDer<'static>], new: &[&CertificateDer<'static>]) -> [String; 2] {
        let [current, new] = [current, new].map(|all| all.iter().copied().cloned().collect::<Vec<_>>());
        let as_chain = |chain: &Vec<_>| Files {
            chains: vec![("own", chain.clone())],
            ca_file: "",
            authorities: &[],
        };
        let as_bundle = |authorities| Files {
            chains: Vec::new(),
            ca_file: "ca",
            authorities,
        };
        [
            check(&as_chain(&new), &as_chain(&current), NOW_S),
            check(&as_bundle(&new), &as_bundle(&current), NOW_S),
        ]
        .map(|result| result.err().map(|error| error.to_string()).unwrap_or_default())
    }

    #[test]
    fn only_certificates_that_are_worse_are_refused() {
        let [old, valid, renewed, early] = [2020, 2029, 2030, 2031].map(|year| certificate("a", year));
        let [other_old, other] = [2020, 2029].map(|year| certificate("b", year));
        let both = |text: &str| {
            [
                format!("own: certificate {text}"),
                format!("ca: certificate {text}"),
            ]
        };
        assert_eq!(refusals(&[&valid], &[&renewed]), ["", ""]);
        assert_eq!(refusals(&[&valid], &[&old]), both("1 has expired"));
        assert_eq!(refusals(&[&valid], &[&other_old]), both("1 has expired"));
        assert_eq!(refusals(&[&valid], &[&early]), both("1 is not valid yet"));
        assert_eq!(
            refusals(&[&valid, &other], &[&renewed, &other_old]),
            both("2 has expired")
        );
        assert_eq!(refusals(&[&valid, &other_old], &[&renewed, &other_old]), ["", ""]);
        assert_eq!(refusals(&[&old], &[&renewed, &other_old]), ["", ""]);
        assert_eq!(refusals(&[&valid], &[&valid, &early])[1], "");
    }
}
