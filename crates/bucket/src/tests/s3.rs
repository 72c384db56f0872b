//! S3 requests, against mocks and SeaweedFS.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::thread;

use natterjack_config::options::Secret;
use natterjack_launcher::{HttpProxy, Process, ProxyMode, Seaweed, free_ports};
use object_store::aws::AmazonS3Builder;
use object_store::signer::Signer as _;
use parking_lot::Mutex;
use rustls::pki_types::PrivateKeyDer;

use super::*;

const EMPTY_LISTING: &str = "<ListBucketResult></ListBucketResult>";

fn s3_server(endpoint: String) -> Server {
    let url = TierUrl::parse(&format!("s3://{}/a/prefix", Seaweed::BUCKET)).unwrap();
    let mut options = TierOptions::new("cold", url);
    options.endpoint = Some(endpoint);
    options.access_key_id = Some(Secret::new(Seaweed::ACCESS_KEY_ID.into()));
    options.secret_access_key = Some(Secret::new(Seaweed::SECRET_ACCESS_KEY.into()));
    Server::new(tempfile::tempdir().unwrap(), options)
}

pub(super) fn on_port(port: u16) -> Server {
    s3_server(format!("http://127.0.0.1:{port}"))
}

pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) etag: String,
    pub(super) body: Vec<u8>,
    /// Whether the connection is closed instead, as if the answer were lost.
    pub(super) is_lost: bool,
}

impl From<(u16, String)> for Reply {
    fn from((status, body): (u16, String)) -> Self {
        Self {
            status,
            etag: "e".into(),
            body: body.into(),
            is_lost: false,
        }
    }
}

/// Answers the head and body of a request.
type Handler = dyn Fn(&str, Vec<u8>) -> Reply + Send + Sync;

fn answer(socket: impl Read + Write, handler: &Handler) -> io::Result<()> {
    let (mut socket, mut head) = (BufReader::new(socket), String::new());
    while socket.read_line(&mut head)? > 0 {
        if head.ends_with("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let mut content = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            socket.read_exact(&mut content)?;
            let Reply {
                status,
                etag,
                body,
                is_lost,
            } = handler(&std::mem::take(&mut head), content);
            if is_lost {
                break;
            }
            let head = format!(
                "HTTP/1.1 {status} X\r\nETag: \"{etag}\"\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            socket.get_mut().write_all(&[head.as_bytes(), &body].concat())?;
        }
    }
    Ok(())
}

/// Starts a service on loopback, and returns its port.
pub(super) fn serve(tls: Option<Arc<rustls::ServerConfig>>, handler: Arc<Handler>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let (handler, tls) = (Arc::clone(&handler), tls.clone());
            thread::spawn(
                move || match tls.map(|tls| rustls::ServerConnection::new(tls).unwrap()) {
                    Some(tls) => answer(rustls::StreamOwned::new(tls, socket), &*handler),
                    None => answer(socket, &*handler),
                },
            );
        }
    });
    port
}

/// Like [`serve`], with only the status and body for the head of a request.
fn mock(
    tls: Option<Arc<rustls::ServerConfig>>,
    handler: impl Fn(&str) -> (u16, String) + Send + Sync + 'static,
) -> u16 {
    serve(tls, Arc::new(move |head, _| handler(head).into()))
}

/// Like S3, it repeats the request in the message.
pub(super) fn error(status: u16, code: &str, head: &str) -> (u16, String) {
    let details = format!("<Message>{head}</Message><Region>eu-west-1</Region>");
    (status, format!("<Error><Code>{code}</Code>{details}</Error>"))
}

#[tokio::test]
async fn only_a_missing_key_is_not_found() {
    let failing = |status: u16, code: &'static str| {
        on_port(mock(None, move |head| match code {
            "" => (status, "<html>Not here</html>".into()),
            _ => error(status, code, head),
        }))
    };
    let get = async |status, code| {
        let server = failing(status, code);
        let result = server.tier.get("a", None).await;
        assert!(!format!("{result:?}").contains(Seaweed::ACCESS_KEY_ID));
        assert!(!format!("{:?}", server.tiers).contains(Seaweed::SECRET_ACCESS_KEY));
        result
    };
    assert_eq!(get(404, "NoSuchKey").await, Err(BucketError::NotFound));
    let is_temporary = async |status, code| {
        let result = get(status, code).await;
        assert!(format!("{result:?}").contains(&format!("answers {status}")));
        assert_unavailable(result);
    };
    tokio::join!(
        is_temporary(404, ""),
        is_temporary(500, "InternalError"),
        is_temporary(503, "SlowDown"),
        is_temporary(502, ""),
        is_temporary(429, "Busy"),
    );
    assert_refused(get(404, "NoSuchBucket").await, "does not exist");
    assert_refused(get(403, "SignatureDoesNotMatch").await, "credentials");
    assert_refused(get(403, "AccessDenied").await, "denies access");
    assert_refused(get(403, "InvalidObjectState").await, "has archived the object");
    assert_refused(get(301, "PermanentRedirect").await, "region eu-west-1");
    assert_refused(get(400, "AuthorizationHeaderMalformed").await, "region eu-west-1");
    assert_refused(
        failing(404, "NoSuchBucket").tier.delete("a").await,
        "does not exist",
    );
}

