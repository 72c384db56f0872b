//! Formats log texts about clients: identities, operations, payloads and violations. The texts match nats-server's,
//! since tools parse them. Nothing here writes to the log.

use natterjack_auth::jwt::Admission;
use natterjack_auth::oidc::looks_like_token;
use natterjack_proto::{ClientOp, Connect, ParseError, Publish, ServerError};
use natterjack_text::go::quote;

use crate::conn::ConnState;

/// Replaces secrets.
const REDACTED: &str = "[REDACTED]";
/// Fields of CONNECT that are secret.
const SECRETS: [&str; 6] = ["pass", "auth_token", "nkey", "sig", "proxy_sig", "jwt"];
/// The first state number of each verb in nats-server's parser (`parser.go`).
const STATES: [(&[u8], usize); 8] = [
    (b"+OK", 1),
    (b"-ERR", 4),
    (b"CONNECT", 10),
    (b"HPUB", 18),
    (b"PUB", 29),
    (b"SUB", 43),
    (b"UNSUB", 59),
    (b"INFO", 71),
];
/// The parser state after a payload.
const PAYLOAD_END_STATE: usize = 41;

/// The suffix that identifies a logged-in client in log lines: ` - "v1.2:go:shop" - "ACCOUNT/user:NAME"`. `user` is
/// used if CONNECT names none.
pub fn identity(connect: &Connect, account: &str, user: Option<&str>) -> String {
    let version = match connect.version.as_str() {
        "" => String::new(),
        version => format!("v{version}"),
    };
    let program = [version.as_str(), &connect.lang, &connect.name];
    let program: Vec<&str> = program.into_iter().filter(|part| !part.is_empty()).collect();
    let mut text = String::new();
    if !program.is_empty() {
        text = format!(" - {}", quote(program.join(":").as_bytes()));
    }
    if let Some(user) = user_of(connect, user) {
        text = format!("{text} - {}", quote(format!("{account}/{user}").as_bytes()));
    }
    text
}

/// Like [`identity`], for a client that logged in with a JWT.
pub fn jwt_identity(connect: &Connect, admission: &Admission) -> String {
    let account = &admission.tenant.claims;
    let user = admission.identity.user.as_deref().unwrap_or_default();
    let unnamed = Connect {
        nkey: None,
        user: None,
        auth_token: None,
        ..connect.clone()
    };
    let name = format!("{}/{}/jwt:{user}", account.subject, account.name);
    format!("{} - {}", identity(&unnamed, "", None), quote(name.as_bytes()))
}

/// A user name that a client sent, unless that is a token: some clients send theirs as both name and password.
pub fn user_name(name: &str) -> &str {
    if looks_like_token(name) { REDACTED } else { name }
}

fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

fn user_of(connect: &Connect, user: Option<&str>) -> Option<String> {
    if let Some(key) = non_empty(&connect.nkey) {
        Some(format!("nkey:{key}"))
    } else if let Some(name) = non_empty(&connect.user) {
        Some(format!("user:{name}"))
    } else if non_empty(&connect.auth_token).is_some() {
        Some("token".into())
    } else {
        user.map(|name| format!("user:{name}"))
    }
}

/// Describes the credentials of a rejected login.
pub fn credentials(connect: &Connect) -> String {
    if let Some(key) = non_empty(&connect.nkey) {
        format!(" - Nkey {}", quote(key.as_bytes()))
    } else if let Some(name) = non_empty(&connect.user) {
        format!(" - User {}", quote(user_name(name).as_bytes()))
    } else if non_empty(&connect.auth_token).is_some() {
        format!(" - Token \"{REDACTED}\"")
    } else {
        String::new()
    }
}

/// Names the user of a connection, such as `User "a"`.
pub fn user(state: &ConnState) -> String {
    let name = state.user.as_deref().unwrap_or("N/A");
    match credentials(&state.connect).strip_prefix(" - ") {
        _ if state.admission.is_some() => format!("JWT User {name:?}"),
        Some(credentials) => credentials.to_owned(),
        None => format!("User {name:?}"),
    }
}

