//! `context`: shows, saves and selects contexts. `context.rs` handles their files.

use std::time::Duration;

use anyhow::{Context as _, bail};
use natterjack_client::ConnectOptions;

use crate::connect::{self, without_password};
use crate::context::{Context, Store};
use crate::input::{edit, prompt};
use crate::session::Session;
use crate::view::output::log;
use crate::view::{Cell, Sheet, Table, outln};

/// Timeout for testing a context's connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let args = &session.args;
    let store = Store::open()?;
    match path {
        "context add" => {
            let name = args.require("name")?;
            let context = store.load(name).unwrap_or_default();
            save(session, &store, name, context)?;
            show(session, &store, name, true).await
        }
        "context copy" => {
            let name = args.require("name")?;
            if store.names().iter().any(|known| known == name) {
                bail!("context {name:?} already exists");
            }
            save(session, &store, name, store.load(args.require("source")?)?)?;
            show(session, &store, name, false).await
        }
        "context edit" => {
            let name = args.require("name")?;
            store.load(name)?;
            edit::file(&store.path(name)?)?;
            store.load(name)?;
            show(session, &store, name, false).await
        }
        "context ls" => list(session, &store),
        "context rm" => {
            let name = args.require("name")?;
            store.load(name)?;
            session.confirm(&format!("remove context {name}"))?;
            store.remove(name)
        }
        "context select" => {
            let name = match args.non_empty("name") {
                Some(name) => name.to_owned(),
                None if prompt::is_interactive() => prompt::choose("Which context", &store.names())?,
                None => bail!("the name of the context is missing"),
            };
            store.select(Some(&name))?;
            show(session, &store, &name, false).await
        }
        "context previous" => {
            let name = store.previous().context("there is no previous context")?;
            store.select(Some(&name))?;
            show(session, &store, &name, false).await
        }
        "context unselect" => match store.selected() {
            Some(name) => {
                store.select(None)?;
                Ok(outln!(session, "Unselected the {name:?} context")?)
            }
            None => Ok(()),
        },
        "context info" => {
            show(
                session,
                &store,
                &named_or_selected(session, &store)?,
                args.is_on("connect"),
            )
            .await
        }
        "context validate" => validate(session, &store).await,
        _ => bail!("{path} is not implemented"),
    }
}

fn named_or_selected(session: &Session, store: &Store) -> anyhow::Result<String> {
    let given = session.args.non_empty("name").map(str::to_owned);
    given
        .or_else(|| store.selected())
        .context("no context is selected; specify one by name")
}

/// Saves `context` with the command-line overrides applied.
fn save(session: &Session, store: &Store, name: &str, mut context: Context) -> anyhow::Result<()> {
    let args = &session.args;
    context.apply(args);
    if let Some(description) = args.text("description") {
        description.clone_into(&mut context.description);
    }
    if args.is_on("embed") {
        for field in [&mut context.creds, &mut context.nkey] {
            if !field.is_empty() && !field.starts_with("data:") {
                let text = std::fs::read(field.as_str()).with_context(|| field.clone())?;
                *field = format!(
                    "data:;base64,{}",
                    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text)
                );
            }
        }
    }
    store.save(name, &context)?;
    if args.is_on("select") {
        store.select(Some(name))
    } else {
        Ok(())
    }
}

fn list(session: &Session, store: &Store) -> anyhow::Result<()> {
    let names = store.names();
    if session.args.is_on("names") {
        for name in names {
            outln!(session, "{name}")?;
        }
        return Ok(());
    }
    if session.out.json {
        let contexts: Vec<Context> = names.iter().filter_map(|name| store.load(name).ok()).collect();
        return session.out.json(&serde_json::to_value(contexts)?);
    }
    if names.is_empty() {
        return Ok(outln!(session, "No known contexts")?);
    }
    let selected = store.selected();
    let mut table = Table::new("Known Contexts", &["Name", "Description"]);
    for name in names {
        let mark = if selected.as_deref() == Some(&name) {
            "*"
        } else {
            ""
        };
        let description = store
            .load(&name)
            .map_or_else(|error| format!("{error:#}"), |context| context.description);
        table.row([format!("{name}{mark}").into(), description.into()]);
    }
    session.out.table(&table)
}

async fn show(session: &Session, store: &Store, name: &str, should_connect: bool) -> anyhow::Result<()> {
    let context = store.load(name)?;
    if session.out.json {
        return session.out.json(&serde_json::to_value(&context)?);
    }
    let mut sheet = Sheet::new(format!("NATS Configuration Context {name:?}"));
    let secret = |secret: &String| if secret.is_empty() { "" } else { "*" };
    let url = without_password(&context.url);
    for (label, value) in [
        ("Description", context.description.as_str()),
        ("Server URLs", &url),
        ("SOCKS5 Proxy", &context.socks_proxy),
        ("Username", &context.user),
        ("Password", secret(&context.password)),
        ("Token", secret(&context.token)),
        (
            "Credentials",
            if context.creds.starts_with("data:") {
                "embedded"
            } else {
                &context.creds
            },
        ),
        (
            "NKey",
            if context.nkey.starts_with("data:") {
                "embedded"
            } else {
                &context.nkey
            },
        ),
        ("User JWT", secret(&context.user_jwt)),
        ("User Seed", secret(&context.user_seed)),
        ("Certificate", &context.cert),
        ("Key", &context.key),
        ("CA", &context.ca),
        ("JS API Prefix", &context.jetstream_api_prefix),
        ("JS Event Prefix", &context.jetstream_event_prefix),
        ("JS Domain", &context.jetstream_domain),
        ("Inbox Prefix", &context.inbox_prefix),
    ] {
        sheet.text(label, value);
    }
    sheet.row_if(context.tls_first, "TLS First", true);
    sheet.row("Path", store.path(name)?.display().to_string());
    let mut failure = None;
    if should_connect {
        match test_connection(&context).await {
            Ok(()) => sheet.row("Connection", "OK"),
            Err(error) => {
                sheet.row("Connection", Cell::from(format!("{error:#}")));
                failure = Some(error);
            }
        }
    }
    session.out.sheet(&sheet)?;
    if std::env::var_os("NATS_URL").is_some_and(|url| !url.is_empty()) {
        log("NATS_URL is set and overrides the context");
    }
    // A context may be saved before its server runs, so a failed connection is an error only with `--connect`.
    match failure.filter(|_| session.args.is_on("connect")) {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

async fn test_connection(context: &Context) -> anyhow::Result<()> {
    let mut context = context.clone();
    if context.url.is_empty() {
        "nats://127.0.0.1:4222".clone_into(&mut context.url);
    }
    let client = connect::open(
        &context,
        ConnectOptions::new()
            .connect_timeout(CONNECT_TIMEOUT)
            .reconnect_attempts(0),
    )
    .await?;
    client.close().await;
    Ok(())
}

async fn validate(session: &Session, store: &Store) -> anyhow::Result<()> {
    let names = session
        .args
        .non_empty("name")
        .map_or_else(|| store.names(), |name| vec![name.to_owned()]);
    let mut failed = Vec::new();
    for name in names {
        if let Err(error) = show(session, store, &name, session.args.is_on("connect")).await {
            outln!(session, "{name}: {error:#}")?;
            failed.push(name);
        }
        outln!(session, "")?;
    }
    if failed.is_empty() {
        Ok(())
    } else {
        bail!("invalid contexts: {}", failed.join(", "))
    }
}
