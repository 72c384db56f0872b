//! Targets for text: JSON, the small languages inside requests and headers, JWTs and the configuration.

use natterjack_conf::Source;
use natterjack_config::{Flags, HttpUrl, Loaded, Options};
use natterjack_formats::filestore::{ConsumerMeta, StreamMeta};
use natterjack_jetstream::{Environment, consumer, stream};
use natterjack_jsapi::ack::{self, AckKind, AckSubject};
use natterjack_jsapi::consumer::{ConsumerInfo, CreateRequest};
use natterjack_jsapi::extensions::{ConsumerSettings, dead_letter, publish_limits, tier};
use natterjack_jsapi::json::{self, GoFields};
use natterjack_jsapi::stream::{StreamConfig, StreamInfo, StreamRequest};
use natterjack_jsapi::{ApiCall, GoTime, Nanos, request};

use crate::seeds::{self, Seeds};

const NOW_NS: i64 = 1_800_000_000_000_000_000;

/// Decodes `input` as a `T`. What is accepted must be readable again, since requests are stored and forwarded as JSON.
fn decode<T: GoFields + Default>(input: &[u8]) -> Option<T> {
    let value: T = json::from_request(input, "T", false).ok()?;
    let written = json::to_vec(&value);
    let again: T = json::from_slice(&written)
        .unwrap_or_else(|error| panic!("{error} in {}", String::from_utf8_lossy(&written)));
    assert_eq!(json::to_vec(&again), written, "a value reads back differently");
    Some(value)
}

pub(crate) fn json(input: &[u8]) {
    let _unused = (
        ack::parse_pull(input),
        json::from_request::<StreamRequest>(input, "T", true),
    );
    if json::parse::parse(input).is_err() {
        return;
    }
    macro_rules! decode_each {
        ($($kind:ty),*) => { $(decode::<$kind>(input);)* };
    }
    decode_each!(
        request::StreamList,
        request::StreamInfoRequest,
        request::Purge,
        request::MsgGet
    );
    decode_each!(
        request::MsgDelete,
        request::ConsumerList,
        request::Pause,
        request::Unpin,
        request::Reset
    );
    decode_each!(
        request::Snapshot,
        request::Restore,
        request::Peer,
        request::RemovePeer,
        request::Rescue
    );
    decode_each!(request::Move, request::StepDown, request::Pull, request::Template);
    decode_each!(tier::TierRequest, tier::ListRequest, tier::RestoreRequest);
    decode_each!(StreamInfo, ConsumerInfo, StreamMeta, ConsumerMeta);
    if let Some(request) = decode::<StreamRequest>(input) {
        let context = stream::Context {
            environment: &Environment::new("A"),
            streams: &stream::NoStreams,
            pedantic: request.pedantic,
        };
        let _unused = stream::config::check(&request.config, &context);
    }
    if let Some(mut request) = decode::<CreateRequest>(input) {
        let context = consumer::CheckContext {
            stream: &StreamConfig::default(),
            limits: &consumer::Limits::default(),
            pedantic: request.pedantic,
            durable: true,
        };
        let _unused = consumer::config::check(&mut request.config, &context);
        let settings = ConsumerSettings::parse(&request.config.metadata);
        let _unused = settings.and_then(|settings| settings.check(&request.config));
    }
}

pub(crate) fn json_seeds(seeds: &mut Seeds) {
    seeds.add_literals("crates/jsapi/src");
    seeds.add_lines("crates/jetstream/testdata", object);
    for file in seeds::files("crates/jsapi/testdata", ".jsonl") {
        seeds.add_texts(file.split(|byte| *byte == b'\n').map(Vec::from));
    }
    seeds.add_lines("tests/conformance", |line| object(line.strip_prefix("req ")?));
}

fn object(line: &str) -> Option<&str> {
    line.get(line.find("{\"")?..=line.rfind('}')?)
}

