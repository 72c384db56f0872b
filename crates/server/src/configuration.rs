//! Reads the configuration with its includes, and applies the flags on top. `natterjack-config` defines the keys.

use natterjack_broker::login::oidc;
use natterjack_broker::operator;
use natterjack_conf::{Source, decode, include_path};
use natterjack_config::{Flags, Loaded, Options};
use natterjack_net::files::read_bytes;
use natterjack_net::tls::LoadedTls;

use crate::command_line::print_stderr;
use crate::error::Cause;

/// The file name that errors give for an embedded server's configuration text.
const INLINE_NAME: &str = "<embedded>";

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    /// The configuration file, or a certificate or account file that it names, cannot be used.
    #[error(transparent)]
    File(Cause),
    /// One line for each invalid key or flag.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
    /// The settings are valid one by one, but not together.
    #[error(transparent)]
    Inconsistent(#[from] natterjack_config::StartError),
}

impl ConfigError {
    fn file(cause: impl Into<Cause>) -> Self {
        Self::File(cause.into())
    }
}

/// Resolves includes and variables from the local file system and environment.
struct LocalSource;

impl Source for LocalSource {
    fn include(&mut self, from: &str, path: &str) -> Result<(String, String), String> {
        let path = include_path(from, path);
        let text = read(&path).map_err(|error| error.to_string())?;
        Ok((path, text))
    }

    fn env(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }
}

fn read(path: &str) -> Result<String, ConfigError> {
    Ok(decode(&read_bytes(path).map_err(ConfigError::file)?))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Warnings, such as those about deprecated keys, go to standard error.
    CommandLine,
    /// Warnings are errors.
    Strict,
    /// Warnings are logged, and clients connect to a free loopback port unless another is configured.
    Embedded,
}

/// The origin of a server's settings, kept so that a reload reads the same again.
#[derive(Debug)]
pub(crate) struct ConfigSource {
    flags: Flags,
    /// The configuration, if there is no file.
    text: Option<String>,
    mode: Mode,
}

impl ConfigSource {
    pub(crate) const fn command_line(flags: Flags) -> Self {
        Self {
            flags,
            text: None,
            mode: Mode::CommandLine,
        }
    }

    pub(crate) const fn embedded(flags: Flags, text: Option<String>) -> Self {
        Self {
            flags,
            text,
            mode: Mode::Embedded,
        }
    }

    pub(crate) fn strict(self) -> Self {
        Self {
            mode: Mode::Strict,
            ..self
        }
    }

    pub(crate) const fn has_file(&self) -> bool {
        self.flags.config.is_some()
    }

    /// Lists every option with its value and the source of that value.
    pub(crate) fn explain(&self) -> Result<String, ConfigError> {
        let file = self.flags.config.as_deref().unwrap_or_default();
        let text = if file.is_empty() {
            String::new()
        } else {
            read(file)?
        };
        natterjack_config::explain(&text, file, &mut LocalSource, &self.flags)
            .map_err(|line| ConfigError::Invalid(vec![line]))
    }

    /// Loads the options and the certificates that they name.
    pub(crate) fn load(&self) -> Result<(Options, LoadedTls), ConfigError> {
        let options = self.options()?;
        let tls = LoadedTls::new(&options).map_err(ConfigError::file)?;
        oidc::check_files(&options.logins.oidc).map_err(ConfigError::file)?;
        Ok((options, tls))
    }

    /// Loads the options: flags override the file, which overrides the defaults.
    pub(crate) fn options(&self) -> Result<Options, ConfigError> {
        let mut defaults = Options::default();
        if self.mode == Mode::Embedded {
            (defaults.host, defaults.port) = ("127.0.0.1".into(), -1);
        }
        let mut options = match (&self.flags.config, &self.text) {
            (Some(file), _) => self.parse(defaults, &read(file)?, file)?,
            (None, Some(text)) => self.parse(defaults, text, INLINE_NAME)?,
            (None, None) => defaults,
        };
        self.flags
            .apply(&mut options)
            .map_err(|line| ConfigError::Invalid(vec![line]))?;
        operator::load_accounts(&mut options).map_err(ConfigError::file)?;
        natterjack_config::check(&options)?;
        options.record_protections()?;
        Ok(options)
    }

    fn parse(&self, defaults: Options, text: &str, file: &str) -> Result<Options, ConfigError> {
        let loaded = natterjack_config::load(text, file, &mut LocalSource, defaults);
        let Loaded { options, warnings } = loaded.map_err(ConfigError::Invalid)?;
        match self.mode {
            Mode::Strict if !warnings.is_empty() => return Err(ConfigError::Invalid(warnings)),
            Mode::Embedded => warnings.iter().for_each(|line| tracing::warn!("{line}")),
            Mode::CommandLine | Mode::Strict => warnings.iter().for_each(|line| print_stderr(line)),
        }
        Ok(options)
    }
}
