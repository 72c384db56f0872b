//! Name constraints on host names, addresses, e-mail addresses, URIs and directory names.

use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};
use x509_parser::prelude::{AttributeTypeAndValue, X509Name};

use crate::attribute_text;

/// Attributes of which only the last one becomes part of a user's name: the common name and the serial number.
const SINGLE_VALUED: [&str; 2] = ["2.5.4.3=", "2.5.4.5="];

/// Whether `constraints` allow `name`. Only constraints of the same kind apply to a name, so it must be well-formed:
/// users are found by the text of any name, and a host name could otherwise be passed off as an e-mail address.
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
    is_well_formed(name)
        && (permitted.is_empty() || permitted.contains(&Some(true)))
        && excluded.iter().all(|one| *one == Some(false))
}

/// Whether `name` has the syntax of its kind. No text passes as two kinds, or reads as a distinguished name.
fn is_well_formed(name: &GeneralName<'_>) -> bool {
    let consists_of = |text: &str, signs: &[u8]| {
        !text.is_empty()
            && text
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || signs.contains(&byte))
    };
    match name {
        GeneralName::DNSName(name) => is_domain(name.strip_prefix("*.").unwrap_or(name)),
        GeneralName::RFC822Name(email) => email
            .split_once('@')
            .is_some_and(|(local, domain)| consists_of(local, b".!#$%&'*+-/?^_`{|}~") && is_domain(domain)),
        GeneralName::URI(uri) => uri
            .split_once(':')
            .is_some_and(|(scheme, _)| consists_of(scheme, b"+-.")),
        _ => true,
    }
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
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => Some(directory_matches(
            &normalized(name)?,
            &normalized(base)?,
            is_excluded,
        )),
        _ => None,
    }
}

/// Whether the directory name `name` is in the subtree `base`. This is stricter than RFC 5280, since a subject is mapped
/// to a user in any order of its attributes, and by its last common name only.
fn directory_matches(name: &[Vec<String>], base: &[Vec<String>], is_excluded: bool) -> bool {
    let mut required = base.iter().flatten();
    if is_excluded {
        return required.all(|attribute| name.iter().flatten().any(|own| own == attribute));
    }
    let is_overridden = |attribute: &String| {
        let kind = SINGLE_VALUED.iter().find(|kind| attribute.starts_with(**kind));
        let last = kind.and_then(|kind| name.iter().flatten().rfind(|own| own.starts_with(kind)));
        last.is_some_and(|last| last != attribute)
    };
    name.starts_with(base) && !required.any(is_overridden)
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
    fn a_name_cannot_be_passed_off_as_an_unconstrained_kind() {
        let base = GeneralName::IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]);
        let constraints = NameConstraints {
            permitted_subtrees: Some(vec![GeneralSubtree { base }]),
            excluded_subtrees: None,
        };
        for (text, expected) in [
            ("admin.example", [true, false, false]),
            ("*.example", [true, false, false]),
            ("first.last+tag@example", [false, true, false]),
            ("spiffe://admin@example", [false, false, true]),
            ("urn:uuid:1", [false, false, true]),
            ("CN=admin", [false; 3]),
            ("CN=admin@example", [false; 3]),
            ("CN=spiffe://example", [false; 3]),
            ("", [false; 3]),
        ] {
            let kinds = [GeneralName::DNSName, GeneralName::RFC822Name, GeneralName::URI];
            assert_eq!(
                kinds.map(|kind| allows(&constraints, &kind(text))),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn a_subject_cannot_leave_its_subtree_by_repeating_or_reordering() {
        let name = |text: &str| -> Vec<Vec<String>> {
            let text = text.replace("CN", "2.5.4.3").replace('O', "2.5.4.10");
            text.split(',').map(|part| vec![part.to_owned()]).collect()
        };
        for (base, subject, is_permitted, is_excluded) in [
            ("CN=team", "CN=team,O=a", true, true),
            ("CN=team", "CN=team,CN=admin", false, true),
            ("O=a", "O=a,CN=users,CN=anna", true, true),
            ("O=a,CN=admin", "CN=admin,O=a", false, true),
            ("CN=admin", "CN=x,CN=admin", false, true),
            ("O=a,CN=admin", "O=b,CN=admin", false, false),
        ] {
            let matches = |is_excluded| directory_matches(&name(subject), &name(base), is_excluded);
            assert_eq!(
                [false, true].map(matches),
                [is_permitted, is_excluded],
                "{subject}"
            );
        }
    }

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
