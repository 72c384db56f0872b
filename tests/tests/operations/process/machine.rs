//! The machine around the server: its addresses, file descriptors, memory and folders.

use async_nats::jetstream::stream::Config;
use natterjack_launcher::Launcher;
use natterjack_tests::{
    Options, Outcome, RawConnection, Server, eventually, finish, run, run_within, server_binary, within,
};
use serde_json::Value;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const LONG: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(20);

/// INFO as a client gets it that comes to `host`.
async fn info(host: &str, port: &str) -> Outcome<Value> {
    let connect = r#"{"verbose":false,"protocol":1}"#;
    let mut raw = RawConnection::connect(&format!("{host}:{port}"), connect).await?;
    raw.send(b"PING\r\n").await?;
    assert_eq!(raw.line().await?, "PONG");
    let line = raw.line().await?;
    Ok(serde_json::from_str(
        line.strip_prefix("INFO ").ok_or("no INFO")?,
    )?)
}

#[test]
#[ignore = "needs IPv6"]
fn an_unspecified_host_is_both_families() -> Outcome {
    run(async {
        TcpListener::bind("[::1]:0").await?;
        for host in ["0.0.0.0", "::"] {
            let server = Server::launch(Options {
                args: ["-a", host, "-m", "-1"].map(ToOwned::to_owned).to_vec(),
                ..Options::default()
            })
            .await?;
            let (_, port) = server.address().rsplit_once(':').ok_or("no port")?;
            for (to, ip) in [("127.0.0.1", "127.0.0.1"), ("[::1]", "::1")] {
                let info = info(to, port).await?;
                assert_eq!((&info["host"], &info["client_ip"]), (&host.into(), &ip.into()));
            }
            let page = server.page("/varz").await?;
            let (_, body) = page.split_once("\r\n\r\n").ok_or("no head")?;
            let varz: Value = serde_json::from_str(body)?;
            assert_eq!(varz["http_host"], host);
            let mut monitor = TcpStream::connect(format!("[::1]:{}", varz["http_port"])).await?;
            monitor.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await?;
            let mut answer = String::new();
            monitor.read_to_string(&mut answer).await?;
            assert!(answer.contains("200 OK"), "{answer}");
        }
        Ok(())
    })
}

#[test]
fn the_configured_name_is_shown() -> Outcome {
    run(async {
        let server = Server::launch(Options {
            args: ["-a", "localhost"].map(ToOwned::to_owned).to_vec(),
            ..Options::default()
        })
        .await?;
        let (_, port) = server.address().rsplit_once(':').ok_or("no port")?;
        assert_eq!(info("127.0.0.1", port).await?["host"], "localhost");
        let line = format!("Listening for client connections on localhost:{port}");
        assert!(server.log()?.contains(&line));
        Ok(())
    })
}

#[test]
fn idle_clients_leave_descriptors_for_the_store() -> Outcome {
    run_within(LONG, async {
        let server = Server::launch(Options {
            prelude: Some("ulimit -Sn 100 && ulimit -Hn 160".into()),
            ..Options::default()
        })
        .await?;
        let js = server.jetstream().await?;
        let mut idle = Vec::new();
        let refusal = loop {
            let mut raw = RawConnection::open(server.address()).await?;
            raw.send(b"CONNECT {\"verbose\":false}\r\nPING\r\n").await?;
            let line = raw.line().await?;
            if line != "PONG" {
                break line;
            }
            idle.push(raw);
            assert!(idle.len() < 160, "nobody was refused");
        };
        assert_eq!(refusal, "-ERR 'maximum connections exceeded'");
        assert!(idle.len() > 80, "the soft limit was not raised: {}", idle.len());
        for n in 0..5 {
            let config = Config {
                name: format!("S{n}"),
                subjects: vec![format!("s{n}")],
                ..Config::default()
            };
            js.create_stream(config).await?;
            js.publish(format!("s{n}"), "x".into()).await?.await?;
        }
        // The line about it comes once for each wait, and the waits grow.
        let told = server.log()?.matches("Temporary Client Accept Error").count();
        assert!((1..10).contains(&told), "{told} lines");
        drop(idle);
        eventually("a place for a new client", SOON, || async {
            Ok(server.client().await.ok().map(drop))
        })
        .await
    })
}

