//! A certificate authority for tests.

use crate::Outcome;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256, SanType,
};
use sha2::{Digest as _, Sha256};
use std::path::Path;

/// An authority that issues certificates into a folder.
#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    /// Creates a root authority.
    ///
    /// # Errors
    /// Key generation fails.
    pub fn new(name: &str) -> Outcome<Self> {
        Self::below(None, name)
    }

    /// An intermediate authority of `parent`, or a root without one.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn below(parent: Option<&Self>, name: &str) -> Outcome<Self> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let pem = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer)?.pem(),
            None => params.self_signed(&key)?.pem(),
        };
        let issuer = Issuer::new(params, key);
        Ok(Self { issuer, pem })
    }

    /// Writes its own certificate to `ca.pem` in `folder`, and one for a server on this machine to `server.pem` and
    /// `server.key`.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn equip(&self, folder: &Path) -> Outcome {
        std::fs::write(folder.join("ca.pem"), &self.pem)?;
        self.issue(folder, "server", &["localhost", "127.0.0.1"])
    }

    /// Its own certificate.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// The key that it signs with.
    ///
    /// # Errors
    /// Never.
    pub fn key(&self) -> Outcome<KeyPair> {
        Ok(KeyPair::from_pem(&self.issuer.key().serialize_pem())?)
    }

    /// The serial number of the certificate called `name`: eight bytes.
    #[must_use]
    pub fn number(name: &str) -> Vec<u8> {
        let mut number = Sha256::digest(name)[..8].to_vec();
        // Keep the DER integer positive and without a leading zero.
        number[0] = number[0] & 0x3f | 0x40;
        number
    }

    /// Writes a certificate to `NAME.pem` and its key to `NAME.key`; names with an `@` are e-mail addresses.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn issue(&self, folder: &Path, name: &str, names: &[&str]) -> Outcome {
        self.issue_with(folder, name, names, Vec::new())
    }

    /// Issues a certificate for a local server or client, with the OCSP responder at `url`. With `must_staple`, a server must
    /// staple its status.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub fn issue_revocable(&self, folder: &Path, name: &str, url: &str, must_staple: bool) -> Outcome {
        let short = |tag: u8, content: &[u8]| {
            let length = u8::try_from(content.len()).unwrap_or(0);
            [&[tag, length], content].concat()
        };
        const RESPONDER: &[u8] = &[6, 8, 0x2b, 6, 1, 5, 5, 7, 0x30, 1];
        let access = short(0x30, &[RESPONDER, &short(0x86, url.as_bytes())].concat());
        let mut extensions = vec![CustomExtension::from_oid_content(
            &[1, 3, 6, 1, 5, 5, 7, 1, 1],
            short(0x30, &access),
        )];
        if must_staple {
            let feature = vec![0x30, 3, 2, 1, 5];
            extensions.push(CustomExtension::from_oid_content(
                &[1, 3, 6, 1, 5, 5, 7, 1, 24],
                feature,
            ));
        }
        self.issue_with(folder, name, &["localhost", "127.0.0.1"], extensions)
    }

    fn issue_with(
        &self,
        folder: &Path,
        name: &str,
        names: &[&str],
        extensions: Vec<CustomExtension>,
    ) -> Outcome {
        let (emails, hosts): (Vec<&str>, Vec<&str>) =
            names.iter().copied().partition(|name| name.contains('@'));
        let mut params =
            CertificateParams::new(hosts.into_iter().map(|host| host.to_owned()).collect::<Vec<_>>())?;
        for email in emails {
            let email = SanType::Rfc822Name(email.try_into()?);
            params.subject_alt_names.push(email);
        }
        params.distinguished_name.push(DnType::CommonName, name);
        if !extensions.is_empty() {
            params.serial_number = Some(Self::number(name).into());
            params.custom_extensions = extensions;
        }
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        std::fs::write(folder.join(format!("{name}.pem")), certificate.pem())?;
        std::fs::write(folder.join(format!("{name}.key")), key.serialize_pem())?;
        Ok(())
    }
}
