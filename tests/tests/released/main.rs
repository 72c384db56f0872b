//! Small programs written against the crates as commit 176696d has them, which counts as released. They go on compiling and
//! running: nobody edits one to fit a change of a crate.

/// The wire protocol: a server's loop over bytes that arrive in pieces.
mod proto {
    use natterjack_proto::{ClientOp, ClientParser, Headers, Step};

    #[test]
    fn operations_are_found_in_place() {
        let parser = ClientParser::default();
        let mut input: &[u8] = b"PUB greet 5\r\nhello\r\nPING\r\nPU";
        let mut seen = Vec::new();
        while let Step::Op { op, len } = parser.parse(input) {
            match op {
                ClientOp::Pub(publish) => seen.push(publish.payload()),
                ClientOp::Ping => seen.push(b"ping"),
                _ => {}
            }
            input = &input[len..];
        }
        assert_eq!(seen, [&b"hello"[..], b"ping"]);
        assert_eq!(input, b"PU");
        let _type_is_there: Option<Headers<'_>> = None;
    }
}

/// Subjects: the routing table.
mod subject {
    use natterjack_subject::sublist::{Sublist, Subscriber};
    use natterjack_subject::{Filter, matches};

    #[derive(Clone)]
    struct Listener(u32, &'static str);

    impl Subscriber for Listener {
        type Id = u32;

        fn id(&self) -> u32 {
            self.0
        }

        fn subject(&self) -> &[u8] {
            self.1.as_bytes()
        }

        fn queue(&self) -> Option<&[u8]> {
            None
        }
    }

    #[test]
    fn listeners_are_found() {
        assert!(matches(b"orders.eu.1", b"orders.*.>"));
        assert!(Filter::parse(b"orders..eu").is_err());
        let mut table = Sublist::new();
        table.insert(Listener(1, "orders.*")).unwrap();
        table.insert(Listener(2, "orders.eu")).unwrap();
        assert_eq!(table.matches(b"orders.eu").plain.len(), 2);
    }
}

/// The configuration language, and the options in it.
mod config {
    use natterjack_conf::{Kind, NoSource, parse};
    use natterjack_config::options::Logging;
    use natterjack_config::{Options, load};

    #[test]
    fn text_becomes_options() {
        let text = "port: 4222\njetstream { max_mem: 1GB }  # comment";
        let tree = parse(text, "server.conf", &mut NoSource).unwrap();
        assert_eq!(tree["port"].kind, Kind::Integer(4222));
        assert_eq!(
            tree["jetstream"].as_map().unwrap()["max_mem"].kind,
            Kind::Integer(1 << 30)
        );
        let text = "port: 5222\njetstream { store_dir: /data, sync_interval: \"2m\" }";
        let loaded = load(text, "server.conf", &mut NoSource, Options::default()).unwrap();
        assert_eq!(loaded.options.port, 5222);
        assert!(loaded.options.jetstream.enabled);
        let errors = load("prot: 1", "server.conf", &mut NoSource, Options::default()).unwrap_err();
        assert_eq!(errors, ["server.conf:1:0: unknown field \"prot\""]);
    }

    #[test]
    fn options_are_written_in_full() {
        let of = Options::default();
        let options = Options {
            server_name: "one".into(),
            host: of.host,
            port: 5222,
            client_advertise: String::new(),
            http_host: "127.0.0.1".into(),
            http_port: 8222,
            http_base_path: "/".into(),
            logging: Logging {
                debug: true,
                trace: false,
                trace_verbose: false,
                trace_headers: false,
                time: true,
                time_utc: true,
                file: None,
                size_limit_bytes: 0,
                max_files: 0,
                max_traced_message_bytes: 0,
            },
            pid_file: None,
            ports_file_dir: None,
            limits: of.limits,
            no_header_support: false,
            no_sublist_cache: false,
            proxy_protocol: false,
            no_fast_producer_stall: false,
            authorization: of.authorization,
            accounts: vec![],
            mappings: vec![],
            no_auth_user: None,
            system_account: String::new(),
            no_system_account: false,
            jetstream: of.jetstream,
            default_domains: of.default_domains,
            store_dir: None,
            tags: vec![],
            metadata: of.metadata,
            feature_flags: of.feature_flags,
            unsupported: vec![],
            config_file: None,
            config_digest: String::new(),
        };
        let text = "debug: false";
        let loaded = load(text, "server.conf", &mut NoSource, options).unwrap();
        assert_eq!(loaded.options.port, 5222);
        assert!(!loaded.options.logging.debug && loaded.options.logging.time_utc);
    }
}

/// JetStream on the wire.
mod jsapi {
    use natterjack_jsapi::json;
    use natterjack_jsapi::stream::StreamRequest;

