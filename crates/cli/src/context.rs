//! Contexts: saved connection settings, in the same files as the official `nats` CLI. Flags and environment variables
//! override them.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};

use crate::input::args::Args;

/// Default server URL.
const DEFAULT_SERVER: &str = "nats://127.0.0.1:4222";
/// File with the name of the selected context.
const SELECTED: &str = "context.txt";
/// File with the name of the previously selected context.
const PREVIOUS: &str = "previous-context.txt";

/// Server address and credentials of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Context {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) url: String,
    pub(crate) socks_proxy: String,
    pub(crate) token: String,
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) creds: String,
    pub(crate) nkey: String,
    pub(crate) cert: String,
    pub(crate) key: String,
    pub(crate) ca: String,
    pub(crate) nsc: String,
    pub(crate) jetstream_domain: String,
    pub(crate) jetstream_api_prefix: String,
    pub(crate) jetstream_event_prefix: String,
    pub(crate) inbox_prefix: String,
    pub(crate) user_jwt: String,
    pub(crate) user_seed: String,
    pub(crate) color_scheme: String,
    pub(crate) tls_first: bool,
    pub(crate) windows_cert_store: String,
    pub(crate) windows_cert_match_by: String,
    pub(crate) windows_cert_match: String,
    pub(crate) windows_ca_certs_match: Option<Vec<String>>,
}

impl Context {
    /// The selected context, with overrides from flags and environment variables.
    pub(crate) fn resolve(args: &Args) -> anyhow::Result<Self> {
        let mut context = Self::default();
        if !args.is_on("no-context") {
            let store = Store::open();
            if let Some(name) = args.non_empty("context") {
                context = store?.load(name)?;
            } else if let Ok(store) = store
                && let Some(name) = store.selected()
            {
                // A selected context that cannot be loaded is ignored.
                context = store.load(&name).unwrap_or_default();
            }
        }
        context.apply(args);
        if context.url.is_empty() {
            DEFAULT_SERVER.clone_into(&mut context.url);
        }
        Ok(context)
    }

    /// Overrides connection settings with the values in `args`.
    pub(crate) fn apply(&mut self, args: &Args) {
        let fields: [(&str, &mut String); 15] = [
            ("server", &mut self.url),
            ("token", &mut self.token),
            ("creds", &mut self.creds),
            ("nkey", &mut self.nkey),
            ("jwt", &mut self.user_jwt),
            ("seed", &mut self.user_seed),
            ("tlscert", &mut self.cert),
            ("tlskey", &mut self.key),
            ("tlsca", &mut self.ca),
            ("socks-proxy", &mut self.socks_proxy),
            ("js-api-prefix", &mut self.jetstream_api_prefix),
            ("js-event-prefix", &mut self.jetstream_event_prefix),
            ("js-domain", &mut self.jetstream_domain),
            ("inbox-prefix", &mut self.inbox_prefix),
            ("colors", &mut self.color_scheme),
        ];
        for (flag, field) in fields {
            if let Some(value) = args.non_empty(flag) {
                value.clone_into(field);
            }
        }
        if let Some(domain) = args.non_empty("domain") {
            domain.clone_into(&mut self.jetstream_domain);
        }
        match (args.non_empty("user"), args.non_empty("password")) {
            (Some(token), None) => token.clone_into(&mut self.token),
            (user, password) => {
                if let Some(user) = user {
                    user.clone_into(&mut self.user);
                }
                if let Some(password) = password {
                    password.clone_into(&mut self.password);
                }
            }
        }
        self.tls_first |= args.is_on("tlsfirst") || args.is_on("tls-first");
    }

    /// Prefix of requests to the `JetStream` API.
    pub(crate) fn api_prefix(&self) -> String {
        if !self.jetstream_domain.is_empty() {
            return format!("$JS.{}.API.", self.jetstream_domain);
        }
        match self.jetstream_api_prefix.trim_end_matches('.') {
            "" => "$JS.API.".to_owned(),
            prefix => format!("{prefix}."),
        }
    }

    /// Prefix of advisories.
    pub(crate) fn event_prefix(&self) -> &str {
        match self.jetstream_event_prefix.trim_end_matches('.') {
            "" => "$JS.EVENT",
            prefix => prefix,
        }
    }
}

/// The directory that holds the contexts.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    root: PathBuf,
}

