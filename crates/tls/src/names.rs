//! Name constraints of trusted certificates on e-mail addresses and URIs. rustls-webpki refuses all such names under
//! a constraint, so these constraints are taken from its anchors and checked here. Leaves other kinds of names to webpki.

use std::net::IpAddr;

use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};

const EMAIL_TAG: u8 = 0x81;
const URI_TAG: u8 = 0x86;

/// The content of a name constraints extension without those on e-mail addresses and URIs; `None` if it is malformed.
pub(crate) fn without_emails_and_uris(mut constraints: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    // The permitted subtrees, then the excluded ones.
    while let Some(&tag) = constraints.first() {
        let (rest, list) = Any::from_der(constraints).ok()?;
        constraints = rest;
        let (mut subtrees, mut kept) = (list.data, Vec::new());
        while !subtrees.is_empty() {
            let (rest, subtree) = Any::from_der(subtrees).ok()?;
            if !matches!(subtree.data.first(), Some(&(EMAIL_TAG | URI_TAG))) {
                kept.extend_from_slice(subtrees.get(..subtrees.len() - rest.len())?);
            }
            subtrees = rest;
        }
        match u16::try_from(kept.len()).ok()?.to_be_bytes() {
            [0, 0] => {}
            [0, low @ ..0x80] => out.extend([tag, low]),
            [0, low] => out.extend([tag, 0x81, low]),
            [high, low] => out.extend([tag, 0x82, high, low]),
        }
        out.extend(kept);
    }
    Some(out)
}

/// Whether `constraints` allow `name`. True for other names than e-mail addresses and URIs.
pub(crate) fn allows(constraints: &NameConstraints<'_>, name: &GeneralName<'_>) -> bool {
    let verdicts = |subtrees: &Option<Vec<GeneralSubtree<'_>>>| -> Vec<Option<bool>> {
        let of_same_kind = subtrees
            .iter()
            .flatten()
            .filter_map(|subtree| match (name, &subtree.base) {
                (GeneralName::RFC822Name(email), GeneralName::RFC822Name(base)) => {
                    Some(email_matches(email, base))
                }
                (GeneralName::URI(uri), GeneralName::URI(base)) => {
                    Some(host(uri).map(|host| is_within(host, base)))
                }
                _ => None,
            });
        of_same_kind.collect()
    };
    // A name that cannot be compared passes neither list.
    let permitted = verdicts(&constraints.permitted_subtrees);
    let excluded = verdicts(&constraints.excluded_subtrees);
    (permitted.is_empty() || permitted.contains(&Some(true)))
        && excluded.iter().all(|one| *one == Some(false))
}

/// Whether `email` is the mailbox `base` or in the domain `base`; `None` for quoted and malformed addresses.
fn email_matches(email: &str, base: &str) -> Option<bool> {
    let (local, domain) = email.split_once('@')?;
    let is_plain = !local.is_empty() && !local.contains(['"', '\\']) && is_domain(domain);
    is_plain.then(|| match base.split_once('@') {
        Some((base_local, base_domain)) => local == base_local && domain.eq_ignore_ascii_case(base_domain),
        None => is_within(domain, base),
    })
}

/// The host of `uri`, if it is a domain name.
fn host(uri: &str) -> Option<&str> {
    let authority = uri
        .split_once(':')?
        .1
        .strip_prefix("//")?
        .split(['/', '?', '#'])
        .next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;
    (is_domain(host) && host.parse::<IpAddr>().is_err()).then_some(host)
}

fn is_domain(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split('.')
        .all(|label| !label.is_empty() && label.bytes().all(is_allowed))
}

/// Whether `domain` is `base` or below it. A `base` that begins with a dot stands only for the domains below it.
fn is_within(domain: &str, base: &str) -> bool {
    let (domain, base) = (domain.to_ascii_lowercase(), base.to_ascii_lowercase());
    domain.strip_suffix(&base).is_some_and(|rest| {
        base.is_empty() || base.starts_with('.') || rest.is_empty() || rest.ends_with('.')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_compared_by_whole_labels() {
        let (email, uri) = (GeneralName::RFC822Name, GeneralName::URI);
        for (base, name, is_match) in [
            (email("a.example"), email("x@A.example"), Some(true)),
            (email("a.example"), email("x@b.a.example"), Some(true)),
            (email("a.example"), email("x@ba.example"), Some(false)),
            (email(".a.example"), email("x@a.example"), Some(false)),
            (email("x@a.example"), email("x@a.example"), Some(true)),
            (email("x@a.example"), email("y@a.example"), Some(false)),
            (email("x@a.example"), email("\"x\"@a.example"), None),
            (email("a.example"), email("x@b.example@a.example"), None),
            (uri("a.example"), uri("spiffe://u@a.example:1/x"), Some(true)),
            (
                uri("a.example"),
                uri("spiffe://b.example/@a.example"),
                Some(false),
            ),
            (uri("a.example"), uri("spiffe://a.example@b.example"), Some(false)),
            (uri("a.example"), uri("urn:x://a.example"), None),
            (uri("a.example"), uri("spiffe://127.0.0.1"), None),
        ] {
            let subtrees = Some(vec![GeneralSubtree { base }]);
            let constraints = |permitted_subtrees, excluded_subtrees| NameConstraints {
                permitted_subtrees,
                excluded_subtrees,
            };
            assert_eq!(
                allows(&constraints(subtrees.clone(), None), &name),
                is_match == Some(true),
                "{name}"
            );
            assert_eq!(
                allows(&constraints(None, subtrees), &name),
                is_match == Some(false),
                "{name}"
            );
        }
    }
}
