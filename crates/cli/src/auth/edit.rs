//! Edits existing operators, accounts and users, and their signing keys. Fields without a flag stay unchanged.

use std::path::Path;

use anyhow::{Context as _, bail};
use nkeys::KeyPair;
use serde_json::{Value, json};

use super::show::{show, show_part};
use super::store::{Entry, Store, sign};
use super::{expiry, signer, signing_key};
use crate::files;
use crate::input::args::Args;
use crate::input::values::now;
use crate::session::Session;
use crate::view::{Cell, Table, outln};

/// Permission flags, each with its path in the user claims.
const PERMISSIONS: [(&str, &str, &str); 4] = [
    ("pub-allow", "pub", "allow"),
    ("pub-deny", "pub", "deny"),
    ("sub-allow", "sub", "allow"),
    ("sub-deny", "sub", "deny"),
];

/// Signs and saves the modified claims of an operator.
fn save_operator(store: &Store, operator: &Entry) -> anyhow::Result<()> {
    let claims = &operator.claims;
    let key = store.key(operator.subject())?;
    let token = sign(
        &key,
        operator.subject(),
        &operator.name,
        expires_at(claims),
        &claims["nats"],
    )?;
    store.save_operator(&operator.name, &token)
}

/// Signs and saves the modified claims of an account.
pub(super) fn save_account(store: &Store, operator: &Entry, account: &Entry) -> anyhow::Result<()> {
    let claims = &account.claims;
    let signer = signer(store, operator, None)?;
    let token = sign(
        &signer,
        account.subject(),
        &account.name,
        expires_at(claims),
        &claims["nats"],
    )?;
    store.save_account(&operator.name, &account.name, &token)
}

fn expires_at(claims: &Value) -> i64 {
    claims["exp"].as_i64().unwrap_or(0)
}

/// Applies `--tags` and `--no-tags`.
fn tags(args: &Args, nats: &mut Value) {
    if args.given("tags") {
        nats["tags"] = args.list("tags").into();
    }
    let unwanted = args.list("no-tags");
    if let Some(tags) = nats.get_mut("tags").and_then(Value::as_array_mut) {
        tags.retain(|tag| !unwanted.iter().any(|unwanted| tag == unwanted));
    }
}

/// Runs `auth operator edit` and `auth operator keys`.
pub(super) fn operator(session: &Session, path: &str, store: &Store) -> anyhow::Result<()> {
    let args = &session.args;
    let mut operator = store.operator(args.non_empty("name"))?;
    let nats = &mut operator.claims["nats"];
    match path {
        "auth operator edit" => {
            if let Some(url) = args.non_empty("account-server") {
                nats["account_server_url"] = url.into();
            }
            if args.given("service") {
                nats["operator_service_urls"] = args.list("service").into();
            }
            tags(args, nats);
        }
        "auth operator keys list" => {
            for key in nats["signing_keys"].as_array().into_iter().flatten() {
                outln!(session, "{}", key.as_str().unwrap_or_default())?;
            }
            return Ok(());
        }
        "auth operator keys add" => {
            let key = KeyPair::new_operator();
            store.save_key(&key)?;
            push(nats, "signing_keys", key.public_key().into());
            outln!(session, "{}", key.public_key())?;
            return save_operator(store, &operator);
        }
        "auth operator keys rm" => {
            let key = args.require("key")?.to_owned();
            session.confirm(&format!(
                "remove signing key {key}; accounts it signed become invalid"
            ))?;
            remove(nats, "signing_keys", |known| *known == key.as_str())?;
            return save_operator(store, &operator);
        }
        _ => bail!("{path} is not implemented"),
    }
    save_operator(store, &operator)?;
    show(session, &store.operator(Some(&operator.name))?)
}

/// Appends to the array `list`, creating it if needed.
pub(super) fn push(nats: &mut Value, list: &str, entry: Value) {
    match nats[list].as_array_mut() {
        Some(list) => list.push(entry),
        None => nats[list] = json!([entry]),
    }
}

/// Removes the entries of `list` that match `is_wanted`. Fails if none match.
pub(super) fn remove(nats: &mut Value, list: &str, is_wanted: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
    let entries = nats[list].as_array_mut();
    let entries = entries.context("there are no entries to remove")?;
    let before = entries.len();
    entries.retain(|entry| !is_wanted(entry));
    if entries.len() == before {
        bail!("no matching entry was found");
    }
    Ok(())
}