#[test]
fn silent_leaf_nodes_leave_descriptors_for_the_store() -> Outcome {
    run_within(LONG, async {
        let address = format!("127.0.0.1:{}", natterjack_tests::free_ports(1)?[0]);
        let server = Server::launch(Options {
            prelude: Some("ulimit -n 160".into()),
            config: Some(format!(
                "leafnodes {{ listen: {address:?}, authorization {{ timeout: 60 }} }}"
            )),
            ..Options::default()
        })
        .await?;
        let js = server.jetstream().await?;
        let mut silent = Vec::new();
        for _ in 0..160 {
            silent.push(TcpStream::connect(&address).await?);
        }
        eventually("a refusal", SOON, || async {
            Ok(server.log()?.contains("reserved for the store").then_some(()))
        })
        .await?;
        js.create_stream(Config::from("S")).await?;
        js.publish("S", "x".into()).await?.await?;
        Ok(())
    })
}

#[test]
fn a_memory_limit_for_go_counts() -> Outcome {
    run(async {
        let server = Server::launch(Options {
            prelude: Some("export GOMEMLIMIT=64MiB".into()),
            config: Some("http_port: -1\n".into()),
            ..Options::default()
        })
        .await?;
        let page = server.page("/varz").await?;
        assert!(page.contains("\"max_memory\": 50331648"), "{page}");
        Ok(())
    })
}

#[test]
fn unusable_folders_are_reported_as_by_nats_server() -> Outcome {
    run(async {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("file");
        std::fs::write(&file, "")?;
        for (folder, text) in [
            (
                file.to_string_lossy().as_ref(),
                "storage directory is not a directory",
            ),
            (
                "/proc/nope",
                "could not create storage directory - mkdir /proc/nope: no such file or directory",
            ),
        ] {
            let args = ["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", folder];
            let done = within("the refusal", SOON, finish(&server_binary()?, &args)).await?;
            assert_eq!(done.status.code(), Some(1));
            let line = format!("[FTL] Can't start JetStream: {text}\n");
            assert!(done.stderr.ends_with(&line), "{}", done.stderr);
        }
        Ok(())
    })
}

#[test]
fn a_store_in_use_is_refused() -> Outcome {
    run(async {
        let server = Server::start().await?;
        let folder = server.dir().join("store");
        let folder = folder.to_string_lossy();
        let args = ["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", &folder];
        let done = finish(&server_binary()?, &args).await?;
        assert!(
            done.stderr.contains("is in use by another server"),
            "{}",
            done.stderr
        );
        Ok(())
    })
}

/// The body of `/varz`.
async fn varz(server: &Server) -> Outcome<Value> {
    let page = server.page("/varz").await?;
    Ok(serde_json::from_str(
        page.split_once("\r\n\r\n").ok_or("no head")?.1,
    )?)
}

#[test]
fn servers_without_a_store_dir_keep_their_own_streams() -> Outcome {
    run(async {
        let temp = tempfile::tempdir()?;
        let start = |name: &str| {
            let mut launcher = Launcher::new(server_binary()?);
            launcher.jetstream = false;
            launcher.args = ["-js", "-n", name].map(ToOwned::to_owned).to_vec();
            launcher.env = vec![("TMPDIR".into(), temp.path().to_string_lossy().into_owned())];
            Outcome::Ok(launcher.start()?)
        };
        let connect =
            async |url: &str| Outcome::Ok(async_nats::jetstream::new(async_nats::connect(url).await?));
        let mut running = Vec::new();
        for name in ["A", "B", "C"] {
            let server = start(name)?;
            connect(server.url())
                .await?
                .create_stream(Config::from(name))
                .await?;
            assert_eq!(server.log()?.contains("belongs to another server"), name != "A");
            running.push(server);
        }
        let same_name = start("B")?;
        assert_eq!(connect(same_name.url()).await?.query_account().await?.streams, 0);
        running.clear();
        for name in ["C", "B", "A"] {
            let server = start(name)?;
            let js = connect(server.url()).await?;
            js.get_stream(name).await?;
            assert_eq!(js.query_account().await?.streams, 1);
            running.push(server);
        }
        Ok(())
    })
}

