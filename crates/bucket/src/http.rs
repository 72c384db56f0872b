//! Sends the requests of `object_store`, with our deadlines and certificate rules.
//!
//! `object_store` repeats a failed request, with jitter, if the error's kind allows that. The kind is chosen here.

mod answer;
mod deadline;

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Body as _;
use hyper::{Method, Response, StatusCode};
use natterjack_config::{HttpUrl, TierOptions};
use natterjack_tier::BucketError::{self, Refused, Unavailable};
use natterjack_tls::Verifier;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use parking_lot::Mutex;
use reqwest::{Client, NoProxy, Proxy};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::deadline::{Progress, Slowness, Upload};

/// Maximum size of an object that is read, far above the largest piece or head.
pub(crate) const OBJECT_BYTES_MAX: usize = 512 << 20;
/// Least time after which an unanswered read is sent a second time. A get then still has half of its time.
const HEDGE_DELAY_MIN: Duration = Duration::from_secs(2);
/// Failures in a row after which reads, and writes, are no longer repeated at once: that would only add to the load of a
/// service that is down. Reads get more, since a listing has many in flight and fails with any of them.
const READ_FAILURES_MAX: u32 = 256;
const WRITE_FAILURES_MAX: u32 = 16;
/// How long an idle connection is kept; less than the 20 s after which AWS closes it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The cause of a failed request, which `object_store` passes back as the source of its own error.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) error: BucketError,
    /// The status of the error response, if there was one.
    pub(crate) status: Option<StatusCode>,
    is_worth_repeating: bool,
}

