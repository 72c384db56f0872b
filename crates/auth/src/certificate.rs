//! Maps client certificates to users (`verify_and_map`), trying names in nats-server's order (`auth.go`,
//! `checkClientTLSCertSubject`). The caller parses the certificate and passes in its names.

use std::fmt::Write as _;

use crate::authenticate::{Directory, User, identity_for};

/// Short names of attributes, as RFC 4514 and nats-server write them.
const ATTRIBUTES: [(&str, &str); 9] = [
    ("2.5.4.6", "C"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.3", "CN"),
    ("2.5.4.5", "SERIALNUMBER"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.17", "POSTALCODE"),
];
/// The order in which Go emits attributes, regardless of their order in the certificate.
const GO_ORDER: [&str; 9] = [
    "2.5.4.6", "2.5.4.8", "2.5.4.7", "2.5.4.9", "2.5.4.17", "2.5.4.10", "2.5.4.11", "2.5.4.3", "2.5.4.5",
];
/// Attributes of which Go keeps only the last one.
const SINGLE_VALUED: [&str; 2] = ["2.5.4.3", "2.5.4.5"];
const DOMAIN_COMPONENT: &str = "0.9.2342.19200300.100.1.25";
/// How [`Directory::user_of_certificate`] reports a match of the subject without the attributes that Go does not know.
pub const BY_SHORT_SUBJECT: &str = "certificate subject";

/// An attribute of a certificate's subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attribute {
    /// The attribute type, as a dotted OID.
    pub oid: String,
    /// Its value.
    pub value: String,
}

/// The names in a certificate, in certificate order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateNames {
    /// E-mail addresses among the subject alternative names.
    pub emails: Vec<String>,
    /// DNS names.
    pub dns: Vec<String>,
    /// URIs.
    pub uris: Vec<String>,
    /// The subject, as a list of relative distinguished names (RDNs).
    pub subject: Vec<Vec<Attribute>>,
}

/// A distinguished name normalized for comparison: RDNs of (upper-case type, value) pairs.
type DistinguishedName = Vec<Vec<(String, String)>>;

impl CertificateNames {
    /// The subject as Go's `pkix.Name` writes it.
    #[must_use]
    pub fn subject_text(&self) -> String {
        let is_known = |attribute: &&Attribute| GO_ORDER.contains(&attribute.oid.as_str());
        let others = self
            .subject
            .iter()
            .flatten()
            .filter(|a| !is_known(a))
            .map(|a| vec![a]);
        let names: Vec<_> = others.chain(self.rdn_sequence()).collect();
        format_rdns(&names)
    }

    /// Whether the subject has an attribute that its short form leaves out, such as `DC`.
    #[must_use]
    pub fn has_long_subject(&self) -> bool {
        let mut attributes = self.subject.iter().flatten();
        attributes.any(|attribute| !GO_ORDER.contains(&attribute.oid.as_str()))
    }

    /// Whether one of the names is exactly `user`.
    #[must_use]
    pub fn matches_user(&self, user: &str) -> bool {
        let sequence = format_rdns(&self.rdn_sequence());
        let with_domain = format!("{sequence},{}", self.domain_components());
        let mut alternatives = self.emails.iter().chain(&self.dns).chain(&self.uris);
        !user.is_empty() && (alternatives.any(|name| name == user) || sequence == user || with_domain == user)
    }

    /// The attributes that Go knows, grouped into one RDN per type.
    fn rdn_sequence(&self) -> Vec<Vec<&Attribute>> {
        let of_type = |oid: &&str| {
            let mut found: Vec<_> = self.subject.iter().flatten().filter(|a| a.oid == **oid).collect();
            if SINGLE_VALUED.contains(oid) && found.len() > 1 {
                found.drain(..found.len() - 1);
            }
            found
        };
        let all = GO_ORDER.iter().map(of_type);
        all.filter(|attributes| !attributes.is_empty()).collect()
    }

    fn domain_components(&self) -> String {
        let all = self.subject.iter().flatten();
        let components: Vec<_> = all
            .filter(|attribute| attribute.oid == DOMAIN_COMPONENT)
            .map(|attribute| format!("DC={}", attribute.value))
            .collect();
        components.join(",")
    }

