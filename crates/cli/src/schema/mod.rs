//! `schema`: shows the JSON schemas of the NATS APIs and validates data against them. `schemas.txt` has one schema per
//! line, preceded by its name. The schemas come from the `jsm.go` project, which has the same license as this one.

mod validate;
mod yaml;

use anyhow::{Context as _, bail};
use regex::Regex;
use serde_json::Value;

use crate::files;
use crate::session::Session;
use crate::view::outln;

const SCHEMAS: &str = include_str!("schemas.txt");

fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    SCHEMAS.lines().filter_map(|line| line.split_once(' '))
}

fn schema(name: &str) -> anyhow::Result<Value> {
    let found = all().find(|(known, _)| *known == name);
    let (_, text) =
        found.with_context(|| format!("there is no schema {name:?}; `schema search` lists them"))?;
    Ok(serde_json::from_str(text)?)
}

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "schema search" => search(session),
        "schema info" => info(session),
        "schema validate" => check(session),
        "schema request" => request(session).await,
        _ => bail!("{path} is not implemented"),
    }
}

fn search(session: &Session) -> anyhow::Result<()> {
    let pattern = session.args.non_empty("pattern").unwrap_or(".");
    let wanted = Regex::new(pattern)?;
    let names: Vec<&str> = all()
        .map(|(name, _)| name)
        .filter(|name| wanted.is_match(name))
        .collect();
    if session.out.json {
        return session.out.json(&names.into());
    }
    if names.is_empty() {
        return Ok(outln!(session, "No schemas matched {pattern:?}")?);
    }
    Ok(session
        .out
        .line(format_args!("Matched Schemas:\n\n  {}", names.join("\n  ")))?)
}

fn info(session: &Session) -> anyhow::Result<()> {
    let schema = schema(session.args.require("schema")?)?;
    if session.args.is_on("yaml") {
        return Ok(session.out.text(&yaml::text(&schema))?);
    }
    session.out.json(&schema)
}

/// Validates a file. Unlike in the official `nats` CLI, the exit code reflects the result.
fn check(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let (name, file) = (args.require("schema")?, args.require("file")?);
    let schema = schema(name)?;
    let text = if file == "-" {
        files::read_stdin()?
    } else {
        files::read_text(file)?
    };
    let data: Value = serde_json::from_str(&text).with_context(|| format!("{file} is not valid JSON"))?;
    let errors = validate::errors(&schema, &data);
    if session.out.json {
        session.out.json(&errors.clone().into())?;
    } else if errors.is_empty() {
        outln!(session, "{file} validates against {name}")?;
    } else {
        session.out.line(format_args!(
            "Validation errors in {file}:\n\n  {}",
            errors.join("\n  ")
        ))?;
    }
    if !errors.is_empty() {
        bail!("{file} does not validate against {name}");
    }
    Ok(())
}

async fn request(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let reply = session
        .request(args.require("subject")?, args.string("body").as_bytes())
        .await?;
    let data: Value = serde_json::from_slice(reply.payload()).context("the reply is not valid JSON")?;
    if args.is_on("show") {
        session.out.json(&data)?;
        outln!(session, "")?;
    }
    let Some(kind) = data["type"].as_str() else {
        bail!("the reply has no type field");
    };
    if args.non_empty("schema").is_some_and(|wanted| wanted != kind) {
        bail!("the reply is a message of type {kind}");
    }
    let errors = validate::errors(&schema(kind)?, &data);
    if errors.is_empty() {
        return Ok(outln!(session, "Response is a valid {kind} message")?);
    }
    session.out.line(format_args!(
        "Message did not pass validation against {kind}\n\n   {}",
        errors.join("\n   ")
    ))?;
    bail!("the reply does not validate against {kind}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_schemas_can_be_read() {
        assert!(all().count() > 80);
        for (name, text) in all() {
            let schema: Value = serde_json::from_str(text).unwrap();
            assert!(schema.is_object(), "{name}");
        }
        assert!(
            schema("io.nats.nothing")
                .unwrap_err()
                .to_string()
                .contains("schema search")
        );
    }
}
