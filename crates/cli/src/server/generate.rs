//! `server generate`: writes starter configurations into a new directory. Prompts for values on a terminal, and uses
//! the defaults otherwise. With those, every port is on loopback, and clients and routes need a login.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::bail;

use crate::files;
use crate::input::prompt;
use crate::session::Session;
use crate::view::outln;
use crate::{auth, ids};

/// The available configurations, with their descriptions.
const KINDS: [(&str, &str); 4] = [
    ("operator", "a server whose accounts `auth account push` manages"),
    ("server", "a single server with users and passwords"),
    ("cluster", "three servers on this machine"),
    ("leafnode", "a leaf node of another server"),
];

/// Runs the command.
pub(super) fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let target = Path::new(args.require("target")?);
    if target.exists() {
        bail!("{} already exists", target.display());
    }
    let kind = kind(session)?;
    let files = match kind.as_str() {
        "operator" => vec![("server.conf".to_owned(), operator(session)?)],
        "server" => vec![("server.conf".to_owned(), single()?)],
        "cluster" => cluster()?,
        _ => vec![("server.conf".to_owned(), leafnode()?)],
    };
    files::create_dir_all(target)?;
    for (name, text) in files {
        let path = target.join(name);
        files::write(&path, text)?;
        outln!(session, "{}", path.display())?;
    }
    Ok(())
}

/// Returns the kind from `--source` or a prompt. Without either, returns `operator` if an operator exists, else
/// `server`.
fn kind(session: &Session) -> anyhow::Result<String> {
    let names: Vec<String> = KINDS.iter().map(|(name, _)| (*name).to_owned()).collect();
    if let Some(source) = session.args.non_empty("source") {
        if !names.iter().any(|name| name == source) {
            bail!(
                "--source {source:?} is not one of {}; external bundles are not supported",
                names.join(", ")
            );
        }
        return Ok(source.to_owned());
    }
    if prompt::is_interactive() {
        let all: Vec<String> = KINDS
            .iter()
            .map(|(name, what)| format!("{name}: {what}"))
            .collect();
        let chosen = prompt::choose("Which configuration", &all)?;
        return Ok(chosen.split(':').next().unwrap_or_default().to_owned());
    }
    let has_operator = auth::preload(None).is_ok();
    Ok(if has_operator { "operator" } else { "server" }.to_owned())
}

/// Prompts for a value, or returns `default` if there is no terminal.
fn prompt_or_default(question: &str, default: &str) -> anyhow::Result<String> {
    let value = if prompt::is_interactive() {
        prompt::line(question, default)?
    } else {
        default.to_owned()
    };
    if value.contains(['"', '\n']) {
        bail!("{value:?} cannot be used in a configuration");
    }
    Ok(value)
}

/// Prompts for the basic server settings and renders them.
fn basic_settings(name: &str, port: &str) -> anyhow::Result<String> {
    let name = prompt_or_default("Unique server name", name)?;
    let address = prompt_or_default("Address for clients, or 0.0.0.0 for all", "127.0.0.1")?;
    let port = prompt_or_default("Port for clients", port)?;
    let monitor = prompt_or_default("Port for monitoring", "8222")?;
    let store = prompt_or_default("Directory for JetStream, or - for none", "./jetstream")?;
    let mut text = format!(
        "# Unique server name.\nserver_name: \"{name}\"\n\n# Where clients connect. 0.0.0.0 also serves other machines.\n\
         listen: \"{address}:{port}\"\n\n# Where monitoring data is served, without a login.\nhttp: \"127.0.0.1:{monitor}\"\n"
    );
    if store != "-" {
        write!(
            text,
            "\n# Streams are stored here. Optional limits: max_mem, max_file.\njetstream {{\n  store_dir: \"{store}\"\n}}\n"
        )?;
    }
    Ok(text)
}

fn operator(session: &Session) -> anyhow::Result<String> {
    let preload = auth::preload(session.args.non_empty("operator"))?;
    let mut text = format!("# A server of the operator {}.\n\n", preload.name);
    text += &basic_settings("nats-1", "4222")?;
    let dir = prompt_or_default("Directory for account JWTs", "./resolver")?;
    write!(
        text,
        "\n# The operator that signs accounts.\noperator: {}\n",
        preload.token
    )?;
    if let Some((key, token)) = preload.system {
        write!(
            text,
            "\n# The system account, for managing servers.\nsystem_account: {key}\nresolver_preload {{\n  {key}: {token}\n}}\n"
        )?;
    }
    write!(
        text,
        "\n# Stores the account JWTs sent by `auth account push`.\nresolver {{\n  type: full\n  dir: \"{dir}\"\n  \
         allow_delete: true\n  interval: \"2m\"\n  limit: 1000\n}}\n"
    )?;
    Ok(text)
}

/// Renders an application account and a system account, each with one user and a random password.
fn accounts() -> String {
    let (app, system) = (ids::unique(), ids::unique());
    format!(
        "\n# `server passwd` creates bcrypt hashes that can replace these passwords.\naccounts {{\n  APP {{\n    jetstream: \
         enabled\n    users: [{{user: app, password: \"{app}\"}}]\n  }}\n  SYS {{\n    users: [{{user: system, password: \
         \"{system}\"}}]\n  }}\n}}\nsystem_account: SYS\n"
    )
}

fn single() -> anyhow::Result<String> {
    Ok(basic_settings("nats-1", "4222")? + &accounts())
}

fn cluster() -> anyhow::Result<Vec<(String, String)>> {
    let (accounts, password) = (accounts(), ids::unique());
    let routes: Vec<String> = (1..=3)
        .map(|n| format!("\"nats://route:{password}@127.0.0.1:{}\"", 6221 + n))
        .collect();
    let server = |n: u32| {
        let text = format!(
            "server_name: \"nats-{n}\"\nlisten: \"127.0.0.1:{}\"\nhttp: \"127.0.0.1:{}\"\n\njetstream {{\n  store_dir: \
             \"./jetstream-{n}\"\n}}\n\n# A server that reaches one of these routes discovers the others.\ncluster {{\n  name: nats\n  listen: \
             \"127.0.0.1:{}\"\n  authorization {{user: route, password: \"{password}\"}}\n  routes: [{}]\n}}\n{accounts}",
            4221 + n,
            8221 + n,
            6221 + n,
            routes.join(", ")
        );
        (format!("server-{n}.conf"), text)
    };
    Ok((1..=3).map(server).collect())
}

fn leafnode() -> anyhow::Result<String> {
    let mut text = basic_settings("leaf-1", "4222")? + &accounts();
    let url = prompt_or_default("URL of the other server", "tls://connect.ngs.global")?;
    let credentials = prompt_or_default("Credentials file for that server", "./leaf.creds")?;
    write!(
        text,
        "\nleafnodes {{\n  remotes: [{{url: \"{url}\", credentials: \"{credentials}\", account: APP}}]\n}}\n"
    )?;
    Ok(text)
}