/// Subjects, transforms, schedules, times, durations and acks. A zero byte separates two arguments.
pub(crate) fn values(input: &[u8]) {
    natterjack_subject::fuzz::fuzz_one(input);
    let _unused = (
        AckKind::parse(input),
        AckSubject::parse(input),
        dead_letter::original_headers(input),
    );
    let text = String::from_utf8_lossy(input);
    let (first, second) = text.split_once('\0').unwrap_or((&text, ""));
    let _unused = (
        ApiCall::parse(first),
        publish_limits::allows(first.as_bytes(), second.as_bytes()),
    );
    if let Ok(duration) = Nanos::parse(first) {
        assert_eq!(Nanos::parse(&duration.to_string()), Ok(duration));
    }
    if let Ok(time) = GoTime::parse(first) {
        assert_eq!(GoTime::parse(&time.to_string()), Ok(time));
    }
    // A backup chooses the timestamps of its messages.
    for stored_ns in [NOW_NS, i64::MIN, i64::MAX] {
        if let Ok(due) = natterjack_cron::next(first, second, stored_ns, NOW_NS) {
            let _unused = natterjack_cron::format_time(due.at_ns);
        }
    }
}

pub(crate) fn value_seeds(seeds: &mut Seeds) {
    seeds.add_files("crates/subject/corpus", "");
    for path in [
        "subject/src",
        "cron/src",
        "jsapi/src/go_time.rs",
        "jsapi/src/ack.rs",
        "jsapi/src/api/subjects.rs",
    ] {
        seeds.add_literals(&format!("crates/{path}"));
    }
    let sources = seeds::files("crates/subject/src/transform", ".rs");
    let literals: Vec<_> = sources
        .iter()
        .flat_map(|source| seeds::literals(source))
        .collect();
    seeds.add_texts(literals.windows(2).map(|pair| pair.join(&0)));
}

pub(crate) fn jwt_seeds(seeds: &mut Seeds) {
    seeds.add_files("crates/auth/corpus", "");
    seeds.add_files("tests/nsc", ".creds");
    seeds.add_literals("crates/auth/src/jwt");
    // The claims that the tests write with `json!`.
    let sources = seeds::files("crates/auth/src/jwt", ".rs");
    let sources: Vec<_> = sources
        .iter()
        .map(|source| String::from_utf8_lossy(source))
        .collect();
    let lines = sources.iter().flat_map(|source| source.lines());
    seeds.add_texts(lines.filter_map(object).map(Vec::from));
}

/// The one included file, which is also the value of the variable `V`.
struct Included<'a>(&'a str);

impl Source for Included<'_> {
    fn include(&mut self, _from: &str, _path: &str) -> Result<(String, String), String> {
        Ok(("included.conf".to_owned(), self.0.to_owned()))
    }

    fn env(&self, name: &str) -> Option<String> {
        (name == "V").then(|| self.0.to_owned())
    }
}

/// A configuration file. A form feed separates it from the file that it includes.
pub(crate) fn config(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let (text, included) = text.split_once('\x0c').unwrap_or((&text, "a: 1"));
    let _unused = HttpUrl::parse(text);
    let loaded = natterjack_config::load(text, "server.conf", &mut Included(included), Options::default());
    if let Ok(Loaded { options, .. }) = loaded {
        let _unused = (
            natterjack_config::check(&options),
            natterjack_config::changes(&Options::default(), &options),
        );
        let _unused =
            natterjack_config::explain(text, "server.conf", &mut Included(included), &Flags::default());
    }
}

pub(crate) fn config_seeds(seeds: &mut Seeds) {
    seeds.add_files("crates/conf/corpus", "");
    for path in ["tests/nsc", "tests/busy-day", "tests/stores", "xtask/dist"] {
        seeds.add_files(path, ".conf");
    }
    seeds.add_lines("crates/conf/testdata", |line| line.split('\t').next());
    seeds.add_literals("crates/conf/src");
    seeds.add_literals("crates/config/src");
    seeds.add_lines("tests/conformance", |line| {
        line.strip_prefix("start ")
            .or_else(|| line.strip_prefix("config|"))
    });
}
