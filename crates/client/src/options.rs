//! Connection options.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use natterjack_proto::Connect;

use crate::auth::{self, Auth, AuthError, Signer};
use crate::event::Event;
use crate::limits;
use crate::net::address::{Credentials, Server};
use crate::net::socks::Proxy;
use crate::net::tls::TlsOptions;

/// Computes the reconnect delay from the number of attempts so far.
#[derive(Clone)]
pub(crate) struct ReconnectDelay(pub(crate) Arc<dyn Fn(usize) -> Duration + Send + Sync>);

impl fmt::Debug for ReconnectDelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Delay")
    }
}

/// The event callback.
#[derive(Clone)]
pub(crate) struct Observer(pub(crate) Arc<dyn Fn(Event) -> ObserverFuture + Send + Sync>);

/// The future returned by the event callback.
pub(crate) type ObserverFuture = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// Connection options, set with chained builder methods.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent option")]
pub struct ConnectOptions {
    pub(crate) name: String,
    pub(crate) credentials: Credentials,
    pub(crate) signer: Signer,
    pub(crate) tls: TlsOptions,
    /// SOCKS5 proxy for all server connections.
    pub(crate) socks: Option<Proxy>,
    pub(crate) verbose: bool,
    pub(crate) pedantic: bool,
    pub(crate) echo: bool,
    pub(crate) inbox_prefix: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) ping_interval: Duration,
    /// Whether a failed initial connect is retried in the background.
    pub(crate) retry_initial: bool,
    /// Whether servers advertised by the cluster are ignored.
    pub(crate) ignore_discovered: bool,
    /// Maximum reconnect attempts; with 0, a lost connection closes the client.
    pub(crate) reconnect_attempts: usize,
    pub(crate) reconnect_delay: Option<ReconnectDelay>,
    pub(crate) reconnect_buffer_bytes: usize,
    pub(crate) subscription_messages: usize,
    pub(crate) observer: Option<Observer>,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            name: String::new(),
            credentials: Credentials::default(),
            signer: Signer::None,
            tls: TlsOptions::default(),
            socks: None,
            verbose: false,
            pedantic: false,
            echo: true,
            inbox_prefix: "_INBOX".into(),
            connect_timeout: limits::CONNECT_TIMEOUT,
            request_timeout: limits::REQUEST_TIMEOUT,
            ping_interval: limits::PING_INTERVAL,
            retry_initial: false,
            ignore_discovered: false,
            reconnect_attempts: limits::RECONNECT_ATTEMPTS,
            reconnect_delay: None,
            reconnect_buffer_bytes: limits::RECONNECT_BUFFER_BYTES,
            subscription_messages: limits::SUBSCRIPTION_MESSAGES,
            observer: None,
        }
    }
}

impl ConnectOptions {
    /// Creates the default options.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the connection name, which appears in the server's monitoring.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Asks the server to confirm each operation with `+OK`. Off by default; the client does not wait for the
    /// confirmations.
    #[must_use]
    pub const fn verbose(mut self, verbose: bool) -> Self {
        self.verbose = verbose;
        self
    }

    /// Asks the server to validate subjects more strictly. Off by default.
    #[must_use]
    pub const fn pedantic(mut self, pedantic: bool) -> Self {
        self.pedantic = pedantic;
        self
    }

    /// Sets whether the client receives its own messages. On by default.
    #[must_use]
    pub const fn echo(mut self, echo: bool) -> Self {
        self.echo = echo;
        self
    }

    /// Stops the client from receiving its own messages.
    #[must_use]
    pub const fn no_echo(self) -> Self {
        self.echo(false)
    }