/// Runs `auth account edit`.
pub(super) fn account(
    session: &Session,
    store: &Store,
    operator: &Entry,
    mut account: Entry,
) -> anyhow::Result<()> {
    let args = &session.args;
    let nats = &mut account.claims["nats"];
    let limits = &mut nats["limits"];
    for (flag, field) in [
        ("subscriptions", "subs"),
        ("connections", "conn"),
        ("leafnodes", "leaf"),
        ("imports", "imports"),
        ("exports", "exports"),
        ("js-streams", "streams"),
        ("js-consumers", "consumer"),
        ("js-max-pending", "max_ack_pending"),
    ] {
        if let Some(limit) = args.number(flag)? {
            limits[field] = limit.into();
        }
    }
    for (flag, field) in [
        ("payload", "payload"),
        ("js-memory", "mem_storage"),
        ("js-disk", "disk_storage"),
        ("js-memory-stream", "mem_max_stream_bytes"),
        ("js-disk-stream", "disk_max_stream_bytes"),
    ] {
        if let Some(limit) = args.size(flag)? {
            limits[field] = limit.into();
        }
    }
    match args.switch("jetstream") {
        Some(true) => {
            for field in ["mem_storage", "disk_storage", "streams", "consumer"] {
                if limits[field].is_null() {
                    limits[field] = (-1).into();
                }
            }
        }
        Some(false) => {
            for field in ["mem_storage", "disk_storage"] {
                limits[field] = 0.into();
            }
        }
        None => {}
    }
    if let Some(bearer) = args.switch("bearer") {
        limits["disallow_bearer"] = (!bearer).into();
    }
    if let Some(traffic) = args.non_empty("js-cluster-traffic") {
        nats["cluster_traffic"] = traffic.into();
    }
    tags(args, nats);
    if args.given("expiry") {
        account.claims["exp"] = expiry(session, "expiry")?.into();
    }
    save_account(store, operator, &account)?;
    show(session, &store.account(&operator.name, Some(&account.name))?)
}

/// Revokes the user's existing credentials. Takes effect when the account is pushed.
pub(super) fn revoke(
    store: &Store,
    operator: &Entry,
    mut account: Entry,
    user: &Entry,
) -> anyhow::Result<()> {
    let nats = &mut account.claims["nats"];
    if nats["revocations"].is_null() {
        nats["revocations"] = json!({});
    }
    nats["revocations"][user.subject()] = (now().0 / 1_000_000_000).into();
    save_account(store, operator, &account)
}

/// Maps a `--connection` value to the connection type used in JWTs.
fn connection_type(kind: &str) -> &str {
    match kind {
        "nats" => "STANDARD",
        "ws" => "WEBSOCKET",
        "leaf" => "LEAFNODE",
        "wsleaf" => "LEAFNODE_WS",
        "mqtt" => "MQTT",
        "wsmqtt" => "MQTT_WS",
        other => other,
    }
}

/// Whether `key` is a scoped signing key of `account`. Servers reject its users if they have permissions or limits of
/// their own, so this fails if flags set any.
pub(super) fn is_scoped(args: &Args, account: &Entry, key: &str) -> anyhow::Result<bool> {
    if !signing_key(account, key).is_ok_and(Value::is_object) {
        return Ok(false);
    }
    let limits = [
        "subscriptions",
        "data",
        "payload",
        "connection",
        "locale",
        "bearer",
    ];
    let mut flags = PERMISSIONS.iter().map(|(flag, ..)| *flag).chain(limits);
    match flags.find(|flag| args.given(flag)) {
        Some(flag) => bail!(
            "--{flag} cannot be used: the role of the signing key sets the user's permissions and limits"
        ),
        None => Ok(true),
    }
}

/// Applies the flags that set a user's permissions and limits.
pub(super) fn permissions(args: &Args, nats: &mut Value) -> anyhow::Result<()> {
    for (flag, kind, list) in PERMISSIONS {
        if args.given(flag) {
            nats[kind][list] = args.list(flag).into();
        }
    }
    for (flag, field) in [("subscriptions", "subs"), ("data", "data")] {
        if args.given(flag) {
            nats[field] = args.number(flag)?.into();
        }
    }
    if args.given("payload") {
        nats["payload"] = args.size("payload")?.into();
    }
    if args.given("connection") {
        let kinds = args.list("connection");
        let kinds: Vec<&str> = kinds.iter().map(|kind| connection_type(kind)).collect();
        nats["allowed_connection_types"] = kinds.into();
    }
    if let Some(zone) = args.non_empty("locale") {
        nats["times_location"] = zone.into();
    }
    if let Some(bearer) = args.switch("bearer") {
        nats["bearer_token"] = bearer.into();
    }
    Ok(())
}