/// Formats a client's operation, without its payload.
pub fn received(op: &ClientOp<'_>) -> String {
    let words = |parts: &[&[u8]]| {
        let parts: Vec<_> = parts.iter().map(|part| String::from_utf8_lossy(part)).collect();
        parts.join(" ")
    };
    let max = |max: &Option<u64>| max.map_or_else(String::new, |max| format!(" {max}"));
    match op {
        ClientOp::Pub(publish) => published(publish),
        ClientOp::Sub { subject, queue, sid } => match queue {
            Some(queue) => words(&[b"SUB", subject, queue, sid]),
            None => words(&[b"SUB", subject, sid]),
        },
        ClientOp::Unsub { sid, max: limit } => format!("{}{}", words(&[b"UNSUB", sid]), max(limit)),
        ClientOp::Connect { json } => format!("CONNECT {}", redacted(&String::from_utf8_lossy(json))),
        ClientOp::Ping => "PING".into(),
        ClientOp::Pong => "PONG".into(),
        ClientOp::Ok => "+OK".into(),
        ClientOp::Info { .. } => "INFO".into(),
        ClientOp::Err { text } => words(&[b"-ERR", text]),
    }
}

fn published(publish: &Publish<'_>) -> String {
    let subject = String::from_utf8_lossy(publish.subject);
    let reply = publish
        .reply
        .map(|reply| format!("{} ", String::from_utf8_lossy(reply)));
    let reply = reply.unwrap_or_default();
    let size = publish.body.len();
    match publish.headers_len {
        Some(headers) => format!("HPUB {subject} {reply}{headers} {size}"),
        None => format!("PUB {subject} {reply}{size}"),
    }
}

/// The JSON of a CONNECT without its secrets.
pub(crate) fn redacted(json: &str) -> String {
    let mut text = json.to_owned();
    for key in SECRETS {
        let name = format!("\"{key}\"");
        // Keys are case-insensitive, and a value may look like a key. Replace from the end, so that earlier offsets
        // stay valid.
        let lower = text.to_ascii_lowercase();
        for (at, _) in lower.rmatch_indices(&name) {
            let rest = text.get(at + name.len()..).unwrap_or_default();
            let value = rest.trim_start().strip_prefix(':').map(str::trim_start);
            let Some(inside) = value.and_then(|value| value.strip_prefix('"')) else {
                continue;
            };
            let start = text.len() - inside.len();
            let mut escaped = false;
            let end = inside.find(|c| {
                let ends = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                ends
            });
            // If the string is unterminated, all remaining text may be the secret.
            let end = end.map_or(text.len(), |end| start + end);
            text.replace_range(start..end, REDACTED);
        }
    }
    // A client may put its token into any field.
    let strings = text
        .split('"')
        .map(|part| if looks_like_token(part) { REDACTED } else { part });
    strings.collect::<Vec<_>>().join("\"")
}

/// Formats an outgoing protocol line for tracing. INFO is not traced.
pub fn sent(bytes: &[u8]) -> Option<String> {
    let line = String::from_utf8_lossy(bytes.trim_ascii_end());
    let text = line.strip_prefix('+').unwrap_or(&line);
    match text.strip_prefix("-ERR ") {
        Some(reason) => Some(format!("-ERR {}", reason.trim_matches('\''))),
        None if text.starts_with("INFO") => None,
        None => Some(text.to_owned()),
    }
}

/// The log line for a denied operation that leaves the connection open; `sid` identifies the subscription. Returns
/// `None` for an operation that is only malformed.
pub fn violation(error: &ServerError, sid: &[u8]) -> Option<String> {
    let sid = String::from_utf8_lossy(sid);
    Some(match error {
        ServerError::PublishDenied { subject } => format!("Publish Violation - Subject {}", quote(subject)),
        ServerError::PublishReplyDenied { reply } => format!("Publish Violation - Reply {}", quote(reply)),
        ServerError::SubscribeDenied { subject, queue: None } => {
            format!("Subscription Violation - Subject {}, SID {sid}", quote(subject))
        }
        ServerError::SubscribeDenied {
            subject,
            queue: Some(queue),
        } => {
            let (subject, queue) = (quote(subject), quote(queue));
            format!("Subscription Violation - Subject {subject}, Queue: {queue}, SID {sid}")
        }
        ServerError::SubscribeTooManyTokens { subject } => {
            let subject = quote(subject);
            format!("Subscription Violation Too Many Tokens - Subject {subject}, SID {sid}")
        }
        ServerError::MaximumSubscriptions => error.text(),
        _ => return None,
    })
}

