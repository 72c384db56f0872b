//! Normalises answers for comparison: generated names, times and counters are replaced by placeholders. No frame or field is
//! dropped.

use super::json::Json;
use super::wire::{Frame, Message};

/// JSON fields whose values are specific to one process.
const VOLATILE: &[&str] = &[
    "port",
    "client_id",
    "go",
    "git_commit",
    "nonce",
    "xkey",
    "connect_urls",
    "cid",
    "mem",
    "cpu",
    "rtt",
    "uptime",
    "idle",
    "num_subscriptions",
];
/// Counters about a server and its connections, as pairs of parent field and field.
const COUNTED: &[(&str, &str)] = &[("server", "seq"), ("client", "id")];
/// Elapsed times. The value -1 (never) is kept.
const SINCE: &[&str] = &["active", "pause_remaining"];
/// Dots of a flow control subject: `$JS.FC.<stream>.<consumer>.<word>`.
const FLOW_DOTS: usize = 4;
/// A character repeated more often than this is shown as a count.
const RUN_MAX: usize = 10_000;
const NUID_LENGTH: usize = 22;
const KEY_LENGTH: usize = 56;
const NANOSECONDS_LENGTH: usize = 19;

/// Names learned from the answers of one case.
#[derive(Debug)]
pub(super) struct Names {
    script: String,
    learned: Vec<(String, &'static str)>,
}

impl Names {
    /// For a case with the text `script`. Names that occur in it are not generated, and are kept.
    pub(super) fn new(script: String) -> Self {
        let learned = Vec::new();
        Self { script, learned }
    }

    /// Replaces `port` where it stands in an address.
    pub(super) fn learn_port(&mut self, port: u16) {
        let learned = (format!(":{port}"), ":<port>");
        if !self.learned.contains(&learned) {
            self.learned.push(learned);
        }
    }

    /// One frame as one line.
    pub(super) fn frame(&mut self, frame: &Frame) -> String {
        match frame {
            Frame::Message(message) => self.message(message),
            Frame::Line(line) => match line.strip_prefix("INFO ").and_then(Json::parse) {
                Some(info) => {
                    self.learn(&info, "server_id", "<server>");
                    self.learn(&info, "server_name", "<server>");
                    format!("INFO {}", self.json(info))
                }
                None => visible(&self.text(line)),
            },
        }
    }

    fn message(&mut self, message: &Message) -> String {
        let Message {
            subject,
            sid,
            reply,
            headers,
            payload,
        } = message;
        let reply = reply
            .as_ref()
            .map_or(String::new(), |r| format!(" {}", self.text(r)));
        let raw = String::from_utf8_lossy(payload);
        let (body, body_same) = self.body(&raw);
        let subject = self.text(subject);
        if headers.is_empty() {
            let size = size_of(payload.len(), body_same);
            return format!("MSG {subject} {sid}{reply} {size} | {body}");
        }
        let raw = String::from_utf8_lossy(headers);
        let head = self.text(&raw);
        let head_same = head == raw;
        let size = size_of(headers.len(), head_same);
        let total = size_of(headers.len() + payload.len(), head_same && body_same);
        format!(
            "HMSG {subject} {sid}{reply} {size} {total} | {} | {body}",
            visible(&head)
        )
    }

    /// A normalised payload, and whether it is unchanged.
    fn body(&mut self, raw: &str) -> (String, bool) {
        let Some(json) = Json::parse(raw) else {
            let text = self.text(raw);
            let same = text == raw;
            return (visible(&text), same);
        };
        let made = json
            .text("type")
            .is_some_and(|t| t.ends_with("consumer_create_response"));
        if made && json.text("name").is_some_and(|n| !self.script.contains(n)) {
            self.learn(&json, "name", "<consumer>");
        }
        let before = json.to_string();
        let after = self.json(json).to_string();
        let same = before == after;
        (after, same)
    }

    fn learn(&mut self, json: &Json, key: &str, name: &'static str) {
        if let Some(text) = json
            .text(key)
            .filter(|t| !t.is_empty() && !self.script.contains(*t))
        {
            self.learned.push((text.to_owned(), name));
        }
    }

    fn json(&self, json: Json) -> Json {
        match json {
            Json::Text(text) => Json::Text(self.text(&text)),
            Json::List(items) => Json::List(items.into_iter().map(|i| self.json(i)).collect()),
            Json::Object(members) => {
                let members = members.into_iter().map(|(key, value)| {
                    let value = self.member(&key, value);
                    (self.text(&key), value)
                });
                Json::Object(members.collect())
            }
            bare @ Json::Bare(_) => bare,
        }
    }

