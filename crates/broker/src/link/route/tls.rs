//! TLS of routes. The handshake precedes any protocol line, and both servers present certificates.

use std::sync::Arc;

use natterjack_net::clock;

use super::task::{Origin, Task};
use crate::conn::CloseReason;
use crate::login::revalidate::RevalidationTask;

impl Task {
    /// Runs the TLS handshake, if configured; returns `false` if it ended the connection.
    pub(super) async fn tls_handshake(&mut self) -> bool {
        let conn = Arc::clone(&self.link.conn);
        let (Some(endpoint), Some(stream)) = (self.cluster.tls.load_full(), conn.io.socket()) else {
            return true;
        };
        let label = conn.label();
        let result = match &self.origin {
            Origin::Dialled { url, .. } => {
                tracing::debug!("{label} - Starting TLS route client handshake");
                let name = self.cluster.tls_name(&url.host, url.port);
                let result = endpoint.connect(&stream, &name).await;
                if result.as_ref().is_err_and(|failure| failure.is_name_mismatch()) {
                    self.cluster.tls_names.reject(url);
                }
                result
            }
            Origin::Accepted { .. } => {
                tracing::debug!("{label} - Starting TLS route server handshake");
                endpoint.accept(&stream, &[]).await
            }
        };
        match result {
            Ok(session) => {
                conn.io.enable_tls(session, false);
                if matches!(self.origin, Origin::Dialled { .. }) {
                    let cluster = Arc::clone(&self.cluster);
                    let pinned = move || Some(cluster.tls.load_full()?.options.pinned.clone());
                    self.link.watch = RevalidationTask::dialled(&self.broker, &conn, pinned);
                }
                self.link.deadline = Some(clock::mono() + self.cluster.current().auth_timeout_ns);
                true
            }
            Err(failure) => {
                if let Some(detail) = failure.detail() {
                    tracing::debug!("{label} - {detail}");
                }
                let text = failure.text(stream.local_addr().ok(), conn.address);
                tracing::error!("{label} - TLS route handshake error: {text}");
                conn.close(CloseReason::TlsHandshakeFailure);
                false
            }
        }
    }
}
