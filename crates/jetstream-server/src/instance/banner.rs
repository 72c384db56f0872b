//! The log lines that describe JetStream at its start.

use std::path::Path;

use natterjack_config::options::Cipher;
use natterjack_config::size;
use natterjack_jsapi::versioning::API_LEVEL;

use crate::JetStream;

/// Logs JetStream's limits and store directory.
pub(crate) fn log_jetstream(jetstream: &JetStream) {
    let options = &jetstream.host.options().jetstream;
    tracing::info!("---------------- JETSTREAM ----------------");
    if options.strict {
        tracing::info!("  Strict:          true");
    }
    tracing::info!("  Max Memory:      {}", size(jetstream.memory_max()));
    tracing::info!("  Max Storage:     {}", size(jetstream.store_max()));
    tracing::info!("  Store Directory: \"{}\"", jetstream.folder.display());
    if !options.domain.is_empty() {
        tracing::info!("  Domain:          {}", options.domain);
    }
    if options.key.is_some() {
        let cipher = match options.cipher {
            Cipher::ChaCha => "ChaCha20-Poly1305",
            Cipher::Aes => "AES-GCM",
        };
        tracing::info!("  Encryption:      {cipher}");
    }
    tracing::info!("  API Level:       {API_LEVEL}");
    tracing::info!("-------------------------------------------");
    warn_about_nats_server_data(&jetstream.folder);
}

/// Warns if the store directory holds nats-server data. That data is ignored, which would otherwise look like data
/// loss.
fn warn_about_nats_server_data(folder: &Path) {
    let Ok(entries) = std::fs::read_dir(folder) else {
        return;
    };
    for entry in entries.flatten() {
        if entry.path().join("streams").is_dir() && entry.file_name() != "streams" {
            tracing::warn!(
                "{} holds streams in the format of nats-server, which are ignored: stop both servers and run `natterjack import` to migrate them",
                entry.path().display()
            );
        }
    }
}
