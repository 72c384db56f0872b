//! The habits of real services, on an S3 bucket in memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use natterjack_tier::{Head, Writer};
use parking_lot::Mutex;

use super::s3::{Reply, error, on_port, serve};
use super::*;

const ROOT: &str = "a/prefix/";
const PAGE_KEYS: usize = 1000;

#[derive(Default)]
struct Service {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    requests: AtomicUsize,
}

struct Request {
    /// Counts the service's requests from 0.
    number: usize,
    head: String,
    body: Vec<u8>,
}

fn percent_decode(text: &str) -> String {
    natterjack_tier::unescape(&text.replace('=', "%3D").replace('%', "="))
}

impl Request {
    fn header(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn target(&self) -> &str {
        self.head.split(' ').nth(1).unwrap()
    }

    fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.target().split_once('?')?.1.split('&');
        pairs.find_map(|pair| Some(percent_decode(pair.strip_prefix(name)?.strip_prefix('=')?)))
    }

    fn is(&self, method: &str) -> bool {
        self.head.starts_with(method)
    }
}

fn failure(status: u16, code: &str) -> Reply {
    error(status, code, "").into()
}

impl Service {
    /// Starts a service that answers through `habit`. Returns it, and its port.
    fn start(habit: impl Fn(&Self, Request) -> Reply + Send + Sync + 'static) -> (Arc<Self>, u16) {
        let service = Arc::new(Self::default());
        let own = Arc::clone(&service);
        let handler = move |head: &str, body| {
            let (number, head) = (own.requests.fetch_add(1, Ordering::Relaxed), head.to_owned());
            habit(&own, Request { number, head, body })
        };
        (service, serve(None, Arc::new(handler)))
    }

    fn insert(&self, key: &str, content: &[u8]) {
        self.objects
            .lock()
            .insert(format!("{ROOT}{key}"), content.to_vec());
    }

    /// Answers as AWS does, but ignores ranges.
    fn answer(&self, request: Request) -> Reply {
        if request.parameter("list-type").is_some() {
            return (200, self.page(&request)).into();
        }
        let key = percent_decode(request.target().strip_prefix("/archive/").unwrap());
        let (mut objects, mut reply) = (self.objects.lock(), Reply::from((200, String::new())));
        let old = objects.get(&key).map(|content| crate::digest(content));
        let expected = request.header("if-match").map(|tag| tag.trim_matches('"'));
        if request.is("DELETE") {
            objects.remove(&key);
        } else if old.is_none() && (request.is("GET") || expected.is_some()) {
            return failure(404, "NoSuchKey");
        } else if request.is("GET") {
            (reply.etag, reply.body) = (old.unwrap(), objects[&key].clone());
        } else if request.header("if-none-match").is_some() && old.is_some()
            || expected.is_some() && expected != old.as_deref()
        {
            return failure(412, "PreconditionFailed");
        } else {
            reply.etag = crate::digest(&request.body);
            objects.insert(key, request.body);
        }
        reply
    }

    fn page(&self, request: &Request) -> String {
        let (objects, prefix) = (
            self.objects.lock(),
            request.parameter("prefix").unwrap_or_default(),
        );
        let after = request
            .parameter("continuation-token")
            .or_else(|| request.parameter("start-after"));
        let has_folders = request.parameter("delimiter").is_some();
        let keys = objects
            .range(prefix.clone()..)
            .map_while(|(key, _)| Some((key, key.strip_prefix(&prefix)?)));
        let mut names: Vec<&str> = keys
            .map(|(key, rest)| {
                rest.find('/')
                    .filter(|_| has_folders)
                    .map_or(&key[..], |at| &key[..=prefix.len() + at])
            })
            .filter(|name| Some(*name) > after.as_deref())
            .collect();
        names.dedup();
        names.truncate(PAGE_KEYS);
        let entry = |name: &&str| match objects.get(*name) {
            Some(content) => format!(
                "<Contents><Key>{name}</Key><Size>{}</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>",
                content.len()
            ),
            None => format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
        };
        let mut entries = Vec::from_iter(names.iter().map(entry));
        let last = names.last().filter(|_| names.len() == PAGE_KEYS);
        entries.extend(last.map(|last| format!("<NextContinuationToken>{last}</NextContinuationToken>")));
        let xml = entries.concat().replace('\u{1}', "&#x1;").replace('$', "&#36;");
        format!("<ListBucketResult>{xml}</ListBucketResult>")
    }
}

/// Replaces an object as a server that has just started, and has not checked the bucket.
async fn check_replacement(port: u16) {
    let first = on_port(port)
        .tier
        .put("head", "1".into(), Condition::Absent)
        .await
        .unwrap();
    let server = on_port(port);
    let replace = async || {
        server
            .tier
            .put("head", "2".into(), Condition::Matches(first.clone()))
            .await
    };
    replace().await.unwrap();
    assert_eq!(replace().await, Err(BucketError::Conflict));
}

#[tokio::test]
async fn a_service_may_compare_etags_without_their_quotes() {
    let (_, port) = Service::start(|service, request| match request.header("if-match") {
        Some(tag) if tag.starts_with('"') => failure(412, "PreconditionFailed"),
        _ => service.answer(request),
    });
    check_replacement(port).await;

    let (_, port) = Service::start(|service, mut request| {
        if request.header("if-match").is_some_and(|tag| tag.starts_with('"')) {
            return failure(412, "PreconditionFailed");
        }
        request.head = request.head.replace("\nif-match", "\nignored");
        service.answer(request)
    });
    assert_refused(on_port(port).tier.check(false).await, "does not honour");
}

