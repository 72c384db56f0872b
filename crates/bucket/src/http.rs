//! Sends the requests of `object_store`, with our deadlines and certificate rules, and interprets error responses.
//!
//! Of an error response only the status and S3's code are reported, since its text may repeat the credentials.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::{Method, Response, StatusCode};
use natterjack_config::{HttpUrl, TierOptions};
use natterjack_tier::BucketError::{self, Refused, Unavailable};
use natterjack_tls::Verifier;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpService,
};
use parking_lot::Mutex;
use reqwest::{Client, NoProxy, Proxy};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::time::{Instant, timeout_at};

/// Maximum size of an object that is read, far above the largest piece or head.
pub(crate) const OBJECT_BYTES_MAX: usize = 512 << 20;
/// How long a read may go without progress.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long other requests may go without progress. Also used for every third read in a series of timeouts, so that a slow
/// service is still usable.
const SLOW_TIMEOUT: Duration = Duration::from_secs(6);
/// Assumed size of a socket's send buffer. An upload shows no progress while that buffer drains, so its timeout is
/// extended.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
/// Assumed rate at which the send buffer drains, bytes per second. A slower link has a smaller buffer.
const DRAIN_RATE: usize = 256 << 10;
/// Bytes per second below which a transfer is given up, after [`GRACE`].
const RATE_MIN: usize = 8 << 10;
const GRACE: Duration = Duration::from_secs(60);
/// Size of an upload's chunks. hyper buffers a fixed number of them, so small ones make the progress visible.
const CHUNK_BYTES: usize = 16 << 10;
/// How long an idle connection is kept; less than the 20 s after which AWS closes it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The cause of a failed request, which `object_store` passes back as the source of its own error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    Bucket(BucketError),
    /// The range begins after the object's end.
    BeyondEnd,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Bucket(error) => error.fmt(f),
            Self::BeyondEnd => f.write_str("the bucket refuses the range"),
        }
    }
}

impl Error for Failure {}

/// `error` and its causes, outermost first.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| {
        // The `source` of an I/O error skips the error that it wraps.
        let wrapped = error.downcast_ref().and_then(std::io::Error::get_ref);
        wrapped.map(|inner| inner as _).or_else(|| error.source())
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Bucket,
    Credentials,
}

#[derive(Debug)]
pub(crate) struct Transport {
    options: Arc<TierOptions>,
    purpose: Purpose,
    tls: Mutex<Option<ClientConfig>>,
    /// Dropped after a failure, because the other connections of its pool are probably dead too.
    client: Mutex<Option<Client>>,
    timeouts: AtomicU32,
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Self::new(
            Arc::clone(&self.options),
            self.purpose,
        )))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_conditional = ["if-match", "if-none-match"].map(|name| request.headers().contains_key(name));
        let is_listing = request
            .uri()
            .query()
            .is_some_and(|query| query.contains("list-type="));
        let failure =
            match self.exchange(request).await {
                // The parser of `object_store` would take any other page, such as a proxy's, for an empty listing.
                Ok(response)
                    if response.status().is_success() && is_listing && !is_s3_listing(response.body()) =>
                {
                    Failure::Bucket(Refused(format!("{} is not an S3 endpoint", self.peer())))
                }
                Ok(response) if response.status().is_success() => return Ok(response.map(Into::into)),
                Ok(response) if self.purpose == Purpose::Credentials => Failure::Bucket(Unavailable(
                    format!("{} answers {}", self.peer(), response.status()),
                )),
                Ok(response) => self.interpret(&response, is_conditional.contains(&true)),
                Err(error) => Failure::Bucket(error),
            };
        if matches!(failure, Failure::Bucket(Refused(_) | Unavailable(_))) {
            *self.client.lock() = None;
        }
        Err(HttpError::new(HttpErrorKind::Unknown, failure))
    }
}

fn is_s3_listing(body: &[u8]) -> bool {
    String::from_utf8_lossy(body).contains("ListBucket")
}

/// The text of an XML element, if it is a plain name.
fn element<'a>(body: &'a [u8], name: &str) -> Option<&'a str> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once('<')?;
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    (is_plain && text.len() <= 64).then_some(text)
}

fn time_for(bytes: usize, rate: usize) -> Duration {
    Duration::from_secs((bytes / rate) as u64)
}

impl Transport {
    pub(crate) fn new(options: Arc<TierOptions>, purpose: Purpose) -> Self {
        Self {
            options,
            purpose,
            tls: Mutex::default(),
            client: Mutex::default(),
            timeouts: AtomicU32::new(0),
        }
    }

