//! How the process ends: promptly, with the exit status of the original, and with nothing left unwritten.
//! Never tests a kill, which has its own file.

use async_nats::jetstream::stream::Config;
use async_nats::{ConnectOptions, Event};
use natterjack_tests::{
    Options, Outcome, RawConnection, Server, eventually, fill, run, server_binary, settled, within,
};
use rustix::process::{Pid, Signal, kill_process};
use std::time::{Duration, Instant};

/// The original ends within a few milliseconds; a busy machine with a debug build gets more.
const PROMPT: Duration = Duration::from_secs(5);
const SOON: Duration = Duration::from_secs(10);

/// Ends a busy server by a signal and looks at everything it leaves behind.
async fn ends_well(signal: Signal, told: &str) -> Outcome {
    let mut server = Server::start().await?;
    let js = server.jetstream().await?;
    let config = Config {
        name: "KEPT".to_owned(),
        subjects: vec!["kept".to_owned()],
        ..Config::default()
    };
    js.create_stream(config).await?;
    fill(&js, "kept", 1..=500).await?;
    let ports_file = server.dir().join(server.ports_file_name()?);
    assert!(ports_file.exists());
    let mut idle = RawConnection::connect(server.address(), r#"{"verbose":false}"#).await?;
    idle.send(b"PING\r\n").await?;
    assert_eq!(idle.line().await?, "PONG");

    let begun = Instant::now();
    server.signal(signal)?;
    let status = server.ended(SOON).await?;
    assert!(begun.elapsed() < PROMPT, "took {:?}", begun.elapsed());
    assert_eq!(status.code(), Some(0), "{status}");
    idle.until_closed().await?;
    assert!(!ports_file.exists(), "the ports file is still there");
    let log = server.log()?;
    for line in [
        format!("[INF] Trapped \"{told}\" signal"),
        "[INF] Initiating Shutdown...".to_owned(),
        "[INF] Server Exiting..".to_owned(),
    ] {
        assert!(log.contains(&line), "no {line:?} in the log:\n{log}");
    }

    server.restart().await?;
    let stream = server.jetstream().await?.get_stream("KEPT").await?;
    let state = stream.get_info().await?.state;
    assert_eq!((state.messages, state.last_sequence), (500, 500));
    assert_eq!(stream.get_raw_message(500).await?.payload, b"500".as_ref());
    Ok(())
}

#[test]
fn interrupt_ends_promptly() -> Outcome {
    run(ends_well(Signal::INT, "interrupt"))
}

#[test]
fn terminate_ends_promptly() -> Outcome {
    run(ends_well(Signal::TERM, "terminated"))
}

#[test]
fn an_end_with_many_connections_is_still_prompt() -> Outcome {
    run(async {
        let mut server = Server::start().await?;
        let mut connections = Vec::new();
        for _ in 0..200 {
            connections.push(RawConnection::connect(server.address(), r#"{"verbose":false}"#).await?);
        }
        let begun = Instant::now();
        assert_eq!(server.terminate().await?.code(), Some(0));
        assert!(begun.elapsed() < PROMPT, "took {:?}", begun.elapsed());
        for mut connection in connections {
            connection.until_closed().await?;
        }
        Ok(())
    })
}

#[test]
fn hangup_reads_the_configuration_again() -> Outcome {
    run(async {
        let mut server = Server::with_config("max_payload: 1000\n").await?;
        assert_eq!(server.client().await?.server_info().max_payload, 1_000);
        std::fs::write(server.dir().join("server.conf"), "max_payload: 2000\n")?;
        server.signal(Signal::HUP)?;
        eventually("the line in the log", SOON, || async {
            Ok(server
                .log()?
                .contains("Reloaded: max_payload = 2000")
                .then_some(()))
        })
        .await?;
        assert_eq!(server.client().await?.server_info().max_payload, 2_000);
        // A broken file changes nothing and ends nothing.
        std::fs::write(server.dir().join("server.conf"), "max_payload: {\n")?;
        server.signal(Signal::HUP)?;
        eventually("the refusal in the log", SOON, || async {
            Ok(server
                .log()?
                .contains("[ERR] Failed to reload server configuration")
                .then_some(()))
        })
        .await?;
        assert!(server.is_running()?);
        assert_eq!(server.client().await?.server_info().max_payload, 2_000);
        Ok(())
    })
}

#[test]
fn a_log_file_moved_away_is_opened_again() -> Outcome {
    run(async {
        let server = Server::start().await?;
        std::fs::rename(server.dir().join("server.log"), server.dir().join("server.log.1"))?;
        server.signal(Signal::USR1)?;
        eventually("a new log", SOON, || async {
            Ok(server
                .log()
                .is_ok_and(|log| log.contains("File log re-opened"))
                .then_some(()))
        })
        .await
    })
}

#[test]
fn lame_duck_mode_tells_its_clients() -> Outcome {
    run(async {
        let mut server =
            Server::with_config("lame_duck_duration: 30s\nlame_duck_grace_period: 200ms\n").await?;
        let (sender, mut events) = tokio::sync::mpsc::channel(16);
        let options = ConnectOptions::new().event_callback(move |event| {
            let sender = sender.clone();
            async move { drop(sender.send(event).await) }
        });
        let client = options.connect(server.url()).await?;
        settled(&client).await?;
        server.signal(Signal::USR2)?;
        let told = within("the announcement", SOON, async {
            while let Some(event) = events.recv().await {
                if matches!(event, Event::LameDuckMode) {
                    return Ok(true);
                }
            }
            Ok(false)
        });
        assert!(told.await?);
        assert!(
            async_nats::connect(server.url()).await.is_err(),
            "a new client was let in"
        );
        // With one client and a short grace period its close is due within a second or so, and then the end.
        drop(client);
        assert_eq!(server.ended(SOON).await?.code(), Some(0));
        Ok(())
    })
}

#[test]
fn every_signal_is_obeyed_without_a_log_file() -> Outcome {
    run(async {
        let mut server = Server::launch(Options {
            logs_to_stderr: true,
            ..Options::default()
        })
        .await?;
        let client = server.client().await?;
        for times in 1..=2 {
            server.signal(Signal::USR1)?;
            eventually("the answer to the signal", SOON, || async {
                let log = server.log()?;
                let told = log.matches("File log re-open ignored, not a file logger").count();
                Ok((told == times).then_some(()))
            })
            .await?;
        }
        server.signal(Signal::HUP)?;
        eventually("a refused reload", SOON, || async {
            let told = server.log()?.contains("Failed to reload server configuration");
            Ok(told.then_some(()))
        })
        .await?;
        client.flush().await?;
        assert_eq!(server.terminate().await?.code(), Some(0));
        Ok(())
    })
}

#[test]
fn signals_in_lame_duck_mode() -> Outcome {
    run(async {
        let config = "lame_duck_duration: 60s\nlame_duck_grace_period: 50s\n";
        let mut server = Server::with_config(config).await?;
        let mut client = RawConnection::connect(server.address(), r#"{"verbose":false}"#).await?;
        let js = server.jetstream().await?;
        js.create_stream("S").await?;
        let steps = [
            (Signal::USR2, "Entering lame duck mode"),
            (Signal::USR2, "Trapped \"user defined signal 2\" signal"),
            (Signal::HUP, "not reloaded in lame duck mode"),
            (Signal::USR1, "File log re-opened"),
            (Signal::TERM, "Trapped \"terminated\" signal"),
        ];
        for (signal, line) in steps {
            server.signal(signal)?;
            eventually(line, SOON, || async {
                Ok(server.log()?.contains(line).then_some(()))
            })
            .await?;
        }
        client.send(b"PING\r\n").await?;
        assert_eq!(client.line().await?, "PONG", "a client was not given its time");
        fill(&js, "S", 1..=1).await?;
        let begun = Instant::now();
        assert_eq!(server.interrupt().await?.code(), Some(0));
        assert!(begun.elapsed() < PROMPT, "took {:?}", begun.elapsed());
        assert_eq!(server.log()?.matches("Initiating JetStream Shutdown").count(), 1);
        Ok(())
    })
}

#[test]
fn a_start_can_be_ended() -> Outcome {
    run(async {
        for signal in [Signal::TERM, Signal::INT, Signal::USR2] {
            let dir = tempfile::tempdir()?;
            // Opening it for writing waits for a reader, who never comes.
            let pipe = dir.path().join("pid");
            rustix::fs::mkfifoat(
                rustix::fs::CWD,
                &pipe,
                rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR,
            )?;
            let log = dir.path().join("log");
            let mut child = tokio::process::Command::new(server_binary()?)
                .args(["-a", "127.0.0.1", "-p", "-1", "-P"])
                .arg(&pipe)
                .stderr(std::fs::File::create(&log)?)
                .kill_on_drop(true)
                .spawn()?;
            let pid = Pid::from_raw(i32::try_from(child.id().ok_or("no process")?)?).ok_or("no pid")?;
            let logged = |line: &'static str| {
                let log = &log;
                eventually(line, SOON, move || async move {
                    Ok(std::fs::read_to_string(log)?.contains(line).then_some(()))
                })
            };
            logged("Starting nats-server").await?;
            for asked in [Signal::USR1, Signal::HUP] {
                kill_process(pid, asked)?;
            }
            logged("File log re-open ignored").await?;
            kill_process(pid, signal)?;
            let status = within("the end", SOON, async { Ok(child.wait().await?) }).await?;
            assert_eq!(status.code(), Some(0), "{signal:?}");
        }
        Ok(())
    })
}

#[test]
fn a_signal_without_a_pid_goes_to_the_server_of_the_same_name() -> Outcome {
    run(async {
        let folder = tempfile::tempdir()?;
        // A name of its own keeps the signal from the servers of other tests.
        let link = folder.path().join(format!("nj{}", std::process::id()));
        std::os::unix::fs::symlink(server_binary()?, &link)?;
        let send = |argument| natterjack_tests::finish(&link, argument);
        assert!(
            send(&["--signal", "quit"])
                .await?
                .stderr
                .contains("processes running")
        );
        let options = Options {
            executable: Some(link.clone()),
            ..Options::default()
        };
        let mut first = Server::launch(options.clone()).await?;
        let mut second = Server::launch(options).await?;
        assert!(send(&["--signal", "quit"]).await?.stderr.contains("multiple"));
        assert!(send(&["--signal", "reopen=*"]).await?.status.success());
        second.kill().await?;
        assert!(send(&["--signal", "quit"]).await?.status.success());
        assert!(first.ended(Duration::from_secs(20)).await?.success());
        Ok(())
    })
}
