//! Chooses the proxy of a request by the rules that Go documents for `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. reqwest's
//! own rules differ: they send loopback requests to the proxy, read `ALL_PROXY`, and know no ports in `NO_PROXY`.

use std::net::IpAddr;

use reqwest::Url;

/// The proxy settings of the environment.
#[derive(Debug)]
pub(super) struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    /// `NO_PROXY` in lower case.
    no_proxy: String,
}

impl Proxies {
    /// Reads the settings through `variable`. Names in upper case come first.
    pub(super) fn new(variable: impl Fn(&str) -> Option<String>) -> Self {
        let read = |name: &str| {
            let values = [variable(name), variable(&name.to_lowercase())];
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        let url = |name| {
            let value = read(name)?;
            let scheme = if value.contains("://") { "" } else { "http://" };
            let url = Url::parse(&format!("{scheme}{value}"));
            url.inspect_err(|error| tracing::warn!("Ignoring {name}: {error}"))
                .ok()
        };
        Self {
            http: url("HTTP_PROXY"),
            https: url("HTTPS_PROXY"),
            no_proxy: read("NO_PROXY").unwrap_or_default().to_lowercase(),
        }
    }

    /// The proxy for `url`, if any.
    pub(super) fn select(&self, url: &Url) -> Option<Url> {
        let (host, port) = (url.host_str()?, url.port_or_known_default()?);
        let is_local = host == "localhost" || address(host).is_some_and(|ip| ip.is_loopback());
        let is_direct = is_local
            || self
                .no_proxy
                .split(',')
                .any(|entry| matches_no_proxy(entry.trim(), host, port));
        let proxy = if url.scheme() == "https" {
            &self.https
        } else {
            &self.http
        };
        proxy.clone().filter(|_| !is_direct)
    }
}

fn address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Whether an `entry` of `NO_PROXY` covers `host` and `port`.
fn matches_no_proxy(entry: &str, host: &str, port: u16) -> bool {
    if let Some((network, bits)) = entry.split_once('/') {
        return is_in_network(host, network, bits) == Some(true);
    }
    let name = match entry.rsplit_once(':').filter(|_| address(entry).is_none()) {
        Some((name, only)) if only.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    if let Some(ip) = address(host) {
        return name == "*" || address(name) == Some(ip);
    }
    let domain = name.trim_start_matches('*');
    let is_subdomain = |rest: &str| domain.starts_with('.') || rest.is_empty() || rest.ends_with('.');
    name == "*" || (!domain.is_empty() && host.strip_suffix(domain).is_some_and(is_subdomain))
}

fn is_in_network(host: &str, network: &str, bits: &str) -> Option<bool> {
    let common = match (address(host)?, address(network)?) {
        (IpAddr::V4(host), IpAddr::V4(network)) => (host.to_bits() ^ network.to_bits()).leading_zeros(),
        (IpAddr::V6(host), IpAddr::V6(network)) => (host.to_bits() ^ network.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common >= bits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_selects_the_proxy() {
        let proxies = Proxies::new(|name| match name {
            "HTTP_PROXY" => Some("plain.test:3128".into()),
            "https_proxy" => Some("http://secure.test".into()),
            "NO_PROXY" => Some("A.test, .b.test,c.test:81,,192.0.2.0/25,2001:db8::1".into()),
            _ => None,
        });
        let (plain, secure) = (Some("plain.test"), Some("secure.test"));
        for (url, expected) in [
            ("http://x.test", plain),
            ("https://x.test", secure),
            ("http://localhost:1", None),
            ("http://127.0.0.2", None),
            ("http://[::1]", None),
            ("http://a.test", None),
            ("http://x.a.test", None),
            ("http://xa.test", plain),
            ("http://b.test", plain),
            ("http://x.b.test", None),
            ("http://c.test", plain),
            ("http://c.test:81", None),
            ("http://192.0.2.127", None),
            ("http://192.0.2.128", plain),
            ("http://[2001:db8::1]", None),
        ] {
            let proxy = proxies.select(&Url::parse(url).unwrap());
            assert_eq!(proxy.as_ref().and_then(Url::host_str), expected, "{url}");
        }
    }
}