    #[test]
    fn requests_are_read_strictly() {
        let body = br#"{"name":"ORDERS","subjects":["orders.>"]}"#;
        let request: StreamRequest = json::from_request(body, "StreamConfigRequest", true).unwrap();
        assert_eq!(request.config.name, "ORDERS");
        let refused = json::from_request::<StreamRequest>(br#"{"nam":1}"#, "StreamConfigRequest", true);
        assert_eq!(refused.unwrap_err().to_string(), "json: unknown field \"nam\"");
    }
}

/// Users and permissions.
mod auth {
    use natterjack_auth::{Credentials, Directory, Permissions, Rule, SubjectRules};

    #[test]
    fn a_token_is_checked() {
        let directory = Directory {
            token: Some("s3cret".into()),
            ..Directory::default()
        };
        let credentials = Credentials {
            token: Some("s3cret"),
            ..Credentials::default()
        };
        assert!(directory.authenticate(&credentials, "STANDARD").is_some());
        let publish = SubjectRules {
            allow: Some(vec![Rule::parse("orders.>").unwrap()]),
            deny: vec![],
        };
        let permissions = Permissions {
            publish,
            ..Permissions::default()
        };
        assert!(permissions.can_publish(b"orders.eu") && !permissions.can_publish(b"other"));
    }
}

/// A log of messages on disk, and the log of one server over it.
mod store {
    use std::sync::{Arc, mpsc};

    use natterjack_raft::Solo;
    use natterjack_store::{
        BatchBuilder, Committed, EntryBody, GroupId, NewRecord, OsDisk, Seq, Store, StoreOptions,
        StreamOptions, Unheard,
    };

    #[test]
    fn a_message_is_stored_and_read() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(Arc::new(OsDisk), folder.path(), &StoreOptions::default()).unwrap();
        let (group, mut stream) = store
            .create_stream(GroupId(1), &StreamOptions::default())
            .unwrap();
        let mut builder = BatchBuilder::default();
        builder.push(&NewRecord {
            seq: Seq(1),
            ts_ns: 1,
            subject: b"greet",
            payload: b"hello",
            ..NewRecord::default()
        });
        let body = EntryBody::Messages(builder.finish());
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |outcome| sender.send(outcome).unwrap());
        let index = group.append(body.clone(), false, done).unwrap();
        receiver.recv().unwrap().unwrap();
        stream.append(&Committed { index, body }, &mut Unheard);
        assert_eq!(stream.load(Seq(1)).unwrap().payload(), b"hello");
        store.shutdown();
    }

    #[test]
    fn a_group_of_one_commits() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(Arc::new(OsDisk), folder.path(), &StoreOptions::default()).unwrap();
        let solo = Solo::durable(store.group(GroupId(1)).unwrap());
        let (sender, receiver) = mpsc::channel();
        let body = EntryBody::Command(b"one".as_slice().into());
        let done = Box::new(move |outcome| sender.send(outcome).unwrap());
        solo.propose(body, false, done).unwrap();
        receiver.recv().unwrap().unwrap();
        assert!(!solo.is_busy());
        store.shutdown();
    }
}

/// A stream as a machine that its program drives.
#[allow(deprecated, reason = "programs of that release use the names of then")]
mod jetstream {
    use std::sync::{Arc, mpsc};

    use natterjack_jetstream::consumer::{AckOutcome, Names};
    use natterjack_jetstream::meta::{Assignment, Change, Meta};
    use natterjack_jetstream::{Delivery, Effects, Group, Handed, Incoming, Now};
    use natterjack_jsapi::GoTime;
    use natterjack_jsapi::stream::StreamConfig;
    use natterjack_store::{GroupId, OsDisk, Store, StoreOptions, StreamOptions};

    #[test]
    fn a_list_of_streams_is_written_and_read() {
        let created = Change::Create(Box::new(Assignment {
            account: "$G".into(),
            group: GroupId(2),
            created: GoTime(1),
            config: StreamConfig::default(),
            template: String::new(),
        }));
        let mut list = Meta::default();
        for change in [created, Change::Delete(GroupId(9))] {
            // All cases are named: none may come.
            let group = match &change {
                Change::Create(assignment) => assignment.group,
                Change::Delete(group) => *group,
                Change::CreateTemplate(_) | Change::DeleteTemplate(..) => continue,
            };
            assert!(group.0 > 1);
            list.apply(Change::decode(&change.encode()).unwrap());
        }
        assert_eq!(list.streams().count(), 1);
        assert_eq!(Meta::decode(&list.encode()), Some(list));
        let AckOutcome { let_go, answer } = AckOutcome::default();
        assert!(let_go.is_empty() && !answer);
    }

    #[derive(Default)]
    struct Recorder(Vec<String>);

    impl Effects for Recorder {
        fn deliver(&mut self, delivery: &Delivery<'_>) -> Handed {
            Handed::Taken {
                bytes: delivery.message.body().len(),
            }
        }