#[tokio::test]
async fn the_region_and_the_host_follow_the_settings() {
    let url_of = async |change: fn(&mut TierOptions)| {
        let mut options = TierOptions::new("cold", TierUrl::parse("s3://b").unwrap());
        options.credentials_from_environment = true;
        change(&mut options);
        let environment = || {
            let keys = AmazonS3Builder::new()
                .with_access_key_id("id")
                .with_secret_access_key("secret");
            keys.with_region("eu-north-1").with_endpoint("http://127.0.0.1:1")
        };
        let store = crate::s3::configure("b", &Arc::new(options), environment)
            .unwrap()
            .build()
            .unwrap();
        // Signing with static keys sends nothing.
        let url = store
            .signed_url(hyper::Method::GET, &"k".into(), DEADLINE)
            .await
            .unwrap();
        url.as_str().split('?').next().unwrap().to_owned()
    };
    assert_eq!(url_of(|_| ()).await, "https://s3.eu-north-1.amazonaws.com/b/k");
    let named = url_of(|options| options.region = Some("us-west-2".into()));
    assert_eq!(named.await, "https://s3.us-west-2.amazonaws.com/b/k");
    let hosted = url_of(|options| {
        (options.endpoint, options.virtual_hosted) = (Some("https://s3.example.com:8443".into()), true);
    });
    assert_eq!(hosted.await, "https://b.s3.example.com:8443/k");
}

#[tokio::test]
async fn a_web_page_is_no_empty_bucket() {
    let server = on_port(mock(None, |_| (200, "<html><body>Log in</body></html>".into())));
    assert_refused(server.tier.list("").await, "is not an S3 endpoint");
}

#[tokio::test]
async fn a_bucket_that_ignores_a_condition_is_refused() {
    for honoured in ["neither", "if-match", "if-none-match"] {
        let methods = Arc::new(Mutex::new(String::new()));
        let seen = Arc::clone(&methods);
        let server = on_port(mock(None, move |head| {
            seen.lock().push_str(&head[..1]);
            match seen.lock().matches('P').count() {
                0 => (200, EMPTY_LISTING.into()),
                3.. if head.contains(&format!("\n{honoured}: ")) => error(412, "PreconditionFailed", head),
                _ => (200, "2".into()),
            }
        }));
        assert_refused(
            server.tier.check(false).await,
            "does not honour conditional writes",
        );
        assert!(methods.lock().ends_with('D'), "the probe is deleted");
    }
}

#[tokio::test]
#[ignore = "slow: waits for the deadline of a read"]
async fn a_request_that_hangs_ends() {
    let proxy = HttpProxy::start(mock(None, |_| (200, "x".into())), Duration::ZERO).unwrap();
    let server = on_port(proxy.port());
    for mode in [ProxyMode::Hang, ProxyMode::Refuse] {
        server.tier.get("a", None).await.unwrap();
        proxy.set_mode(mode);
        let started = Instant::now();
        assert_unavailable(server.tier.get("a", None).await);
        assert!(started.elapsed() < DEADLINE);
        proxy.set_mode(ProxyMode::Forward);
    }
    assert_eq!(proxy.take_traffic().count("GET"), 2);
}

#[tokio::test]
#[ignore = "slow: waits for the deadline of an upload"]
async fn an_upload_ends_only_without_progress() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = on_port(listener.local_addr().unwrap().port());
    let slow_then_silent = thread::spawn(move || {
        let (mut socket, started) = (listener.accept().unwrap().0, Instant::now());
        while started.elapsed() < Duration::from_secs(5) {
            socket.read_exact(&mut vec![0; 256 << 10]).unwrap();
            // A slow link.
            thread::sleep(Duration::from_millis(200));
        }
        socket
    });
    let started = Instant::now();
    assert_unavailable(
        server
            .tier
            .put("a", vec![0; 64 << 20].into(), Condition::Always)
            .await,
    );
    assert!(
        (24..60).contains(&started.elapsed().as_secs()),
        "{:?}",
        started.elapsed()
    );
    slow_then_silent.join().unwrap();
}

