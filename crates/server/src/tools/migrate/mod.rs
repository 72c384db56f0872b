//! The `import` and `export` commands, which migrate streams between a nats-server store and a Natterjack store while
//! neither is in use. This file has their command line, and the embedded JetStream that they run without a listener and
//! with all streams suspended.

mod cluster;
mod copies;
mod error;
mod export;
mod import;
mod report;
mod swap;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use natterjack_broker::broker::Broker;
use natterjack_config::Flags;
use natterjack_config::mqtt::Mqtt;
use natterjack_config::options::{Account, Options, Sync};
use natterjack_jetstream::meta::Meta;
use natterjack_jetstream_server::migration::{nats_store, unfinished};
use natterjack_jetstream_server::{Host, storage};
use tokio::task::spawn_blocking;

use crate::command_line::print_stderr;
use crate::configuration::ConfigSource;
use crate::server::GIT_COMMIT;
use crate::tools::fsck::{self, StoreContents};
use error::MigrateError;
use import::{Import, Mode};
use report::{Output, Report};
pub(crate) use swap::{Program, Swap};

/// Exit status: everything was migrated.
const CLEAN: u8 = 0;
/// Exit status: something is missing or not usable yet, and the report names it.
const DAMAGED: u8 = 1;
/// Exit status: nothing was migrated.
const FAILED: u8 = 2;
const STORED_ELSEWHERE: &str = "it is stored on other servers only";

const SYNC_INTERVAL_NS: u64 = 1_000_000_000;

/// The parsed command line of either command.
#[derive(Debug, PartialEq, Eq)]
struct Args {
    from: String,
    /// For `import`: the stores of the cluster's other servers.
    more_sources: Vec<String>,
    to: String,
    config: Option<String>,
    /// For `import`.
    mode: Mode,
    keeps_replicas: bool,
}

impl Args {
    fn import(&self) -> Import {
        let sources = [&self.from].into_iter().chain(&self.more_sources);
        Import {
            roots: sources.map(|dir| nats_store::root(dir)).collect(),
            to: store_dir(&self.to),
            mode: self.mode,
            keeps_replicas: self.keeps_replicas || !self.more_sources.is_empty(),
        }
    }
}

fn parse(command: &str, args: &[String]) -> Result<Args, MigrateError> {
    let (mut from, mut to, mut config) = (None, None, None);
    let (mut args, mut more_sources) = (args.iter(), Vec::new());
    let (mut mode, mut keeps_replicas) = (Mode::Add, false);
    while let Some(arg) = args.next() {
        let flag = arg.strip_prefix('-').map(|flag| flag.trim_start_matches('-'));
        let slot = match flag {
            Some("to") => &mut to,
            Some("c" | "config") => &mut config,
            Some(switch @ ("skip" | "replace" | "keep-replicas")) if command == "import" => {
                // `--skip` is added to a printed command, so it overrides `--replace` on either side.
                match switch {
                    "skip" => mode = Mode::Skip,
                    "replace" if mode == Mode::Skip => {}
                    "replace" => mode = Mode::Replace,
                    _ => keeps_replicas = true,
                }
                continue;
            }
            None if from.is_none() => {
                from = Some(arg.clone());
                continue;
            }
            None if command == "import" => {
                more_sources.push(arg.clone());
                continue;
            }
            _ => return Err(MigrateError::UnexpectedArgument(arg.clone())),
        };
        *slot = args.next().cloned();
        if slot.is_none() {
            return Err(MigrateError::MissingValue(arg.clone()));
        }
    }
    match (from, to) {
        (Some(from), Some(to)) => Ok(Args {
            from,
            more_sources,
            to,
            config,
            mode,
            keeps_replicas,
        }),
        _ => Err(MigrateError::MissingDirectory),
    }
}

/// Runs `import` or `export` if `args` start with one of them.
pub(crate) fn command(args: &[String]) -> Option<ExitCode> {
    let (name, rest) = args.split_first()?;
    let is_import = match name.as_str() {
        "import" => true,
        "export" => false,
        _ => return None,
    };
    let result = parse(name, rest).and_then(|parsed| {
        let options = ConfigSource::command_line(Flags::with_config(parsed.config.clone())).options()?;
        runtime()?.block_on(async {
            if is_import {
                let (import, never) = (parsed.import(), std::future::pending());
                Box::pin(import::run(&import, options, Report::default(), never)).await
            } else {
                Box::pin(export::run(&parsed, options)).await
            }
        })
    });
    Some(match result {
        Ok(report) => ExitCode::from(report.first_damage.map_or(CLEAN, |_| DAMAGED)),
        Err(error) => {
            print_stderr(&format!("{name}: {error}"));
            ExitCode::from(FAILED)
        }
    })
}

/// A runtime for one command. Dropping it ends all tasks of the command's JetStream.
fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}

