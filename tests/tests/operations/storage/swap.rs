//! A server that is started on nats-server's `store_dir` imports its streams, or refuses and names a command that works.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use natterjack_launcher::Launcher;
use natterjack_tests::{
    Finished, Options, Outcome, Server, eventually, finish, joined, nats_server, patient, run_within,
    server_binary,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::import::{ask, create_replicated, exported};
use super::moving::{carry, launch, three};
use super::private::walk;

const LIMIT: Duration = Duration::from_secs(240);
const SOON: Duration = Duration::from_secs(40);

/// The mode and content of each of nats-server's files.
fn originals(store: &Path) -> Outcome<BTreeMap<PathBuf, (u32, Vec<u8>)>> {
    let read = |path: PathBuf| {
        let found = (path.metadata()?.mode(), std::fs::read(&path).unwrap_or_default());
        Ok((path, found))
    };
    let all = walk(&store.join("jetstream/$G"))?.into_iter();
    all.chain([store.join("jetstream")]).map(read).collect()
}

/// The number of messages of each stream.
async fn counts(server: &Server) -> Outcome<Value> {
    let list = ask(server, "STREAM.LIST", Value::Null).await?;
    let streams = list["streams"].as_array().into_iter().flatten();
    let count = |info: &Value| {
        let name = info["config"]["name"].as_str().unwrap_or_default();
        (name.to_owned(), info["state"]["messages"].clone())
    };
    Ok(Value::Object(streams.map(count).collect()))
}

/// Starts a server that must refuse for `reason`, and returns the command that it names.
async fn refusal(store: &Path, more: &[&str], reason: &str) -> Outcome<String> {
    let store = store.display().to_string();
    let args = [&["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", &store], more].concat();
    let done = finish(&server_binary()?, &args).await?;
    assert!(!done.status.success() && done.stderr.contains(reason), "{done:?}");
    let (_, command) = done.stderr.split_once("server's user: ").ok_or("no command")?;
    Ok(command.lines().next().unwrap_or_default().to_owned())
}

async fn shell(command: &str) -> Outcome<Finished> {
    finish(Path::new("sh"), &["-c", command]).await
}

async fn succeeds(command: &str) -> Outcome {
    let done = shell(command).await?;
    assert!(done.status.success(), "{command}: {done:?}");
    Ok(())
}

/// Puts `count` streams of nats-server into a `store` that is in use already.
async fn add_exported(count: usize, store: &Path) -> Outcome {
    let other = tempfile::tempdir_in(store)?;
    exported(count, other.path()).await?;
    let [from, to] = [other.path(), store].map(|dir| dir.join("jetstream/$G"));
    Ok(std::fs::rename(from, to)?)
}

#[test]
fn streams_are_imported_once_and_their_files_stay() -> Outcome {
    run_within(LIMIT, async {
        for was_started_empty in [false, true] {
            let store = tempfile::tempdir()?;
            if was_started_empty {
                launch(None, store.path()).await?.terminate().await?;
                add_exported(2, store.path()).await?;
            } else {
                exported(2, store.path()).await?;
            }
            for path in originals(store.path())?.keys() {
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o750))?;
            }
            let before = originals(store.path())?;
            let mut server = launch(None, store.path()).await?;
            assert_eq!(counts(&server).await?, json!({"S0": 5, "S1": 5}));
            assert!(server.log()?.contains("[INF] S1: 5 messages"));
            for (name, left) in [("S0", json!({"S1": 5})), ("S1", json!({}))] {
                patient::delete(&server.client().await?, name).await?;
                server.restart().await?;
                assert_eq!(counts(&server).await?, left);
            }
            assert_eq!(originals(store.path())?, before);
        }
        Ok(())
    })
}

#[test]
fn a_reload_that_enables_jetstream_imports() -> Outcome {
    run_within(LIMIT, async {
        let store = tempfile::tempdir()?;
        exported(1, store.path()).await?;
        let mut server = Server::launch(Options {
            config: Some("debug: false".into()),
            bare: true,
            ..Options::default()
        })
        .await?;
        server
            .reload(&format!("jetstream {{ store_dir: {:?} }}", store.path()))
            .await?;
        assert_eq!(counts(&server).await?, json!({"S0": 5}));
        Ok(())
    })
}

