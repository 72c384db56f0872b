//! `errors`: lists, looks up, edits and validates `JetStream` error codes, offline.

use anyhow::{Context as _, bail};
use natterjack_jsapi::ERROR_TABLE;
use regex::Regex;
use serde_json::Value;

use crate::files;
use crate::session::Session;
use crate::view::human::plural;
use crate::view::{Cell, Sheet, Table, outln};

fn codes(session: &Session) -> anyhow::Result<Vec<Value>> {
    match session.args.non_empty("errors") {
        Some(file) => {
            let text = files::read_text(file)?;
            serde_json::from_str(&text).with_context(|| format!("{file} is not a list of error codes"))
        }
        None => Ok(serde_json::from_str(ERROR_TABLE)?),
    }
}

fn text<'a>(code: &'a Value, name: &str) -> &'a str {
    code[name].as_str().unwrap_or_default()
}

/// Runs the command `path`.
pub(crate) fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "errors ls" => list(session),
        "errors lookup" => lookup(session),
        "errors validate" => validate(session),
        "errors edit" => edit(session),
        _ => bail!("{path} is not implemented"),
    }
}

fn list(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let pattern = Regex::new(&format!("(?i){}", args.non_empty("match").unwrap_or(".")))?;
    let mut codes = codes(session)?;
    codes.retain(|code| {
        pattern.is_match(text(code, "description")) || pattern.is_match(text(code, "constant"))
    });
    match args.text("sort") {
        Some("http") => codes.sort_by_key(|code| code["code"].as_u64()),
        Some("description" | "descr") => {
            codes.sort_by(|a, b| text(a, "description").cmp(text(b, "description")))
        }
        _ => codes.sort_by_key(|code| code["error_code"].as_u64()),
    }
    if args.is_on("reverse") {
        codes.reverse();
    }
    let mut table = Table::new(
        "NATS Errors",
        &["NATS Code", "HTTP Error Code", "Description", "Go Constant"],
    );
    for code in &codes {
        let number = |name: &str| Cell::new(code[name].to_string(), code[name].clone());
        table.row([
            number("error_code"),
            number("code"),
            text(code, "description").into(),
            text(code, "constant").into(),
        ]);
    }
    session.out.table(&table)
}

fn lookup(session: &Session) -> anyhow::Result<()> {
    let wanted = session.args.require("code")?;
    let codes = codes(session)?;
    let number: u64 = wanted
        .parse()
        .with_context(|| format!("{wanted:?} is not an error code"))?;
    let code = codes.iter().find(|code| code["error_code"] == number);
    let code = code.with_context(|| format!("there is not an error code {wanted}"))?;
    let mut sheet = Sheet::new(format!("NATS Error Code: {wanted}"));
    sheet.row("Description", text(code, "description"));
    sheet.row(
        "HTTP Code",
        Cell::new(code["code"].to_string(), code["code"].clone()),
    );
    sheet.row("Go Index Constant", text(code, "constant"));
    sheet.text("Comment", text(code, "comment"));
    sheet.text("URL", text(code, "url"));
    session.out.sheet(&sheet)
}

/// Returns the problems in the definition of an error code.
fn problems(code: &Value) -> Vec<&'static str> {
    let (description, constant) = (text(code, "description"), text(code, "constant"));
    let is_only_token = description.starts_with('{') && description.find('}') == Some(description.len() - 1);
    let rules = [
        (
            code["error_code"].as_u64().unwrap_or(0) < 1000,
            "error_code is below 1000",
        ),
        (code["code"].as_u64().unwrap_or(0) == 0, "code is missing"),
        (constant.is_empty(), "constant is missing"),
        (description.is_empty(), "description is missing"),
        (
            description.matches('{').count() != description.matches('}').count(),
            "description has a { without its }",
        ),
        (
            description.contains('{') && !constant.ends_with('F'),
            "description has a { and constant does not end with F",
        ),
        (
            is_only_token && text(code, "comment").is_empty(),
            "description is only a placeholder, and there is no comment",
        ),
    ];
    rules
        .iter()
        .filter(|(broken, _)| *broken)
        .map(|(_, problem)| *problem)
        .collect()
}

fn read(file: &str) -> anyhow::Result<Vec<Value>> {
    let text = files::read_text(file)?;
    serde_json::from_str(&text).with_context(|| format!("{file} is not a list of error codes"))
}

fn validate(session: &Session) -> anyhow::Result<()> {
    let codes = match session.args.non_empty("file") {
        Some(file) => read(file)?,
        None => codes(session)?,
    };
    let mut broken = 0;
    for code in &codes {
        let problems = problems(code);
        if !problems.is_empty() {
            broken += 1;
            outln!(session, "{} failed: {}", code["error_code"], problems.join(", "))?;
        }
    }
    if broken > 0 {
        bail!("{broken} of {} error codes are invalid", codes.len());
    }
    Ok(outln!(session, "Validated {}", plural(codes.len(), "error"))?)
}

/// Edits an error code of a file in `$EDITOR`, or adds one after the highest code.
fn edit(session: &Session) -> anyhow::Result<()> {
    let file = session.args.require("file")?;
    let mut codes = read(file)?;
    let number = |code: &Value| code["error_code"].as_u64().unwrap_or(0);
    let wanted = session.args.count("code")?;
    let index = codes.iter().position(|code| Some(number(code)) == wanted);
    let next = codes.iter().map(number).max().unwrap_or(9999) + 1;
    let before = index.map_or_else(
        || serde_json::json!({"constant": "", "code": 0, "error_code": next, "description": "", "comment": "", "help": "", "url": "", "deprecates": ""}),
        |index| codes[index].clone(),
    );
    let after = crate::input::edit::json(&before)?;
    let problems = problems(&after);
    if !problems.is_empty() {
        bail!("{}", problems.join(", "));
    }
    match index {
        Some(index) => codes[index] = after,
        None => codes.push(after),
    }
    codes.sort_by_key(number);
    let text = serde_json::to_string_pretty(&codes)? + "\n";
    // Public: the file exists, is part of a source tree, and keeps its mode.
    std::fs::write(file, text).with_context(|| file.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_are_validated() {
        let good = serde_json::json!({"error_code": 10_001, "code": 400, "description": "no {x}", "constant": "NoF"});
        assert!(problems(&good).is_empty());
        let broken = serde_json::json!({"error_code": 5, "description": "{err", "constant": "X"});
        assert_eq!(problems(&broken).len(), 4);
    }
}
