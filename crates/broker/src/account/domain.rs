//! Subject mappings for JetStream domains: from `$JS.<domain>.API` to the usual API, and the reverse for accounts whose
//! JetStream is in another domain.

use natterjack_subject::transform::Mapping;

/// Suffixes of `$JS.<domain>.API.`, and the subjects that they map to.
const MAPPED: [(&str, &str); 10] = [
    ("INFO", "$JS.API.INFO"),
    ("STREAM.>", "$JS.API.STREAM.>"),
    ("CONSUMER.>", "$JS.API.CONSUMER.>"),
    ("DIRECT.>", "$JS.API.DIRECT.>"),
    ("META.>", "$JS.API.META.>"),
    ("SERVER.>", "$JS.API.SERVER.>"),
    ("ACCOUNT.>", "$JS.API.ACCOUNT.>"),
    ("TIER.>", "$JS.API.TIER.>"),
    ("$KV.>", "$KV.>"),
    ("$OBJ.>", "$OBJ.>"),
];

/// Returns an account's mappings: the configured ones, those from the server's `domain` to the plain API, and those
/// from the plain API to `account_domain`, where the account's JetStream runs.
pub(crate) fn mappings(
    configured: &[Mapping],
    domain: &str,
    account_domain: Option<&String>,
) -> Vec<Mapping> {
    let mut all = configured.to_vec();
    let mut add = |source: String, destination: String| {
        all.extend(Mapping::new(&source, &[(destination, 100, String::new())]));
    };
    for (suffix, destination) in MAPPED.iter().filter(|_| !domain.is_empty()) {
        add(format!("$JS.{domain}.API.{suffix}"), (*destination).to_owned());
    }
    // A domain name with wildcards is accepted, but maps nothing.
    if let Some(account_domain) = account_domain.filter(|name| !name.is_empty()) {
        for (suffix, source) in MAPPED {
            add(source.to_owned(), format!("$JS.{account_domain}.API.{suffix}"));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subject_of_the_domain_is_mapped() {
        assert!(mappings(&[], "", None).is_empty());
        let all = mappings(&[], "D", Some(&String::new()));
        assert_eq!(all.len(), MAPPED.len());
        let found = |subject: &[u8]| all.iter().any(|m| m.matches(subject));
        assert!(found(b"$JS.D.API.INFO") && found(b"$JS.D.API.CONSUMER.MSG.NEXT.S.c"));
        assert!(!found(b"$JS.E.API.INFO") && !found(b"$JS.API.INFO"));
    }

    #[test]
    fn requests_map_to_the_accounts_domain() {
        let all = mappings(&[], "", Some(&"hub".into()));
        assert_eq!(all.len(), MAPPED.len());
        let found = |subject: &[u8]| all.iter().any(|m| m.matches(subject));
        assert!(found(b"$JS.API.INFO") && found(b"$KV.bucket.key"));
        assert!(!found(b"$JS.hub.API.INFO") && !found(b"$JS.API.FOO"));
        assert!(mappings(&[], "", Some(&"*".into())).is_empty());
    }
}