#[test]
fn an_interrupted_import_begins_again_in_the_default_folder() -> Outcome {
    run_within(LIMIT, async {
        let temp = tempfile::tempdir()?;
        let store = temp.path().join("nats");
        exported(3, &store).await?;
        // The import blocks when it opens this pipe, after the messages of the second stream.
        let pipe = store.join("jetstream/$G/streams/S1/sources.db");
        succeeds(&format!("mkfifo '{}'", pipe.display())).await?;
        let mut launcher = Launcher::new(server_binary()?);
        (launcher.jetstream, launcher.args) = (false, vec!["-js".into()]);
        launcher.env = vec![("TMPDIR".into(), temp.path().display().to_string())];
        for signal in [Signal::KILL, Signal::TERM] {
            let server = launcher.clone().spawn()?;
            let has_begun = || async { Ok(server.log()?.contains("S0: 5 messages").then_some(())) };
            eventually("the first stream", SOON, has_begun).await?;
            server.process().signal(signal)?;
            eventually("the end", SOON, || async { Ok(server.try_wait()?) }).await?;
        }
        std::fs::remove_file(pipe)?;
        assert!(launcher.start()?.log()?.contains("15 messages of 3 streams"));
        let server = launch(None, &store).await?;
        assert_eq!(counts(&server).await?, json!({"S0": 5, "S1": 5, "S2": 5}));
        Ok(())
    })
}

#[test]
fn an_incomplete_import_is_left_to_the_operator() -> Outcome {
    run_within(LIMIT, async {
        let dir = tempfile::tempdir()?;
        let store = dir.path().join("anna's data");
        exported(2, &store).await?;
        let file = store.join("jetstream/$G/streams/S1/msgs/1.blk");
        let mut block = std::fs::read(&file)?;
        let middle = block.len() / 2;
        block[middle] ^= 1;
        std::fs::write(&file, block)?;
        refusal(&store, &[], "would be incomplete").await?;
        let command = refusal(&store, &[], "would be incomplete").await?;
        assert_eq!(shell(&command).await?.status.code(), Some(1));
        assert_eq!(
            counts(&launch(None, &store).await?).await?,
            json!({"S0": 5, "S1": 4})
        );
        Ok(())
    })
}

#[test]
fn own_streams_are_set_aside_or_kept_as_the_operator_says() -> Outcome {
    run_within(LIMIT, async {
        for (flag, expected) in [
            ("", json!({"S0": 5, "S1": 5, "OWN": 2})),
            (" --skip", json!({"S0": 2, "TAKEN": 2, "OWN": 2})),
        ] {
            let store = tempfile::tempdir()?;
            let mut server = launch(None, store.path()).await?;
            for (name, subject) in [("S0", "S0"), ("TAKEN", "S1"), ("OWN", "OWN")] {
                let config = json!({"name": name, "subjects": [subject]});
                ask(&server, &format!("STREAM.CREATE.{name}"), config).await?;
                patient::fill(&server.jetstream().await?, subject, 1..=2).await?;
            }
            server.kill().await?;
            add_exported(2, store.path()).await?;
            succeeds(&(refusal(store.path(), &[], "streams of its own").await? + flag)).await?;
            server.restart().await?;
            assert_eq!(counts(&server).await?, expected);
            server.terminate().await?;
            let [dir, file] =
                [store.path(), &server.dir().join("all")].map(|path| path.display().to_string());
            finish(&server_binary()?, &["fsck", &dir, "--export", &file]).await?;
            let all = std::fs::read_to_string(file)?;
            assert_eq!(all.lines().count(), if flag.is_empty() { 16 } else { 6 }, "{all}");
        }
        Ok(())
    })
}

#[test]
fn an_import_by_an_earlier_version_is_recognized() -> Outcome {
    run_within(LIMIT, async {
        let store = tempfile::tempdir()?;
        exported(2, store.path()).await?;
        carry("import", store.path(), store.path()).await?;
        let mut server = launch(None, store.path()).await?;
        patient::delete(&server.client().await?, "S0").await?;
        // Earlier versions keep no list.
        let list = store.path().join("jetstream/_store_/IMPORTED");
        std::fs::remove_file(&list)?;
        server.restart().await?;
        assert_eq!(counts(&server).await?, json!({"S1": 5}));
        server.terminate().await?;

        std::fs::remove_file(&list)?;
        let block = store.path().join("jetstream/$G/streams/S1/msgs/1.blk");
        std::fs::write(&block, std::fs::read(&block)?)?;
        succeeds(&refusal(store.path(), &[], "has changed stream \"S1\"").await?).await?;
        server.restart().await?;
        assert_eq!(counts(&server).await?, json!({"S1": 5}));
        Ok(())
    })
}

