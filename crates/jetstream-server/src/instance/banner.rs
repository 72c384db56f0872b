//! The log lines that describe JetStream at its start.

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
}
