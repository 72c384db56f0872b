//! The files of contexts, which are shared with the official `nats` CLI.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use serde_json::{Value, json};

use super::Context;
use crate::files;

/// File with the name of the selected context.
const SELECTED: &str = "context.txt";
/// File with the name of the previously selected context.
const PREVIOUS: &str = "previous-context.txt";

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
            bail!("{:?} is not a valid context name", super::without_password(name));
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

    /// Whether the context `name` has a file, readable or not.
    pub(crate) fn has(&self, name: &str) -> anyhow::Result<bool> {
        exists(&self.path(name)?)
    }

    /// Path of the context `name`, which must exist.
    pub(crate) fn existing_path(&self, name: &str) -> anyhow::Result<PathBuf> {
        ensure!(self.has(name)?, "unknown context {name:?}");
        self.path(name)
    }

    /// Reads a context by its name, or from a JSON file.
    pub(crate) fn load(&self, name: &str) -> anyhow::Result<Context> {
        let file = Path::new(name);
        let (path, name) = if file.extension().is_some_and(|e| e == "json") && file.is_file() {
            (
                file.to_owned(),
                file.file_stem().unwrap_or_default().to_string_lossy(),
            )
        } else {
            (self.existing_path(name)?, name.into())
        };
        let context = parse(&files::read_text(&path)?);
        let mut context = context.with_context(|| format!("{} is not a valid context", path.display()))?;
        context.name = name.into_owned();
        Ok(context)
    }

    /// Writes a context file that only its owner can read.
    pub(crate) fn save(&self, name: &str, context: &Context) -> anyhow::Result<()> {
        let text = serde_json::to_vec_pretty(&Context {
            name: String::new(),
            ..context.clone()
        })?;
        files::replace(&self.path(name)?, &text)
    }

    /// Removes a context. The selected one is removed only if it is broken, and stays selected, so that commands keep
    /// failing instead of going to the default server.
    pub(crate) fn remove(&self, name: &str) -> anyhow::Result<()> {
        if self.selected().ok().flatten().as_deref() == Some(name) && self.load(name).is_ok() {
            bail!("context {name:?} is in use; select another one first");
        }
        let path = self.existing_path(name)?;
        std::fs::remove_file(&path).with_context(|| path.display().to_string())
    }

    /// Name of the selected context.
    pub(crate) fn selected(&self) -> anyhow::Result<Option<String>> {
        self.read_name(SELECTED)
    }

    /// Name of the previously selected context.
    pub(crate) fn previous(&self) -> anyhow::Result<Option<String>> {
        self.read_name(PREVIOUS)
    }

    fn read_name(&self, file: &str) -> anyhow::Result<Option<String>> {
        let path = self.root.join(file);
        if !exists(&path)? {
            return Ok(None);
        }
        Ok(Some(files::read_text(path)?.trim().to_owned()).filter(|name| !name.is_empty()))
    }

    /// Selects `name`, or clears the selection. An unreadable selection is replaced.
    pub(crate) fn select(&self, name: Option<&str>) -> anyhow::Result<()> {
        if let Some(name) = name {
            self.load(name)?;
        }
        let before = self.selected().ok().flatten();
        if let Some(before) = before.filter(|before| Some(before.as_str()) != name) {
            files::replace(&self.root.join(PREVIOUS), before.as_bytes())?;
        }
        files::replace(&self.root.join(SELECTED), name.unwrap_or_default().as_bytes())
    }
}

/// Whether there is anything at `path`, even a broken link. Fails if that cannot be found out.
fn exists(path: &Path) -> anyhow::Result<bool> {
    match path.symlink_metadata() {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

/// Parses a context. Unlike serde's errors, these do not quote a value, which may be a password.
fn parse(text: &str) -> anyhow::Result<Context> {
    let Value::Object(fields) = serde_json::from_str(text)? else {
        bail!("it is not a JSON object");
    };
    for (name, value) in fields {
        let alone = serde_json::from_value::<Context>(json!({&name: value}));
        ensure!(alone.is_ok(), "the field {name:?} has the wrong type");
    }
    serde_json::from_str(text).map_err(|_| anyhow!("it has a field twice"))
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
            (store.names(), store.selected().unwrap()),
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
            (store.selected().unwrap(), store.previous().unwrap()),
            (Some("b".into()), Some("a".into()))
        );
        assert!(store.remove("b").is_err() && store.remove("a").is_ok());
        store.select(None).unwrap();
        assert_eq!(store.selected().unwrap(), None);
        assert!(store.select(Some("a")).is_err() && store.path("../x").is_err());
    }
}
