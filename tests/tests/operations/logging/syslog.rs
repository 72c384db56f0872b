//! The log as a syslog daemon receives it.

use std::time::Duration;

use natterjack_tests::{Options, Outcome, Server, finish, run, server_binary, settled, within};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixDatagram};

const SOON: Duration = Duration::from_secs(20);

async fn start(args: &[&str], config: &str) -> Outcome<Server> {
    Server::launch(Options {
        args: args.iter().map(ToString::to_string).collect(),
        config: Some(config.to_owned()),
        logs_to_stderr: true,
        bare: true,
        ..Options::default()
    })
    .await
}

/// The first record with `text` that `receive` yields.
async fn datagram(text: &str, receive: impl AsyncFn(&mut [u8]) -> std::io::Result<usize>) -> Outcome<String> {
    let mut buffer = vec![0; 65_536];
    loop {
        let size = tokio::time::timeout(SOON, receive(&mut buffer)).await??;
        let record = String::from_utf8_lossy(&buffer[..size]);
        if record.contains(text) {
            return Ok(record.into_owned());
        }
    }
}

/// The first line with `text`.
async fn line(stream: &mut BufReader<TcpStream>, text: &str) -> Outcome<String> {
    let mut lines = stream.lines();
    while let Some(line) = tokio::time::timeout(SOON, lines.next_line()).await?? {
        if line.contains(text) {
            return Ok(line);
        }
    }
    Err(format!("no line with {text:?}").into())
}

#[test]
fn records_follow_a_reload_and_last_until_the_exit() -> Outcome {
    run(async {
        let udp = UdpSocket::bind("127.0.0.1:0").await?;
        let config = format!("remote_syslog: \"udp://{}\"", udp.local_addr()?);
        let mut server = start(&["--profile", "6060"], &config).await?;
        let warning = datagram("--profile", async |buffer| udp.recv(buffer).await).await?;
        assert!(warning.starts_with("<4>20"), "{warning}");
        let ready = datagram("is ready", async |buffer| udp.recv(buffer).await).await?;
        assert!(
            ready.starts_with("<5>20") && ready.ends_with("]: Server is ready\n"),
            "{ready}"
        );

        let path = server.dir().join("daemon");
        let unix = UnixDatagram::bind(&path)?;
        let config = format!("remote_syslog: \"unix://{}\"", path.display());
        std::fs::write(server.dir().join("server.conf"), config)?;
        server.signal(Signal::HUP)?;
        datagram("Reloaded: remote_syslog = unix://", async |buffer| {
            unix.recv(buffer).await
        })
        .await?;
        server.terminate().await?;
        datagram("Server Exiting", async |buffer| unix.recv(buffer).await).await?;
        Ok(())
    })
}

#[test]
fn a_stalled_daemon_costs_lines_and_a_lost_one_is_dialled_again() -> Outcome {
    run(async {
        let daemon = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("tcp://{}", daemon.local_addr()?);
        let server = start(&["-r", &url], "trace: true").await?;
        let mut stream = BufReader::new(daemon.accept().await?.0);
        let client = server.client().await?;
        // 20 MB of traces fill the socket's buffers and the queue.
        for _ in 0..400 {
            client.publish("a", vec![b'x'; 50_000].into()).await?;
        }
        settled(&client).await?;
        line(&mut stream, "log lines because syslog could not keep up").await?;

        drop(stream);
        let next = within("the next connection", SOON, async {
            loop {
                tokio::select! {
                    next = daemon.accept() => return Outcome::Ok(next?.0),
                    traced = settled(&client) => traced?,
                }
            }
        });
        let mut stream = BufReader::new(next.await?);
        client.publish("after", "".into()).await?;
        line(&mut stream, "PUB after").await?;
        Ok(())
    })
}

#[test]
fn a_daemon_that_cannot_be_reached_stops_the_start() -> Outcome {
    run(async {
        let dir = tempfile::tempdir()?;
        let url = format!("unix://{}/none", dir.path().display());
        let finished = finish(&server_binary()?, &["-a", "127.0.0.1", "-p", "-1", "-r", &url]).await?;
        assert!(
            finished.stderr.contains("error connecting to syslog"),
            "{finished:?}"
        );
        Ok(())
    })
}
