//! Local store of operator, account and user JWTs and their keys, in the layout shared by `nsc` and the official `nats`
//! CLI.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use natterjack_auth::jwt;
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::files;
use crate::input::values::now;

/// The directory tree that holds JWTs and keys.
#[derive(Debug, Clone)]
pub(super) struct Store {
    root: PathBuf,
    config: PathBuf,
}

/// The decoded claims of a stored JWT, and its path.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) claims: Value,
    pub(super) path: PathBuf,
}

impl Entry {
    /// The public key that the JWT describes (its `sub` claim).
    pub(super) fn subject(&self) -> &str {
        self.claims["sub"].as_str().unwrap_or_default()
    }
}

impl Store {
    pub(super) fn open() -> anyhow::Result<Self> {
        let dir = |variable: &str, home_subdir: &str| {
            let set = std::env::var_os(variable)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from);
            set.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(home_subdir)))
        };
        let data = dir("XDG_DATA_HOME", ".local/share").context("neither XDG_DATA_HOME nor HOME is set")?;
        let config = dir("XDG_CONFIG_HOME", ".config").context("neither XDG_CONFIG_HOME nor HOME is set")?;
        Ok(Self {
            root: data.join("nats/nsc"),
            config: config.join("nats/cli/config.json"),
        })
    }

    fn operator_dir(&self, operator: &str) -> PathBuf {
        self.root.join("stores").join(operator)
    }

    fn account_dir(&self, operator: &str, account: &str) -> PathBuf {
        self.operator_dir(operator).join("accounts").join(account)
    }

    /// Sorted names of the non-hidden entries in `dir` that end in `suffix`, with the suffix removed.
    fn names(dir: &Path, suffix: &str) -> Vec<String> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let name = |entry: fs::DirEntry| {
            entry
                .file_name()
                .to_str()?
                .strip_suffix(suffix)
                .map(str::to_owned)
        };
        let mut names: Vec<String> = entries
            .filter_map(name)
            .filter(|name| !name.starts_with('.'))
            .collect();
        names.sort_unstable();
        names
    }

    fn read(path: PathBuf, name: &str, what: &str) -> anyhow::Result<Entry> {
        let token = files::read_text(&path).with_context(|| format!("there is no {what} {name:?}"))?;
        Ok(Entry {
            name: name.to_owned(),
            claims: crate::tools::jwt::claims(&token)?,
            path,
        })
    }

    pub(super) fn operators(&self) -> Vec<String> {
        Self::names(&self.root.join("stores"), "")
    }

    fn selected(&self) -> anyhow::Result<Option<String>> {
        if !self.config.exists() {
            return Ok(None);
        }
        let config: Value = serde_json::from_str(&files::read_text(&self.config)?)
            .with_context(|| format!("{} is not valid JSON", self.config.display()))?;
        let name = config["select_operator"].as_str().filter(|name| !name.is_empty());
        Ok(name.map(str::to_owned))
    }

    /// Loads the named operator, else the selected one, else the only one.
    pub(super) fn operator(&self, name: Option<&str>) -> anyhow::Result<Entry> {
        let name = match name {
            Some(name) => Some(name.to_owned()),
            None => self.selected()?,
        };
        let name = match (name, self.operators().as_slice()) {
            (Some(name), _) => name,
            (None, [item]) => item.clone(),
            (None, []) => bail!("there is no operator; create one with `natterjack auth operator add NAME`"),
            (None, _) => {
                bail!("there are several operators; choose one with `natterjack auth operator select NAME`")
            }
        };
        Self::read(
            self.operator_dir(validate_name(&name)?)
                .join(format!("{name}.jwt")),
            &name,
            "operator",
        )
    }

    pub(super) fn select(&self, operator: &str) -> anyhow::Result<()> {
        self.operator(Some(operator))?;
        files::replace(
            &self.config,
            json!({"select_operator": operator}).to_string().as_bytes(),
        )
    }

    pub(super) fn accounts(&self, operator: &str) -> Vec<String> {
        Self::names(&self.operator_dir(operator).join("accounts"), "")
    }

    /// Loads the named account, else the only one apart from the system account.
    pub(super) fn account(&self, operator: &str, name: Option<&str>) -> anyhow::Result<Entry> {
        let mut accounts = self.accounts(operator);
        accounts.retain(|account| account != "SYSTEM");
        let name = match (name, accounts.as_slice()) {
            (Some(name), _) => name.to_owned(),
            (None, [item]) => item.clone(),
            (None, _) => bail!("the name of the account is missing"),
        };
        Self::read(
            self.account_dir(operator, validate_name(&name)?)
                .join(format!("{name}.jwt")),
            &name,
            "account",
        )
    }

    pub(super) fn users(&self, operator: &str, account: &str) -> Vec<String> {
        Self::names(&self.account_dir(operator, account).join("users"), ".jwt")
    }

    pub(super) fn user(&self, operator: &str, account: &str, name: &str) -> anyhow::Result<Entry> {
        let path = self
            .account_dir(operator, account)
            .join("users")
            .join(format!("{}.jwt", validate_name(name)?));
        Self::read(path, name, "user")
    }

    /// Writes an operator JWT and the `.nsc` metadata file that `nsc` expects next to it.
    pub(super) fn save_operator(&self, name: &str, token: &str) -> anyhow::Result<()> {
        let dir = self.operator_dir(validate_name(name)?);
        let nsc_info = json!({"managed": false, "name": name, "kind": "operator", "version": "1"});
        files::replace(&dir.join(".nsc"), nsc_info.to_string().as_bytes())?;
        files::replace(&dir.join(format!("{name}.jwt")), token.as_bytes())
    }

    pub(super) fn save_account(&self, operator: &str, name: &str, token: &str) -> anyhow::Result<()> {
        files::replace(
            &self
                .account_dir(operator, validate_name(name)?)
                .join(format!("{name}.jwt")),
            token.as_bytes(),
        )
    }

    pub(super) fn save_user(
        &self,
        operator: &str,
        account: &str,
        name: &str,
        token: &str,
    ) -> anyhow::Result<()> {
        let users = self.account_dir(operator, account).join("users");
        files::replace(
            &users.join(format!("{}.jwt", validate_name(name)?)),
            token.as_bytes(),
        )
    }

    /// Saves a seed in a file named after its public key.
    pub(super) fn save_key(&self, key: &KeyPair) -> anyhow::Result<()> {
        let seed = key.seed().map_err(|error| anyhow!("{error}"))?;
        files::replace(&self.key_path(&key.public_key())?, seed.as_bytes())
    }

    fn key_path(&self, public: &str) -> anyhow::Result<PathBuf> {
        let (kind, group) = (public.get(..1), public.get(1..3));
        let (kind, group) = kind.zip(group).context("invalid key")?;
        Ok(self
            .root
            .join("keys/keys")
            .join(kind)
            .join(group)
            .join(format!("{public}.nk")))
    }

    /// Loads the key pair for the public key `public`.
    pub(super) fn key(&self, public: &str) -> anyhow::Result<KeyPair> {
        let path = self.key_path(public)?;
        let seed = files::read_text(&path)
            .with_context(|| format!("the seed for {public} is not in the key store"))?;
        KeyPair::from_seed(seed.trim()).map_err(|error| anyhow!("{}: {error}", path.display()))
    }
}