    /// The subject normalized for comparison, last RDN first. `None` if an attribute type has no short name.
    fn distinguished_name(&self) -> Option<DistinguishedName> {
        let short = |attribute: &Attribute| {
            let known = ATTRIBUTES.iter().find(|(oid, _)| *oid == attribute.oid);
            let domain = (attribute.oid == DOMAIN_COMPONENT).then_some("DC");
            let name = known.map(|(_, name)| *name).or(domain)?;
            Some((name.to_owned(), attribute.value.clone()))
        };
        let parts = self.subject.iter().rev().filter(|part| !part.is_empty());
        parts.map(|part| part.iter().rev().map(short).collect()).collect()
    }
}

/// Formats an RDN sequence as Go does, last RDN first.
fn format_rdns(names: &[Vec<&Attribute>]) -> String {
    let part = |attributes: &Vec<&Attribute>| {
        let all: Vec<_> = attributes
            .iter()
            .map(|attribute| attribute_text(attribute))
            .collect();
        all.join("+")
    };
    names.iter().rev().map(part).collect::<Vec<_>>().join(",")
}

fn attribute_text(attribute: &Attribute) -> String {
    let Attribute { oid, value } = attribute;
    let Some((_, name)) = ATTRIBUTES.iter().find(|(known, _)| known == oid) else {
        return format!("{oid}=#{}", der_hex(value));
    };
    let mut text = format!("{name}=");
    for (at, c) in value.char_indices() {
        let is_end = at == 0 || at + 1 == value.len();
        if matches!(c, ',' | '+' | '"' | '\\' | '<' | '>' | ';')
            || (c == ' ' && is_end)
            || (c == '#' && at == 0)
        {
            text.push('\\');
        }
        text.push(c);
    }
    text
}

/// Encodes `value` as DER in hexadecimal: a `PrintableString` if its characters allow, otherwise a `UTF8String`.
fn der_hex(value: &str) -> String {
    let is_printable = |b: u8| b.is_ascii_alphanumeric() || b" '()+,-./:=?".contains(&b);
    let tag = if value.bytes().all(is_printable) {
        0x13
    } else {
        0x0c
    };
    let mut text = format!("{tag:02x}");
    let bytes = value.len().to_be_bytes();
    let length = &bytes[bytes.iter().take_while(|b| **b == 0).count().min(bytes.len() - 1)..];
    let long = (value.len() > 127).then(|| 0x80 + length.len());
    for byte in long.into_iter().chain(length.iter().map(|b| usize::from(*b))) {
        // Writing to a `String` cannot fail.
        let _infallible = write!(text, "{byte:02x}");
    }
    for byte in value.bytes() {
        let _infallible = write!(text, "{byte:02x}");
    }
    text
}

/// Parses an RFC 4514 distinguished name like nats-server's `ldap.ParseDN`. Returns `None` if it is invalid.
fn parse(text: &str) -> Option<DistinguishedName> {
    let (mut name, mut part) = (DistinguishedName::new(), Vec::new());
    let (mut kind, mut value, mut spaces) = (String::new(), Vec::new(), 0);
    let finished = |value: &mut Vec<u8>, spaces: &mut usize| {
        value.truncate(value.len() - std::mem::take(spaces));
        String::from_utf8(std::mem::take(value)).ok()
    };
    let bytes = text.as_bytes();
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        at += 1;
        match byte {
            b'\\' => {
                spaces = 0;
                let escaped = *bytes.get(at)?;
                if b" \"#+,;<=>\\".contains(&escaped) {
                    value.push(escaped);
                    at += 1;
                } else {
                    let digits = std::str::from_utf8(bytes.get(at..at + 2)?).ok()?;
                    value.push(u8::from_str_radix(digits, 16).ok()?);
                    at += 2;
                }
            }
            b'=' => {
                kind = finished(&mut value, &mut spaces)?.to_uppercase();
                // Hex-encoded values are not supported.
                if bytes.get(at) == Some(&b'#') {
                    return None;
                }
            }
            b',' | b'+' => {
                if kind.is_empty() {
                    return None;
                }
                part.push((std::mem::take(&mut kind), finished(&mut value, &mut spaces)?));
                if byte == b',' {
                    name.push(std::mem::take(&mut part));
                }
            }
            b' ' if value.is_empty() => {}
            _ => {
                spaces = if byte == b' ' { spaces + 1 } else { 0 };
                value.push(byte);
            }
        }
    }
    if !value.is_empty() {
        if kind.is_empty() {
            return None;
        }
        part.push((kind, finished(&mut value, &mut spaces)?));
        name.push(part);
    }
    Some(name)
}

