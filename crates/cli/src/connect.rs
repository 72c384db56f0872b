//! Opens the connection that a context describes, and logs its events to stderr.

use anyhow::Context as _;
use natterjack_client::{Client, ConnectOptions, Event};

use crate::context::Context;
pub(crate) use crate::context::without_password;
use crate::view::human::plural;
use crate::view::output::log;

/// Connects with the URL, credentials and TLS settings of `context`.
pub(crate) async fn open(context: &Context, options: ConnectOptions) -> anyhow::Result<Client> {
    context.check()?;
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
    context.login.add_to(options)
}
