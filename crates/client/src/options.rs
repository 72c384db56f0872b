//! Options of a connection. Opens nothing.

use std::fmt;
use std::future::Future;
use std::io;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use natterjack_proto::Connect;

use crate::address::{Credentials, Server};
use crate::auth::{self, Auth, AuthError, Signer};
use crate::event::Event;
use crate::limits;
use crate::socks::Proxy;
use crate::tls::TlsOptions;

/// Longest to wait before the next attempt to connect, by the number of attempts so far.
#[derive(Clone)]
pub(crate) struct Delay(pub(crate) Arc<dyn Fn(usize) -> Duration + Send + Sync>);

impl fmt::Debug for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Delay")
    }
}

/// A function that starts a task for each event.
#[derive(Clone)]
pub(crate) struct Observer(pub(crate) Arc<dyn Fn(Event) -> Observed + Send + Sync>);

/// Reaction of an observer to an event.
pub(crate) type Observed = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// Options of a connection. Each method returns the options, so that they can be chained.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a choice of its own")]
pub struct ConnectOptions {
    pub(crate) name: String,
    pub(crate) credentials: Credentials,
    pub(crate) signer: Signer,
    pub(crate) tls: TlsOptions,
    /// A proxy on the way to every server.
    pub(crate) socks: Option<Proxy>,
    pub(crate) verbose: bool,
    pub(crate) pedantic: bool,
    pub(crate) echo: bool,
    pub(crate) inbox_prefix: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) ping_interval: Duration,
    /// Whether the first connection may come later.
    pub(crate) retry_first: bool,
    /// Whether servers the cluster tells about are left out.
    pub(crate) only_given: bool,
    /// Attempts to connect again; 0 means that a lost connection closes the client.
    pub(crate) reconnect_attempts: usize,
    pub(crate) reconnect_delay: Option<Delay>,
    pub(crate) reconnect_buffer_bytes: usize,
    pub(crate) subscription_messages: usize,
    pub(crate) observer: Option<Observer>,
}

// Options went over a caught panic before they could hold functions, and still do.
impl UnwindSafe for ConnectOptions {}
impl RefUnwindSafe for ConnectOptions {}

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
            retry_first: false,
            only_given: false,
            reconnect_attempts: limits::RECONNECT_ATTEMPTS,
            reconnect_delay: None,
            reconnect_buffer_bytes: limits::RECONNECT_BUFFER_BYTES,
            subscription_messages: limits::SUBSCRIPTION_MESSAGES,
            observer: None,
        }
    }
}

impl ConnectOptions {
    /// The defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Name of the connection, shown by the server's monitoring.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Let the server confirm each operation. Off by default; the client does not wait for these confirmations.
    #[must_use]
    pub const fn verbose(mut self, verbose: bool) -> Self {
        self.verbose = verbose;
        self
    }

    /// Let the server check subjects more strictly. Off by default.
    #[must_use]
    pub const fn pedantic(mut self, pedantic: bool) -> Self {
        self.pedantic = pedantic;
        self
    }

    /// Whether the client gets its own messages. On by default.
    #[must_use]
    pub const fn echo(mut self, echo: bool) -> Self {
        self.echo = echo;
        self
    }

    /// Keeps the client from getting its own messages.
    #[must_use]
    pub const fn no_echo(self) -> Self {
        self.echo(false)
    }

    /// Prefix of inboxes; `_INBOX` by default.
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

    /// Longest one attempt to connect may take.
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

    /// Longest a request waits for its answer.
    #[must_use]
    pub const fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// How often the client asks whether the server is still there.
    #[must_use]
    pub fn ping_interval(mut self, interval: Duration) -> Self {
        self.ping_interval = interval.max(Duration::from_millis(1));
        self
    }

    /// Attempts to connect again after a connection was lost; endless by default, 0 turns reconnecting off.
    #[must_use]
    pub const fn reconnect_attempts(mut self, attempts: usize) -> Self {
        self.reconnect_attempts = attempts;
        self
    }

    /// Attempts to connect again, counted as async-nats does: `None` and 0 are endless.
    #[must_use]
    pub fn max_reconnects(self, attempts: impl Into<Option<usize>>) -> Self {
        let attempts = attempts.into().filter(|attempts| *attempts > 0);
        self.reconnect_attempts(attempts.unwrap_or(usize::MAX))
    }

    /// How long to wait after an attempt to connect again has failed at all servers. `delay` gets the number of attempts so
    /// far. Without it the wait doubles from 20 ms to 2 s, less a random part.
    #[must_use]
    pub fn reconnect_delay_callback<F>(mut self, delay: F) -> Self
    where
        F: Fn(usize) -> Duration + Send + Sync + 'static,
    {
        self.reconnect_delay = Some(Delay(Arc::new(delay)));
        self
    }

    /// Lets [`connect`](Self::connect) return a client at once when no server answers. It goes on trying, and until then
    /// keeps what is published as it does after a lost connection.
    #[must_use]
    pub const fn retry_on_initial_connect(mut self) -> Self {
        self.retry_first = true;
        self
    }

    /// Connects only to the servers given, not to others of their cluster.
    #[must_use]
    pub const fn ignore_discovered_servers(mut self) -> Self {
        self.only_given = true;
        self
    }

    /// Bytes of messages kept while there is no connection. A publish beyond that fails.
    #[must_use]
    pub const fn reconnect_buffer_bytes(mut self, bytes: usize) -> Self {
        self.reconnect_buffer_bytes = bytes;
        self
    }