/// Whether two RDNs have the same attributes, in any order.
fn same_rdn(a: &[(String, String)], b: &[(String, String)]) -> bool {
    a.len() == b.len() && a.iter().all(|x| b.contains(x)) && b.iter().all(|x| a.contains(x))
}

fn same_dn(a: &DistinguishedName, b: &DistinguishedName) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_rdn(a, b))
}

/// Whether two distinguished names have the same RDNs, in any order.
fn same_dn_unordered(a: &DistinguishedName, b: &DistinguishedName) -> bool {
    let mut left: Vec<_> = b.iter().collect();
    a.len() == b.len()
        && a.iter().all(|part| {
            let found = left.iter().position(|other| same_rdn(part, other));
            found.map(|at| left.swap_remove(at)).is_some()
        })
}

impl Directory {
    /// Finds the user that a certificate with `names` maps to on a connection of type `kind`. Also returns which name
    /// matched, as nats-server logs it.
    ///
    /// ```
    /// use natterjack_auth::{CertificateNames, Directory, User};
    ///
    /// let user = User { name: "shop.example".into(), ..User::default() };
    /// let directory = Directory { users: [(user.name.clone(), user)].into(), ..Directory::default() };
    /// let names = CertificateNames { dns: vec!["shop.example".into()], ..CertificateNames::default() };
    /// let (user, by) = directory.user_of_certificate(&names, "STANDARD").unwrap();
    /// assert_eq!((user.name.as_str(), by), ("shop.example", "SAN found in cert"));
    /// ```
    #[must_use]
    pub fn user_of_certificate(&self, names: &CertificateNames, kind: &str) -> Option<(&User, &'static str)> {
        let allowed = |user: &&User| identity_for(user, kind).is_some();
        let named = |name: &String| {
            self.users
                .get(name)
                .filter(|user| !user.name.is_empty() && allowed(user))
        };
        let alternatives = [
            (&names.emails, "email found in cert"),
            (&names.dns, "SAN found in cert"),
            (&names.uris, "URI found in cert"),
        ];
        for (all, by) in alternatives {
            if let Some(user) = all.iter().find_map(named) {
                return Some((user, by));
            }
        }
        if let Some(subject) = names.distinguished_name().filter(|subject| !subject.is_empty()) {
            let users = self.users.values().filter(allowed);
            let parsed: Vec<_> = users
                .filter_map(|user| Some((user, parse(&user.name)?)))
                .collect();
            let exact = parsed.iter().find(|(_, name)| same_dn(name, &subject));
            let found = exact.or_else(|| parsed.iter().find(|(_, name)| same_dn_unordered(name, &subject)));
            if let Some((user, _)) = found {
                return Some((*user, "DistinguishedNameMatch"));
            }
        }
        let sequence = format_rdns(&names.rdn_sequence());
        let components = names.domain_components();
        if !components.is_empty()
            && let Some(user) = named(&format!("{sequence},{components}"))
        {
            return Some((user, "RDNSequence"));
        }
        named(&sequence).map(|user| (user, BY_SHORT_SUBJECT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(users: &[&str]) -> Directory {
        let user = |name: &&str| {
            let user = User {
                name: (*name).into(),
                ..User::default()
            };
            ((*name).to_owned(), user)
        };
        Directory {
            users: users.iter().map(user).collect(),
            ..Directory::default()
        }
    }

    fn subject(parts: &[&[(&str, &str)]]) -> CertificateNames {
        let attribute = |(oid, value): &(&str, &str)| Attribute {
            oid: (*oid).into(),
            value: (*value).into(),
        };
        CertificateNames {
            subject: parts
                .iter()
                .map(|part| part.iter().map(attribute).collect())
                .collect(),
            ..CertificateNames::default()
        }
    }

    fn found(users: &[&str], names: &CertificateNames) -> Option<(String, &'static str)> {
        let directory = directory(users);
        let found = directory.user_of_certificate(names, "STANDARD");
        found.map(|(user, by)| (user.name.clone(), by))
    }

    #[test]
    fn names_are_tried_in_nats_servers_order() {
        let names = CertificateNames {
            emails: vec!["x@y".into(), "a@b".into()],
            dns: vec!["d.e".into()],
            uris: vec!["spiffe://x/y".into()],
            ..subject(&[&[("2.5.4.6", "DE")], &[("2.5.4.3", "client")]])
        };
        let mut users = vec!["C=DE,CN=client", "CN=client,C=DE", "spiffe://x/y", "d.e", "a@b"];
        for (name, by) in [
            ("a@b", "email found in cert"),
            ("d.e", "SAN found in cert"),
            ("spiffe://x/y", "URI found in cert"),
            ("CN=client,C=DE", "DistinguishedNameMatch"),
            ("C=DE,CN=client", "DistinguishedNameMatch"),
        ] {
            assert_eq!(found(&users, &names), Some((name.to_owned(), by)));
            users.retain(|user| *user != name);
        }
        assert_eq!(found(&users, &names), None);
        assert_eq!(found(&["", "client"], &names), None);
        assert_eq!(
            found(&[""], &CertificateNames::default()),
            None,
            "an empty certificate maps to no user"
        );
    }

    #[test]
    fn users_of_other_connection_types_are_skipped() {
        let mut directory = directory(&["a@b", "d.e"]);
        directory.users.get_mut("a@b").unwrap().connection_types = vec!["WEBSOCKET".into()];
        let names = CertificateNames {
            emails: vec!["a@b".into()],
            dns: vec!["d.e".into()],
            ..CertificateNames::default()
        };
        let (user, _) = directory.user_of_certificate(&names, "STANDARD").unwrap();
        assert_eq!(user.name, "d.e");
    }

    #[test]
    fn subjects_with_domain_components() {
        let names = subject(&[
            &[(DOMAIN_COMPONENT, "com")],
            &[(DOMAIN_COMPONENT, "example")],
            &[("2.5.4.11", "Users"), ("2.5.4.11", "More")],
            &[("2.5.4.3", "A, B")],
        ]);
        for (user, by) in [
            (
                "CN=A\\, B,OU=More+OU=Users,DC=example,DC=com",
                "DistinguishedNameMatch",
            ),
            (
                "cn = A\\2c B , ou=Users+OU=More, dc=com,dc=example ",
                "DistinguishedNameMatch",
            ),
            (
                "CN=A\\, B,OU=Users+OU=More,DC=com,DC=example",
                "DistinguishedNameMatch",
            ),
            ("CN=A\\, B,OU=Users+OU=More", "certificate subject"),
        ] {
            assert_eq!(found(&[user], &names), Some((user.to_owned(), by)));
        }
        assert_eq!(found(&["CN=A\\, B,OU=Users,DC=example,DC=com"], &names), None);
    }

    #[test]
    fn subjects_are_written_as_by_go() {
        let names = subject(&[
            &[("2.5.4.3", "#a b ")],
            &[("2.5.4.6", "DE")],
            &[("1.2.3", "x")],
            &[("2.5.4.10", "Ö<1>")],
        ]);
        let text = "CN=\\#a b\\ ,O=Ö\\<1\\>,C=DE,1.2.3=#130178";
        assert_eq!(names.subject_text(), text);
        let long = subject(&[&[("1.2", &"*".repeat(200))]]).subject_text();
        assert!(long.starts_with("1.2=#0c81c82a2a"), "{long}");
    }

    #[test]
    fn invalid_names_match_no_user() {
        for text in [
            "a", "a,b", "CN=#0402", "CN=a\\", "CN=a\\z1", "CN=a\\f", ",", "CN=\\ff",
        ] {
            let parsed = parse(text);
            assert!(parsed.is_none(), "{text}: {parsed:?}");
        }
        assert_eq!(parse("").unwrap(), DistinguishedName::new());
    }
}