    /// Sets the inbox prefix; `_INBOX` by default.
    #[must_use]
    pub fn inbox_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.inbox_prefix = prefix.into();
        self
    }

    /// The same as [`inbox_prefix`](Self::inbox_prefix).
    #[must_use]
    pub fn custom_inbox_prefix(self, prefix: impl Into<String>) -> Self {
        self.inbox_prefix(prefix)
    }

    /// Sets the timeout for each connection attempt.
    #[must_use]
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// The same as [`connect_timeout`](Self::connect_timeout).
    #[must_use]
    pub const fn connection_timeout(self, timeout: Duration) -> Self {
        self.connect_timeout(timeout)
    }

    /// Sets the default timeout for requests.
    #[must_use]
    pub const fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Sets the interval between pings to the server.
    #[must_use]
    pub fn ping_interval(mut self, interval: Duration) -> Self {
        self.ping_interval = interval.max(Duration::from_millis(1));
        self
    }

    /// Sets the maximum number of reconnect attempts. Unlimited by default; 0 disables reconnecting.
    #[must_use]
    pub const fn reconnect_attempts(mut self, attempts: usize) -> Self {
        self.reconnect_attempts = attempts;
        self
    }

    /// Sets the maximum number of reconnect attempts as async-nats does: `None` and 0 mean unlimited.
    #[must_use]
    pub fn max_reconnects(self, attempts: impl Into<Option<usize>>) -> Self {
        let attempts = attempts.into().filter(|attempts| *attempts > 0);
        self.reconnect_attempts(attempts.unwrap_or(usize::MAX))
    }

    /// Sets a function that computes the delay after all servers have failed, from the number of attempts so far. By
    /// default the delay doubles from 20 ms to 2 s, minus random jitter.
    #[must_use]
    pub fn reconnect_delay_callback<F>(mut self, delay: F) -> Self
    where
        F: Fn(usize) -> Duration + Send + Sync + 'static,
    {
        self.reconnect_delay = Some(ReconnectDelay(Arc::new(delay)));
        self
    }

    /// Makes [`connect`](Self::connect) return a client even if no server is reachable. The client keeps trying in the
    /// background, and buffers publishes as it does during a reconnect.
    #[must_use]
    pub const fn retry_on_initial_connect(mut self) -> Self {
        self.retry_initial = true;
        self
    }

    /// Connects only to the given servers, ignoring those that the cluster advertises.
    #[must_use]
    pub const fn ignore_discovered_servers(mut self) -> Self {
        self.ignore_discovered = true;
        self
    }

    /// Sets how many bytes are buffered while disconnected. Publishing fails once the buffer is full.
    #[must_use]
    pub const fn reconnect_buffer_bytes(mut self, bytes: usize) -> Self {
        self.reconnect_buffer_bytes = bytes;
        self
    }

    /// Sets how many messages each subscription buffers. Further messages are dropped, counted and reported.
    #[must_use]
    pub fn subscription_messages(mut self, messages: usize) -> Self {
        self.subscription_messages = messages.max(1);
        self
    }

    /// The same as [`subscription_messages`](Self::subscription_messages).
    #[must_use]
    pub fn subscription_capacity(self, messages: usize) -> Self {
        self.subscription_messages(messages)
    }

    /// Calls `observer` for each event of the connection, one at a time.
    #[must_use]
    pub fn event_callback<F, Fut>(mut self, observer: F) -> Self
    where
        F: Fn(Event) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.observer = Some(Observer(Arc::new(move |event| Box::pin(observer(event)))));
        self
    }
}

/// Authentication.
impl ConnectOptions {
    /// Authenticates with a user name and password.
    #[must_use]
    pub fn user_password(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials.user = Some(user.into());
        self.credentials.password = Some(password.into());
        self
    }

    /// The same as [`user_password`](Self::user_password).
    #[must_use]
    pub fn user_and_password(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.user_password(user, password)
    }

    /// Creates default options with a user name and password.
    #[must_use]
    pub fn with_user_and_password(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self::new().user_password(user, password)
    }