    /// Messages a subscription keeps for its reader. More are dropped, counted and reported.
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

/// The client's login.
impl ConnectOptions {
    /// User and password.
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

    /// Default options with user and password.
    #[must_use]
    pub fn with_user_and_password(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self::new().user_password(user, password)
    }

    /// A token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials.token = Some(token.into());
        self
    }

    /// Default options with a token.
    #[must_use]
    pub fn with_token(token: impl Into<String>) -> Self {
        Self::new().token(token)
    }

    /// The seed of an nkey, `SU…`.
    #[must_use]
    pub fn nkey(mut self, seed: impl Into<String>) -> Self {
        let seed: String = seed.into();
        self.signer = Signer::Seed(seed.trim().to_owned());
        self
    }

    /// Default options with the seed of an nkey.
    #[must_use]
    pub fn with_nkey(seed: impl Into<String>) -> Self {
        Self::new().nkey(seed)
    }

    /// A user JWT and the seed of that user.
    #[must_use]
    pub fn jwt_and_seed(mut self, jwt: impl Into<String>, seed: impl Into<String>) -> Self {
        let (jwt, seed) = (jwt.into(), seed.into());
        self.signer = Signer::Jwt { jwt, seed };
        self
    }

    /// A user JWT and a function that signs the server's nonce with the key of that user, which may be kept elsewhere.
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

    /// Default options with a user JWT and such a function.
    #[must_use]
    pub fn with_jwt<F, Fut>(jwt: impl Into<String>, sign: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<u8>, AuthError>> + Send + 'static,
    {
        Self::new().jwt(jwt, sign)
    }

    /// A file of credentials, as `nsc` writes them. It is read again for each connection, so a renewed one counts.
    ///
    /// # Errors
    /// The file cannot be read, or has no JWT or no seed.
    pub async fn credentials_file(mut self, path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref().to_owned();
        let text = std::fs::read_to_string(&path)?;
        auth::parse(&text).map_err(io::Error::other)?;
        self.signer = Signer::File(path);
        Ok(self)
    }

    /// Default options with a file of credentials.
    ///
    /// # Errors
    /// As [`credentials_file`](Self::credentials_file).
    pub async fn with_credentials_file(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::new().credentials_file(path).await
    }

    /// The text of a credentials file.
    ///
    /// # Errors
    /// It has no JWT or no seed.
    pub fn credentials(self, text: &str) -> io::Result<Self> {
        let (jwt, seed) = auth::parse(text).map_err(io::Error::other)?;
        Ok(self.jwt_and_seed(jwt, seed))
    }

    /// Default options with the text of a credentials file.
    ///
    /// # Errors
    /// As [`credentials`](Self::credentials).
    pub fn with_credentials(text: &str) -> io::Result<Self> {
        Self::new().credentials(text)
    }

    /// A function that says who the client is, asked for each connection with the server's nonce.
    #[must_use]
    pub fn auth_callback<F, Fut>(mut self, callback: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Auth, AuthError>> + Send + 'static,
    {
        self.signer = Signer::callback(callback);
        self
    }

    /// Default options with such a function.
    #[must_use]
    pub fn with_auth_callback<F, Fut>(callback: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Auth, AuthError>> + Send + 'static,
    {
        Self::new().auth_callback(callback)
    }
}

/// TLS. It is used when the server asks for it, the address begins with `tls://`, or it is required here.
impl ConnectOptions {
    /// Whether to refuse servers without TLS.
    #[must_use]
    pub const fn require_tls(mut self, required: bool) -> Self {
        self.tls.required = required;
        self
    }

    /// Connects to every server through a SOCKS5 proxy, `socks5://[user:password@]host[:port]`, which resolves their names.
    ///
    /// # Errors
    /// [`ConnectError::Address`](crate::error::ConnectError::Address) for a URL that is none.
    pub fn socks_proxy(mut self, url: &str) -> Result<Self, crate::error::ConnectError> {
        self.socks = Some(Proxy::parse(url)?);
        Ok(self)
    }

    /// Begins with TLS before the server has said anything; the server must be set to `handshake_first`.
    #[must_use]
    pub const fn tls_first(mut self) -> Self {
        self.tls.first = true;
        self.tls.required = true;
        self
    }

    /// A PEM file of certificates trusted beside those of the system.
    #[must_use]
    pub fn add_root_certificates(mut self, path: impl Into<PathBuf>) -> Self {
        self.tls.roots.push(path.into());
        self
    }

    /// PEM files of the client's certificate and its key.
    #[must_use]
    pub fn add_client_certificate(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.tls.certificate = Some((certificate.into(), key.into()));
        self
    }

    /// A configuration of rustls, in place of all certificate files.
    #[must_use]
    pub fn tls_client_config(mut self, config: rustls::ClientConfig) -> Self {
        self.tls.config = Some(Arc::new(config));
        self
    }
}

impl ConnectOptions {
    /// The `CONNECT` for `server`, which has sent `nonce`. Credentials in its address take precedence.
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
        auth::put(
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
    fn zero_reconnects_of_async_nats_are_endless() {
        let attempts = |options: ConnectOptions| options.reconnect_attempts;
        assert_eq!(attempts(ConnectOptions::new()), usize::MAX);
        assert_eq!(attempts(ConnectOptions::new().max_reconnects(None)), usize::MAX);
        assert_eq!(attempts(ConnectOptions::new().max_reconnects(0)), usize::MAX);
        assert_eq!(attempts(ConnectOptions::new().max_reconnects(3)), 3);
    }
}