#[tokio::test]
async fn a_certificate_must_be_trusted() {
    let generate = || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (own, provider) = (generate(), rustls::crypto::aws_lc_rs::default_provider());
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(provider));
    let tls = tls
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let tls = tls.with_single_cert(vec![own.cert.der().clone()], key).unwrap();
    let port = mock(Some(Arc::new(tls)), |_| (200, EMPTY_LISTING.into()));
    let server = s3_server(format!("https://127.0.0.1:{port}"));
    assert_refused(server.tier.check(false).await, "is not trusted");
    let path = server.dir.path().join("ca.pem");
    server.reload(|options| (options.ca_file, options.read_only) = (path.to_str().map(Into::into), true));
    assert_refused(server.tier.check(false).await, "ca.pem");
    std::fs::write(&path, generate().cert.pem()).unwrap();
    assert_refused(server.tier.check(false).await, "is not trusted");
    std::fs::write(&path, own.cert.pem()).unwrap();
    server.tier.check(false).await.unwrap();
}

#[tokio::test]
#[ignore = "needs SeaweedFS"]
async fn seaweedfs_is_a_bucket() {
    let weed = Seaweed::start().unwrap();
    let proxy = HttpProxy::start(weed.port(), Duration::ZERO).unwrap();
    let server = on_port(proxy.port());
    check_contract(&server.tier).await;
    check_missing_object_matches_nothing(&server.tier).await;
    check_scan(&server.tier).await;

    let stream = cold::Stream::new(&server, &[(16_000, 1000); 8]).await;
    proxy.set_delay(Duration::from_millis(30));
    proxy.take_traffic();
    stream.check(70_000).await;
    assert_eq!(proxy.take_traffic().total(), 1);
    proxy.set_mode(ProxyMode::Hang);
    tokio::join!(stream.check(1), async {
        until("the problem shows", || stream.reader.problem().is_some()).await;
        proxy.set_mode(ProxyMode::Forward);
    });
    let started = Instant::now();
    stream.replay(1..128_001, 1).await;
    let traffic = proxy.take_traffic();
    println!("replayed in {:?}: {traffic:?}", started.elapsed());
    assert!(traffic.total() < 40, "{traffic:?}");

    server.reload(|options| options.url = TierUrl::parse("s3://missing").unwrap());
    assert_refused(server.tier.check(false).await, "does not exist");
    assert_refused(server.tier.get("a", None).await, "does not exist");
    server.reload(|options| options.url = TierUrl::parse("s3://archive").unwrap());
    assert_eq!(server.tier.list("").await.unwrap().folders, ["a"]);
    server.reload(|options| options.secret_access_key = Some(Secret::new("wrong".into())));
    assert_refused(server.tier.check(false).await, "credentials");
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn minio_is_a_bucket() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(1).unwrap()[0]);
    std::fs::create_dir_all(dir.path().join("data").join(Seaweed::BUCKET)).unwrap();
    let mut command = std::process::Command::new("minio");
    command
        .args([
            "server",
            "data",
            "--quiet",
            "--certs-dir=certs",
            &format!("--address=127.0.0.1:{port}"),
        ])
        .envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")])
        .env("MINIO_ROOT_USER", Seaweed::ACCESS_KEY_ID)
        .env("MINIO_ROOT_PASSWORD", Seaweed::SECRET_ACCESS_KEY)
        .current_dir(&dir);
    let _minio = Process::spawn(&mut command).expect("install MinIO (conda-forge: minio-server)");
    let (server, deadline) = (on_port(port), Instant::now() + DEADLINE * 3);
    while let Err(error) = server.tier.list("").await {
        assert!(Instant::now() < deadline, "MinIO has not become ready: {error}");
        // The interval of polling.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // MinIO closes the connection after each failed condition.
    for _ in 0..3 {
        on_port(port).tier.check(false).await.unwrap();
    }
    check_contract(&server.tier).await;
    check_scan(&server.tier).await;
    let stream = cold::Stream::new(&server, &[(2000, 1000); 2]).await;
    stream.replay(1..4001, 1).await;
    server.reload(|options| options.url = TierUrl::parse("s3://missing").unwrap());
    assert_refused(server.tier.check(false).await, "does not exist");
    server.reload(|options| options.secret_access_key = Some(Secret::new("wrong".into())));
    assert_refused(server.tier.check(false).await, "credentials");
}

/// A scan has the keys at any depth, and continues after a key that need not exist.
async fn check_scan(tier: &Tier) {
    let keys = ["B/S/1/0.piece", "B/S/1/head", "B/S/2/head", "B/T/1/head"];
    for key in keys.iter().chain(&["BB/S/1/head"]) {
        tier.put(key, "abc".into(), Condition::Always).await.unwrap();
    }
    let entries = keys.map(|key| (key.to_owned(), 3));
    assert_eq!(tier.scan("B", "").await.unwrap(), entries);
    assert_eq!(tier.scan("B", "B/S/1/g").await.unwrap(), entries[1..]);
    assert_eq!(tier.scan("B/S", "B/S/1/head").await.unwrap(), entries[2..3]);
    assert!(tier.scan("", "").await.unwrap().contains(&entries[3]));
}