/// Runs a server with the calls of Linux, and one with those that macOS uses, and compares both with `/proc`.
#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn native_and_portable_calls_do_the_same() -> Outcome {
    let bytes_in = |path: &str, key: &str| -> Outcome<u64> {
        let text = std::fs::read_to_string(path)?;
        let kib = text.lines().find_map(|line| line.strip_prefix(key)).ok_or(key)?;
        Ok(kib.trim_end_matches("kB").trim().parse::<u64>()? * 1024)
    };
    run_within(LONG, async {
        for portable in ["0", "1"] {
            // With a name of its own, `--signal` finds no server of another test.
            let dir = tempfile::tempdir()?;
            let link = dir.path().join(format!("nj{portable}-{}", std::process::id()));
            std::os::unix::fs::symlink(server_binary()?, &link)?;
            let mut server = Server::launch(Options {
                executable: Some(link.clone()),
                prelude: Some(format!(
                    "export NATTERJACK_PORTABLE={portable} && unset GOMEMLIMIT"
                )),
                config: Some("http_port: -1\n".into()),
                ..Options::default()
            })
            .await?;
            assert_eq!(server.log()?.contains("portable calls only"), portable == "1");

            // Large messages take the direct path on Linux, and enough of them reach a segment.
            let payload = |n: u8| vec![n; 700_001];
            let js = server.jetstream().await?;
            js.create_stream(Config::from("S")).await?;
            for n in 1..=24 {
                js.publish("S", payload(n).into()).await?.await?;
            }
            server.kill().await?;
            server.restart().await?;
            let stream = server.jetstream().await?.get_stream("S").await?;
            for n in 1..=24 {
                assert!(stream.get_raw_message(n.into()).await?.payload == payload(n));
            }

            let ports_file = server.ports_file_name()?;
            let pid = ports_file.trim_end_matches(".ports").rsplit('_').next();
            let status = format!("/proc/{}/status", pid.ok_or("no pid")?);
            eventually("`mem` to be the resident size", SOON, || async {
                let shown = varz(&server).await?["mem"].as_u64().ok_or("no mem")?;
                let resident = bytes_in(&status, "VmRSS:")?;
                Ok((shown.abs_diff(resident) < resident / 20).then_some(()))
            })
            .await?;
            let limit = &varz(&server).await?["jetstream"]["config"]["max_memory"];
            let machine = bytes_in("/proc/meminfo", "MemTotal:")?;
            // A container may show a smaller machine in `/proc` than the system call does.
            let memory = lowest_group_limit()?
                .filter(|_| portable != "1")
                .map_or(machine, |group| group.min(machine));
            assert!(limit.as_u64() >= Some(memory / 4 * 3), "{limit} of {memory}");

            let mut signal = tokio::process::Command::new(&link);
            signal
                .args(["--signal", "reload"])
                .env("NATTERJACK_PORTABLE", portable);
            assert!(signal.status().await?.success());
            eventually("the signal", SOON, || async {
                Ok(server.log()?.contains("Trapped \"hangup\"").then_some(()))
            })
            .await?;
        }
        Ok(())
    })
}

/// The lowest memory limit of this process's control groups and their ancestors.
#[cfg(target_os = "linux")]
fn lowest_group_limit() -> Outcome<Option<u64>> {
    let mut limits = Vec::new();
    for line in std::fs::read_to_string("/proc/self/cgroup")?.lines() {
        let group = std::path::Path::new(line.rsplit(':').next().unwrap_or_default());
        for group in group.ancestors().map(std::path::Path::display) {
            for file in [
                format!("{group}/memory.max"),
                format!("memory{group}/memory.limit_in_bytes"),
            ] {
                let text = std::fs::read_to_string(format!("/sys/fs/cgroup/{file}")).unwrap_or_default();
                limits.extend(text.trim().parse::<u64>());
            }
        }
    }
    Ok(limits.into_iter().min())
}
