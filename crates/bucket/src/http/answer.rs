//! What the responses of an S3 service mean.
//!
//! Of an error response only the status and S3's code are reported, since its text may repeat the credentials.

use bytes::Bytes;
use hyper::{Response, StatusCode};
use natterjack_tier::BucketError::{self, Refused, Unavailable};

use crate::is_valid_key;

/// The text of the first XML element `name`.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

/// The text of an element of an error response, if it is a plain name.
fn detail<'a>(response: &'a Response<Bytes>, name: &str) -> Option<&'a str> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    element(str::from_utf8(response.body()).ok()?, name)
        .filter(|text| text.len() <= 64 && text.bytes().all(is_plain))
}

/// The status and S3's code, such as `503 SlowDown`.
pub(super) fn summary(response: &Response<Bytes>) -> String {
    let status = response.status().as_u16();
    detail(response, "Code").map_or_else(|| status.to_string(), |code| format!("{status} {code}"))
}

/// Interprets an error response of the bucket `peer`.
pub(super) fn interpret(response: &Response<Bytes>, peer: &str, is_conditional: bool) -> BucketError {
    let (status, answer) = (response.status(), summary(response));
    let code = detail(response, "Code").unwrap_or_default();
    let refused = |cause: &str| Refused(format!("{peer} {cause} ({answer})"));
    match (status.as_u16(), code) {
        (404, "NoSuchKey") => BucketError::NotFound,
        (412 | 304, _) if is_conditional => BucketError::Conflict,
        (416, _) => refused("refuses the range"),
        (_, "NoSuchBucket") => refused("does not exist: create the bucket"),
        (301, _)
        | (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" | "InvalidRegion") => {
            let header = response.headers().get("x-amz-bucket-region");
            let region = header.and_then(|region| region.to_str().ok());
            match region.or_else(|| detail(response, "Region")) {
                Some(region) => refused(&format!("is in the region {region:.32}: set region")),
                None => refused("is in another region, or at another endpoint"),
            }
        }
        (_, "RequestTimeTooSkewed") => refused("says that this server's clock is wrong"),
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken") => {
            refused("does not accept the credentials")
        }
        (_, "InvalidObjectState") => refused(
            "has archived the object: restore it there, and let no lifecycle rule archive the tier's objects",
        ),
        (401 | 403, _) => refused("denies access: check the credentials and their permissions"),
        (501, _) if is_conditional => refused("does not support conditional writes"),
        _ if is_temporary(status, code) => Unavailable(format!("{peer} answers {answer}")),
        _ => refused("refuses the request"),
    }
}

/// A response without S3's code is probably from a proxy whose service is down.
fn is_temporary(status: StatusCode, code: &str) -> bool {
    matches!(status.as_u16(), 307 | 408 | 409 | 429 | 500..)
        || matches!(
            code,
            "" | "RequestTimeout" | "IncompleteBody" | "BadDigest" | "XAmzContentSHA256Mismatch"
        )
}

/// Whether a name in a listing, as the XML has it, may be a tier's. Services differ in what they escape.
fn may_be_own(name: &str) -> bool {
    let mut parts = name.split("&#");
    let first = parts.next().map(str::to_owned);
    let decode = |part: &str| {
        let (number, rest) = part.split_once(';')?;
        let (digits, radix) = number.strip_prefix('x').map_or((number, 10), |hex| (hex, 16));
        Some(format!(
            "{}{rest}",
            char::from(u8::from_str_radix(digits, radix).ok()?)
        ))
    };
    let decoded: Option<String> = std::iter::once(first).chain(parts.map(decode)).collect();
    decoded.is_some_and(|name| is_valid_key(&name))
}

/// Removes the elements `tag` from `xml` for which `is_kept` is false.
fn retain(mut xml: &str, tag: &str, is_kept: impl Fn(&str) -> bool) -> String {
    let (open, close, mut kept) = (format!("<{tag}>"), format!("</{tag}>"), String::new());
    while let Some((before, rest)) = xml.split_once(&open)
        && let Some((entry, after)) = rest.split_once(&close)
    {
        kept.push_str(before);
        if is_kept(entry) {
            kept.extend([open.as_str(), entry, close.as_str()]);
        }
        xml = after;
    }
    kept + xml
}

/// A page of a listing without the names that no tier writes, since `object_store` fails the whole page at one such as
/// `a//b`. Returns `None` for anything but a listing, such as a proxy's page, which it would take for an empty one.
pub(super) fn own_entries(page: &[u8]) -> Option<Bytes> {
    let page = String::from_utf8_lossy(page);
    page.contains("ListBucket").then(|| {
        let page = retain(&page, "Contents", |entry| {
            element(entry, "Key").is_none_or(may_be_own)
        });
        let is_own = |folder: &str| may_be_own(folder.strip_suffix('/').unwrap_or(folder));
        retain(&page, "CommonPrefixes", |entry| {
            element(entry, "Prefix").is_none_or(is_own)
        })
        .into()
    })
}