    fn member(&self, key: &str, value: Json) -> Json {
        let since = SINCE.contains(&key) && value != Json::Bare("-1".into());
        if since || VOLATILE.contains(&key) {
            return Json::Bare(format!("<{key}>"));
        }
        match value {
            // A unique id without digits looks like any word, so it is recognised by its position.
            Json::Text(id) if (key == "id" || key.ends_with("_id")) && id.len() == NUID_LENGTH => {
                Json::Text("<nuid>".to_owned())
            }
            Json::Text(subject) if key == "deliver_subject" => {
                Json::Text(self.text(&without_last_id(subject)))
            }
            Json::Object(members) => {
                let counted = COUNTED
                    .iter()
                    .find(|(of, _)| *of == key)
                    .map(|(_, member)| *member);
                let members = members.into_iter().map(|(key, value)| {
                    if counted == Some(key.as_str()) {
                        return (key, Json::Bare("<count>".into()));
                    }
                    let value = self.member(&key, value);
                    (self.text(&key), value)
                });
                Json::Object(members.collect())
            }
            value => self.json(value),
        }
    }

    /// Text without learned names, times, unique ids, public keys and ports.
    fn text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (name, general) in &self.learned {
            text = text.replace(name, general);
        }
        let mut out = String::new();
        let mut rest = text.as_str();
        while let Some(first) = rest.chars().next() {
            if let Some(length) = time_length(rest) {
                out.push_str("<time>");
                rest = &rest[length..];
            } else if first.is_ascii_alphanumeric() {
                let length = run_length(rest, |b| b.is_ascii_alphanumeric());
                let (run, after) = rest.split_at(length);
                out.push_str(general(run).unwrap_or(run));
                rest = after;
            } else {
                out.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
        let out = without_requester(without_reply_tokens(out));
        without_word(
            without_own_identity(without_identity(without_flow_suffix(out))),
            "Nats-Pin-Id: ",
            NUID_LENGTH,
            "<nuid>",
        )
    }
}

/// Flow control subjects end in a generated token.
fn without_flow_suffix(text: String) -> String {
    let Some(from) = text.find("$JS.FC.") else {
        return text;
    };
    let length = run_length(&text[from..], |b| b.is_ascii_graphic());
    let (subject, rest) = text[from..].split_at(length);
    match subject.rsplit_once('.') {
        Some((before, _)) if subject.matches('.').count() == FLOW_DOTS => {
            format!("{}{before}.<flow>{rest}", &text[..from])
        }
        _ => text,
    }
}

/// Reply subjects of requests from other accounts end in two generated tokens.
fn without_reply_tokens(text: String) -> String {
    const PREFIX: &str = "_R_.";
    let Some(from) = text.find(PREFIX).map(|at| at + PREFIX.len()) else {
        return text;
    };
    let length = run_length(&text[from..], |b| b.is_ascii_alphanumeric() || b == b'.');
    if !text[from..from + length].contains('.') {
        return text;
    }
    format!("{}<reply>{}", &text[..from], &text[from + length..])
}

/// Requests to imported services carry the requester's connection id and round-trip time, which differ per process.
fn without_requester(mut text: String) -> String {
    if !text.contains("Nats-Request-Info: ") {
        return text;
    }
    for (member, shown) in [("\"id\":", "<count>"), ("\"rtt\":", "<rtt>")] {
        if let Some(from) = text.find(member).map(|at| at + member.len()) {
            let length = run_length(&text[from..], |b| b.is_ascii_digit());
            text.replace_range(from..from + length, shown);
        }
    }
    text
}

/// Replaces the random word after `field`: the id of a pinned client or of a stream.
fn without_word(text: String, field: &str, wanted: usize, shown: &str) -> String {
    let Some(from) = text.find(field).map(|at| at + field.len()) else {
        return text;
    };
    let length = run_length(&text[from..], |b| b.is_ascii_alphanumeric());
    if length != wanted {
        return text;
    }
    format!("{}{shown}{}", &text[..from], &text[from + length..])
}

/// A subject whose last token is as long as a unique id.
fn without_last_id(subject: String) -> String {
    match subject.rsplit_once('.') {
        Some((before, last)) if last.len() == NUID_LENGTH => format!("{before}.<nuid>"),
        _ => subject,
    }
}

/// The field with a stream's id.
fn without_own_identity(text: String) -> String {
    let fields = ["Nats-Stream-Identity: ", "identity does not match: "];
    fields
        .iter()
        .fold(text, |text, field| without_word(text, field, 8, "<identity>"))
}

/// In a sourced message's origin header, the last word identifies the generation of the origin stream.
fn without_identity(text: String) -> String {
    const FIELD: &str = "Nats-Stream-Source: ";
    let Some(from) = text.find(FIELD).map(|at| at + FIELD.len()) else {
        return text;
    };
    let line = text[from..].find(['\r', '\\']).map_or(text.len(), |at| from + at);
    match text[from..line].rsplit_once(' ') {
        Some((before, last)) if before.split(' ').count() == 5 && last.len() == 8 => {
            format!("{}{before} <identity>{}", &text[..from], &text[line..])
        }
        _ => text,
    }
}

fn size_of(length: usize, same: bool) -> String {
    if same {
        length.to_string()
    } else {
        "<n>".to_owned()
    }
}

/// The placeholder for a generated alphanumeric word.
fn general(run: &str) -> Option<&'static str> {
    let has = |check: fn(&u8) -> bool| run.bytes().any(|b| check(&b));
    let digits_only = !has(|b| !b.is_ascii_digit());
    match run.len() {
        NANOSECONDS_LENGTH if digits_only && run.starts_with('1') => Some("<ns>"),
        NUID_LENGTH if has(u8::is_ascii_digit) && has(u8::is_ascii_uppercase) => Some("<nuid>"),
        KEY_LENGTH if run.starts_with(['N', 'X', 'A', 'U']) && !has(u8::is_ascii_lowercase) => Some("<key>"),
        _ => None,
    }
}

/// Length of the RFC 3339 time at the start of `text`, if it is recent. The zero time and times from scripts must be compared.
fn time_length(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let shape = b"dddd-dd-ddTdd:dd:dd";
    let head = bytes.get(..shape.len())?;
    let fits = head
        .iter()
        .zip(shape)
        .all(|(b, s)| if *s == b'd' { b.is_ascii_digit() } else { b == s });
    let year: u16 = text.get(..4)?.parse().ok()?;
    if !fits || !(2025..2090).contains(&year) {
        return None;
    }
    let mut length = shape.len();
    if bytes.get(length) == Some(&b'.') {
        length += 1 + run_length(&text[length + 1..], |b| b.is_ascii_digit());
    }
    match bytes.get(length)? {
        b'Z' => Some(length + 1),
        b'+' | b'-' if bytes.len() >= length + 6 => Some(length + 6),
        _ => None,
    }
}

fn run_length(text: &str, of: fn(u8) -> bool) -> usize {
    text.bytes().take_while(|b| of(*b)).count()
}

/// Line ends and other invisible bytes made visible.
fn visible(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        let same = rest.as_str().chars().take_while(|next| *next == c).count();
        if same >= RUN_MAX {
            out.push_str(&format!("\\*{{{c},{}}}", same + 1));
            rest.by_ref().take(same).for_each(drop);
            continue;
        }
        match c {
            '\r' => out.push_str("\\r"),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            c if c.is_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> String {
        Names::new(String::new()).text(text)
    }

    #[test]
    fn generated_words() {
        assert_eq!(
            text("$JS.ACK.S.C.1.2.3.1763709984434089123.0"),
            "$JS.ACK.S.C.1.2.3.<ns>.0"
        );
        assert_eq!(text("a 9223372036854775807"), "a 9223372036854775807");
        assert_eq!(text("_INBOX.2JKzXkOuxmmd5bPQOCXBZ1.x"), "_INBOX.<nuid>.x");
        assert_eq!(
            text("id NCEKWA33BV7UFIICWKF43DEU3DSW6JRO3C7Q5TR6K4LQ6V5KTT7ONGXX"),
            "id <key>"
        );
    }

    #[test]
    fn flow_control_and_long_runs() {
        let stalled = "Nats-Consumer-Stalled: $JS.FC.S.c.wUn1\r\n\r\n";
        assert_eq!(text(stalled), "Nats-Consumer-Stalled: $JS.FC.S.c.<flow>\r\n\r\n");
        assert_eq!(text("$JS.FC.S.c"), "$JS.FC.S.c");
        assert_eq!(visible(&format!("a{}b", "x".repeat(20_000))), "a\\*{x,20000}b");
        assert_eq!(visible(&"x".repeat(5)), "xxxxx");
    }

    #[test]
    fn a_subject_may_end_in_an_id_without_a_digit() {
        let subject = |last: &str| without_last_id(format!("$JS.SNAPSHOT.RESTORE.S.{last}"));
        assert_eq!(subject("HFgEuWhoozVoItzLGPnWTL"), "$JS.SNAPSHOT.RESTORE.S.<nuid>");
        assert_eq!(subject("short"), "$JS.SNAPSHOT.RESTORE.S.short");
    }

    #[test]
    fn a_member_may_be_an_id_without_a_digit() {
        for key in ["id", "pinned_id", "pinned_client_id"] {
            let id = Json::Text("RVWgLhVNsOilynutSFYziz".into());
            assert!(Names::new(String::new()).member(key, id) == Json::Text("<nuid>".into()));
        }
    }

    #[test]
    fn identities_of_streams_themselves() {
        assert_eq!(
            text("Nats-Stream-Identity: 7zBvg6OV\r\n"),
            "Nats-Stream-Identity: <identity>\r\n"
        );
        assert_eq!(
            text("stream identity does not match: 7zBvg6OV"),
            "stream identity does not match: <identity>"
        );
        assert_eq!(
            text("Nats-Stream-Identity: \r\nA: b"),
            "Nats-Stream-Identity: \r\nA: b"
        );
    }

    #[test]
    fn requests_of_other_accounts() {
        assert_eq!(text("_R_.aB3xyz.123abc"), "_R_.<reply>");
        assert_eq!(
            text("Nats-Request-Info: {\"id\":7,\"acc\":\"B\",\"rtt\":123}\r\n"),
            "Nats-Request-Info: {\"id\":<count>,\"acc\":\"B\",\"rtt\":<rtt>}\r\n"
        );
    }

    #[test]
    fn identities_of_origins() {
        assert_eq!(
            text("Nats-Stream-Source: O 2 > > o.a 7zBvg6OV\r\nA: b"),
            "Nats-Stream-Source: O 2 > > o.a <identity>\r\nA: b"
        );
        assert_eq!(
            text("Nats-Stream-Source: O 2 > > o.a\r\nA: b"),
            "Nats-Stream-Source: O 2 > > o.a\r\nA: b"
        );
    }

    #[test]
    fn times() {
        assert_eq!(text("at 2026-11-21T07:26:44.434089Z."), "at <time>.");
        assert_eq!(text("2026-11-21T07:26:44+01:00"), "<time>");
        assert_eq!(text("0001-01-01T00:00:00Z"), "0001-01-01T00:00:00Z");
        assert_eq!(text("2026-11-21"), "2026-11-21");
    }

    fn message(headers: &str, payload: &str) -> Frame {
        Frame::Message(Message {
            subject: "s".into(),
            sid: "1".into(),
            reply: None,
            headers: headers.into(),
            payload: payload.into(),
        })
    }

    #[test]
    fn sizes_stay_when_nothing_was_replaced() {
        let mut names = Names::new(String::new());
        assert_eq!(names.frame(&message("", "hi")), "MSG s 1 2 | hi");
        assert_eq!(
            names.frame(&message("", "{\"duplicate\": true}")),
            "MSG s 1 19 | {\"duplicate\":true}"
        );
        let info = "{\"ts\":\"2026-11-21T07:26:44.4Z\",\"active\":-1}";
        assert_eq!(
            names.frame(&message("", info)),
            "MSG s 1 <n> | {\"ts\":\"<time>\",\"active\":-1}"
        );
        let headers = "NATS/1.0\r\nNats-Time-Stamp: 2026-11-21T07:26:44.4Z\r\n\r\n";
        let line = "HMSG s 1 <n> <n> | NATS/1.0\\r\\nNats-Time-Stamp: <time>\\r\\n\\r\\n | x";
        assert_eq!(names.frame(&message(headers, "x")), line);
    }

    #[test]
    fn ids_in_their_place() {
        let mut names = Names::new(String::new());
        let line = "MSG s 1 <n> | {\"id\":\"<nuid>\"}";
        assert_eq!(
            names.frame(&message("", "{\"id\":\"RECeDvdZMjnDBHyVEtOrlM\"}")),
            line
        );
    }

    #[test]
    fn names_are_learned() {
        let mut names = Names::new("given".into());
        let info = Frame::Line("INFO {\"server_name\":\"given\",\"server_id\":\"other\",\"port\":1} ".into());
        assert_eq!(
            names.frame(&info),
            "INFO {\"server_name\":\"given\",\"server_id\":\"<server>\",\"port\":<port>}"
        );
        let made = "{\"type\":\"io.nats.jetstream.api.v1.consumer_create_response\",\"name\":\"aB3dE6gH\"}";
        names.frame(&message("", made));
        assert_eq!(names.text("$JS.ACK.S.aB3dE6gH.1"), "$JS.ACK.S.<consumer>.1");
    }
}