impl Store {
    /// `$XDG_CONFIG_HOME/nats`, or `~/.config/nats`.
    pub(crate) fn open() -> anyhow::Result<Self> {
        let variable = |name| {
            std::env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let config =
            variable("XDG_CONFIG_HOME").or_else(|| variable("HOME").map(|home| home.join(".config")));
        let config = config.context("cannot locate contexts: neither XDG_CONFIG_HOME nor HOME is set")?;
        Ok(Self {
            root: config.join("nats"),
        })
    }

    /// Path of the context `name`.
    pub(crate) fn path(&self, name: &str) -> anyhow::Result<PathBuf> {
        if name.is_empty() || name.contains(['/', '\\']) || name.contains("..") {
            bail!("{name:?} is not a valid context name");
        }
        Ok(self.root.join("context").join(format!("{name}.json")))
    }

    /// Sorted names of all contexts.
    pub(crate) fn names(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.root.join("context"))
            .into_iter()
            .flatten()
            .flatten();
        let name = |entry: std::fs::DirEntry| {
            entry
                .file_name()
                .to_str()?
                .strip_suffix(".json")
                .map(str::to_owned)
        };
        let mut names: Vec<String> = entries.filter_map(name).collect();
        names.sort_unstable();
        names
    }

    /// Reads a context by its name, or from a JSON file.
    pub(crate) fn load(&self, name: &str) -> anyhow::Result<Context> {
        let file = Path::new(name);
        let is_file = file.extension().is_some_and(|e| e == "json") && file.is_file();
        let path = if is_file {
            file.to_owned()
        } else {
            self.path(name)?
        };
        let text = std::fs::read(&path).with_context(|| format!("unknown context {name:?}"))?;
        let mut context: Context = serde_json::from_slice(&text)
            .with_context(|| format!("{} is not a valid context", path.display()))?;
        context.name = file
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        Ok(context)
    }

    /// Writes a context file that only its owner can read.
    pub(crate) fn save(&self, name: &str, context: &Context) -> anyhow::Result<()> {
        let path = self.path(name)?;
        let text = serde_json::to_vec_pretty(&Context {
            name: String::new(),
            ..context.clone()
        })?;
        write(&path, &text)
    }

    pub(crate) fn remove(&self, name: &str) -> anyhow::Result<()> {
        if self.selected().as_deref() == Some(name) {
            bail!("context {name:?} is in use; select another one first");
        }
        std::fs::remove_file(self.path(name)?).with_context(|| format!("unknown context {name:?}"))
    }

    /// Name of the selected context.
    pub(crate) fn selected(&self) -> Option<String> {
        self.read_name(SELECTED)
    }

    /// Name of the previously selected context.
    pub(crate) fn previous(&self) -> Option<String> {
        self.read_name(PREVIOUS)
    }

    fn read_name(&self, file: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.root.join(file)).ok()?;
        Some(text.trim().to_owned()).filter(|name| !name.is_empty())
    }

    /// Selects `name`, or clears the selection.
    pub(crate) fn select(&self, name: Option<&str>) -> anyhow::Result<()> {
        if let Some(name) = name {
            self.load(name)?;
        }
        let before = self.selected();
        if let Some(before) = before.filter(|before| Some(before.as_str()) != name) {
            write(&self.root.join(PREVIOUS), before.as_bytes())?;
        }
        write(&self.root.join(SELECTED), name.unwrap_or_default().as_bytes())
    }
}

/// Atomically replaces a file, creating its parent directories.
fn write(path: &Path, text: &[u8]) -> anyhow::Result<()> {
    let dir = path.parent().context("the path has no parent directory")?;
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    std::io::Write::write_all(&mut file, text)?;
    file.persist(path).with_context(|| path.display().to_string())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_saved_and_selected() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store {
            root: dir.path().to_owned(),
        };
        let context = Context {
            url: "nats://a".into(),
            ..Context::default()
        };
        store.save("a", &context).unwrap();
        store.save("b", &Context::default()).unwrap();
        assert_eq!(
            (store.names(), store.selected()),
            (vec!["a".into(), "b".into()], None)
        );
        assert_eq!(
            store.load("a").unwrap(),
            Context {
                name: "a".into(),
                ..context
            }
        );
        store.select(Some("a")).unwrap();
        store.select(Some("b")).unwrap();
        assert_eq!(
            (store.selected().as_deref(), store.previous().as_deref()),
            (Some("b"), Some("a"))
        );
        assert!(store.remove("b").is_err() && store.remove("a").is_ok());
        store.select(None).unwrap();
        assert_eq!(store.selected(), None);
        assert!(store.select(Some("a")).is_err() && store.path("../x").is_err());
    }

    #[test]
    fn prefixes() {
        let mut context = Context::default();
        assert_eq!(
            (context.api_prefix().as_str(), context.event_prefix()),
            ("$JS.API.", "$JS.EVENT")
        );
        context.jetstream_api_prefix = "hub.API".into();
        assert_eq!(context.api_prefix(), "hub.API.");
        context.jetstream_domain = "leaf".into();
        assert_eq!(context.api_prefix(), "$JS.leaf.API.");
    }
}