/// Rejects names that could escape their directory.
fn validate_name(name: &str) -> anyhow::Result<&str> {
    if name.is_empty() || name.contains(['/', '\\']) || name.starts_with('.') {
        bail!("{name:?} is not a valid name");
    }
    Ok(name)
}

/// Builds a JWT for `subject` with the claims `nats`, signed by `signer`.
pub(super) fn sign(
    signer: &KeyPair,
    subject: &str,
    name: &str,
    expires: i64,
    nats: &Value,
) -> anyhow::Result<String> {
    let mut claims = json!({"iat": now().0 / 1_000_000_000, "name": name, "sub": subject});
    if expires > 0 {
        claims["exp"] = expires.into();
    }
    claims["nats"] = nats.clone();
    jwt::encode(signer, serde_json::from_value(claims)?).map_err(|error| anyhow!("cannot sign: {error}"))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    #[test]
    fn jwts_are_signed_and_stored() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store {
            root: dir.path().join("data"),
            config: dir.path().join("config.json"),
        };
        let key = KeyPair::new_operator();
        store.save_key(&key).unwrap();
        let token = sign(
            &key,
            &key.public_key(),
            "O",
            0,
            &json!({"type": "operator", "version": 2}),
        )
        .unwrap();
        let (signed, signature) = token.rsplit_once('.').unwrap();
        key.verify(signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).unwrap())
            .unwrap();
        store.save_operator("O", &token).unwrap();
        let operator = store.operator(None).unwrap();
        assert_eq!(
            (operator.name.as_str(), operator.subject()),
            ("O", key.public_key().as_str())
        );
        assert_eq!(
            store.key(operator.subject()).unwrap().public_key(),
            key.public_key()
        );
        assert!(store.operator(Some("../O")).is_err() && store.account("O", Some("A")).is_err());
        store.save_operator("P", &token).unwrap();
        assert!(store.operator(None).is_err());
        store.select("P").unwrap();
        assert_eq!(store.operator(None).unwrap().name, "P");
    }
}
