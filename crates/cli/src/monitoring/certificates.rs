//! `account tls`: shows the connected server's certificate chain and checks its expiry.

use anyhow::{Context as _, bail};
use base64::Engine;
use natterjack_jsapi::{GoTime, Nanos};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

use crate::input::values::now;
use crate::session::Session;
use crate::view::output::log;
use crate::view::{human, outln};

/// Runs the command. Fails if a certificate has expired or expires soon.
pub(crate) async fn report(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let warn = args.duration("expire-warn")?.unwrap_or_default();
    let chain = session.client().await?.server_certificates();
    if chain.is_empty() {
        bail!("the connection does not use TLS");
    }
    if args.is_on("ocsp") {
        log("OCSP checks are not supported");
    }
    outln!(session, "# TLS certificates of the server: {}\n", chain.len())?;
    let mut problem = None;
    for (index, der) in chain.iter().enumerate() {
        let (_, certificate) =
            X509Certificate::from_der(der).context("the server's certificate cannot be parsed")?;
        let subject = certificate.subject();
        let end = GoTime(
            certificate
                .validity()
                .not_after
                .timestamp()
                .saturating_mul(1_000_000_000),
        );
        outln!(
            session,
            "# cert={} isCA={} Subject=\"{subject}\"",
            index + 1,
            certificate.is_ca()
        )?;
        let found = if end.0 <= now().0 {
            Some("is expired")
        } else if warn.0 > 0 && end.0 <= now().0.saturating_add(warn.0) {
            Some("expires soon")
        } else {
            None
        };
        if let Some(found) = found {
            outln!(session, "# The certificate {found}")?;
            problem
                .get_or_insert_with(|| format!("the certificate of {subject} {found}: {}", human::time(end)));
        }
        print(session, &certificate, end)?;
        if args.is_on("pem") {
            session.out.line(format_args!("{}", pem(der)))?;
        }
    }
    match problem {
        Some(problem) => bail!("{problem}"),
        None => Ok(()),
    }
}

fn print(session: &Session, certificate: &X509Certificate<'_>, end: GoTime) -> anyhow::Result<()> {
    let left = Nanos(end.0.saturating_sub(now().0).max(0));
    outln!(
        session,
        "#   Expiration: {} ({})",
        human::time(end),
        human::duration(left)
    )?;
    let names = certificate.subject_alternative_name()?;
    let names = names.map(|names| names.value.general_names.as_slice());
    let mut list = Vec::new();
    for name in names.unwrap_or_default() {
        match name {
            GeneralName::DNSName(name) | GeneralName::RFC822Name(name) | GeneralName::URI(name) => {
                list.push((*name).to_owned());
            }
            GeneralName::IPAddress(bytes) => list.push(address(bytes)),
            _ => {}
        }
    }
    if !list.is_empty() {
        outln!(session, "#   SAN: {}", list.join(", "))?;
    }
    outln!(session, "#   Serial: {}", certificate.raw_serial_as_string())?;
    Ok(())
}

fn address(bytes: &[u8]) -> String {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return std::net::Ipv4Addr::from(four).to_string();
    }
    <[u8; 16]>::try_from(bytes).map_or_else(
        |_| format!("{bytes:?}"),
        |all| std::net::Ipv6Addr::from(all).to_string(),
    )
}

fn pem(der: &[u8]) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let lines: Vec<&str> = (0..text.len())
        .step_by(64)
        .filter_map(|from| text.get(from..(from + 64).min(text.len())))
        .collect();
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----",
        lines.join("\n")
    )
}
