//! Hides the secrets in a URL, as it was written, before it is shown or logged.

/// Replaces the login and the query of `url` with `mask`. The URL need not be valid, or have a scheme. In a list of
/// URLs, all up to the last login is hidden.
#[must_use]
pub fn redact_url(url: &str, mask: &str) -> String {
    let is_scheme = |scheme: &str| {
        scheme
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-(".contains(c))
    };
    let start = match url.split_once("://") {
        Some((scheme, _)) if is_scheme(scheme) => scheme.len() + "://".len(),
        _ => 0,
    };
    let (scheme, rest) = url.split_at(start);
    let (login, rest) = match rest.rsplit_once('@') {
        // Either the password has a `?`, or the query has an `@`.
        Some((login, _)) if login.contains(['?', '#']) => return format!("{scheme}{mask}"),
        Some((_, rest)) => (format!("{mask}@"), rest),
        None => (String::new(), rest),
    };
    match rest.split_once(['?', '#']) {
        Some((address, _)) => format!("{scheme}{login}{address}?{mask}"),
        None => format!("{scheme}{login}{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_and_queries_are_hidden() {
        for (url, expected) in [
            ("nats://h:1/path", "nats://h:1/path"),
            ("nats://u:p,w@d@h:1", "nats://*@h:1"),
            ("u:p://w@h", "*@h"),
            ("https://h/keys?key=k", "https://h/keys?*"),
            ("wss://t@h#k", "wss://*@h?*"),
            ("https://h/keys?mail=a@b&key=k", "https://*"),
            ("nats://u:p?w@h", "nats://*"),
            ("URL(http://u:p@h/jwt)", "URL(http://*@h/jwt)"),
        ] {
            assert_eq!(redact_url(url, "*"), expected);
            assert_eq!(redact_url(expected, "*"), expected);
        }
    }
}
