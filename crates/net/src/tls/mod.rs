//! TLS for all listeners and outbound connections: loads `tls` blocks and performs handshakes. After the handshake,
//! traffic goes through `socket/io/tls.rs`.

mod alert;
pub mod changes;
mod error;
mod failure;
mod files;
mod handshake;
mod material;
mod peer;
pub mod pem;
mod stream;
mod throttle;
mod trust;
mod validity;

use std::collections::{BTreeSet, HashMap};
use std::io::Write as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use natterjack_config::operator::Resolver;
use natterjack_config::{Encryption, Options, Tls, WebSocket};
use natterjack_tls::{server_name, verify_host};
use parking_lot::Mutex;
use rustls::client::ResolvesClientCert;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConnection, Connection, NamedGroup, ServerConnection, SignatureScheme};
use tokio::net::TcpStream;
use tokio::time::timeout;

pub use error::LoadError;
pub use failure::Failure;
pub(crate) use handshake::RawSocket;
use material::Material;
pub(crate) use peer::PeerCertificates;
pub use peer::subject_text;
pub use throttle::Throttle;
use trust::Authorities;
pub use validity::Outdated;

/// A loaded `tls` block.
#[derive(Debug)]
pub struct Endpoint {
    pub options: Tls,
    pub material: ArcSwap<Material>,
    pub changes: Mutex<changes::ChangeDetector>,
}

/// The TLS settings of the client listeners: NATS, MQTT and WebSocket.
#[derive(Debug, Default)]
pub struct ClientTls {
    /// The configured options.
    pub encryption: Encryption,
    /// For NATS clients.
    pub endpoint: Option<Endpoint>,
    /// For MQTT clients.
    pub mqtt: Option<Endpoint>,
    /// The WebSocket listener, if configured.
    pub websocket: Option<WebSocketPort>,
}

/// A `websocket` block with its TLS.
#[derive(Debug)]
pub struct WebSocketPort {
    pub options: WebSocket,
    /// TLS settings for WebSocket clients.
    pub clients: Arc<ClientTls>,
}

impl WebSocketPort {
    pub fn endpoint(&self) -> Option<&Endpoint> {
        self.clients.endpoint.as_ref()
    }
}

/// All `tls` blocks of a configuration, loaded.
#[derive(Debug, Default)]
pub struct LoadedTls {
    /// For clients.
    pub clients: ClientTls,
    /// For routes.
    pub routes: Option<Endpoint>,
    /// For an account server.
    pub resolver: Option<Arc<Endpoint>>,
    /// For gateways.
    pub gateways: GatewayTls,
    /// For leaf nodes.
    pub leafnodes: Option<Endpoint>,
}

impl LoadedTls {
    /// Loads the files that `settings` name.
    ///
    /// # Errors
    /// A block cannot be loaded; the text names the block and the cause.
    pub fn new(settings: &Options) -> Result<Self, LoadError> {
        let load = |tls: &Option<Tls>, is_for_servers| {
            let endpoint = tls.as_ref().map(|tls| {
                Endpoint::new(tls, is_for_servers).map_err(|error| match tls.place.as_str() {
                    "" => error,
                    place => LoadError::At {
                        place: place.to_owned(),
                        error: Box::new(error),
                    },
                })
            });
            endpoint.transpose()
        };
        let encryption = settings.encryption.clone();
        let cluster = settings.cluster.as_ref().map(|cluster| &cluster.tls);
        let uses_https = matches!(&settings.operators.resolver, Some(Resolver::Url(url)) if url.tls);
        let resolver = uses_https.then(|| settings.operators.tls.clone().unwrap_or_default());
        let websocket = |options: &WebSocket| {
            let mut encryption = Encryption::default();
            encryption.tls.clone_from(&options.tls);
            Ok::<_, LoadError>(WebSocketPort {
                clients: Arc::new(ClientTls {
                    mqtt: None,
                    endpoint: load(&encryption.tls, false)?,
                    encryption,
                    websocket: None,
                }),
                options: options.clone(),
            })
        };
        let mut gateways = GatewayTls::default();
        if let Some(options) = &settings.gateways {
            gateways.default = load(&options.tls, true)?.map(Arc::new);
            for remote in &options.remotes {
                let endpoint = load(&remote.tls, true)?.map(Arc::new);
                gateways
                    .by_cluster
                    .extend(endpoint.map(|endpoint| (remote.name.clone(), endpoint)));
            }
        }
        let loaded = Self {
            clients: ClientTls {
                endpoint: load(&encryption.tls, false)?,
                mqtt: load(&settings.mqtt.tls, false)?,
                encryption,
                websocket: settings.websocket.as_ref().map(websocket).transpose()?,
            },
            gateways,
            routes: load(cluster.unwrap_or(&None), true)?,
            resolver: load(&resolver, true)?.map(Arc::new),
            leafnodes: load(&settings.leafnodes.tls, false)?,
        };
        if !loaded.endpoints().is_empty() || uses_https || has_tls_remote(settings) {
            seed_random();
        }
        Ok(loaded)
    }

