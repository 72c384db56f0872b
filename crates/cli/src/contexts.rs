//! `context`: shows, saves and selects contexts. `context/store.rs` handles their files.

use std::time::Duration;

use anyhow::{Context as _, bail};
use natterjack_client::ConnectOptions;
use serde_json::json;

use crate::connect;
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
            let context = if store.has(name)? {
                let hint = "nothing was changed; repair the context with `context edit`, or remove it with `context rm`";
                store.load(name).context(hint)?
            } else {
                Context::default()
            };
            save(session, &store, name, context)?;
            show(session, &store, name, true).await
        }
        "context copy" => {
            let name = args.require("name")?;
            if store.has(name)? {
                bail!("context {name:?} already exists");
            }
            save(session, &store, name, store.load(args.require("source")?)?)?;
            show(session, &store, name, false).await
        }
        "context edit" => {
            let name = args.require("name")?;
            let path = store.existing_path(name)?;
            edit::file(&path)?;
            // An editor may have replaced the file.
            natterjack_files::private::restrict(&path)?;
            show(session, &store, name, false).await
        }
        "context ls" => list(session, &store),
        "context rm" => {
            let name = args.require("name")?;
            store.existing_path(name)?;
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
            let name = store.previous()?.context("there is no previous context")?;
            store.select(Some(&name))?;
            show(session, &store, &name, false).await
        }
        "context unselect" => unselect(session, &store),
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

fn unselect(session: &Session, store: &Store) -> anyhow::Result<()> {
    let selected = match store.selected() {
        Ok(None) => return Ok(()),
        Ok(Some(name)) => format!("the {name:?} context"),
        Err(_) => "an unreadable selection".to_owned(),
    };
    store.select(None)?;
    Ok(outln!(session, "Unselected {selected}")?)
}

fn named_or_selected(session: &Session, store: &Store) -> anyhow::Result<String> {
    let args = &session.args;
    match args.non_empty("name").or_else(|| args.non_empty("context")) {
        Some(name) => Ok(name.to_owned()),
        None => store
            .selected()?
            .context("no context is selected; specify one by name"),
    }
}

/// Reads a context for display, without its secrets unless `--show-secrets` is set.
fn load_shown(session: &Session, store: &Store, name: &str) -> anyhow::Result<Context> {
    let context = store.load(name)?;
    Ok(if session.args.is_on("show-secrets") {
        context
    } else {
        context.redacted()
    })
}

/// Saves `context` with the command-line overrides applied.
fn save(session: &Session, store: &Store, name: &str, mut context: Context) -> anyhow::Result<()> {
    let args = &session.args;
    context.update(args)?;
    context.login.make_paths_absolute();
    if let Some(description) = args.text("description") {
        description.clone_into(&mut context.description);
    }
    if args.is_on("embed") {
        context.login.embed()?;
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
        let entry = |name: &String| match load_shown(session, store, name) {
            Ok(context) => json!(context),
            Err(error) => json!({"name": name, "error": format!("{error:#}")}),
        };
        return session.out.json(&names.iter().map(entry).collect());
    }
    if names.is_empty() {
        return Ok(outln!(session, "No known contexts")?);
    }
    let selected = store.selected().unwrap_or_else(|error| {
        log(format_args!("The selection cannot be read: {error:#}"));
        None
    });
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
    let context = load_shown(session, store, name)?;
    if session.out.json {
        return session.out.json(&serde_json::to_value(&context)?);
    }
    let mut sheet = Sheet::new(format!("NATS Configuration Context {name:?}"));
    let login = &context.login;
    for (label, value) in [
        ("Description", &context.description),
        ("Server URLs", &context.url),
        ("SOCKS5 Proxy", &context.socks_proxy),
        ("Username", &login.user),
        ("Password", &login.password),
        ("Token", &login.token),
        ("Credentials", &login.creds),
        ("NKey", &login.nkey),
        ("User JWT", &login.user_jwt),
        ("User Seed", &login.user_seed),
        ("Certificate", &login.cert),
        ("Key", &login.key),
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
        match test_connection(name).await {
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

async fn test_connection(name: &str) -> anyhow::Result<()> {
    let client = connect::open(
        &Context::saved(name)?,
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
        let shown = show(session, store, &name, session.args.is_on("connect")).await;
        if let Err(error) = shown.and_then(|()| store.load(&name)?.check()) {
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
