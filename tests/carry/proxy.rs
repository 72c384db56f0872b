//! Stands between a command and the old side. It answers some reads as a damaged nats-server does, and breaks connections.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use natterjack_tests::Outcome;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::plan::Dice;

const ERRORS: [&str; 2] = [
    r#"{"error":{"code":404,"err_code":10037,"description":"no message found"}}"#,
    r#"{"error":{"code":503,"err_code":10008,"description":"JetStream system temporarily unavailable"}}"#,
];

/// Listens for as long as the round's runtime exists, and returns its URL. Each fault counts `faults_left` down.
pub(crate) async fn start(target: String, faults_left: Arc<AtomicUsize>, mut dice: Dice) -> Outcome<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("nats://{}", listener.local_addr()?);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(
                client,
                target.clone(),
                Arc::clone(&faults_left),
                dice.fork(),
            ));
        }
    });
    Ok(url)
}

async fn serve(client: TcpStream, target: String, faults_left: Arc<AtomicUsize>, dice: Dice) -> Outcome {
    let server = TcpStream::connect(target).await?;
    [&client, &server]
        .into_iter()
        .try_for_each(|socket| socket.set_nodelay(true))?;
    let ((mut requests, to_client), (responses, mut to_server)) = (client.into_split(), server.into_split());
    tokio::select! {
        copied = tokio::io::copy(&mut requests, &mut to_server) => Ok(copied.map(drop)?),
        forwarded = forward(responses, to_client, &faults_left, dice) => forwarded,
    }
}

async fn forward(
    server: OwnedReadHalf,
    mut client: OwnedWriteHalf,
    faults_left: &AtomicUsize,
    mut dice: Dice,
) -> Outcome {
    let (mut server, mut line) = (BufReader::new(server), String::new());
    while server.read_line(&mut line).await? > 0 {
        let mut body = Vec::new();
        if let Some((start, size)) = line.trim_end().rsplit_once(' ')
            && (start.starts_with("MSG ") || start.starts_with("HMSG "))
        {
            body.resize(size.parse::<usize>()? + 2, 0);
            server.read_exact(&mut body).await?;
            let is_read = start.starts_with("MSG ")
                && memchr::memmem::find(&body, b"stream_msg_get_response").is_some();
            let may_fail = || {
                faults_left
                    .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
                    .is_ok()
            };
            match dice.below(400) {
                0 if may_fail() => return Ok(()),
                1..12 if is_read && may_fail() => {
                    let error = dice.pick(&ERRORS);
                    (line, body) = (
                        format!("{start} {}\r\n", error.len()),
                        format!("{error}\r\n").into(),
                    );
                }
                _ => {}
            }
        }
        client.write_all(&[line.as_bytes(), &body].concat()).await?;
        line.clear();
    }
    Ok(())
}
