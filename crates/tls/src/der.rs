//! Small helpers around x509-parser.

use rustls::CertificateError;
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// An element of a DER sequence.
pub(crate) struct Element<'a> {
    /// The content, without tag and length.
    pub(crate) data: &'a [u8],
    /// The full encoding, with tag and length.
    pub(crate) encoded: &'a [u8],
}

/// Splits the sequence `der` into its elements.
pub(crate) fn elements(der: &[u8]) -> Result<Vec<Element<'_>>, CertificateError> {
    let mut rest = Any::from_der(der).map_err(malformed)?.1.data;
    let mut all = Vec::new();
    while !rest.is_empty() {
        let (after, any) = Any::from_der(rest).map_err(malformed)?;
        let encoded = &rest[..rest.len() - after.len()];
        all.push(Element {
            data: any.data,
            encoded,
        });
        rest = after;
    }
    Ok(all)
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    let (rest, certificate) = X509Certificate::from_der(der).map_err(malformed)?;
    require(rest.is_empty(), CertificateError::BadEncoding)?;
    Ok(certificate)
}

/// Decodes the value of a subject attribute from its ASN.1 tag and content. Returns `None` if it is not a valid string.
#[must_use]
pub fn attribute_text(tag: u32, content: &[u8]) -> Option<String> {
    match Tag(tag) {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::NumericString => {
            String::from_utf8(content.to_vec()).ok()
        }
        // Read as Latin-1, like Go and OpenSSL do.
        Tag::T61String => Some(content.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let character = |pair: &[u8]| char::from_u32(u16::from_be_bytes(pair.try_into().ok()?).into());
            content.chunks(2).map(character).collect()
        }
        _ => None,
    }
}

pub(crate) fn require(holds: bool, otherwise: impl Into<CertificateError>) -> Result<(), CertificateError> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

pub(crate) fn malformed<E>(_: E) -> CertificateError {
    CertificateError::BadEncoding
}
