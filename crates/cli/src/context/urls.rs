//! The logins inside a list of server URLs.

use anyhow::ensure;

/// Splits a list into URLs. A comma that may be part of a password does not end one.
fn split(list: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for part in list.split(',') {
        match urls.last_mut() {
            Some(url) if !url.contains('@') && !part.contains("://") => *url += &format!(",{part}"),
            _ => urls.push(part.trim().to_owned()),
        }
    }
    urls
}

/// Returns the login of `url`, and the URL without it.
fn take_login(url: &str) -> (Option<&str>, String) {
    let Some((start, host)) = url.rsplit_once('@') else {
        return (None, url.to_owned());
    };
    match start.split_once("://") {
        Some((scheme, login)) => (Some(login), format!("{scheme}://{host}")),
        None => (Some(start), host.to_owned()),
    }
}

pub(super) fn has_login(list: &str) -> bool {
    list.contains('@')
}

pub(super) fn without_logins(list: &str) -> String {
    let urls: Vec<String> = split(list).iter().map(|url| take_login(url).1).collect();
    urls.join(",")
}

/// Strips logins and queries from a list of URLs, for display.
pub(crate) fn without_password(list: &str) -> String {
    let list = without_logins(list);
    let urls = list.split(',').filter_map(|url| url.split('?').next());
    urls.collect::<Vec<_>>().join(",")
}

/// Whether two lists differ at most in their logins, and in writing out the default scheme.
pub(super) fn are_same_servers(one: &str, other: &str) -> bool {
    let servers = |list| without_password(list).replace("nats://", "");
    servers(one) == servers(other)
}

/// Returns the `user:password` or token of the first URL. Fails if it matters which URL is chosen.
pub(super) fn login(list: &str) -> anyhow::Result<Option<String>> {
    let urls = split(list);
    let logins: Vec<Option<&str>> = urls.iter().map(|url| take_login(url).0).collect();
    ensure!(
        !logins.iter().flatten().any(|login| login.contains(',')),
        "a login in the server URLs has a comma; write it as %2C, and begin each URL with its scheme"
    );
    let users: Vec<_> = logins.iter().map(|login| (*login)?.split(':').next()).collect();
    ensure!(!users.contains(&Some("")), "a login in the server URLs is empty");
    ensure!(
        users.windows(2).all(|pair| pair[0] == pair[1]),
        "the server URLs have different logins; give each the same, or use --user or --token"
    );
    Ok(logins.first().copied().flatten().map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_not_shown() {
        for (list, shown) in [
            ("nats://joe:secret@a:1,tok@b", "nats://a:1,b"),
            ("nats://joe:se,cr@t@a:1,nats://b", "nats://a:1,nats://b"),
            ("wss://a/ws?token=secret,b:1", "wss://a/ws,b:1"),
            ("a,b", "a,b"),
        ] {
            assert_eq!(without_password(list), shown);
        }
    }

    #[test]
    fn all_urls_have_one_login() {
        assert_eq!(login("a,b").unwrap(), None);
        assert_eq!(login("u:p@a,nats://u:p@b").unwrap().as_deref(), Some("u:p"));
        for list in ["u:p@a,v:p@b", "u:p@a,b", "nats://a,nats://u:p@b", "u:p,q@a"] {
            assert!(login(list).is_err(), "{list}");
        }
    }
}
