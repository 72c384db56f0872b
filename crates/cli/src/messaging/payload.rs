//! Prints payloads, and runs the external commands that translate or generate them. Commands never run through a shell.

use std::process::Stdio;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::input::values;
use crate::messaging::received::Received;
use crate::messaging::template::{self, Values};
use crate::session::Session;
use crate::view::outln;

/// Runs the command `line` with `input` on stdin, and returns its stdout.
pub(crate) async fn run(line: &str, input: &[u8], variables: &[(&str, &str)]) -> anyhow::Result<Vec<u8>> {
    let words = values::shell_words(line);
    let Some((program, arguments)) = words.split_first() else {
        bail!("the command is empty");
    };
    let mut child = Command::new(program)
        .args(arguments)
        .envs(variables.iter().copied())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {program}"))?;
    let stdin = child.stdin.take();
    let write = async {
        if let Some(mut stdin) = stdin {
            // A command may end without reading all of its input.
            drop(stdin.write_all(input).await);
        }
    };
    let ((), output) = tokio::join!(write, child.wait_with_output());
    let output = output?;
    if !output.status.success() {
        bail!("{program} failed: {}", output.status);
    }
    Ok(output.stdout)
}

/// Pipes `payload` through the `--translate` command, if there is one.
pub(crate) async fn translate(
    session: &Session,
    payload: &[u8],
    subject: &str,
    stream: &str,
) -> anyhow::Result<Vec<u8>> {
    match session.args.non_empty("translate") {
        None => Ok(payload.to_vec()),
        Some(command) => {
            let expanded = template::expand(
                command,
                &Values {
                    subject,
                    stream,
                    ..Values::default()
                },
            );
            run(&expanded, payload, &[]).await
        }
    }
}

/// Prints a payload, adding a trailing newline if needed.
pub(crate) async fn print(
    session: &Session,
    payload: &[u8],
    subject: &str,
    stream: &str,
) -> anyhow::Result<()> {
    if payload.is_empty() && !session.args.given("translate") {
        return Ok(outln!(session, "nil body")?);
    }
    let payload = translate(session, payload, subject, stream).await?;
    if session.args.is_on("raw") {
        session.out.raw(&payload)?;
    } else {
        session.out.payload(&payload)?;
    }
    if !payload.ends_with(b"\n") {
        session.out.text("\n")?;
    }
    Ok(())
}

/// Prints a message as one line of JSON. A UTF-8 payload goes in `payload`, any other in `data` as base64.
pub(crate) async fn print_json(session: &Session, message: &Received<'_>) -> anyhow::Result<()> {
    let Received {
        subject, metadata, ..
    } = message;
    let stream = metadata.as_ref().map_or("", |metadata| metadata.stream.as_str());
    let mut line = json!({"subject": subject});
    match metadata {
        Some(metadata) => {
            line["stream"] = metadata.stream.as_str().into();
            line["seq"] = metadata.stream_seq.into();
            line["time"] = metadata.time.to_string().into();
            line["pending"] = metadata.pending.into();
            line["tries"] = metadata.delivered.into();
        }
        None => line["reply"] = message.reply.as_deref().into(),
    }
    for (name, value) in &message.headers {
        let (name, value) = (String::from_utf8_lossy(name), String::from_utf8_lossy(value));
        match line["headers"][name.as_ref()].as_array_mut() {
            Some(values) => values.push(value.into()),
            None => line["headers"][name.as_ref()] = json!([value]),
        }
    }
    match String::from_utf8(translate(session, message.payload, subject, stream).await?) {
        Ok(text) => line["payload"] = text.into(),
        Err(error) => line["data"] = STANDARD.encode(error.as_bytes()).into(),
    }
    Ok(session.out.json_line(&line)?)
}

/// Prints one header per line, followed by an empty line.
pub(crate) fn print_headers(session: &Session, message: &Received<'_>) -> anyhow::Result<()> {
    let headers = headers(message.headers.iter().copied());
    for header in &headers {
        session.out.item(header)?;
    }
    if !headers.is_empty() {
        outln!(session, "")?;
    }
    Ok(())
}

/// Headers as `Name: Value`.
pub(crate) fn headers<'a>(headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Vec<String> {
    let text = |bytes| String::from_utf8_lossy(bytes);
    headers
        .map(|(name, value)| format!("{}: {}", text(name), text(value)))
        .collect()
}
