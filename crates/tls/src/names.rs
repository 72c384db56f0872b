//! Name constraints on host names, addresses, e-mail addresses, URIs and directory names.

use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};
use x509_parser::prelude::{AttributeTypeAndValue, X509Name};

use crate::attribute_text;

/// Whether `constraints` allow `name`. Only constraints of the same kind apply to a name.
pub(crate) fn allows(constraints: &NameConstraints<'_>, name: &GeneralName<'_>) -> bool {
    let verdicts = |subtrees: &Option<Vec<GeneralSubtree<'_>>>, is_excluded| -> Vec<Option<bool>> {
        let is_invalid = |name: &GeneralName<'_>| matches!(name, GeneralName::Invalid(..));
        let bases = subtrees.iter().flatten().map(|subtree| &subtree.base);
        bases
            .filter(|base| discriminant(*base) == discriminant(name) || is_invalid(base) || is_invalid(name))
            .map(|base| compare(name, base, is_excluded))
            .collect()
    };
    // A name that cannot be compared passes neither list.
    let permitted = verdicts(&constraints.permitted_subtrees, false);
    let excluded = verdicts(&constraints.excluded_subtrees, true);
    (permitted.is_empty() || permitted.contains(&Some(true)))
        && excluded.iter().all(|one| *one == Some(false))
}

/// Whether `name` is in the subtree `base`; `None` if they cannot be compared.
fn compare(name: &GeneralName<'_>, base: &GeneralName<'_>, is_excluded: bool) -> Option<bool> {
    match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            let parent = name.strip_prefix("*.");
            // A wildcard is excluded as soon as one of the hosts that it matches is.
            let covers_base = parent
                .zip(base.split_once('.'))
                .is_some_and(|(parent, (_, rest))| parent.eq_ignore_ascii_case(rest));
            let is_valid = is_domain(parent.unwrap_or(name)) && !base.ends_with('.');
            is_valid.then(|| is_within(name, base) || (is_excluded && covers_base))
        }
        (GeneralName::IPAddress(address), GeneralName::IPAddress(base)) => {
            let (network, mask) = base.split_at(base.len() / 2);
            let mut bytes = address.iter().zip(network).zip(mask);
            let is_inside = bytes.all(|((address, network), mask)| (address ^ network) & mask == 0);
            matches!(base.len(), 8 | 32).then_some(address.len() == network.len() && is_inside)
        }
        (GeneralName::RFC822Name(email), GeneralName::RFC822Name(base)) => email_matches(email, base),
        (GeneralName::URI(uri), GeneralName::URI(base)) => host(uri).map(|host| is_within(host, base)),
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => {
            Some(normalized(name)?.starts_with(&normalized(base)?))
        }
        _ => None,
    }
}

/// The RDNs of a directory name, normalized to ignore string type, case and spacing.
fn normalized(name: &X509Name<'_>) -> Option<Vec<Vec<String>>> {
    let attribute = |attribute: &AttributeTypeAndValue<'_>| {
        let value = attribute.attr_value();
        let text = attribute_text(value.tag().0, value.data)?.to_lowercase();
        let words: Vec<_> = text.split_whitespace().collect();
        Some(format!(
            "{}={}",
            attribute.attr_type().to_id_string(),
            words.join(" ")
        ))
    };
    name.iter()
        .map(|part| part.iter().map(attribute).collect())
        .collect()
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

/// Whether `domain` is `base` or a subdomain of it. A `base` that begins with a dot matches only subdomains.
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
        let (dns, ip) = (GeneralName::DNSName, GeneralName::IPAddress);
        for (base, name, is_match) in [
            (dns("a.example"), dns("*.A.example"), Some(true)),
            (dns("a.example"), dns("ba.example"), Some(false)),
            (dns("a.example"), dns("*.example"), None),
            (dns("a.example"), dns("a.example."), None),
            (ip(&[10, 0, 0, 0, 255, 0, 0, 0]), ip(&[10, 1, 2, 3]), Some(true)),
            (ip(&[10, 0, 0, 0, 255, 0, 0, 0]), ip(&[11, 1, 2, 3]), Some(false)),
            (ip(&[10, 0, 0, 0, 255, 0, 0, 0]), ip(&[10; 16]), Some(false)),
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