impl From<BucketError> for Failure {
    fn from(error: BucketError) -> Self {
        Self {
            is_worth_repeating: matches!(error, Unavailable(_)),
            status: None,
            error,
        }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.error.fmt(f)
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

/// The recent history of a service's reads, or of its writes.
#[derive(Debug, Default)]
struct History {
    slowness: Mutex<Slowness>,
    failures_in_a_row: AtomicU32,
}

#[derive(Debug)]
struct Transport {
    options: Arc<TierOptions>,
    purpose: Purpose,
    tls: Mutex<Option<ClientConfig>>,
    /// Dropped when a connection fails, because the others in its pool are probably dead too.
    client: Mutex<Option<Client>>,
    reads: History,
    writes: History,
    /// How long the latest read took to be answered.
    latency: Mutex<Duration>,
}

/// The connections to one service.
#[derive(Debug, Clone)]
pub(crate) struct Connector(Arc<Transport>);

impl Connector {
    pub(crate) fn new(options: Arc<TierOptions>, purpose: Purpose) -> Self {
        Self(Arc::new(Transport {
            options,
            purpose,
            tls: Mutex::default(),
            client: Mutex::default(),
            reads: History::default(),
            writes: History::default(),
            latency: Mutex::default(),
        }))
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let transport = &*self.0;
        let (history, failures_max) = match *request.method() {
            Method::GET => (&transport.reads, READ_FAILURES_MAX),
            _ => (&transport.writes, WRITE_FAILURES_MAX),
        };
        let result = match transport.exchange(&request, &history.slowness).await {
            Ok(response) => transport.examine(&request, response),
            Err(failure) => {
                *transport.client.lock() = None;
                Err(failure)
            }
        };
        let failures = &history.failures_in_a_row;
        match result {
            Err(failure) if failure.is_worth_repeating => {
                // `object_store` repeats this kind for every method. A repeated conditional write may conflict with its
                // own first attempt, which the rules expect.
                let kind = if failures.fetch_add(1, Ordering::Relaxed) < failures_max {
                    HttpErrorKind::Request
                } else {
                    HttpErrorKind::Unknown
                };
                Err(HttpError::new(kind, failure))
            }
            result => {
                failures.store(0, Ordering::Relaxed);
                let response = result.map_err(|failure| HttpError::new(HttpErrorKind::Unknown, failure))?;
                Ok(response.map(Into::into))
            }
        }
    }
}

impl Transport {
    /// Turns an error response into its cause.
    fn examine(&self, request: &HttpRequest, response: Response<Bytes>) -> Result<Response<Bytes>, Failure> {
        let (status, query) = (response.status(), request.uri().query().unwrap_or_default());
        if status.is_success() && query.contains("list-type=") {
            let foreign = || Refused(format!("{} is not an S3 endpoint", self.peer()));
            let page = answer::own_entries(response.body()).ok_or_else(foreign)?;
            return Ok(response.map(|_| page));
        } else if status.is_success() {
            return Ok(response);
        }
        let has = |name| request.headers().contains_key(name);
        let error = match self.purpose {
            Purpose::Bucket => {
                answer::interpret(&response, &self.peer(), has("if-match") || has("if-none-match"))
            }
            Purpose::Credentials => {
                Unavailable(format!("{} answers {}", self.peer(), answer::summary(&response)))
            }
        };
        Err(Failure {
            status: Some(status),
            ..error.into()
        })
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

    /// Sends `request`, and reads the whole response.
    async fn exchange(
        &self,
        request: &HttpRequest,
        slowness: &Mutex<Slowness>,
    ) -> Result<Response<Bytes>, Failure> {
        let (is_read, progress) = (request.method() == Method::GET, Arc::new(Progress::new()));
        let limits = slowness.lock().limits(request.body().content_length());
        let transfer = async {
            let response = if is_read {
                self.send_hedged(request, &progress).await
            } else {
                self.send(request, &progress).await
            };
            self.download(response?.into(), &progress).await
        };
        tokio::select! {
            biased;
            response = transfer => {
                let response = response?;
                slowness.lock().on_answer(limits, progress.longest_stall(), Instant::now());
                Ok(response)
            }
            () = progress.expired(limits) => {
                slowness.lock().on_timeout(limits, Instant::now());
                Err(Failure {
                    error: Unavailable(format!("{} does not answer in time", self.peer())),
                    status: None,
                    // An unanswered read was hedged already. A write may still take effect, and its caller must know that.
                    is_worth_repeating: is_read && progress.bytes() > 0,
                })
            }
        }
    }

    /// Sends `request`, and waits for the head of its response.
    async fn send(
        &self,
        request: &HttpRequest,
        progress: &Arc<Progress>,
    ) -> Result<reqwest::Response, BucketError> {
        let upload = |body| reqwest::Body::wrap(Upload::new(body, Arc::clone(progress)));
        let request = reqwest::Request::try_from(request.clone().map(upload));
        let request = request.map_err(|error| self.unreachable(error))?;
        let response = self.client()?.execute(request).await;
        response.map_err(|error| self.unreachable(error))
    }

    /// Sends a read, and while it is unanswered repeats it on new connections. The first attempt goes on, since the
    /// service may be slow rather than the request lost.
    async fn send_hedged(
        &self,
        request: &HttpRequest,
        progress: &Arc<Progress>,
    ) -> Result<reqwest::Response, BucketError> {
        let attempt = || async {
            let started = Instant::now();
            let response = self.send(request, progress).await?;
            *self.latency.lock() = started.elapsed();
            Ok::<_, BucketError>(response)
        };
        let delay = HEDGE_DELAY_MIN.max(*self.latency.lock() * 2);
        let hedges = async {
            sleep(delay).await;
            loop {
                *self.client.lock() = None;
                let next = Instant::now() + delay;
                if let Ok(Ok(response)) = timeout_at(next, attempt()).await {
                    return response;
                }
                sleep_until(next).await;
            }
        };
        tokio::select! {
            biased;
            first = attempt() => first,
            response = hedges => Ok(response),
        }
    }

    async fn download(
        &self,
        response: Response<reqwest::Body>,
        progress: &Progress,
    ) -> Result<Response<Bytes>, BucketError> {
        let (head, mut body) = response.into_parts();
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        let too_long = || Refused(format!("the response of {} is too long", self.peer()));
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
}