    /// Authenticates with a token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials.token = Some(token.into());
        self
    }

    /// Creates default options with a token.
    #[must_use]
    pub fn with_token(token: impl Into<String>) -> Self {
        Self::new().token(token)
    }

    /// Authenticates with an nkey seed (`SU…`).
    #[must_use]
    pub fn nkey(mut self, seed: impl Into<String>) -> Self {
        let seed: String = seed.into();
        self.signer = Signer::Seed(seed.trim().to_owned());
        self
    }

    /// Creates default options with an nkey seed.
    #[must_use]
    pub fn with_nkey(seed: impl Into<String>) -> Self {
        Self::new().nkey(seed)
    }

    /// Authenticates with a user JWT and that user's seed.
    #[must_use]
    pub fn jwt_and_seed(mut self, jwt: impl Into<String>, seed: impl Into<String>) -> Self {
        let (jwt, seed) = (jwt.into(), seed.into());
        self.signer = Signer::Jwt { jwt, seed };
        self
    }

    /// Authenticates with a user JWT and a callback that signs the server's nonce, so that the key can be kept
    /// elsewhere.
    #[must_use]
    pub fn jwt<F, Fut>(self, jwt: impl Into<String>, sign: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<u8>, AuthError>> + Send + 'static,
    {
        let jwt = jwt.into();
        self.auth_callback(move |nonce| {
            let (jwt, signature) = (jwt.clone(), sign(nonce));
            async move {
                Ok(Auth {
                    jwt: Some(jwt),
                    signature: Some(signature.await?),
                    ..Auth::default()
                })
            }
        })
    }

    /// Creates default options with a user JWT and a signing callback.
    #[must_use]
    pub fn with_jwt<F, Fut>(jwt: impl Into<String>, sign: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<u8>, AuthError>> + Send + 'static,
    {
        Self::new().jwt(jwt, sign)
    }

    /// Authenticates with a credentials file, as written by `nsc`. The file is reread on every connect, so that rotated
    /// credentials take effect.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or lacks a JWT or a seed.
    pub async fn credentials_file(mut self, path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref().to_owned();
        let text = natterjack_files::read_text(&path)?;
        auth::parse(&text).map_err(io::Error::other)?;
        self.signer = Signer::File(path);
        Ok(self)
    }

    /// Creates default options with a credentials file.
    ///
    /// # Errors
    /// As [`credentials_file`](Self::credentials_file).
    pub async fn with_credentials_file(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::new().credentials_file(path).await
    }

    /// Authenticates with the contents of a credentials file.
    ///
    /// # Errors
    /// Fails if `text` lacks a JWT or a seed.
    pub fn credentials(self, text: &str) -> io::Result<Self> {
        let (jwt, seed) = auth::parse(text).map_err(io::Error::other)?;
        Ok(self.jwt_and_seed(jwt, seed))
    }

    /// Creates default options with the contents of a credentials file.
    ///
    /// # Errors
    /// As [`credentials`](Self::credentials).
    pub fn with_credentials(text: &str) -> io::Result<Self> {
        Self::new().credentials(text)
    }

    /// Authenticates with a callback, which receives the server's nonce on every connect and returns the credentials.
    #[must_use]
    pub fn auth_callback<F, Fut>(mut self, callback: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Auth, AuthError>> + Send + 'static,
    {
        self.signer = Signer::callback(callback);
        self
    }

    /// Creates default options with an authentication callback.
    #[must_use]
    pub fn with_auth_callback<F, Fut>(callback: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Auth, AuthError>> + Send + 'static,
    {
        Self::new().auth_callback(callback)
    }
}

/// TLS. It is used if the server requires it, the address starts with `tls://`, or these options require it.
impl ConnectOptions {
    /// Sets whether to refuse servers without TLS.
    #[must_use]
    pub const fn require_tls(mut self, required: bool) -> Self {
        self.tls.required = required;
        self
    }

    /// Connects through a SOCKS5 proxy, `socks5://[user:password@]host[:port]`, which also resolves the server names.
    ///
    /// # Errors
    /// [`ConnectError::Address`](crate::error::ConnectError::Address) if the URL is invalid.
    pub fn socks_proxy(mut self, url: &str) -> Result<Self, crate::error::ConnectError> {
        self.socks = Some(Proxy::parse(url)?);
        Ok(self)
    }

    /// Performs the TLS handshake before the server's `INFO`. The server must be configured with `handshake_first`.
    #[must_use]
    pub const fn tls_first(mut self) -> Self {
        self.tls.first = true;
        self.tls.required = true;
        self
    }

    /// Trusts the certificates in a PEM file, in addition to the system's.
    #[must_use]
    pub fn add_root_certificates(mut self, path: impl Into<PathBuf>) -> Self {
        self.tls.roots.push(path.into());
        self
    }

    /// Sets the client certificate and key from PEM files.
    #[must_use]
    pub fn add_client_certificate(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.tls.certificate = Some((certificate.into(), key.into()));
        self
    }

    /// Uses a custom rustls configuration instead of any certificate files.
    #[must_use]
    pub fn tls_client_config(mut self, config: rustls::ClientConfig) -> Self {
        self.tls.config = Some(Arc::new(config));
        self
    }
}

impl ConnectOptions {
    /// Builds the `CONNECT` for `server`, signing its `nonce`. Credentials in the server's URL take precedence.
    pub(crate) async fn connect_for(&self, server: &Server, nonce: &str) -> Result<Connect, AuthError> {
        let mut connect = Connect {
            verbose: self.verbose,
            pedantic: self.pedantic,
            echo: self.echo,
            tls_required: self.tls.required,
            name: self.name.clone(),
            lang: "rust-natterjack".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            protocol: 1,
            headers: true,
            no_responders: true,
            ..Connect::default()
        };
        auth::set_credentials(
            server.credentials.as_ref().unwrap_or(&self.credentials),
            &mut connect,
        );
        self.signer.sign(nonce, &mut connect).await?;
        Ok(connect)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_may_hold_credentials() {
        let options = ConnectOptions::new().user_password("joe", "x");
        let connect = async |text: &str| {
            let server = Server::parse(text).unwrap();
            options.connect_for(&server, "").await.unwrap()
        };
        let ann = connect("nats://ann:secret@h").await;
        assert_eq!(
            (ann.user.as_deref(), ann.pass.as_deref()),
            (Some("ann"), Some("secret"))
        );
        let token = connect("tok@h").await;
        assert_eq!((token.user, token.auth_token.as_deref()), (None, Some("tok")));
        assert_eq!(connect("h").await.user.as_deref(), Some("joe"));
        assert_eq!(Server::parse_list("a,b:1").unwrap().len(), 2);
    }

    #[test]
    fn debug_text_hides_secrets() {
        let options = ConnectOptions::with_user_and_password("joe", "secret").token("secret");
        let text = format!("{:?}", options.nkey("secret"));
        assert!(text.contains("joe") && !text.contains("secret"), "{text}");
    }

    #[test]
    fn zero_max_reconnects_is_unlimited() {
        let attempts = |options: ConnectOptions| options.reconnect_attempts;
        assert_eq!(attempts(ConnectOptions::new()), usize::MAX);
        assert_eq!(attempts(ConnectOptions::new().max_reconnects(None)), usize::MAX);
        assert_eq!(attempts(ConnectOptions::new().max_reconnects(0)), usize::MAX);
        assert_eq!(attempts(ConnectOptions::new().max_reconnects(3)), 3);
    }
}