#[tokio::test]
async fn a_service_may_demand_checksums_or_refuse_them() {
    for demands in [true, false] {
        let (service, port) = Service::start(move |service, request| {
            if request.is("PUT") && request.header("x-amz-checksum-sha256").is_some() != demands {
                return failure(400, "InvalidRequest");
            }
            service.answer(request)
        });
        check_replacement(port).await;
        let (server, before) = (on_port(port), service.requests.load(Ordering::Relaxed));
        for _ in 0..5 {
            server.tier.put("a", "x".into(), Condition::Always).await.unwrap();
        }
        assert_eq!(
            service.requests.load(Ordering::Relaxed) - before,
            5 + usize::from(demands)
        );
    }
}

#[tokio::test]
async fn a_service_may_deny_the_read_of_a_missing_object() {
    let (service, port) = Service::start(|service, request| {
        let is_forbidden = request.target().ends_with("/forbidden");
        match service.answer(request) {
            reply if reply.status == 404 || is_forbidden => failure(403, "AccessDenied"),
            reply => reply,
        }
    });
    let server = on_port(port);
    server.tier.check(false).await.unwrap();
    service.insert("forbidden", b"x");
    assert_eq!(server.tier.get("for", None).await, Err(BucketError::NotFound));
    assert_refused(server.tier.get("forbidden", None).await, "denies access");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_check_outlasts_lost_answers_and_single_failures() {
    let (service, port) = Service::start(|service, request| match request.number % 3 {
        0 => failure([500, 503, 429][request.number / 3 % 3], "Busy"),
        1 => Reply {
            is_lost: true,
            ..service.answer(request)
        },
        _ => service.answer(request),
    });
    on_port(port).tier.check(false).await.unwrap();
    assert!(service.objects.lock().is_empty());
}

#[tokio::test]
async fn writes_to_a_service_that_is_down_are_not_repeated() {
    let (service, port) = Service::start(|_, _| failure(503, "SlowDown"));
    let (server, mut writes) = (on_port(port), tokio::task::JoinSet::new());
    for _ in 0..50 {
        let tier = Arc::clone(&server.tier);
        writes.spawn(async move { assert_unavailable(tier.put("a", "x".into(), Condition::Always).await) });
    }
    writes.join_all().await;
    assert_eq!(service.requests.load(Ordering::Relaxed), 50 + 16);
}

#[tokio::test]
#[ignore = "slow: waits for slow answers"]
async fn a_read_outlasts_a_slow_service_and_a_lost_request() {
    let read = async |delay: fn(usize) -> Duration| {
        let (service, port) = Service::start(move |service, request| {
            // The service's latency.
            std::thread::sleep(delay(request.number));
            service.answer(request)
        });
        service.insert("a", b"x");
        assert_eq!(on_port(port).tier.get("a", None).await.unwrap().0, "x");
    };
    tokio::join!(
        read(|_| Duration::from_millis(2500)),
        read(|number| DEADLINE * u32::from(number == 0))
    );
}

#[tokio::test]
async fn foreign_names_hide_nothing() {
    let (service, port) = Service::start(Service::answer);
    for key in [
        "$G/head", "own", "/x", "../x", "./x", "..", "a\u{1}b", "a\nb/c", "ü", "$G//x",
    ] {
        service.insert(key, b"x");
    }
    let server = on_port(port);
    let listing = server.tier.list("").await.unwrap();
    assert_eq!([listing.folders, listing.objects], [["$G"], ["own"]]);
    assert_eq!(server.tier.list("$G").await.unwrap().objects, ["head"]);
    assert_eq!(server.tier.scan("", "").await.unwrap().len(), 2);
}

#[tokio::test]
async fn deleted_streams_do_not_slow_a_search() {
    let (service, port) = Service::start(Service::answer);
    let delete = |name: &str, id: u64| {
        let mut head = Head::default();
        (head.account, head.stream, head.is_deleted) = ("$G".into(), name.into(), true);
        head.writer = Writer {
            number: id,
            token: 7,
            revision: id << 20,
        };
        let folder = natterjack_tier::folder("$G", name, &format!("{id:016x}"));
        service.insert(&format!("{folder}/head"), &head.to_object());
    };
    for n in 0..1500 {
        delete(&format!("job {n}"), n);
        delete("reused", n);
    }
    // A corrupt head is found like a saved one. One with pieces is read whatever its size.
    let live = [
        "$G/BIG/1",
        "$G/job=20700/f",
        "$G/reused/0000000000000300a",
        "$G/z/1",
    ];
    // So is a folder that has lost its head.
    service.insert(
        &format!("{}/{:020}-{:020}-1-{:016x}.piece", live[1], 1, 1, 1),
        b"x",
    );
    for folder in &live[2..] {
        service.insert(&format!("{folder}/head"), &[0; 200]);
    }
    service.insert("$G/BIG/1/head", &[0; 40]);
    for n in 0..5000 {
        service.insert(&format!("$G/BIG/1/{n:020}-{n:020}-1-{n:016x}.piece"), b"x");
    }
    let server = on_port(port);
    for (account, name, expected) in [
        (None, None, &live[..]),
        (Some("$G"), None, &live),
        (None, Some("reused"), &live[2..3]),
        (Some("$G"), Some("BIG"), &live[..1]),
    ] {
        service.requests.store(0, Ordering::Relaxed);
        let found = natterjack_tier::list(&*server.tier, account, name).await.unwrap();
        assert_eq!(
            Vec::from_iter(found.iter().map(|found| &found.folder[..])),
            expected
        );
        let requests = service.requests.load(Ordering::Relaxed);
        assert!(requests <= 25, "{account:?}, {name:?}: {requests}");
    }
}