    fn peer(&self) -> String {
        match (self.purpose, &self.options.endpoint) {
            (Purpose::Credentials, _) => "the service for AWS credentials".to_owned(),
            (Purpose::Bucket, Some(endpoint)) => format!("{} at {endpoint}", self.options.url),
            (Purpose::Bucket, None) => self.options.url.to_string(),
        }
    }

    fn endpoint(&self) -> Option<HttpUrl> {
        HttpUrl::parse(
            self.options
                .endpoint
                .as_ref()
                .filter(|_| self.purpose == Purpose::Bucket)?,
        )
    }

    fn ca_file(&self) -> Option<&String> {
        self.options
            .ca_file
            .as_ref()
            .filter(|_| self.purpose == Purpose::Bucket)
    }

    fn load_tls(&self) -> Result<ClientConfig, BucketError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut verifier = Verifier::new(&provider);
        if let Some(path) = self.ca_file() {
            let invalid = |error: &dyn std::fmt::Display| Refused(format!("ca_file {path}: {error}"));
            for certificate in CertificateDer::pem_file_iter(path).map_err(|error| invalid(&error))? {
                let certificate = certificate.map_err(|error| invalid(&error))?;
                verifier.trust(certificate).map_err(|error| invalid(&error))?;
            }
            if verifier.trusted().is_empty() {
                return Err(invalid(&"it has no certificate"));
            }
        } else if self.endpoint().is_none_or(|endpoint| endpoint.tls) {
            for certificate in rustls_native_certs::load_native_certs().certs {
                // One invalid certificate must not spoil the others.
                drop(verifier.trust(certificate));
            }
        }
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| Refused(error.to_string()))?.dangerous();
        Ok(builder
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth())
    }

    /// `HTTPS_PROXY` applies, except to loopback. Plain HTTP is for hosts nearby, and never takes a proxy.
    fn proxy(&self) -> Option<Proxy> {
        let is_loopback = |url: HttpUrl| {
            url.host == "localhost"
                || url
                    .host
                    .parse()
                    .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
        };
        let mut values = ["HTTPS_PROXY", "https_proxy"].into_iter().flat_map(std::env::var);
        let proxy = Proxy::https(values.find(|value| !value.is_empty())?).ok()?;
        (!self.endpoint().is_some_and(is_loopback)).then(|| proxy.no_proxy(NoProxy::from_env()))
    }

    fn client(&self) -> Result<Client, BucketError> {
        let mut client = self.client.lock();
        if let Some(client) = &*client {
            return Ok(client.clone());
        }
        let mut tls = self.tls.lock();
        let config = tls.take().map_or_else(|| self.load_tls(), Ok)?;
        // A `ca_file` is read again after a failure, in case it was renewed.
        *tls = self.ca_file().is_none().then(|| config.clone());
        let mut builder = Client::builder()
            .tls_backend_preconfigured(config)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .user_agent("natterjack");
        if let Some(proxy) = self.proxy() {
            builder = builder.proxy(proxy);
        }
        let built = builder.build().map_err(|error| self.unreachable(error))?;
        Ok(client.insert(built).clone())
    }

    fn unreachable(&self, error: reqwest::Error) -> BucketError {
        let (error, peer) = (error.without_url(), self.peer());
        match causes(&error).find_map(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(cause)) => {
                let cause = match cause {
                    rustls::CertificateError::Other(other) => other.to_string(),
                    cause => cause.to_string(),
                };
                Refused(format!(
                    "the certificate of {peer} is not trusted; check ca_file: {cause}"
                ))
            }
            Some(rustls::Error::InvalidMessage(_)) => Refused(format!("{peer} does not speak TLS")),
            _ => Unavailable(format!(
                "cannot reach {peer}: {}",
                causes(&error).last().unwrap_or(&error)
            )),
        }
    }

    /// How long the request may go without progress.
    fn timeout_of(&self, request: &HttpRequest) -> Duration {
        let is_read = request.method() == Method::GET && request.uri().query().is_none();
        if is_read && self.timeouts.load(Ordering::Relaxed) % 3 != 2 {
            return READ_TIMEOUT;
        }
        SLOW_TIMEOUT
            + time_for(
                request.body().content_length().min(BUFFERED_BYTES_MAX),
                DRAIN_RATE,
            )
    }

    /// Sends `request`, and reads the whole response.
    async fn exchange(&self, request: HttpRequest) -> Result<Response<Bytes>, BucketError> {
        let (client, timeout) = (self.client()?, self.timeout_of(&request));
        let progress = Arc::new(Progress::new());
        let request = request.map(|body| reqwest::Body::wrap(Upload::new(body, Arc::clone(&progress))));
        let request = reqwest::Request::try_from(request).map_err(|error| self.unreachable(error))?;
        let mut transfer = std::pin::pin!(async {
            let response = client.execute(request).await;
            let response = response.map_err(|error| self.unreachable(error))?;
            self.download(response.into(), &progress).await
        });
        loop {
            if let Ok(result) = timeout_at(progress.deadline(timeout), &mut transfer).await {
                self.timeouts.store(0, Ordering::Relaxed);
                return result;
            }
            if progress.deadline(timeout) <= Instant::now() {
                self.timeouts.fetch_add(1, Ordering::Relaxed);
                return Err(Unavailable(format!("{} does not answer in time", self.peer())));
            }
        }
    }

    async fn download(
        &self,
        response: Response<reqwest::Body>,
        progress: &Progress,
    ) -> Result<Response<Bytes>, BucketError> {
        let (head, mut body) = response.into_parts();
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        let too_long = || Unavailable(format!("the response of {} is too long", self.peer()));
        if announced > OBJECT_BYTES_MAX {
            return Err(too_long());
        }
        let mut content = Vec::with_capacity(announced);
        progress.add(0);
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            let frame = frame.map_err(|error| self.unreachable(error))?;
            let chunk = frame.into_data().unwrap_or_default();
            if content.len() + chunk.len() > OBJECT_BYTES_MAX {
                return Err(too_long());
            }
            content.extend_from_slice(&chunk);
            progress.add(chunk.len());
        }
        Ok(Response::from_parts(head, content.into()))
    }

    fn interpret(&self, response: &Response<Bytes>, is_conditional: bool) -> Failure {
        let (status, body, peer) = (response.status(), response.body(), self.peer());
        let code = element(body, "Code").unwrap_or_default();
        let answer = format!("{} {code}", status.as_u16());
        let refused = |cause: &str| Refused(format!("{peer} {cause} ({})", answer.trim_end()));
        Failure::Bucket(match (status.as_u16(), code) {
            (404, "NoSuchKey") => BucketError::NotFound,
            (412 | 304, _) if is_conditional => BucketError::Conflict,
            (416, _) => return Failure::BeyondEnd,
            (_, "NoSuchBucket") => refused("does not exist: create the bucket"),
            (301, _)
            | (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" | "InvalidRegion") => {
                let header = response.headers().get("x-amz-bucket-region");
                let region = header.and_then(|region| region.to_str().ok());
                match region.or_else(|| element(body, "Region")) {
                    Some(region) => refused(&format!("is in the region {region:.32}: set region")),
                    None => refused("is in another region, or at another endpoint"),
                }
            }
            (_, "RequestTimeTooSkewed") => refused("says that this server's clock is wrong"),
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken") => {
                refused("does not accept the credentials")
            }
            (401 | 403, _) => refused("denies access: check the credentials and their permissions"),
            (501, _) if is_conditional => refused("does not support conditional writes"),
            _ if is_temporary(status, code) => Unavailable(format!("{peer} answers {}", answer.trim_end())),
            _ => refused("refuses the request"),
        })
    }
}

