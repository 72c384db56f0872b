//! TLS of routes. The handshake precedes any protocol line, and both servers present certificates.

use std::sync::Arc;

use natterjack_net::clock;

use super::task::{Origin, Task};
use crate::conn::CloseReason;
use crate::link::tls;
use crate::login::revalidate::RevalidationTask;

impl Task {
    /// Runs the TLS handshake, if configured; returns `false` if it ended the connection.
    pub(super) async fn tls_handshake(&mut self) -> bool {
        let conn = Arc::clone(&self.link.conn);
        let (Some(endpoint), Some(stream)) = (self.cluster.tls.load_full(), conn.io.socket()) else {
            return true;
        };
        let url = match &self.origin {
            Origin::Dialled { url, .. } => Some(url),
            Origin::Accepted { .. } => None,
        };
        let name = url.map(|url| self.cluster.tls_name(&url.host, url.port));
        if let Err(failure) = tls::handshake(&conn, &stream, &endpoint, name.as_deref(), false).await {
            if let Some(url) = url.filter(|_| failure.is_name_mismatch()) {
                self.cluster.tls_names.reject(url);
            }
            conn.close(CloseReason::TlsHandshakeFailure);
            return false;
        }
        if url.is_some() {
            let cluster = Arc::clone(&self.cluster);
            let pinned = move || Some(cluster.tls.load_full()?.options.pinned.clone());
            self.link.watch = RevalidationTask::dialled(&self.broker, &conn, pinned);
        }
        self.link.deadline = Some(clock::mono() + self.cluster.current().auth_timeout_ns);
        true
    }
}