/// The log line for a parse error in `bytes`. Returns `None` for an oversized control line, which is logged with its
/// `-ERR`.
pub fn parse_error(error: &ParseError, bytes: &[u8]) -> Option<String> {
    match error {
        ParseError::UnknownOperation { at, proto } => {
            let state = parser_state(bytes, *at);
            Some(format!(
                "Client parser ERROR, state={state}, i={at}: proto='{proto}...'"
            ))
        }
        ParseError::ControlLine => None,
        _ => Some(error.to_string()),
    }
}

/// The state that nats-server's parser would be in at byte `at` of an operation.
fn parser_state(bytes: &[u8], at: usize) -> usize {
    let read = bytes.get(..at).unwrap_or_default();
    if read.is_empty() {
        return 0;
    }
    // PING and PONG diverge from PUB after the first letter.
    let begins = |verb: &[u8]| {
        verb.get(..at)
            .is_some_and(|start| start.eq_ignore_ascii_case(read))
    };
    if at > 1 && (begins(b"PING") || begins(b"PONG")) {
        return if begins(b"PING") { 32 + at } else { 35 + at };
    }
    let verb = STATES.iter().find(|(verb, _)| begins(verb));
    verb.map_or(PAYLOAD_END_STATE, |(_, first)| first + at - 1)
}

/// The control line of an operation with invalid arguments, for tracing.
pub fn invalid_line(error: &ParseError, bytes: &[u8]) -> Option<String> {
    if matches!(
        error,
        ParseError::UnknownOperation { .. } | ParseError::ControlLine
    ) {
        return None;
    }
    let line = bytes.split(|b| *b == b'\n').next()?;
    Some(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_named_by_their_connect() {
        let connect = |json: &str| Connect::parse(json.as_bytes()).unwrap();
        for (json, user, wanted) in [
            ("{}", None, ""),
            (r#"{"name":"x","lang":"l"}"#, None, " - \"l:x\""),
            (r#"{"version":"9","user":"q"}"#, None, " - \"v9\" - \"A/user:q\""),
            (r#"{"auth_token":"secret"}"#, None, " - \"A/token\""),
            (r#"{"nkey":"U","user":"q"}"#, None, " - \"A/nkey:U\""),
            ("{}", Some("guest"), " - \"A/user:guest\""),
        ] {
            assert_eq!(identity(&connect(json), "A", user), wanted, "{json}");
        }
    }

    #[test]
    fn no_secret_is_traced() {
        for (json, wanted) in [
            (
                r#"{"pass":"a\"b","user":"u"}"#,
                r#"{"pass":"[REDACTED]","user":"u"}"#,
            ),
            (r#"{"auth_token" : "t"}"#, r#"{"auth_token" : "[REDACTED]"}"#),
            (r#"{"pass":"no end"#, r#"{"pass":"[REDACTED]"#),
            (r#"{"user":"eyJh.eyJi.c"}"#, r#"{"user":"[REDACTED]"}"#),
            (r#"{"pass":7}"#, r#"{"pass":7}"#),
            (r#"{"PASS":"p"}"#, r#"{"PASS":"[REDACTED]"}"#),
            (
                r#"{"name":"pass","pass":"p"}"#,
                r#"{"name":"pass","pass":"[REDACTED]"}"#,
            ),
        ] {
            assert_eq!(redacted(json), wanted);
        }
    }

    #[test]
    fn parser_states_match_nats_server() {
        for (bytes, at, wanted) in [
            (&b"GET /"[..], 0, 0),
            (b"PUB\r\n", 3, 31),
            (b"unsub\r\n", 5, 63),
            (b"PINX", 3, 35),
            (b"PONX", 3, 38),
            (b"PUB a 2\r\nabcd", 11, 41),
        ] {
            assert_eq!(
                parser_state(bytes, at),
                wanted,
                "{}",
                String::from_utf8_lossy(bytes)
            );
        }
    }
}