    /// Logs certificate problems that may make clients reject the server.
    pub fn log_warnings(&self) {
        self.endpoints()
            .iter()
            .for_each(|(_, endpoint)| endpoint.log_warnings());
    }

    /// The endpoints of all listeners and gateway remotes, with nats-server's name for the kind of connection.
    pub fn endpoints(&self) -> Vec<(&'static str, &Endpoint)> {
        let clients = &self.clients;
        let websocket = clients.websocket.as_ref().and_then(WebSocketPort::endpoint);
        let all = [
            ("Client", clients.endpoint.as_ref()),
            ("Client", clients.mqtt.as_ref()),
            ("Router", self.routes.as_ref()),
            ("Client", websocket),
            ("Leafnode", self.leafnodes.as_ref()),
            ("Gateway", self.gateways.default.as_deref()),
        ];
        let to = self
            .gateways
            .by_cluster
            .values()
            .map(|endpoint| ("Gateway", Some(&**endpoint)));
        let all = all.into_iter().chain(to);
        all.filter_map(|(kind, endpoint)| Some((kind, endpoint?)))
            .collect()
    }
}

/// The server's certificates. The first one that suits the other side is presented.
#[derive(Debug)]
pub struct Certificates {
    keys: ArcSwap<Vec<Arc<CertifiedKey>>>,
    is_replaced: AtomicBool,
}

impl Certificates {
    /// Whether a reload or renewal has replaced these certificates.
    pub fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    /// The first certificate, which is the default.
    pub fn first(&self) -> Option<CertificateDer<'static>> {
        self.keys.load().first()?.cert.first().cloned()
    }

    /// The intermediates that are presented with the first certificate.
    pub fn issuers(&self) -> Vec<CertificateDer<'static>> {
        let keys = self.keys.load();
        let chain = keys.first().map_or(&[][..], |key| &key.cert);
        chain.iter().skip(1).cloned().collect()
    }

    /// Staples the OCSP response `status` to the first certificate.
    pub fn staple(&self, status: Option<Vec<u8>>) {
        let mut keys = self.keys.load().to_vec();
        if let Some(first) = keys.first_mut() {
            let mut stapled = CertifiedKey::clone(first);
            stapled.ocsp = status;
            *first = Arc::new(stapled);
        }
        self.keys.store(Arc::new(keys));
    }

    /// Whether the first certificate has an OCSP staple.
    pub fn has_staple(&self) -> bool {
        self.keys.load().first().is_some_and(|key| key.ocsp.is_some())
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello
            .server_name()
            .and_then(|name| ServerName::try_from(name).ok());
        let matches_host = |key: &CertifiedKey| {
            let Some(host) = &host else { return true };
            key.cert
                .first()
                .is_some_and(|leaf| verify_host(leaf, host).is_ok())
        };
        let is_suitable = |key: &&Arc<CertifiedKey>| {
            matches_host(key) && key.key.choose_scheme(hello.signature_schemes()).is_some()
        };
        let keys = self.keys.load();
        let found = keys.iter().find(is_suitable);
        found.or_else(|| keys.first()).cloned()
    }
}

impl ResolvesClientCert for Certificates {
    fn resolve(&self, _: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let keys = self.keys.load();
        let found = keys.iter().find(|key| key.key.choose_scheme(schemes).is_some());
        found.cloned()
    }

    fn has_certs(&self) -> bool {
        !self.keys.load().is_empty()
    }
}

