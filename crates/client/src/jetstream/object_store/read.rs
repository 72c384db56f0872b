//! Reads objects. A background task prefetches a few chunks, and verifies the size and digest at the end.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use natterjack_jsapi::consumer::ConsumerConfig;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

use super::error::GetObjectError;
use super::info::digest_matches;
use super::{ObjectInfo, ObjectStore};
use crate::jetstream::ConsumeOptions;
use crate::jetstream::ordered::Ordered;

/// Capacity of the channel from the background task to the reader, in chunks.
const READ_AHEAD_CHUNKS: usize = 4;
/// Maximum chunks requested from the server at a time.
const CHUNKS_IN_FLIGHT: usize = 16;

/// An object being read, chunk by chunk or as [`AsyncRead`]. The end is reported only after the size and digest have
/// been verified; a mismatch is an error.
#[derive(Debug)]
pub struct Object {
    info: ObjectInfo,
    chunks: mpsc::Receiver<Result<Bytes, GetObjectError>>,
    rest: Bytes,
}

impl ObjectStore {
    /// Opens an object for reading, following a link if it is one.
    ///
    /// # Errors
    /// [`GetObjectError`].
    pub async fn get(&self, name: impl AsRef<str>) -> Result<Object, GetObjectError> {
        let info = self.info(name).await?;
        let Some(link) = info.link() else {
            return self.open(info).await;
        };
        let Some(target) = &link.name else {
            return Err(GetObjectError::BucketLink(link.bucket.clone()));
        };
        let store = if link.bucket == self.bucket {
            self.clone()
        } else {
            self.js.get_object_store(&link.bucket).await?
        };
        let info = store.info(target).await?;
        if info.link().is_some() {
            return Err(GetObjectError::LinkToLink);
        }
        store.open(info).await
    }

    /// Opens the version of an object of this store that `info` describes. Follows no link.
    ///
    /// # Errors
    /// [`GetObjectError`].
    pub async fn open(&self, info: ObjectInfo) -> Result<Object, GetObjectError> {
        let (sender, chunks) = mpsc::channel(READ_AHEAD_CHUNKS);
        if info.size > 0 {
            let config = ConsumerConfig {
                filter_subject: self.chunk_subject(&info.nuid),
                ..ConsumerConfig::default()
            };
            let options = ConsumeOptions {
                max_messages: CHUNKS_IN_FLIGHT,
                ..ConsumeOptions::default()
            };
            let ordered = self.js.ordered(&self.stream, &config, options).await?;
            drop(tokio::spawn(forward_chunks(ordered, info.clone(), sender)));
        } else if !info.digest.is_empty() && !digest_matches(&info.digest, &Sha256::digest(b"")) {
            return Err(GetObjectError::Digest);
        }
        Ok(Object {
            info,
            chunks,
            rest: Bytes::new(),
        })
    }
}

/// Forwards all chunks to `to`, followed by an error if the read or the digest check fails.
async fn forward_chunks(
    mut ordered: Ordered,
    info: ObjectInfo,
    to: mpsc::Sender<Result<Bytes, GetObjectError>>,
) {
    let (mut left, mut hash) = (info.size, Sha256::new());
    while left > 0 {
        let next = tokio::select! {
            next = ordered.next_stored() => next,
            () = to.closed() => break,
        };
        let chunk = match next {
            Some(Ok(delivery)) => Ok(delivery.payload().clone()),
            Some(Err(error)) => Err(error.into()),
            None => Err(GetObjectError::Incomplete { missing: left }),
        };
        if let Ok(chunk) = &chunk {
            hash.update(chunk);
            left = left.saturating_sub(chunk.len() as u64);
        }
        let is_last = left == 0 || chunk.is_err();
        let digest_mismatch =
            left == 0 && !digest_matches(&info.digest, &std::mem::take(&mut hash).finalize());
        if to.send(chunk).await.is_err() || is_last {
            if digest_mismatch {
                drop(to.send(Err(GetObjectError::Digest)).await);
            }
            break;
        }
    }
    // If this fails, the server deletes the consumer after its inactive threshold.
    drop(ordered.close().await);
}

impl Object {
    /// The object's metadata.
    #[must_use]
    pub const fn info(&self) -> &ObjectInfo {
        &self.info
    }

    /// Returns the next chunk, or `None` at the end.
    pub async fn next(&mut self) -> Option<Result<Bytes, GetObjectError>> {
        if !self.rest.is_empty() {
            return Some(Ok(std::mem::take(&mut self.rest)));
        }
        self.chunks.recv().await
    }

    /// Reads the whole object into memory.
    ///
    /// # Errors
    /// [`GetObjectError`].
    pub async fn bytes(mut self) -> Result<Vec<u8>, GetObjectError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.next().await {
            bytes.extend_from_slice(&chunk?);
        }
        Ok(bytes)
    }
}

impl AsyncRead for Object {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            match ready!(self.chunks.poll_recv(cx)) {
                Some(Ok(chunk)) => self.rest = chunk,
                Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
                None => return Poll::Ready(Ok(())),
            }
        }
        let count = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest[..count]);
        self.rest.advance(count);
        Poll::Ready(Ok(()))
    }
}
