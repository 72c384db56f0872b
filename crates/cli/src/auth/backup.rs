//! `auth operator backup` and `restore`: an operator with all its accounts, users and keys in one file, in the format
//! of the official `nats` CLI. `--key` encrypts the file with that curve key.

use anyhow::{Context as _, anyhow, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nkeys::KeyPair;
use serde_json::{Value, json};

use super::keys::{curve, seed};
use super::show;
use super::store::{Entry, Store};
use crate::files;
use crate::session::Session;
use crate::view::outln;

/// The seed for the key `public` in backup format, or null if the store does not have it.
fn seed_entry(store: &Store, public: &str) -> Value {
    let seed = store.key(public).ok().and_then(|key| key.seed().ok());
    seed.map_or(Value::Null, |seed| json!({"key": seed}))
}

fn backup_entry(store: &Store, entry: &Entry) -> anyhow::Result<Value> {
    let token = files::read_text(&entry.path)?;
    let mut all =
        json!({"name": entry.name, "key": seed_entry(store, entry.subject()), "token": token.trim()});
    let signing = entry.claims["nats"]["signing_keys"]
        .as_array()
        .into_iter()
        .flatten();
    let signing: Vec<Value> = signing
        .map(|key| {
            seed_entry(
                store,
                key.as_str().or_else(|| key["key"].as_str()).unwrap_or_default(),
            )
        })
        .filter(|key| !key.is_null())
        .collect();
    if !signing.is_empty() {
        all["signingKeys"] = signing.into();
    }
    Ok(all)
}

pub(super) fn save(session: &Session, store: &Store) -> anyhow::Result<()> {
    let args = &session.args;
    let operator = store.operator(args.non_empty("name"))?;
    let mut all = backup_entry(store, &operator)?;
    let mut accounts = Vec::new();
    for name in store.accounts(&operator.name) {
        let mut account = backup_entry(store, &store.account(&operator.name, Some(&name))?)?;
        let users = store.users(&operator.name, &name);
        let users: anyhow::Result<Vec<Value>> = users
            .iter()
            .map(|user| backup_entry(store, &store.user(&operator.name, &name, user)?))
            .collect();
        account["users"] = users?.into();
        accounts.push(account);
    }
    all["accounts"] = accounts.into();
    let mut text = serde_json::to_vec_pretty(&all)?;
    let file = args.require("output")?;
    crate::preview::confirm_overwrite(session, file)?;
    if let Some(key) = args.non_empty("key") {
        let key = curve(&seed(key)?)?;
        let sealed = key.seal(&text, &key).map_err(|error| anyhow!("{error}"))?;
        text = STANDARD.encode(sealed).into_bytes();
    }
    files::write(file, text)?;
    outln!(session, "Wrote backup for {} to {file}", operator.name)?;
    if !args.given("key") {
        outln!(
            session,
            "\nThe file contains secret keys; use `--key` to encrypt it"
        )?;
    }
    Ok(())
}

pub(super) fn restore(session: &Session, store: &Store) -> anyhow::Result<()> {
    let args = &session.args;
    let (name, file) = (args.require("name")?, args.require("input")?);
    if store.operators().iter().any(|known| known == name) {
        bail!("operator {name:?} already exists");
    }
    let mut text = files::read_text(file)?.into_bytes();
    if let Some(key) = args.non_empty("key") {
        let key = curve(&seed(key)?)?;
        let sealed = STANDARD
            .decode(text.trim_ascii())
            .context("the file is not encrypted")?;
        text = key
            .open(&sealed, &key)
            .map_err(|_| anyhow!("the file was encrypted with another key"))?;
    }
    let all: Value =
        serde_json::from_slice(&text).with_context(|| format!("{file} is not an operator backup"))?;
    let part = |part: &Value| -> anyhow::Result<(String, String)> {
        let keys = part["signingKeys"].as_array().into_iter().flatten();
        for key in keys.chain([&part["key"]]).filter_map(|key| key["key"].as_str()) {
            store.save_key(
                &KeyPair::from_seed(key).map_err(|error| anyhow!("invalid key in the backup: {error}"))?,
            )?;
        }
        let text = |field: &str| part[field].as_str().map(str::to_owned);
        text("name")
            .zip(text("token"))
            .with_context(|| format!("{file} is not an operator backup"))
    };
    store.save_operator(name, &part(&all)?.1)?;
    for account in all["accounts"].as_array().into_iter().flatten() {
        let (account_name, token) = part(account)?;
        store.save_account(name, &account_name, &token)?;
        for user in account["users"].as_array().into_iter().flatten() {
            let (user_name, token) = part(user)?;
            store.save_user(name, &account_name, &user_name, &token)?;
        }
    }
    show(session, &store.operator(Some(name))?)
}
