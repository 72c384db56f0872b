//! Requests to an origin, and its answers and deliveries.

use natterjack_jsapi::stream::StreamSource;
use natterjack_subject::FilterSet;

use super::*;

const COPIER: Copier<'static> = Copier {
    stream: "S",
    account: "$G",
    domain: "",
    sources: &[],
};

fn ask(is_mirror: bool, source: StreamSource) -> Ask {
    Ask {
        source,
        is_mirror,
        start: Start::Seq(1),
        filters: FilterSet::new(Vec::new()),
        resumes: false,
        begins: true,
        identity: String::new(),
    }
}

fn elsewhere() -> StreamSource {
    StreamSource {
        name: "ORIGIN".into(),
        external: Some(External {
            api: "EXT.API".into(),
            deliver: "DLV".into(),
        }),
        ..StreamSource::default()
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

fn answered(ask: &Ask, policy: &str) -> RemoteSource {
    let mut crossing = RemoteSource::new(ask, COPIER, &mut || 7);
    let body = format!(r#"{{"type":"x","config":{{"name":"c","ack_policy":"{policy}"}},"num_pending":3}}"#);
    let block = b"NATS/1.0\r\nNats-Stream-Identity: abc\r\n\r\n";
    crossing.on_answer(block, body.as_bytes()).unwrap();
    crossing
}

#[test]
fn requests_are_nats_servers() {
    let crossing = RemoteSource::new(&ask(false, elsewhere()), COPIER, &mut || 7);
    let request = crossing.request();
    assert_eq!(request.subject, "EXT.API.CONSUMER.CREATE.ORIGIN");
    assert_eq!(
        text(&request.headers),
        "NATS/1.0\r\nNats-Required-Api-Level: 5\r\nNats-Stream-Identity: \r\n\r\n"
    );
    let body = text(&request.body);
    let name = COPIER.consumer_name(&elsewhere(), false);
    let begins = format!(r#"{{"stream_name":"ORIGIN","config":{{"name":"{name}","deliver_policy":"all","#);
    assert!(body.starts_with(&begins), "{body}");
    let rest = r#""ack_policy":"none","ack_wait":79200000000000,"max_deliver":1,"#;
    assert!(body.contains(rest), "{body}");
    assert!(crossing.deliver_subject().starts_with("DLV.S."));
    let mirror = StreamSource {
        filter_subject: "o.1".into(),
        ..elsewhere()
    };
    let asked = Ask {
        start: Start::Seq(4),
        ..ask(true, mirror)
    };
    let request = RemoteSource::new(&asked, COPIER, &mut || 7).request().clone();
    let name = COPIER.consumer_name(&asked.source, true);
    assert_eq!(
        request.subject,
        format!("EXT.API.CONSUMER.CREATE.ORIGIN.{name}.o.1")
    );
    assert_eq!(
        text(&request.headers),
        "NATS/1.0\r\nNats-Required-Api-Level: 4\r\n\r\n"
    );
    let body = text(&request.body);
    assert!(
        body.contains(r#""deliver_policy":"by_start_sequence","opt_start_seq":4"#),
        "{body}"
    );
    let gone = removal(&elsewhere(), false, COPIER).unwrap();
    let name = COPIER.consumer_name(&elsewhere(), false);
    assert_eq!(gone.subject, format!("EXT.API.CONSUMER.DELETE.ORIGIN.{name}"));
}

#[test]
fn requests_fall_back_until_an_older_server_knows_them() {
    let refusal = |code: u16| format!(r#"{{"error":{{"code":400,"err_code":{code},"description":"x"}}}}"#);
    for (is_mirror, code) in [(false, 10185), (true, 10185), (false, 10025), (true, 10025)] {
        let filtered = StreamSource {
            filter_subject: "o.1".into(),
            ..elsewhere()
        };
        let name = COPIER.consumer_name(&filtered, is_mirror);
        let mut source = RemoteSource::new(&ask(is_mirror, filtered), COPIER, &mut || 7);
        let fall_back =
            |source: &mut RemoteSource, code| source.fall_back(refusal(code).as_bytes(), &mut || 7);
        assert!(!fall_back(&mut source, 10059));
        assert!(is_mirror || fall_back(&mut source, code));
        let request = source.request();
        assert_eq!(
            text(&request.headers),
            "NATS/1.0\r\nNats-Required-Api-Level: 4\r\n\r\n"
        );
        assert!(text(&request.body).contains("sourcing"));

        assert!(fall_back(&mut source, code));
        let request = source.request();
        assert!(request.headers.is_empty() && !text(&request.body).contains("sourcing"));
        assert!(
            request
                .subject
                .starts_with(&format!("EXT.API.CONSUMER.CREATE.ORIGIN.{name}_"))
        );
        assert!(!source.is_renamed(COPIER) && !fall_back(&mut source, code));
    }
}

#[test]
fn a_request_resumes_after_durable_copies() {
    let asked = Ask {
        start: Start::Seq(10),
        resumes: true,
        ..ask(true, elsewhere())
    };
    let request = |stored| RemoteSource::resuming(&asked, stored, COPIER, &mut || 7).request;
    assert!(text(&request(6).body).contains(r#""opt_start_seq":7"#));
    assert_eq!(value(&request(6).headers, COPIED), Some(&b"6"[..]));
    assert!(text(&request(0).body).contains(r#""deliver_policy":"all""#));
    assert_eq!(value(&request(0).headers, COPIED), None);
}

#[test]
fn a_prefix_that_is_left_out_is_the_own() {
    let mut source = elsewhere();
    if let Some(external) = &mut source.external {
        external.deliver.clear();
    }
    let crossing = RemoteSource::new(&ask(true, source), COPIER, &mut || 7);
    assert!(crossing.deliver_subject().starts_with("$JS.M."));
    let local = StreamSource {
        name: "O".into(),
        ..StreamSource::default()
    };
    let crossing = RemoteSource::new(&ask(false, local), COPIER, &mut || 7);
    assert_eq!(crossing.request().subject, "$JS.API.CONSUMER.CREATE.O");
}

#[test]
fn deliveries_become_messages_and_gaps_are_seen() {
    let mut crossing = answered(&ask(false, elsewhere()), "none");
    assert_eq!((crossing.identity(), crossing.acks()), ("abc", false));
    let mut deliver = |reply: &str, block: &[u8]| crossing.on_delivery(b"o.1", reply.as_bytes(), block, b"x");
    let Arrived::Message {
        message,
        consumer_seq,
        pending,
    } = deliver("$JS.ACK.ORIGIN.c.1.9.1.123.4", b"")
    else {
        panic!("no message");
    };
    assert_eq!(
        (message.seq(), message.ts_ns(), message.subject()),
        (Seq(9), 123, &b"o.1"[..])
    );
    assert_eq!((consumer_seq, pending), (1, 4));
    let beat = |last: u64| format!("NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: {last}\r\n\r\n");
    assert_eq!(deliver("", beat(1).as_bytes()), Arrived::Beat);
    assert_eq!(deliver("", beat(2).as_bytes()), Arrived::Lost);
    assert_eq!(deliver("$JS.ACK.ORIGIN.c.1.11.3.123.2", b""), Arrived::Lost);
    let asked = deliver("$JS.FC.ORIGIN.c.x", b"NATS/1.0 100 FlowControl Request\r\n\r\n");
    assert_eq!(asked, Arrived::Flow(b"$JS.FC.ORIGIN.c.x".to_vec()));
    let stalled = b"NATS/1.0 100 Idle Heartbeat\r\nNats-Consumer-Stalled: $JS.FC.a\r\n\r\n";
    assert_eq!(deliver("", stalled), Arrived::Flow(b"$JS.FC.a".to_vec()));
}

#[test]
fn a_replaced_origin_gives_its_identity() {
    let mut crossing = answered(&ask(false, elsewhere()), "flow_control");
    assert!(crossing.acks());
    let refusal = br#"{"error":{"code":400,"err_code":10225,"description":"consumer's stream identity does not match: xyz"}}"#;
    let error = crossing.on_answer(b"", refusal).unwrap_err();
    assert_eq!((error.err_code, crossing.identity()), (10225, "xyz"));
    let missing = br#"{"error":{"code":404,"err_code":10059,"description":"stream not found"}}"#;
    let error = crossing.on_answer(b"", missing).unwrap_err();
    assert_eq!((error.err_code, crossing.identity()), (10059, "xyz"));
}

#[test]
fn another_source_of_the_same_origin_gives_another_name() {
    let crossing = answered(&ask(false, elsewhere()), "none");
    assert!(!crossing.is_renamed(COPIER));
    let sources = [elsewhere(), elsewhere()];
    let copier = Copier {
        sources: &sources,
        ..COPIER
    };
    assert!(crossing.is_renamed(copier));
}

#[test]
fn a_given_consumer_needs_acknowledgements() {
    let mut given = elsewhere();
    given.consumer = Some(natterjack_jsapi::stream::SourceConsumer {
        name: "C".into(),
        deliver_subject: "d".into(),
    });
    let mut crossing = RemoteSource::new(&ask(false, given.clone()), COPIER, &mut || 7);
    assert_eq!(crossing.request().subject, "EXT.API.CONSUMER.RESET.ORIGIN.C");
    assert!(crossing.request().body.is_empty());
    let body = br#"{"config":{"ack_policy":"explicit"}}"#;
    assert_eq!(crossing.on_answer(b"", body).unwrap_err().err_code, 10217);
    assert_eq!(removal(&given, false, COPIER), None);
}
