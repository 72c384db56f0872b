//! TLS as a `tokio-rustls` stream, for connections between servers that carry HTTP.

use std::io;
use std::sync::Arc;

use natterjack_tls::server_name;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{Endpoint, PeerCertificates};

fn timeout_error(_: tokio::time::error::Elapsed) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timeout")
}

impl Endpoint {
    /// Performs the handshake for an inbound connection.
    ///
    /// # Errors
    /// The handshake fails or times out, or the certificate is not pinned or is revoked.
    pub async fn accept_stream(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.material().server));
        let result = timeout(self.timeout(), acceptor.accept(stream)).await;
        self.verify_peer(result.map_err(timeout_error)??.into()).await
    }

    /// Performs the handshake for an outbound connection to `host`.
    ///
    /// # Errors
    /// As [`Self::accept_stream`].
    pub async fn connect_stream(&self, stream: TcpStream, host: &str) -> io::Result<TlsStream<TcpStream>> {
        let name = server_name(host).ok_or_else(|| io::Error::other("invalid server name"))?;
        let config = self.material().client.clone();
        let config = config
            .ok_or_else(|| io::Error::other("this tls block cannot be used for outbound connections"))?;
        let connector = TlsConnector::from(config);
        let result = timeout(self.timeout(), connector.connect(name, stream)).await;
        self.verify_peer(result.map_err(timeout_error)??.into()).await
    }

    async fn verify_peer(&self, stream: TlsStream<TcpStream>) -> io::Result<TlsStream<TcpStream>> {
        let (_, session) = stream.get_ref();
        let peer = session.peer_certificates().and_then(PeerCertificates::new);
        if !self.passes_pins(peer.as_ref()) {
            return Err(io::Error::other("certificate not pinned"));
        }
        let is_server = matches!(stream, TlsStream::Client(_));
        let checked = self.check_ocsp(session.peer_certificates(), is_server).await;
        checked.map_err(io::Error::other)?;
        Ok(stream)
    }
}