/// The crypto provider, restricted to the configured cipher suites and curves. AES-128 comes first, as in Go, since it
/// is the fastest.
fn provider(tls: &Tls) -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    let name = |suite: &rustls::SupportedCipherSuite| suite.suite().as_str().unwrap_or_default();
    if !tls.cipher_suites.is_empty() {
        let is_wanted = |suite: &rustls::SupportedCipherSuite| {
            suite.tls13().is_some() || tls.cipher_suites.iter().any(|wanted| wanted == name(suite))
        };
        provider.cipher_suites.retain(is_wanted);
    }
    provider
        .cipher_suites
        .sort_by_key(|suite| !name(suite).contains("AES_128"));
    if !tls.curves.is_empty() {
        let groups = tls.curves.iter().filter_map(|curve| {
            let wanted = match curve.as_str() {
                "X25519" => NamedGroup::X25519,
                "CurveP256" => NamedGroup::secp256r1,
                "CurveP384" => NamedGroup::secp384r1,
                _ => return None,
            };
            let mut all = provider.kx_groups.iter();
            all.find(|group| group.name() == wanted).copied()
        });
        provider.kx_groups = groups.collect();
    }
    provider
}

/// Draws a random byte. The first one makes aws-lc collect entropy from CPU jitter, which takes over 100 ms of CPU time:
/// too long for the timeout of a handshake on a busy host.
fn seed_random() {
    let _reported_by_handshakes = aws_lc_rs::default_provider().secure_random.fill(&mut [0]);
}

fn has_tls_remote(settings: &Options) -> bool {
    let mut remotes = settings.leafnodes.remotes.iter();
    remotes.any(|remote| remote.tls.is_some() || remote.urls.iter().any(|url| url.tls))
}

/// Whether `pinned_certs` allow the certificate of `peer`. An empty set allows all.
pub fn passes_pins(pinned: &BTreeSet<String>, peer: Option<&PeerCertificates>) -> bool {
    let presented = peer.and_then(|peer| peer.chain.first());
    pinned.is_empty() || presented.is_some_and(|presented| pinned.contains(&presented.key))
}

impl Endpoint {
    /// Loads the files of `tls`. Connections between servers always require a certificate.
    pub fn new(tls: &Tls, is_for_servers: bool) -> Result<Self, LoadError> {
        Ok(Self {
            options: tls.clone(),
            material: ArcSwap::from_pointee(Material::load(tls, is_for_servers)?),
            changes: Mutex::default(),
        })
    }

    /// The current certificates, keys and CAs.
    pub fn material(&self) -> Arc<Material> {
        self.material.load_full()
    }

    /// Loads `tls` for outbound connections, such as from a leaf node to its hub.
    ///
    /// # Errors
    /// A file cannot be used; the text names the file and the cause.
    pub fn for_outbound(tls: &Tls) -> Result<Self, LoadError> {
        Self::new(tls, true)
    }

