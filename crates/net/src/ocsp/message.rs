//! Encodes OCSP requests, and parses and verifies responses (RFC 6960). Does no I/O and reads no clock.

use sha1::Sha1;
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use x509_parser::asn1_rs::{Any, BitString, Class};
use x509_parser::prelude::{ASN1Time, AlgorithmIdentifier, FromDer as _, X509Certificate};
use x509_parser::verify::verify_signature;

use super::certificate::{has_issued, has_signed};

const INTEGER: u32 = 2;
const OCTETS: u32 = 4;
const OBJECT: u32 = 6;
const ENUMERATED: u32 = 10;
const SEQUENCE: u32 = 16;
/// The algorithm identifier of SHA-1. It only identifies certificates to responders; security does not depend on it.
const SHA1: &[u8] = &[0x30, 0x09, 0x06, 0x05, 0x2b, 0x0e, 0x03, 0x02, 0x1a, 0x05, 0x00];
/// The OID of the basic response, the only defined response type.
const BASIC: &[u8] = &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x30, 0x01, 0x01];
pub const SIGNER_EXPIRED: &str = "ocsp: the responder's certificate has expired";
const MALFORMED: &str = "ocsp: malformed response";

/// The status of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// Not revoked.
    Good,
    /// Revoked by its issuer.
    Revoked,
    /// Unknown to the responder.
    Unknown,
}

impl Status {
    /// The name in log lines and in the cache file.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Revoked => "revoked",
            Self::Unknown => "unknown",
        }
    }
}

/// A response with a valid signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Response {
    pub status: Status,
    /// `thisUpdate`, seconds since 1970.
    pub this_update_s: i64,
    /// `nextUpdate`, if the responder sets it.
    pub next_update_s: Option<i64>,
    /// When the certificate of the delegated signer expires, if there is one.
    pub signer_expires_s: Option<i64>,
}

impl Response {
    /// Whether the response is valid at `now_s`, allowing a clock skew of `skew_s`. Without `nextUpdate`, it is valid
    /// for `ttl_s`.
    pub fn is_current(&self, now_s: i64, skew_s: i64, ttl_s: i64) -> bool {
        let end_s = self
            .next_update_s
            .unwrap_or_else(|| self.this_update_s.saturating_add(ttl_s));
        self.this_update_s <= now_s.saturating_add(skew_s)
            && end_s >= now_s.saturating_sub(skew_s)
            && !self.is_signer_expired(now_s)
    }

    /// Whether the signer's certificate has expired. The response's own times prove nothing, since the signer chooses
    /// them.
    pub fn is_signer_expired(&self, now_s: i64) -> bool {
        self.signer_expires_s.is_some_and(|end_s| end_s < now_s)
    }
}

/// A DER value.
struct Value<'a> {
    class: Class,
    tag: u32,
    content: &'a [u8],
    /// The content with its tag and length.
    encoded: &'a [u8],
}

/// Takes the next value from `rest`.
fn next<'a>(rest: &mut &'a [u8]) -> Option<Value<'a>> {
    let all = *rest;
    let (left, any) = Any::from_der(all).ok()?;
    *rest = left;
    Some(Value {
        class: any.class(),
        tag: any.tag().0,
        content: any.data,
        encoded: all.get(..all.len().checked_sub(left.len())?)?,
    })
}

/// Takes the content of the next value from `rest`, if it has this tag.
fn take<'a>(rest: &mut &'a [u8], class: Class, tag: u32) -> Option<&'a [u8]> {
    next(rest)
        .filter(|value| (value.class, value.tag) == (class, tag))
        .map(|value| value.content)
}

/// Prefixes `content` with its tag and length.
fn encode_der(tag: u32, content: &[u8]) -> Vec<u8> {
    let tag = u8::try_from(tag).unwrap_or(0);
    let length = content.len().to_be_bytes();
    let digits = &length[length.iter().take_while(|byte| **byte == 0).count()..];
    let mut all = vec![if u32::from(tag) == SEQUENCE {
        tag | 0x20
    } else {
        tag
    }];
    match content.len() {
        0..0x80 => all.push(length[length.len() - 1]),
        _ => {
            all.push(0x80 | u8::try_from(digits.len()).unwrap_or(0));
            all.extend_from_slice(digits);
        }
    }
    all.extend_from_slice(content);
    all
}

