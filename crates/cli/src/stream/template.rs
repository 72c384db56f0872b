//! `stream template`: templates that create a stream per subject. nats-server has not supported them since 2.11;
//! Natterjack does.

use anyhow::bail;
use natterjack_changes::Count;
use natterjack_jsapi::request::Template;
use serde_json::{Value, json};

use super::config;
use crate::jetstream::listing;
use crate::preview;
use crate::session::{NoJetStream, Session, validate_name};
use crate::typed::from_value;
use crate::view::{Cell, Sheet, Table, human, outln};

pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    // Check for JetStream first: a server without templates has no responder, which would be reported as JetStream
    // being disabled.
    session.api("INFO", &Value::Null).await?;
    command(session, path).await.map_err(|error| {
        if error.is::<NoJetStream>() {
            error.context("stream templates are a natterjack-server extension")
        } else {
            error
        }
    })
}

async fn command(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "stream template add" => add(session).await,
        "stream template ls" => list(session).await,
        "stream template info" => {
            let name = validate_name(session.args.require("template")?)?;
            let info = session
                .api(&format!("STREAM.TEMPLATE.INFO.{name}"), &Value::Null)
                .await?;
            print(session, &info)
        }
        "stream template rm" => {
            let name = validate_name(session.args.require("template")?)?;
            let what = format!("delete template {name} with its streams");
            preview::confirm_lookup(session, &what, describe_deletion(session, name)).await?;
            session
                .api(&format!("STREAM.TEMPLATE.DELETE.{name}"), &Value::Null)
                .await
                .map(drop)
        }
        _ => bail!("{path} is not implemented"),
    }
}

async fn describe_deletion(session: &Session, name: &str) -> anyhow::Result<String> {
    let template = session
        .api(&format!("STREAM.TEMPLATE.INFO.{name}"), &Value::Null)
        .await?;
    let names = template["streams"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    let streams = listing::streams(session, None).await?.found;
    let own: Vec<_> = streams
        .iter()
        .filter(|stream| names.iter().any(|name| *name == stream.config.name))
        .collect();
    let messages = Count::Exactly(own.iter().map(|stream| stream.state.messages).sum());
    let bound = if own.len() < names.len() { "at least " } else { "" };
    Ok(format!(
        "deletes {} with {bound}{messages}",
        human::plural(names.len(), "stream")
    ))
}

async fn add(session: &Session) -> anyhow::Result<()> {
    let name = session.require_or_prompt("template", "Name of the template")?;
    let mut config = config::template(&session.args)?;
    config["name"] = "".into();
    if super::is_dry_run(session, &config)? {
        return Ok(());
    }
    let max = session.args.number("max-streams")?.unwrap_or(-1);
    let max = u32::try_from(max).unwrap_or(u32::MAX);
    let body = json!({"name": name, "config": config, "max_streams": max});
    let info = session
        .api(
            &format!("STREAM.TEMPLATE.CREATE.{}", validate_name(&name)?),
            &body,
        )
        .await?;
    if !session.out.json {
        outln!(session, "Template {name} was created\n")?;
    }
    print(session, &info)
}

async fn list(session: &Session) -> anyhow::Result<()> {
    let names = session
        .names("STREAM.TEMPLATE.NAMES", json!({}), "streams")
        .await?;
    let mut table = Table::new("Stream Templates", &["Name"]);
    for name in names {
        table.row([name.into()]);
    }
    session.out.table(&table)
}

fn print(session: &Session, info: &Value) -> anyhow::Result<()> {
    if session.out.json {
        return session.out.json(info);
    }
    let template: Template = from_value(&info["config"])?;
    let mut sheet = Sheet::new(format!("Information for Stream Template {}", template.name));
    let max = i64::try_from(template.max_streams)
        .ok()
        .filter(|max| *max < u32::MAX.into());
    sheet.row("Maximum Streams", Cell::limit(max.unwrap_or(-1)));
    let streams = info["streams"].as_array().into_iter().flatten();
    sheet.text(
        "Streams",
        &streams.filter_map(Value::as_str).collect::<Vec<_>>().join(", "),
    );
    super::show::configuration(&mut sheet, &template.config.unwrap_or_default());
    session.out.sheet(&sheet)
}
