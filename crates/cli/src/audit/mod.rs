//! `audit`: captures the monitoring data of a whole deployment in an archive, and analyzes the archive for problems.

pub(crate) mod archive;
mod checks;
mod gather;
mod report;
mod servers;
mod streams;

use std::path::Path;

use anyhow::{Context as _, bail};
use serde_json::Value;

use crate::files;
use crate::session::Session;
use crate::view::Styled;
use crate::view::Table;
use archive::Archive;

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "audit analyze" => analyze(session),
        "audit checks" => list(session),
        "audit gather" => gather::run(session).await,
        _ => bail!("{path} is not implemented"),
    }
}

fn list(session: &Session) -> anyhow::Result<()> {
    if session.out.json {
        return session
            .out
            .json(&checks::all().map(checks::Check::to_json).collect());
    }
    let mut table = Table::new("Audit Checks", &["Suite", "Code", "Description", "Configuration"]);
    for check in checks::all() {
        let settings: Vec<String> = check.settings.iter().map(ToString::to_string).collect();
        table.row([
            check.suite.into(),
            check.code.into(),
            check.about.into(),
            settings.join(", ").into(),
        ]);
    }
    session.out.table(&table)
}

fn analyze(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let report: Value = match (args.non_empty("load"), args.non_empty("archive")) {
        (Some(file), _) => {
            let text = files::read_text(file)?;
            serde_json::from_str(&text).with_context(|| format!("{file} is not an audit report"))?
        }
        (None, Some(file)) => checks::analyze(&mut Archive::open(file)?, &args.list("skip"))?,
        (None, None) => bail!("specify an archive from `audit gather`, or a report with --load"),
    };
    if let Some(file) = args.non_empty("save") {
        if Path::new(file).exists() && !args.is_on("force") {
            bail!("{file} already exists; use --force to overwrite it");
        }
        files::write(file, serde_json::to_vec_pretty(&report)?)?;
    }
    if session.out.json {
        return session.out.json(&report);
    }
    let max = usize::try_from(args.count("max-examples")?.unwrap_or(0)).unwrap_or(0);
    let max = if max == 0 { usize::MAX } else { max };
    let text = if args.is_on("markdown") {
        Styled::new(report::markdown(&report, max))
    } else {
        report::text(&report, max, args.is_on("verbose"))
    };
    Ok(session.out.styled(&text)?)
}
