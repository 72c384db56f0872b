//! `jwt decode`: prints the claims of a NATS JWT without verifying its signature.

use anyhow::Context as _;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use crate::files;
use crate::session::Session;

/// Decodes the claims of a JWT.
pub(crate) fn claims(token: &str) -> anyhow::Result<Value> {
    let claims = token.trim().split('.').nth(1).context("not a valid JWT")?;
    let claims = URL_SAFE_NO_PAD
        .decode(claims.trim_end_matches('='))
        .context("not a valid JWT")?;
    serde_json::from_slice(&claims).context("not a valid JWT")
}

/// Runs the command.
pub(crate) fn decode(session: &Session) -> anyhow::Result<()> {
    let given = session.args.require("encoded")?;
    session.out.json(&claims(find(&files::key_or_file(given)?)?)?)
}

/// Finds the JWT in `text`, which may be a credentials file.
pub(crate) fn find(text: &str) -> anyhow::Result<&str> {
    let mut lines = text.split(['\r', '\n']).map(str::trim);
    lines.find(|line| line.starts_with("ey")).context("no JWT found")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_the_middle_part() {
        let token = format!("a.{}.b", URL_SAFE_NO_PAD.encode(r#"{"exp":5}"#));
        assert_eq!(claims(&token).unwrap()["exp"], 5);
        assert!(claims("nothing").is_err() && claims("a.!.b").is_err());
    }
}