/// Runs `auth user edit`.
pub(super) fn user(
    session: &Session,
    store: &Store,
    operator: &Entry,
    account: &Entry,
) -> anyhow::Result<()> {
    let args = &session.args;
    let name = args.require("name")?;
    let mut user = store.user(&operator.name, &account.name, name)?;
    let signer = signer(store, account, user.claims["iss"].as_str())?;
    let nats = &mut user.claims["nats"];
    if !is_scoped(args, account, &signer.public_key())? {
        permissions(args, nats)?;
    }
    tags(args, nats);
    let token = sign(
        &signer,
        user.subject(),
        name,
        expires_at(&user.claims),
        &user.claims["nats"],
    )?;
    store.save_user(&operator.name, &account.name, name, &token)?;
    let user = store.user(&operator.name, &account.name, name)?;
    show(session, &user)?;
    args.non_empty("credential").map_or(Ok(()), |file| {
        super::write_credentials(session, store, &user, file)
    })
}

/// The public key of a signing key entry, which is either a string or a scoped key object.
pub(super) fn public_key(key: &Value) -> &str {
    key.as_str().or_else(|| key["key"].as_str()).unwrap_or_default()
}

/// Runs `auth account keys`.
pub(super) fn keys(
    session: &Session,
    path: &str,
    store: &Store,
    operator: &Entry,
    mut account: Entry,
) -> anyhow::Result<()> {
    let args = &session.args;
    match path {
        "auth account keys add" => {
            let key = KeyPair::new_account();
            store.save_key(&key)?;
            let role = args.non_empty("role").filter(|_| !args.is_on("unscoped"));
            let entry = match role {
                None => key.public_key().into(),
                Some(role) => {
                    let mut template = json!({"pub": {}, "sub": {}, "subs": -1, "data": -1, "payload": -1});
                    permissions(args, &mut template)?;
                    json!({
                        "kind": "user_scope", "key": key.public_key(), "role": role, "template": template,
                        "description": args.text("description").unwrap_or_default(),
                    })
                }
            };
            push(&mut account.claims["nats"], "signing_keys", entry);
            outln!(session, "{}", key.public_key())?;
            save_account(store, operator, &account)
        }
        "auth account keys rm" => {
            let key = public_key(signing_key(&account, args.require("key")?)?).to_owned();
            session.confirm(&format!(
                "remove signing key {key}; users it signed become invalid"
            ))?;
            remove(&mut account.claims["nats"], "signing_keys", |known| {
                public_key(known) == key
            })?;
            save_account(store, operator, &account)
        }
        "auth account keys info" => {
            let key = match args.non_empty("key") {
                Some(wanted) => signing_key(&account, wanted)?,
                None => account.claims["nats"]["signing_keys"]
                    .get(0)
                    .context("the account has no signing keys")?,
            };
            show_part(session, &format!("Signing key of account {}", account.name), key)
        }
        _ => {
            let title = format!("Signing keys of account {}", account.name);
            let mut table = Table::new(title, &["Key", "Role", "Description"]);
            for key in account.claims["nats"]["signing_keys"]
                .as_array()
                .into_iter()
                .flatten()
            {
                let text = |name: &str| Cell::from(key[name].as_str().unwrap_or_default());
                table.row([Cell::from(public_key(key)), text("role"), text("description")]);
            }
            session.out.table(&table)
        }
    }
}

/// Runs `auth account query`: fetches an account JWT from the servers.
pub(super) async fn query(session: &Session, store: &Store, operator: &Entry) -> anyhow::Result<()> {
    let args = &session.args;
    let name = args.require("account")?;
    let known = store.account(&operator.name, Some(name));
    let key = known.as_ref().map_or(name, |account| account.subject());
    let reply = session
        .request(&format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP"), b"")
        .await?;
    let token = String::from_utf8_lossy(reply.payload()).into_owned();
    if token.is_empty() {
        bail!("no server knows account {name:?}");
    }
    let claims = crate::tools::jwt::claims(&token)?;
    if let Some(file) = args.non_empty("output") {
        files::write(file, &token)?;
    }
    let entry = Entry {
        name: claims["name"].as_str().unwrap_or_default().to_owned(),
        claims,
        path: Path::new("").to_owned(),
    };
    show(session, &entry)
}

/// Runs `auth operator import`: adds an operator JWT and its keys to the store.
pub(super) fn import(session: &Session, store: &Store) -> anyhow::Result<()> {
    let args = &session.args;
    let file = args.require("exported")?;
    let token = files::read_text(file)?;
    let claims = crate::tools::jwt::claims(&token)?;
    if claims["nats"]["type"] != "operator" {
        bail!("{file} is not an operator JWT");
    }
    let name = claims["name"].as_str().context("the operator has no name")?;
    if store.operators().iter().any(|known| known == name) {
        bail!("operator {name:?} already exists");
    }
    for seed in args.all("key") {
        let text = files::key_or_file(seed)?;
        let key = KeyPair::from_seed(text.trim()).map_err(|error| anyhow::anyhow!("invalid key: {error}"))?;
        store.save_key(&key)?;
    }
    store.save_operator(name, token.trim())?;
    show(session, &store.operator(Some(name))?)
}
