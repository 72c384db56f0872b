//! Reads the configuration file with its includes, and applies the command line flags on top. `natterjack-config`
//! defines the keys.

use natterjack_broker::operator;
use natterjack_conf::{Source, decode, include_path};
use natterjack_config::{Flags, Options, Settings};
use natterjack_net::files::read_bytes;

use crate::run::print_stderr;

/// Resolves includes and variables from the local file system and environment.
struct LocalSource;

impl Source for LocalSource {
    fn include(&mut self, from: &str, path: &str) -> Result<(String, String), String> {
        let path = include_path(from, path);
        let text = read(&path)?;
        Ok((path, text))
    }

    fn env(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }
}

fn read(path: &str) -> Result<String, String> {
    Ok(decode(&read_bytes(path).map_err(|e| e.to_string())?))
}

/// Lists every option with its value and the source of that value.
///
/// # Errors
/// The file cannot be read.
pub(crate) fn explain(flags: &Flags) -> Result<String, String> {
    let file = flags.config.as_deref().unwrap_or_default();
    let text = if file.is_empty() {
        String::new()
    } else {
        read(file)?
    };
    natterjack_config::explain(&text, file, &mut LocalSource, flags)
}

/// Returns only the options of [`settings`].
///
/// # Errors
/// All configuration errors, one per line.
pub(crate) fn options(flags: &Flags, strict: bool) -> Result<Options, String> {
    settings(flags, strict).map(|settings| settings.options)
}

/// Loads all settings: flags override the file, which overrides the defaults. With `strict`, deprecated keys are
/// errors; otherwise they are printed as warnings.
///
/// # Errors
/// All configuration errors, one per line.
pub(crate) fn settings(flags: &Flags, strict: bool) -> Result<Settings, String> {
    let mut settings = Settings::default();
    if let Some(file) = &flags.config {
        let text = read(file)?;
        let warnings = settings
            .load(&text, file, &mut LocalSource)
            .map_err(|lines| lines.join("\n"))?;
        if strict && !warnings.is_empty() {
            return Err(warnings.join("\n"));
        }
        for warning in &warnings {
            print_stderr(warning);
        }
    }
    flags.apply_to(&mut settings)?;
    operator::load_accounts(&mut settings).map_err(|e| e.to_string())?;
    settings.check().map_err(|e| e.to_string())?;
    Ok(settings)
}
