//! SOCKS5 client (RFC 1928) with password authentication (RFC 1929). The proxy resolves host names.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::IpAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::error::ConnectError;
use crate::net::address::{Credentials, credentials};

const VERSION: u8 = 5;
const AUTH_NONE: u8 = 0;
const AUTH_PASSWORD: u8 = 2;
const CONNECT: u8 = 1;
const DEFAULT_PORT: &str = "1080";

/// A proxy address and its credentials.
#[derive(Clone)]
pub(crate) struct Proxy {
    address: String,
    login: Option<Credentials>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("address", &self.address).finish()
    }
}

fn proxy_error(reason_text: impl Into<String>) -> io::Error {
    io::Error::other(format!("SOCKS proxy: {}", reason_text.into()))
}

/// Appends `text` with a one-byte length prefix.
fn push_with_length(out: &mut Vec<u8>, text: &str) -> io::Result<()> {
    let length = u8::try_from(text.len()).map_err(|_| proxy_error("a name is longer than 255 bytes"))?;
    out.push(length);
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// Encodes a CONNECT request for `target` (`host:port`).
fn request(target: &str) -> io::Result<Vec<u8>> {
    let (host, port) = target.rsplit_once(':').unwrap_or((target, ""));
    let port: u16 = port.parse().map_err(|_| proxy_error("the server has no port"))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let mut out = vec![VERSION, CONNECT, 0];
    match host.parse() {
        Ok(IpAddr::V4(ip)) => {
            out.push(1);
            out.extend_from_slice(&ip.octets());
        }
        Ok(IpAddr::V6(ip)) => {
            out.push(4);
            out.extend_from_slice(&ip.octets());
        }
        Err(_) => {
            out.push(3);
            push_with_length(&mut out, host)?;
        }
    }
    out.extend_from_slice(&port.to_be_bytes());
    Ok(out)
}

const fn reason(code: u8) -> &'static str {
    match code {
        2 => "its rules do not allow the connection",
        3 => "network unreachable",
        4 => "host unreachable",
        5 => "connection refused",
        6 => "time to live expired",
        7 => "command not supported",
        8 => "address type not supported",
        _ => "general failure",
    }
}

impl Proxy {
    /// Parses `socks5://[user:password@]host[:port]`.
    pub(crate) fn parse(text: &str) -> Result<Self, ConnectError> {
        let bad = || ConnectError::Address(text.rsplit('@').next().unwrap_or(text).to_owned());
        let (scheme, rest) = text.trim().split_once("://").ok_or_else(bad)?;
        if !matches!(scheme, "socks5" | "socks5h") {
            return Err(bad());
        }
        let (login, host) = match rest.rsplit_once('@') {
            Some((userinfo, host)) => (Some(credentials(userinfo)), host),
            None => (None, rest),
        };
        let host = host.trim_end_matches('/');
        let has_port = host
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if host.is_empty() {
            return Err(bad());
        }
        let address = if has_port {
            host.to_owned()
        } else {
            format!("{host}:{DEFAULT_PORT}")
        };
        Ok(Self { address, login })
    }

    /// Opens a connection to `target` (`host:port`) through the proxy.
    pub(crate) async fn connect(&self, target: &str) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(&self.address).await?;
        let methods: &[u8] = match self.login {
            Some(_) => &[VERSION, 2, AUTH_NONE, AUTH_PASSWORD],
            None => &[VERSION, 1, AUTH_NONE],
        };
        stream.write_all(methods).await?;
        let mut response = [0; 2];
        stream.read_exact(&mut response).await?;
        match (response, &self.login) {
            ([VERSION, AUTH_NONE], _) => {}
            ([VERSION, AUTH_PASSWORD], Some(login)) => {
                let mut line = vec![1];
                push_with_length(&mut line, login.user.as_deref().unwrap_or_default())?;
                push_with_length(&mut line, login.password.as_deref().unwrap_or_default())?;
                stream.write_all(&line).await?;
                stream.read_exact(&mut response).await?;
                if response[1] != 0 {
                    return Err(proxy_error("wrong user or password"));
                }
            }
            ([VERSION, _], _) => return Err(proxy_error("unsupported authentication method")),
            _ => return Err(proxy_error("not a SOCKS5 proxy")),
        }
        stream.write_all(&request(target)?).await?;
        let mut head = [0; 4];
        stream.read_exact(&mut head).await?;
        if head[1] != 0 {
            return Err(proxy_error(reason(head[1])));
        }
        // Skip the proxy's bound address and port.
        let length = match head[3] {
            1 => 4,
            4 => 16,
            3 => usize::from(stream.read_u8().await?),
            _ => return Err(io::Error::new(ErrorKind::InvalidData, "unknown address type")),
        };
        let mut bound = vec![0; length + 2];
        stream.read_exact(&mut bound).await?;
        Ok(stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_are_read_from_their_urls() {
        let address = |text: &str| Proxy::parse(text).map(|proxy| proxy.address);
        assert_eq!(address("socks5://here").unwrap(), "here:1080");
        assert_eq!(address("socks5h://joe:secret@[::1]:9").unwrap(), "[::1]:9");
        assert_eq!(address("socks5://[::1]").unwrap(), "[::1]:1080");
        assert!(
            address("http://here").is_err() && address("socks5://").is_err() && address("here:1").is_err()
        );
        let shown = format!("{:?}", Proxy::parse("socks5://joe:secret@here").unwrap());
        assert!(!shown.contains("secret"));
    }

    #[test]
    fn host_names_are_sent_unresolved() {
        assert_eq!(request("a.b:258").unwrap(), b"\x05\x01\x00\x03\x03a.b\x01\x02");
        assert_eq!(
            request("127.0.0.1:1").unwrap(),
            b"\x05\x01\x00\x01\x7f\x00\x00\x01\x00\x01"
        );
        assert_eq!(request("[::1]:1").unwrap().len(), 4 + 16 + 2);
        assert!(request("here").is_err() && request(&format!("{}:1", "a".repeat(256))).is_err());
    }
}