/// Hashes `bytes` with the algorithm whose object identifier is `oid`.
fn hash(oid: &[u8], bytes: &[u8]) -> Option<Vec<u8>> {
    Some(match oid {
        [0x2b, 0x0e, 3, 2, 0x1a] => Sha1::digest(bytes).to_vec(),
        [0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 1] => Sha256::digest(bytes).to_vec(),
        [0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 2] => Sha384::digest(bytes).to_vec(),
        [0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 3] => Sha512::digest(bytes).to_vec(),
        _ => return None,
    })
}

/// The content of the `CertID` that identifies `certificate` by issuer and serial number, hashed with the encoded
/// `algorithm`.
fn cert_id(
    algorithm: &[u8],
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
) -> Option<Vec<u8>> {
    let oid = take(&mut sequence(&mut &*algorithm).ok()?, Class::Universal, OBJECT)?;
    let name = encode_der(OCTETS, &hash(oid, issuer.subject().as_raw())?);
    let key = encode_der(OCTETS, &hash(oid, &issuer.public_key().subject_public_key.data)?);
    Some(
        [
            algorithm,
            &name,
            &key,
            &encode_der(INTEGER, certificate.raw_serial()),
        ]
        .concat(),
    )
}

/// Encodes the request for `certificate`, which `issuer` has issued.
pub fn request(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> Vec<u8> {
    let mut request = cert_id(SHA1, certificate, issuer).unwrap_or_default();
    // `CertID`, `Request`, `requestList`, `TBSRequest` and `OCSPRequest`.
    for _ in 0..5 {
        request = encode_der(SEQUENCE, &request);
    }
    request
}

/// The certificate embedded in a response, if `issuer` has issued it for OCSP signing.
fn delegated_signer<'a>(
    mut certificates: &'a [u8],
    issuer: &X509Certificate<'_>,
) -> Option<X509Certificate<'a>> {
    let mut list = take(&mut certificates, Class::Universal, SEQUENCE)?;
    let (_, delegate) = X509Certificate::from_der(next(&mut list)?.encoded).ok()?;
    let usage = delegate.extended_key_usage().ok().flatten()?;
    let is_allowed = usage.value.ocsp_signing && has_issued(issuer, &delegate);
    is_allowed.then_some(delegate)
}

fn time(rest: &mut &[u8]) -> Option<i64> {
    let (_, time) = ASN1Time::from_der(next(rest)?.encoded).ok()?;
    Some(time.timestamp())
}

/// Parses a `SingleResponse`, if it is for `certificate`.
fn parse_single_response(
    mut entry: &[u8],
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
) -> Option<Response> {
    let found = take(&mut entry, Class::Universal, SEQUENCE)?;
    // The responder may use a different hash algorithm than the request.
    let algorithm = next(&mut &*found)?.encoded;
    if found != cert_id(algorithm, certificate, issuer)? {
        return None;
    }
    let status = next(&mut entry)?;
    let status = match (status.class, status.tag) {
        (Class::ContextSpecific, 0) => Status::Good,
        (Class::ContextSpecific, 1) => Status::Revoked,
        _ => Status::Unknown,
    };
    let this_update_s = time(&mut entry)?;
    let next_update_s = match next(&mut entry) {
        Some(mut end) if (end.class, end.tag) == (Class::ContextSpecific, 0) => Some(time(&mut end.content)?),
        _ => None,
    };
    Some(Response {
        status,
        this_update_s,
        next_update_s,
        signer_expires_s: None,
    })
}

fn sequence<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], &'static str> {
    take(rest, Class::Universal, SEQUENCE).ok_or(MALFORMED)
}

/// A `BasicOCSPResponse`, whose signature is not verified yet.
struct BasicResponse<'a> {
    /// The whole basic response, which contains the other fields.
    encoded: &'a [u8],
    data: Value<'a>,
    algorithm: AlgorithmIdentifier<'a>,
    signature: BitString<'a>,
    /// Embedded certificates.
    certificates: Option<&'a [u8]>,
}

