//! No other user can read what the server and its commands write, whatever the umask.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use natterjack_tests::{Options, Outcome, Server, eventually, finish, patient, run_within, server_binary};
use serde_json::{Value, json};

use super::import::ask;

const LIMIT: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(40);

/// `path` and everything below it. A running server may remove files meanwhile.
pub(super) fn walk(path: &Path) -> Outcome<Vec<PathBuf>> {
    let mut all = vec![path.to_owned()];
    for entry in fs::read_dir(path).into_iter().flatten() {
        all.extend(walk(&entry?.path())?);
    }
    Ok(all)
}

fn open_to_others(path: &Path) -> Outcome<Vec<PathBuf>> {
    let mut all = walk(path)?;
    all.retain(|path| path.metadata().is_ok_and(|found| found.mode() & 0o077 != 0));
    Ok(all)
}

/// Runs the server's program with `words` after `prelude`, and returns all its output.
async fn run_after(prelude: &str, words: &str) -> Outcome<String> {
    let script = format!("{prelude} && exec '{}' {words}", server_binary()?.display());
    let done = finish(Path::new("sh"), &["-c", &script]).await?;
    Ok(done.stdout + &done.stderr)
}

/// Fills a plain stream and an offloaded one, and reads from the tier.
async fn fill(server: &Server, dir: &Path) -> Outcome {
    let cold = json!({"natterjack.tier": "cold", "natterjack.local_age": "1ms"});
    for (name, metadata) in [("COLD", cold), ("WARM", json!({}))] {
        let config = json!({"name": name, "metadata": metadata});
        ask(server, &format!("STREAM.CREATE.{name}"), config).await?;
        let consumer = json!({"stream_name": name, "config": {"durable_name": "c"}});
        ask(server, &format!("CONSUMER.CREATE.{name}.c"), consumer).await?;
        patient::fill(&server.jetstream().await?, name, 1..=20).await?;
    }
    eventually("a file in the tier's cache", SOON, || async {
        ask(server, "STREAM.MSG.GET.COLD", json!({"seq": 1})).await?;
        let status = ask(server, "STREAM.TIER.COLD", Value::Null).await?;
        let cache = walk(&dir.join("data/jetstream/tier-cache"))?;
        Ok((status["first_local_seq"] == 21 && cache.iter().any(|path| path.is_file())).then_some(()))
    })
    .await
}

#[test]
#[ignore = "slow"]
fn nothing_is_open_under_umask_0_and_an_open_store_is_closed() -> Outcome {
    run_within(LIMIT, async {
        let temp = tempfile::tempdir()?;
        let dir = temp.path();
        let tier = format!(
            "url: \"file://{}/tier\", key: t, upload_interval: \"100ms\"",
            dir.display()
        );
        let config = format!(
            "jetstream {{ store_dir: {:?}, key: k, tiers {{ cold {{ {tier} }} }} }}",
            dir.join("data")
        );
        fs::write(dir.join("key.conf"), "jetstream { key: k }")?;
        let mut server = Server::launch(Options {
            config: Some(config),
            prelude: Some("umask 0".into()),
            bare: true,
            ..Options::default()
        })
        .await?;
        fill(&server, dir).await?;
        server.terminate().await?;
        let checkpoints = walk(&dir.join("data/jetstream/streams"))?.into_iter();
        for copy in checkpoints.filter(|path| path.ends_with("CHECKPOINT.copy")) {
            fs::remove_file(copy)?;
        }
        let prelude = format!("umask 0 && cd '{}'", dir.display());
        for (words, made) in [
            ("fsck data --repair --export all.json", "all.json"),
            (
                "export data --to exported",
                "exported/jetstream/$G/streams/WARM/obs/c/o.dat",
            ),
            ("import exported --to imported", "imported/jetstream/journal"),
        ] {
            let said = run_after(&prelude, &format!("{words} -c key.conf")).await?;
            assert!(dir.join(made).exists(), "{words}: {said}");
        }
        for name in ["data", "tier", "all.json", "exported", "imported"] {
            assert_eq!(open_to_others(&dir.join(name))?, [] as [PathBuf; 0]);
        }

        let [store, tier] = ["data/jetstream", "tier"].map(|name| dir.join(name));
        let operators = ["data", "key.conf"].map(|name| dir.join(name));
        for path in walk(&store)?.iter().chain(&walk(&tier)?).chain(&operators) {
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        let link = store.join("groups/link");
        symlink(&operators[1], &link)?;
        server.restart().await?;
        fs::remove_file(link)?;
        assert_eq!(open_to_others(&store)?, [] as [PathBuf; 0]);
        let is_closed = || async { Ok(open_to_others(&tier)?.is_empty().then_some(())) };
        eventually("a closed tier", SOON, is_closed).await?;
        for path in operators {
            assert_eq!(path.metadata()?.mode() & 0o777, 0o755, "{path:?}");
        }
        Ok(())
    })
}

#[test]
fn a_default_folder_of_another_user_is_refused() -> Outcome {
    run_within(LIMIT, async {
        for name in ["nats", "nats/jetstream"] {
            let temp = tempfile::tempdir()?;
            let path = temp.path().join(name);
            fs::create_dir_all(&path)?;
            // Only root can give a folder away. For all others, root's own folder is another user's.
            if std::os::unix::fs::chown(&path, Some(65534), None).is_err() {
                fs::remove_dir(&path)?;
                symlink("/", &path)?;
            }
            let prelude = format!("export TMPDIR='{}'", temp.path().display());
            let said = run_after(&prelude, "-js -a 127.0.0.1 -p -1").await?;
            assert!(
                said.contains(&format!("{} belongs to another user", path.display())),
                "{said}"
            );
        }
        Ok(())
    })
}
