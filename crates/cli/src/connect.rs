//! Opens the connection that a context describes, and logs its events to stderr.

use anyhow::Context as _;
use natterjack_client::{Client, ConnectOptions, Event};

use crate::context::Context;
use crate::view::human::plural;
use crate::view::output::log;

/// Connects with the URL, credentials and TLS settings of `context`.
pub(crate) async fn open(context: &Context, options: ConnectOptions) -> anyhow::Result<Client> {
    let options = credentials(context, options)?;
    let connected = options.connect(&context.url).await;
    let client =
        connected.with_context(|| format!("cannot connect to {}", without_password(&context.url)))?;
    let mut events = client.events();
    // The task ends when the connection closes.
    drop(tokio::spawn(async move {
        while let Some(event) = events.next().await {
            match event {
                Event::Disconnected { reason } => {
                    log(format_args!("The connection was lost: {reason}; reconnecting"))
                }
                Event::Reconnected => log("Reconnected"),
                Event::ServerError(error) => crate::permissions::report(error),
                Event::LameDuck => log("The server entered lame duck mode and will shut down"),
                Event::SlowConsumer { subject, dropped } => {
                    log(format_args!(
                        "Slow consumer: dropped {} on {subject}",
                        plural(dropped, "message")
                    ));
                }
                _ => {}
            }
        }
    }));
    Ok(client)
}

fn credentials(context: &Context, mut options: ConnectOptions) -> anyhow::Result<ConnectOptions> {
    if !context.socks_proxy.is_empty() {
        options = options
            .socks_proxy(&context.socks_proxy)
            .context("invalid SOCKS proxy")?;
    }
    if !context.inbox_prefix.is_empty() {
        options = options.inbox_prefix(&context.inbox_prefix);
    }
    if context.tls_first {
        options = options.tls_first();
    }
    if !context.ca.is_empty() {
        options = options.add_root_certificates(&context.ca);
    }
    if !context.cert.is_empty() {
        options = options.add_client_certificate(&context.cert, &context.key);
    }
    Ok(if !context.user.is_empty() {
        options.user_password(&context.user, resolve_secret(&context.password)?)
    } else if !context.creds.is_empty() {
        let text = read_credentials(&context.creds)?;
        options
            .credentials(&text)
            .with_context(|| display_name(&context.creds))?
    } else if !context.nkey.is_empty() {
        let text = read_credentials(&context.nkey)?;
        let seed = text
            .lines()
            .map(str::trim)
            .find(|line| line.starts_with('S') && line.len() >= 58);
        options
            .nkey(seed.with_context(|| format!("{} does not contain a seed", display_name(&context.nkey)))?)
    } else if !context.user_jwt.is_empty() {
        let (jwt, seed) = (
            resolve_secret(&context.user_jwt)?,
            resolve_secret(&context.user_seed)?,
        );
        let in_file =
            |text: String| std::fs::read_to_string(&text).map_or(text, |file| file.trim().to_owned());
        options.jwt_and_seed(in_file(jwt), in_file(seed))
    } else if !context.token.is_empty() {
        options.token(resolve_secret(&context.token)?)
    } else {
        options
    })
}

/// Reads credentials from a path, a `file://` URL or an embedded `data:` URL.
fn read_credentials(location: &str) -> anyhow::Result<String> {
    if let Some(data) = location.strip_prefix("data:") {
        let data = data.rsplit(',').next().unwrap_or_default();
        let text = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, data)?;
        return Ok(normalize_line_ends(&String::from_utf8(text)?));
    }
    let path = location.strip_prefix("file://").unwrap_or(location);
    Ok(normalize_line_ends(
        &std::fs::read_to_string(path).with_context(|| path.to_owned())?,
    ))
}

/// Makes `lines` work on credentials whose lines end in CR alone.
pub(crate) fn normalize_line_ends(text: &str) -> String {
    text.replace('\r', "\n")
}

/// Names the credentials for error messages, without exposing embedded data.
fn display_name(location: &str) -> String {
    if location.starts_with("data:") {
        "the credentials of the context".to_owned()
    } else {
        location.to_owned()
    }
}

/// Resolves a secret given as `env://NAME`, as `file://PATH` or literally.
fn resolve_secret(text: &str) -> anyhow::Result<String> {
    if let Some(name) = text.strip_prefix("env://") {
        return std::env::var(name).with_context(|| format!("environment variable {name}"));
    }
    if let Some(path) = text.strip_prefix("file://") {
        let secret = std::fs::read_to_string(path).with_context(|| path.to_owned())?;
        return Ok(secret.trim_end().to_owned());
    }
    Ok(text.to_owned())
}

/// Strips credentials from a list of URLs, for display.
pub(crate) fn without_password(urls: &str) -> String {
    let shown = |url: &str| match url.rsplit_once('@') {
        None => url.to_owned(),
        Some((userinfo, host)) => match userinfo.split_once("://") {
            Some((scheme, _)) => format!("{scheme}://{host}"),
            None => host.to_owned(),
        },
    };
    urls.split(',').map(shown).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_may_have_any_line_end() {
        let seed = nkeys::KeyPair::new_user().seed().unwrap();
        let lines = [
            "-----BEGIN NATS USER JWT-----",
            "ey.x.y",
            "---",
            "-----BEGIN USER NKEY SEED-----",
            &seed,
            "---",
        ];
        for end in ["\n", "\r\n", "\r"] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), lines.join(end)).unwrap();
            let text = read_credentials(file.path().to_str().unwrap()).unwrap();
            assert!(ConnectOptions::new().credentials(&text).is_ok(), "{end:?}");
        }
    }

    #[test]
    fn passwords_are_not_shown() {
        assert_eq!(without_password("nats://joe:secret@a:1,tok@b"), "nats://a:1,b");
    }
}