fn parse_basic_response(mut response: &[u8]) -> Result<BasicResponse<'_>, &'static str> {
    let mut rest = sequence(&mut response)?;
    match take(&mut rest, Class::Universal, ENUMERATED).ok_or(MALFORMED)? {
        [0] => {}
        [1] => return Err("ocsp: error from server: malformed"),
        [2] => return Err("ocsp: error from server: internal error"),
        [3] => return Err("ocsp: error from server: try later"),
        [5] => return Err("ocsp: error from server: signature required"),
        [6] => return Err("ocsp: error from server: unauthorized"),
        _ => return Err("ocsp: error from server: unrecognized OCSP status"),
    }
    let mut bytes = take(&mut rest, Class::ContextSpecific, 0).ok_or(MALFORMED)?;
    let mut bytes = sequence(&mut bytes)?;
    if take(&mut bytes, Class::Universal, OBJECT) != Some(BASIC) {
        return Err("ocsp: bad OCSP response type");
    }
    let encoded = take(&mut bytes, Class::Universal, OCTETS).ok_or(MALFORMED)?;
    let mut basic = sequence(&mut &*encoded)?;
    let data = next(&mut basic).ok_or(MALFORMED)?;
    let algorithm = next(&mut basic).ok_or(MALFORMED)?;
    let signature = next(&mut basic).ok_or(MALFORMED)?;
    let (_, algorithm) = AlgorithmIdentifier::from_der(algorithm.encoded).map_err(|_| MALFORMED)?;
    let (_, signature) = BitString::from_der(signature.encoded).map_err(|_| MALFORMED)?;
    Ok(BasicResponse {
        encoded,
        data,
        algorithm,
        signature,
        certificates: take(&mut basic, Class::ContextSpecific, 0),
    })
}

/// Parses the status of `certificate` from `response`, and verifies that `issuer` or its delegate signed it.
///
/// # Errors
/// The response is invalid; the text matches nats-server's log.
pub fn parse_response(
    response: &[u8],
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
) -> Result<Response, &'static str> {
    let signed = parse_basic_response(response)?;
    let delegate = signed
        .certificates
        .and_then(|list| delegated_signer(list, issuer));
    let signer = delegate.as_ref().unwrap_or(issuer);
    if !has_signed(signer, signed.encoded) {
        // x509-parser adds RSA with SHA-1.
        verify_signature(
            signer.public_key(),
            &signed.algorithm,
            &signed.signature,
            signed.data.encoded,
        )
        .map_err(|_| "ocsp: bad OCSP signature")?;
    }
    let mut data = signed.data.content;
    // A version may come first; then the responder's name and the time.
    let first = next(&mut data).ok_or(MALFORMED)?;
    if (first.class, first.tag) == (Class::ContextSpecific, 0) {
        next(&mut data).ok_or(MALFORMED)?;
    }
    time(&mut data).ok_or(MALFORMED)?;
    let mut entries = take(&mut data, Class::Universal, SEQUENCE).ok_or(MALFORMED)?;
    while !entries.is_empty() {
        let entry = take(&mut entries, Class::Universal, SEQUENCE).ok_or(MALFORMED)?;
        let Some(parsed) = parse_single_response(entry, certificate, issuer) else {
            continue;
        };
        let Some(validity) = delegate.as_ref().map(|delegate| delegate.validity()) else {
            return Ok(parsed);
        };
        let end_s = validity.not_after.timestamp();
        if !(validity.not_before.timestamp()..=end_s).contains(&parsed.this_update_s) {
            return Err(SIGNER_EXPIRED);
        }
        return Ok(Response {
            signer_expires_s: Some(end_s),
            ..parsed
        });
    }
    Err("ocsp: no response matching the supplied certificate")
}