#[test]
#[ignore = "needs nats-server"]
fn a_key_is_needed_and_later_writes_of_nats_server_are_noticed() -> Outcome {
    run_within(LIMIT, async {
        let store = tempfile::tempdir()?;
        let [right, wrong] = ["right", "wrong"].map(|key| format!("{}/{key}", store.path().display()));
        // With accounts, nats-server deletes the files beside their folders.
        let accounts = "accounts { APP { jetstream: enabled, users: [{user: a}] } }, no_auth_user: a";
        std::fs::write(&right, format!("jetstream {{ key: right }}, {accounts}"))?;
        std::fs::write(&wrong, "jetstream { key: wrong }")?;
        let start = |executable| {
            let args = ["-sd", &store.path().display().to_string(), "-c", &right].map(str::to_owned);
            Server::launch(Options {
                executable,
                args: args.into(),
                ..Options::default()
            })
        };
        let mut theirs = start(Some(nats_server()?)).await?;
        for name in ["A", "B"] {
            ask(&theirs, &format!("STREAM.CREATE.{name}"), json!({"name": name})).await?;
            let consumer =
                json!({"stream_name": name, "config": {"durable_name": "c", "ack_policy": "explicit"}});
            ask(&theirs, &format!("CONSUMER.CREATE.{name}.c"), consumer).await?;
            patient::fill(&theirs.jetstream().await?, name, 1..=3).await?;
        }
        refusal(store.path(), &["-c", &right], "is in use by process").await?;
        theirs.terminate().await?;
        let command = refusal(store.path(), &["-c", &wrong], "no key fits").await?;
        assert_eq!(shell(&command).await?.status.code(), Some(2));

        let mut ours = start(None).await?;
        patient::fill(&ours.jetstream().await?, "B", 4..=4).await?;
        ours.terminate().await?;
        // Going back without a write changes nothing.
        theirs.restart().await?;
        theirs.terminate().await?;
        ours.restart().await?;
        ours.terminate().await?;

        theirs.restart().await?;
        patient::fill(&theirs.jetstream().await?, "A", 4..=7).await?;
        theirs.terminate().await?;
        succeeds(&refusal(store.path(), &["-c", &right], "has changed stream \"APP > A\"").await?).await?;
        ours.restart().await?;
        assert_eq!(counts(&ours).await?, json!({"A": 7, "B": 4}));
        Ok(())
    })
}

/// Runs the command that each member of the cluster in `dir` names, and waits for `messages` on all of them.
async fn swap_cluster(dir: &Path, reason: &str, messages: u64) -> Outcome {
    let route = "nats://127.0.0.1:1";
    let flags = [
        "-n",
        "n",
        "--cluster_name",
        "C",
        "--cluster",
        "nats://127.0.0.1:-1",
        "--routes",
        route,
    ];
    for name in ["n1", "n2", "n3"] {
        succeeds(&refusal(&dir.join(name), &flags, reason).await?).await?;
    }
    let mut servers = three(None, dir).await?;
    let wanted = format!("\"messages\": {messages},");
    eventually("three replicas", SOON, || async {
        let info = ask(&servers[0], "STREAM.INFO.S", Value::Null)
            .await
            .unwrap_or_default();
        let replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
        let current = replicas.filter(|replica| replica["current"] == true).count();
        Ok((current == 2 && servers[2].page("/jsz").await?.contains(&wanted)).then_some(()))
    })
    .await?;
    for server in &mut servers {
        server.terminate().await?;
    }
    Ok(())
}

#[test]
#[ignore = "needs nats-server"]
fn the_members_of_a_cluster_name_their_commands() -> Outcome {
    run_within(LIMIT, async {
        let dir = tempfile::tempdir()?;
        let mut theirs = three(Some(&nats_server()?), dir.path()).await?;
        joined(&theirs).await?;
        create_replicated(&theirs[0], "S", json!({})).await?;
        for (last, reason) in [(5, "A cluster does not import"), (10, "has run on them since")] {
            patient::fill(&theirs[0].jetstream().await?, "S", last - 4..=last).await?;
            for server in &mut theirs {
                let wanted = format!("\"messages\": {last},");
                let is_current = || async { Ok(server.page("/jsz").await?.contains(&wanted).then_some(())) };
                eventually("a complete replica", SOON, is_current).await?;
            }
            for server in &mut theirs {
                server.terminate().await?;
            }
            if last == 5 {
                refusal(&dir.path().join("n1"), &[], "from a member of a cluster").await?;
            }
            swap_cluster(dir.path(), reason, last).await?;
            for server in &mut theirs {
                server.restart().await?;
            }
        }
        Ok(())
    })
}