        fn send(&mut self, _to: &[u8], _reply: Option<&[u8]>, _headers: &[u8], payload: &[u8]) -> Handed {
            self.0.push(String::from_utf8_lossy(payload).into_owned());
            Handed::Taken { bytes: 0 }
        }

        fn has_interest(&self, _subject: &[u8], _group: Option<&[u8]>) -> bool {
            true
        }

        fn wants_advisory(&self, _subject: &[u8]) -> bool {
            false
        }

        fn advisory(&mut self, _subject: &[u8], _json: &[u8]) {}

        fn random(&mut self) -> u64 {
            4
        }
    }

    #[test]
    fn a_published_message_is_acknowledged_once_it_is_durable() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(Arc::new(OsDisk), folder.path(), &StoreOptions::default()).unwrap();
        let (log, messages) = store
            .create_stream(GroupId(5), &StreamOptions::default())
            .unwrap();
        let config = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into()],
            max_msgs: -1,
            max_bytes: -1,
            max_consumers: -1,
            max_msgs_per_subject: -1,
            max_msg_size: -1,
            num_replicas: 1,
            ..StreamConfig::default()
        };
        let names = Names {
            stream: "S".into(),
            ..Names::default()
        };
        let now = Now::at(1_000_000_000_000);
        let mut group = Group::new(config, GoTime(now.wall_ns), messages, names);
        let mut fx = Recorder::default();
        let message = Incoming {
            subject: b"s.a",
            reply: Some(b"me"),
            payload: b"hello",
            ..Incoming::default()
        };
        group.publish(now, &message, &mut fx);
        assert!(fx.0.is_empty(), "nothing is acknowledged before it is on disk");
        let proposal = group.take_proposal(now).unwrap();
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |outcome| sender.send(outcome).unwrap());
        let index = log.append(proposal.body.clone(), proposal.relaxed, done).unwrap();
        group.proposed(index, proposal);
        receiver.recv().unwrap().unwrap();
        group.committed(index, now, &mut fx);
        assert_eq!(fx.0, ["{\"stream\":\"S\",\"seq\":1}"]);
        assert_eq!(group.state().messages, 1);
        store.shutdown();
    }
}

/// What has moved to `natterjack-formats`, where `cargo xtask semver` cannot follow it.
#[expect(unused_imports, reason = "the paths only have to exist")]
mod moved {
    use natterjack_jetstream::filestore::{
        BadBlock, Block, BlockWriter, Checksums, ConsumerMeta, ConsumerState, Delivery, FileKey, Found,
        Index, IndexedBlock, Keys, Layout, Message, Record, Records, Removed, Sequences, SourcesState,
        StreamMeta, Sums, Walk,
    };
    use natterjack_jetstream::source::Position;
}

/// Stream archives.
mod archive {
    use natterjack_jetstream::archive::{BadArchive, CONSUMERS, Entry, Packer, STATE, Unpacker};

    #[test]
    fn an_archive_is_read_back() {
        let mut packer = Packer::default();
        packer.add(STATE.as_bytes(), (1, 0), &[], b"{}");
        packer.add(b"orders.eu", (2, 1), b"", b"boots");
        let bytes = packer.finish();
        let mut unpacker = Unpacker::new(bytes.as_slice());
        let mut names = Vec::new();
        while let Some(Entry { name, seq, .. }) = unpacker.next_entry().unwrap() {
            names.push((String::from_utf8(name).unwrap(), seq));
        }
        assert_eq!(names, [(STATE.to_owned(), 0), ("orders.eu".to_owned(), 1)]);
        assert_eq!(CONSUMERS, "consumers/");
        let cut = Unpacker::new(&bytes[..4]).next_entry();
        assert!(matches!(
            cut,
            Err(BadArchive::Short | BadArchive::Invalid | BadArchive::Corrupt)
        ));
    }
}

/// The client, as its documentation showed it.
mod client {
    use std::panic::catch_unwind;

    use natterjack_client::{Client, ConnectOptions, JetStream};
    use natterjack_jsapi::stream::StreamConfig;
    use natterjack_tests::{Outcome, Server, run};

    #[test]
    fn options_go_over_a_caught_panic() {
        let options = ConnectOptions::new().name("one");
        assert!(catch_unwind(|| options.clone()).is_ok());
    }

    #[test]
    fn messages_come_and_are_stored() -> Outcome {
        run(async {
            let server = Server::start().await?;
            let client = Client::connect(server.url()).await?;
            let mut greetings = client.subscribe("greet.*").await?;
            client.publish("greet.joe", "hello").await?;
            let message = greetings.next().await.ok_or("closed")?;
            assert_eq!(message.subject(), "greet.joe");
            let js = JetStream::new(client);
            let config = StreamConfig {
                name: "ORDERS".into(),
                subjects: vec!["orders.>".into()],
                ..Default::default()
            };
            js.create_stream(&config).await?;
            let ack = js.publish("orders.eu", "one").await?;
            assert_eq!(ack.seq, 1);
            Ok(())
        })
    }
}
