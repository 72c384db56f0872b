//! Serves gets of the object store from memory. Only the latest object is kept, since the load reads each right after its put.

use anyhow::{Context as _, Result};
use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::connection::Connection;

#[derive(Default)]
pub(crate) struct LatestObject {
    chunk_subject: String,
    /// All chunks. Each but the last has `chunk_bytes`.
    data: Vec<u8>,
    chunk_bytes: usize,
    meta_subject: String,
    meta: Vec<u8>,
}

impl LatestObject {
    /// Keeps a message that was published to a bucket.
    pub(crate) fn store(&mut self, subject: &str, payload: &[u8]) {
        if subject.split('.').nth(2) == Some("M") {
            // The JSON follows the rollup header.
            let body_at = memchr::memchr(b'{', payload).unwrap_or(0);
            (self.meta_subject, self.meta) = (subject.to_owned(), payload[body_at..].to_vec());
            return;
        }
        if subject != self.chunk_subject {
            (self.chunk_subject, self.chunk_bytes) = (subject.to_owned(), payload.len());
            self.data.clear();
        }
        self.data.extend_from_slice(payload);
    }

    /// Answers a `STREAM.MSG.GET` request for an object's metadata.
    pub(crate) fn get_meta(&self, request: &[u8]) -> Result<String> {
        let response = if serde_json::from_slice::<Value>(request)?["last_by_subj"] == self.meta_subject {
            json!({"message": {"data": BASE64.encode(&self.meta)}})
        } else {
            json!({"error": {"code": 404, "err_code": 10037}})
        };
        Ok(response.to_string())
    }

    /// Sends all chunks to the push consumer that `request` creates, without flow control.
    pub(crate) fn deliver(&self, request: &[u8], client: &mut Connection) -> Result<()> {
        let request: Value = serde_json::from_slice(request)?;
        let inbox = request["config"]["deliver_subject"].as_str();
        let inbox = inbox.context("an object's consumer has no deliver subject")?;
        let chunks = self.data.chunks(self.chunk_bytes.max(1));
        let count = chunks.len();
        for (seq, chunk) in (1..).zip(chunks) {
            let pending = count - seq;
            client.send(inbox, &format!("$JS.ACK.S.c.1.{seq}.{seq}.1.{pending}"), chunk)?;
            client.flush();
        }
        Ok(())
    }
}
