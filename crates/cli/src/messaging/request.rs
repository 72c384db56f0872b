//! `request` and `reply`: sends requests and responds to them.

use std::time::{Duration, Instant};

use anyhow::bail;
use natterjack_client::{HeaderBlock, Message};
use natterjack_jsapi::Nanos;
use rand::RngExt;

use crate::messaging::payload;
use crate::messaging::publish::{SLEEP_FLAG, expand_payload, headers_for, payloads};
use crate::messaging::template::{self, Values};
use crate::session::{Session, sleep, take_server_error};
use crate::view::outln;
use crate::view::output::log;
use crate::view::progress::{Progress, Unit};

/// Above this many requests, a progress bar replaces the per-request lines.
const LINES_MAX: u64 = 20;

/// Sends requests and prints their replies.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    send(session, session.args.require("subject")?, "body").await
}

/// Like `run`, but sends to `subject` and takes the payload from the argument named `body`.
pub(crate) async fn send(session: &Session, subject: &str, body: &str) -> anyhow::Result<()> {
    let args = &session.args;
    let headers = args.headers()?;
    let count = args.count("count")?.unwrap_or(1).max(1);
    let payloads = payloads(session, body)?;
    let total = count * payloads.len() as u64;
    let progress = Progress::new(!args.is_on("raw") && total > LINES_MAX, total, Unit::Messages);
    let mut number = 0;
    for payload in &payloads {
        for _ in 0..count {
            number += 1;
            let values = Values {
                count: number,
                ..Values::default()
            };
            let subject = template::expand(subject, &values);
            let payload = expand_payload(session, payload, &values);
            let verbose = !args.is_on("raw") && total <= LINES_MAX;
            if verbose {
                log(format_args!("Sending request on {subject:?}"));
            }
            let headers = headers_for(session, &headers, &values)?;
            request_once(session, &subject, &headers, &payload, verbose).await?;
            session.out.flush()?;
            progress.add(1);
        }
    }
    Ok(())
}

/// Sends one request and prints the replies that the flags ask for.
async fn request_once(
    session: &Session,
    subject: &str,
    headers: &HeaderBlock,
    payload: &[u8],
    verbose: bool,
) -> anyhow::Result<()> {
    let args = &session.args;
    let until_empty = args.is_on("wait-for-empty");
    let wanted = if until_empty {
        0
    } else {
        args.count("replies")?.unwrap_or(1)
    };
    let reply_timeout = Duration::from_nanos(
        args.duration("reply-timeout")?
            .unwrap_or(Nanos::from_millis(300))
            .as_u64(),
    );
    let client = session.client().await?;
    let inbox = client.new_inbox();
    let mut replies = client.subscribe(&inbox).await?;
    let sent = Instant::now();
    client
        .publish_request_with_headers(subject, &inbox, headers, payload)
        .await?;
    let (mut received, mut wait) = (0, session.timeout);
    loop {
        let reply = match tokio::time::timeout(wait, replies.next()).await {
            Ok(Some(reply)) => reply,
            Ok(None) => bail!("the connection was lost"),
            Err(_) if received > 0 => return Ok(()),
            Err(_) => bail!("no reply within {wait:?}"),
        };
        if received == 0 && reply.payload().is_empty() && matches!(reply.status(), Some((503, _))) {
            bail!("no responders are available for {subject:?}");
        }
        received += 1;
        if until_empty && reply.payload().is_empty() {
            return Ok(());
        }
        show(session, &reply, sent.elapsed(), verbose).await?;
        if wanted > 0 && received >= wanted {
            return Ok(());
        }
        wait = if wanted == 0 && !until_empty {
            session.timeout.saturating_sub(sent.elapsed())
        } else {
            sent.elapsed() / u32::try_from(received).unwrap_or(u32::MAX) + reply_timeout
        };
    }
}

async fn show(session: &Session, reply: &Message, rtt: Duration, verbose: bool) -> anyhow::Result<()> {
    if session.out.json {
        return payload::print_json(session, &reply.into()).await;
    }
    if verbose {
        log(format_args!("Received with rtt {rtt:?}"));
        for header in payload::headers(reply.headers().iter()) {
            log(header);
        }
    }
    if verbose || session.args.is_on("raw") {
        payload::print(session, reply.payload(), &reply.subject(), "").await?;
    }
    if verbose {
        outln!(session, "")?;
    }
    Ok(())
}

/// Replies to requests until `--count` is reached or the command is interrupted.
pub(crate) async fn reply(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let (subject, queue) = (args.require("subject")?, args.require("queue")?);
    let client = session.client().await?;
    let mut events = client.events();
    let mut requests = client.queue_subscribe(subject, queue).await?;
    client.flush().await?;
    if let Some(error) = take_server_error(&mut events) {
        bail!("the server rejected the subscription: {error}");
    }
    log(format_args!("Listening on {subject:?} in group {queue:?}"));
    let limit = args.count("count")?.unwrap_or(u64::MAX);
    let max = args.duration(SLEEP_FLAG)?.map_or(0, Nanos::as_u64);
    for count in 0..limit {
        let Some(request) = requests.next().await else {
            bail!("the connection was lost");
        };
        log(format_args!(
            "[#{count}] Received on subject {:?}:",
            request.subject()
        ));
        payload::print_headers(session, &(&request).into())?;
        session.out.payload(request.payload())?;
        outln!(session, "\n")?;
        session.out.flush()?;
        if max > 0 {
            let time = rand::rng().random_range(0..=max);
            sleep(Duration::from_nanos(time)).await;
        }
        let Some(inbox) = request.reply() else { continue };
        match build_reply(session, &request, count).await {
            Ok((headers, payload)) => client.publish_with_headers(&inbox, &headers, payload).await?,
            Err(error) => log(format_args!("No reply was sent: {error:#}")),
        }
    }
    client.flush().await?;
    Ok(())
}

/// Builds the headers and payload of a reply.
async fn build_reply(
    session: &Session,
    request: &Message,
    count: u64,
) -> anyhow::Result<(HeaderBlock, Vec<u8>)> {
    let args = &session.args;
    let (subject, text) = (request.subject(), String::from_utf8_lossy(request.payload()));
    let values = Values {
        count,
        request: &text,
        subject: &subject,
        stream: "",
    };
    let mut headers = args.headers_with(|header| template::expand(header, &values))?;
    if let Some(command) = args.non_empty("command") {
        let variables = [("NATS_REQUEST_SUBJECT", &*subject), ("NATS_REQUEST_BODY", &*text)];
        return Ok((
            headers,
            payload::run(&template::expand(command, &values), request.payload(), &variables).await?,
        ));
    }
    if !args.is_on("echo") && args.given("body") {
        return Ok((
            headers,
            template::expand(&args.string("body"), &values).into_bytes(),
        ));
    }
    for (name, value) in request.headers().iter() {
        headers.push(&String::from_utf8_lossy(name), &String::from_utf8_lossy(value))?;
    }
    headers.push("NATS-Reply-Counter", &count.to_string())?;
    Ok((headers, request.payload().to_vec()))
}