/// Longer responses are rejected.
pub const RESPONSE_BYTES_MAX: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    /// Certificates and responses generated with OpenSSL.
    macro_rules! sample {
        ($name:literal) => {
            include_bytes!(concat!("samples/", $name, ".der"))
        };
    }

    fn read(der: &[u8]) -> X509Certificate<'_> {
        X509Certificate::from_der(der).unwrap().1
    }

    const GOOD: &[u8] = sample!("good");
    /// When the samples were made.
    const CREATED_S: i64 = 1_798_000_000;

    #[test]
    fn openssl_responses_are_parsed() {
        let (issuer, client) = (read(sample!("ca")), read(sample!("client")));
        let (revoked, unknown) = (read(sample!("revoked-client")), read(sample!("unknown-client")));
        let good = parse_response(GOOD, &client, &issuer).unwrap();
        assert_eq!(good.status, Status::Good);
        assert_eq!(good.next_update_s, Some(good.this_update_s + 86_400));
        assert!(good.this_update_s.abs_diff(CREATED_S) < 86_400 * 30, "{good:?}");
        assert_eq!(
            parse_response(sample!("delegated"), &client, &issuer)
                .unwrap()
                .status,
            Status::Good
        );
        let status = |response, certificate| parse_response(response, certificate, &issuer).unwrap().status;
        assert_eq!(status(sample!("revoked"), &revoked), Status::Revoked);
        assert_eq!(status(sample!("unknown"), &unknown), Status::Unknown);
    }

    #[test]
    fn responses_may_use_p521_sha512_and_another_cert_id_hash() {
        let (issuer, client) = (read(sample!("p521-ca")), read(sample!("p521-client")));
        let response = sample!("p521-good");
        assert_eq!(
            parse_response(response, &client, &issuer).unwrap().status,
            Status::Good
        );
        assert!(parse_response(response, &issuer, &issuer).is_err());
        assert!(parse_response(response, &client, &read(sample!("ca"))).is_err());
    }

    #[test]
    fn a_response_expires_with_its_delegated_signer() {
        let (issuer, client) = (read(sample!("ca")), read(sample!("client")));
        assert_eq!(
            parse_response(GOOD, &client, &issuer).unwrap().signer_expires_s,
            None
        );
        // The delegate backdates its response into its own validity period, and makes it valid forever.
        let backdated = Response {
            next_update_s: Some(i64::MAX),
            ..parse_response(sample!("delegated"), &client, &issuer).unwrap()
        };
        let end_s = backdated.signer_expires_s.unwrap();
        assert!(backdated.is_current(end_s, 30, 0));
        assert!(!backdated.is_current(end_s + 1, 30, 0));
    }

    #[test]
    fn unrelated_responses_are_rejected() {
        let (issuer, client) = (read(sample!("ca")), read(sample!("client")));
        let revoked = read(sample!("revoked-client"));
        let other = parse_response(GOOD, &revoked, &issuer);
        assert_eq!(other, Err("ocsp: no response matching the supplied certificate"));
        // Signed by a certificate that is not authorized for OCSP signing.
        let foreign = parse_response(sample!("foreign"), &client, &issuer);
        assert_eq!(foreign, Err("ocsp: bad OCSP signature"));
        let refused = parse_response(&[0x30, 3, 0x0a, 1, 6], &client, &issuer);
        assert_eq!(refused, Err("ocsp: error from server: unauthorized"));
    }

    #[test]
    fn the_request_matches_openssl() {
        let (issuer, client) = (read(sample!("ca")), read(sample!("client")));
        assert_eq!(request(&client, &issuer), sample!("request"));
    }

    #[test]
    fn tampering_never_changes_the_result() {
        let (issuer, client) = (read(sample!("ca")), read(sample!("client")));
        for at in 0..GOOD.len() {
            assert!(parse_response(&GOOD[..at], &client, &issuer).is_err(), "{at}");
            for bit in [0, 7] {
                let mut changed = GOOD.to_vec();
                changed[at] ^= 1 << bit;
                // The signature does not cover embedded certificates, so a change there may be accepted, but must not
                // alter the result.
                if let Ok(read) = parse_response(&changed, &client, &issuer) {
                    assert_eq!(Ok(read), parse_response(GOOD, &client, &issuer), "{at}");
                }
            }
        }
    }

    #[test]
    fn responses_are_valid_within_their_window() {
        let parsed = |next_update_s| Response {
            status: Status::Good,
            this_update_s: 100,
            next_update_s,
            signer_expires_s: None,
        };
        let is_valid = |next_update_s, now_s| parsed(next_update_s).is_current(now_s, 5, 50);
        assert!(is_valid(Some(200), 95) && is_valid(Some(200), 205) && is_valid(None, 155));
        assert!(!is_valid(Some(200), 94) && !is_valid(Some(200), 206) && !is_valid(None, 156));
    }
}