/// A response without S3's code is probably from a proxy whose service is down.
fn is_temporary(status: StatusCode, code: &str) -> bool {
    matches!(status.as_u16(), 307 | 408 | 409 | 429 | 500..)
        || matches!(
            code,
            "" | "RequestTimeout" | "IncompleteBody" | "BadDigest" | "XAmzContentSHA256Mismatch"
        )
}

/// Tracks the bytes that a request has sent and received, to detect a stalled transfer.
struct Progress {
    started: Instant,
    latest: Mutex<(Instant, usize)>,
}

impl Progress {
    fn new() -> Self {
        let started = Instant::now();
        Self {
            started,
            latest: Mutex::new((started, 0)),
        }
    }

    fn add(&self, bytes: usize) {
        let mut latest = self.latest.lock();
        *latest = (Instant::now(), latest.1 + bytes);
    }

    fn deadline(&self, timeout: Duration) -> Instant {
        let (at, bytes) = *self.latest.lock();
        (at + timeout).min(self.started + GRACE + time_for(bytes, RATE_MIN))
    }
}

/// A request body that reports its progress.
struct Upload {
    body: HttpRequestBody,
    rest: Bytes,
    progress: Arc<Progress>,
}

impl Upload {
    const fn new(body: HttpRequestBody, progress: Arc<Progress>) -> Self {
        Self {
            body,
            rest: Bytes::new(),
            progress,
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.rest.is_empty() {
            match std::task::ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        let bytes = self.rest.len().min(CHUNK_BYTES);
        self.progress.add(bytes);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.body.size_hint().lower() + self.rest.len() as u64)
    }
}