    /// Whether a CA that may have issued one of the `presented` certificates confines subjects by an attribute that their
    /// short form leaves out.
    pub fn requires_long_subject(&self, presented: &[CertificateDer<'static>]) -> bool {
        let material = self.material();
        let roots = presented
            .iter()
            .flat_map(|one| peer::issuers(one, material.trusted()));
        presented.iter().chain(roots).any(peer::requires_long_subject)
    }

    pub fn log_warnings(&self) {
        for warning in &self.material().warnings {
            tracing::warn!("{warning}");
        }
    }

    /// How long a handshake may take.
    fn timeout(&self) -> Duration {
        Duration::from_nanos(self.options.timeout_ns())
    }

    /// Whether `pinned_certs` allow the certificate of `peer`.
    pub fn passes_pins(&self, peer: Option<&PeerCertificates>) -> bool {
        passes_pins(&self.options.pinned, peer)
    }

    /// Checks the `presented` certificates for revocation, if that is configured.
    ///
    /// # Errors
    /// A certificate is revoked, or its status is unknown.
    async fn check_ocsp(
        &self,
        presented: Option<&[CertificateDer<'static>]>,
        is_server: bool,
    ) -> Result<(), &'static str> {
        let material = self.material();
        match material.ocsp_verifier.get() {
            Some(verifier) => {
                // Check the verified chain, since the other side could also present a copy of a revoked issuer that
                // names no responder.
                let known = material.authorities.as_ref().zip(presented);
                let chain =
                    known.and_then(|(authorities, presented)| authorities.chain(presented, is_server));
                verifier.check(&chain.unwrap_or_default(), is_server).await
            }
            None if self.options.ocsp_peer.verify => Err("unable to register OCSP verification"),
            None => Ok(()),
        }
    }

    /// The `presented` certificates, followed by their CA certificate if `ca_file` has it.
    pub fn chain(&self, mut presented: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
        let material = self.material();
        let ca_certificates = material
            .authorities
            .as_deref()
            .map_or(&[][..], Authorities::configured);
        let issuer = presented
            .last()
            .and_then(|last| peer::issuer(last, ca_certificates));
        presented.extend(issuer.cloned());
        presented
    }

    /// Performs the handshake as the server, starting with the already read bytes `buffered`.
    ///
    /// # Errors
    /// The handshake failed, and the connection must be closed.
    pub async fn accept(&self, stream: &TcpStream, buffered: &[u8]) -> Result<Session, Failure> {
        let session = ServerConnection::new(Arc::clone(&self.material().server));
        self.handshake(stream.into(), session.map(Connection::from), buffered)
            .await
    }

    /// Performs the handshake as a client of `host`.
    ///
    /// # Errors
    /// As [`Self::accept`].
    pub async fn connect(&self, stream: &TcpStream, host: &str) -> Result<Session, Failure> {
        self.connect_raw(stream.into(), host).await
    }

    /// Like [`Self::connect`], over `raw`, which may be tunnelled through a proxy.
    ///
    /// # Errors
    /// As [`Self::accept`].
    pub async fn connect_raw(&self, raw: RawSocket<'_>, host: &str) -> Result<Session, Failure> {
        let invalid_name = || rustls::Error::General(format!("{host:?} is not a valid server name"));
        let session = match (self.material().client.clone(), server_name(host)) {
            (Some(config), Some(name)) => ClientConnection::new(config, name),
            _ => Err(invalid_name()),
        };
        self.handshake(raw, session.map(Connection::from), &[]).await
    }

    async fn handshake(
        &self,
        mut raw: RawSocket<'_>,
        session: Result<Connection, rustls::Error>,
        buffered: &[u8],
    ) -> Result<Session, Failure> {
        let mut session = session.map_err(|error| Failure::Rejected {
            error,
            certificate: None,
        })?;
        let result = timeout(self.timeout(), handshake::run(raw, &mut session, buffered)).await;
        result.map_err(|_| Failure::Timeout)??;
        let peer = session.peer_certificates().and_then(PeerCertificates::new);
        if !self.passes_pins(peer.as_ref()) {
            let presented = peer.and_then(|mut peer| peer.chain.drain(..).next());
            return Err(Failure::NotPinned {
                key: presented.map(|presented| presented.key),
            });
        }
        let is_server = matches!(session, Connection::Client(_));
        let checked = self.check_ocsp(session.peer_certificates(), is_server).await;
        if let Err(text) = checked {
            if let Some(record) = alert::bad_certificate(session) {
                // Best effort: the connection is closed either way.
                let _sent = raw.write(&record);
            }
            return Err(Failure::Revoked { text });
        }
        Ok(Session {
            connection: session,
            peer,
        })
    }
}

/// An established TLS session.
#[derive(Debug)]
pub struct Session {
    pub(crate) connection: Connection,
    /// The other side's certificates, if it presented any.
    pub(crate) peer: Option<PeerCertificates>,
}

impl Session {
    /// The version of TLS, and the cipher suite by Go's name.
    pub(crate) fn version_and_cipher(&self) -> (&'static str, String) {
        let version = match self.connection.protocol_version() {
            Some(rustls::ProtocolVersion::TLSv1_2) => "1.2",
            _ => "1.3",
        };
        let suite = self.connection.negotiated_cipher_suite();
        let suite = suite.and_then(|suite| suite.suite().as_str()).unwrap_or_default();
        (version, suite.replace("TLS13_", "TLS_"))
    }
}

/// TLS between clusters.
#[derive(Debug, Default)]
pub struct GatewayTls {
    /// TLS for every cluster without an entry in `by_cluster`.
    pub default: Option<Arc<Endpoint>>,
    /// TLS for connections to single clusters, by cluster name.
    pub by_cluster: HashMap<String, Arc<Endpoint>>,
}

/// The future of a check. Boxed because it is recursive: querying a responder may need another TLS connection.
pub type CheckFuture<'a> = Pin<Box<dyn Future<Output = Result<(), &'static str>> + Send + 'a>>;

/// Checks that the other side's certificates are not revoked.
pub trait RevocationCheck: std::fmt::Debug + Send + Sync {
    /// Checks the verified `chain`, which ends with a trusted certificate. An empty chain is rejected.
    fn check<'a>(&'a self, chain: &'a [CertificateDer<'static>], is_server: bool) -> CheckFuture<'a>;
}

impl GatewayTls {
    /// TLS of outbound connections to `cluster`.
    pub fn for_cluster(&self, cluster: &str) -> Option<&Arc<Endpoint>> {
        self.by_cluster.get(cluster).or(self.default.as_ref())
    }
}