fn is_same_folder(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

/// The `store_dir` setting that corresponds to the store in `dir`.
fn store_dir(dir: &str) -> PathBuf {
    let dir = Path::new(dir);
    match dir.parent() {
        Some(parent) if dir.ends_with("jetstream") && dir.join("journal").is_dir() => parent.to_owned(),
        _ => dir.to_owned(),
    }
}

/// Reads the catalog of the store under `dir`. It is empty if the store does not exist yet.
fn read_catalog(dir: &Path, options: &Options) -> Result<Meta, MigrateError> {
    let root = dir.join("jetstream");
    if fsck::is_in_use(&root) {
        return Err(MigrateError::Locked(root));
    }
    let StoreContents { catalog, strays, .. } =
        StoreContents::read(&root, storage::encryption(options).as_ref())?;
    // The next import removes what an interrupted one has left.
    if let Some(line) = strays.first().filter(|_| !unfinished::is_marked(&root)) {
        return Err(MigrateError::StrayStream(line.clone()));
    }
    Ok(catalog)
}

/// Creates a server with these accounts and with its store in `dir`, without starting it.
fn new_host(dir: &Path, mut options: Options, accounts: Vec<String>) -> Result<Arc<Host>, MigrateError> {
    options.jetstream.enabled = true;
    options.jetstream.store_dir = Some(dir.display().to_string());
    // No client waits for an ack, so sync only periodically and at the end.
    options.jetstream.sync = Sync::Interval(SYNC_INTERVAL_NS);
    options.accounts = accounts
        .into_iter()
        .map(|name| Account {
            name,
            ..Account::default()
        })
        .collect();
    // The tools only copy a store: they must not reach a bucket, verify messages, or apply the limits of account JWTs.
    let options = Options {
        tiers: Vec::new(),
        stream_policies: Vec::new(),
        consumer_policies: Vec::new(),
        store_verify_rate: None,
        trust: None,
        mqtt: Mqtt::default(),
        ..options
    };
    Broker::new(options, GIT_COMMIT)
        .map(Host::new)
        .map_err(MigrateError::jetstream)
}

/// Starts JetStream. It is disabled for all accounts of [`new_host`], so that their streams stay suspended and lose no
/// messages.
async fn start_host(host: Arc<Host>) -> Result<Arc<Host>, MigrateError> {
    let starting = Arc::clone(&host);
    let started = spawn_blocking(move || starting.start()).await;
    started
        .map_err(MigrateError::jetstream)?
        .map_err(MigrateError::jetstream)?;
    Ok(host)
}

/// The report line for a stream that had `before` replicas and now has one.
fn replicas_notice(before: i64) -> String {
    format!("  has 1 replica, {before} before: edit it once the cluster runs")
}

/// A stream's name for the report, with its account unless that is the global account.
fn display_name(account: &str, stream: &str) -> String {
    if account == natterjack_broker::account::GLOBAL_ACCOUNT {
        stream.to_owned()
    } else {
        format!("{account} > {stream}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_are_parsed() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let parsed = parse("import", &words("/old --to /new -c f.conf")).unwrap();
        assert_eq!((parsed.from.as_str(), parsed.to.as_str()), ("/old", "/new"));
        assert_eq!(parsed.config.as_deref(), Some("f.conf"));
        assert_eq!(
            parse("import", &words("/a /b /c --to /new"))
                .unwrap()
                .more_sources,
            ["/b", "/c"]
        );
        assert!(parse("export", &words("/a /b --to /new")).is_err());
        assert!(parse("export", &words("/a --to /new --skip")).is_err());
        for line in ["/a --to /a --replace --skip", "--skip /a --to /a --replace"] {
            assert_eq!(parse("import", &words(line)).unwrap().mode, Mode::Skip);
        }
        for (line, expected) in [
            (
                "/old",
                "import: needs a source directory, and a target directory after --to",
            ),
            ("/old --to", "import: --to needs a value"),
            (
                "/old /new",
                "import: needs a source directory, and a target directory after --to",
            ),
            ("/old --force", "import: unexpected argument \"--force\""),
        ] {
            let error = parse("import", &words(line)).unwrap_err();
            assert_eq!(format!("import: {error}"), expected, "{line}");
        }
    }

    #[tokio::test]
    async fn the_tools_use_no_tier() {
        let text =
            "jetstream { tiers { cold { url: \"s3://b\", access_key_id: a, secret_access_key: b, key: c } } }
            stream_policies: [ { stream: S, tier: cold } ]";
        let loaded =
            natterjack_config::load(text, "a.conf", &mut natterjack_conf::NoSource, Options::default());
        let options = loaded.unwrap().options;
        assert_eq!((options.tiers.len(), options.stream_policies.len()), (1, 1));
        let host = new_host(Path::new("store"), options, Vec::new()).unwrap();
        assert!(host.options().tiers.is_empty() && host.options().stream_policies.is_empty());
    }
}
