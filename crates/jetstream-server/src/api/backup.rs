//! STREAM.SNAPSHOT and STREAM.RESTORE: validates the request, and spawns a task for the transfer.

use std::sync::Arc;

use natterjack_jsapi::request::{self, Snapshot};
use natterjack_jsapi::subjects::is_reserved_destination;
use natterjack_jsapi::{ApiError, errors, response};
use natterjack_net::spawn::run_blocking;
use natterjack_subject::routable::Routable;

use super::{ApiTask, Request, audit};
use crate::backup::admission::{Restore, check_config};
use crate::backup::restore::{self, ArchiveReceiver};
use crate::backup::{self, SnapshotOptions};
use crate::directory::Action;
use crate::stream::requests::ArchiveRequest;

/// Clamps a requested size in bytes; 0 selects the default.
fn clamp_size(requested: i64, default: usize, min: usize, max: usize) -> usize {
    if requested == 0 {
        return default;
    }
    usize::try_from(requested).unwrap_or(min).clamp(min, max)
}

impl ApiTask {
    pub(super) async fn snapshot(&mut self, request: &Request, name: &str) {
        if let Err(error) = self.try_snapshot(request, name).await {
            self.respond_error(request, "stream_snapshot_response", &error);
        }
    }

    async fn try_snapshot(&mut self, request: &Request, name: &str) -> Result<(), ApiError> {
        let stream = self.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
        let mut params: Snapshot = request.parse("JSApiStreamSnapshotRequest", self.account.is_strict())?;
        request
            .rights
            .check(|caller| caller.confine(&mut params.deliver_subject))?;
        let deliver = params.deliver_subject.as_bytes();
        if Routable::literal(deliver).is_err() || is_reserved_destination(deliver) {
            return Err(errors::SNAPSHOT_DELIVER_SUBJECT_INVALID);
        }
        let with_consumers = !params.no_consumers;
        let head = stream.ask(|reply| ArchiveRequest::StartSnapshot {
            with_consumers,
            reply,
        });
        let (packing, state) = head
            .await
            .ok_or_else(|| stream.offline_error().unwrap_or(errors::STREAM_NOT_FOUND))?;
        let chunk = clamp_size(params.chunk_size, 128 * 1024, 1024, 1024 * 1024);
        let options = SnapshotOptions {
            deliver_subject: params.deliver_subject,
            chunk_bytes: chunk,
            // The window must hold at least one chunk.
            window_bytes: clamp_size(params.window_size, 8 * 1024 * 1024, chunk, 32 * 1024 * 1024),
        };
        let mut out = Vec::new();
        response::snapshot(&mut out, &*stream.config(), &state);
        self.respond(request, &out);
        let account = Arc::clone(&self.account);
        let advisories = audit::BackupAdvisories::new(&self.account, name, request);
        advisories.snapshot_created(&mut self.outbox, &state);
        tokio::spawn(async move {
            backup::send_snapshot(&stream, &account, &options, packing).await;
            let mut outbox = account.outbox();
            advisories.snapshot_complete(&mut outbox);
            outbox.dispatcher.flush();
        });
        Ok(())
    }

    pub(super) fn restore(&mut self, request: &Request, name: &str) {
        match run_blocking(request.is_large(), || self.try_restore(request, name)) {
            Ok(restore) => {
                let receiver = restore::subscribe(&self.account, name);
                let advisories = audit::BackupAdvisories::new(&self.account, name, request);
                advisories.restore_created(&mut self.outbox);
                let mut out = Vec::new();
                response::restore(&mut out, &receiver.subject);
                self.respond(request, &out);
                tokio::spawn(receive_and_restore(Arc::new(restore), receiver, advisories));
            }
            Err(error) => self.respond_error(request, "stream_restore_response", &error),
        }
    }

    fn try_restore(&self, request: &Request, name: &str) -> Result<Restore, ApiError> {
        let mut params: request::Restore =
            request.parse("JSApiStreamRestoreRequest", self.account.is_strict())?;
        if params.config.name.is_empty() {
            name.clone_into(&mut params.config.name);
        }
        if params.config.name != name {
            return Err(errors::STREAM_MISMATCH);
        }
        let config = check_config(&self.account, &params.config)?;
        Restore::begin(&self.account, config, request.rights.clone())
    }
}

/// Receives the chunks, restores the stream, and sends the result to the last chunk's reply subject. Sends nothing if
/// the chunks stop arriving.
async fn receive_and_restore(
    restore: Arc<Restore>,
    receiver: ArchiveReceiver,
    advisories: audit::BackupAdvisories,
) {
    let (account, name) = (&Arc::clone(&restore.account), restore.config.name.clone());
    let Some(received) = receiver.receive(&restore).await else {
        return receiver.close(account);
    };
    let result = match received.path {
        Ok(path) => restore::unpack(&restore, path).await,
        Err(error) => Err(error),
    };
    // The client may try again as soon as it has the response.
    receiver.close(account);
    drop(restore);
    if let Err(error) = &result {
        tracing::warn!(
            "Restore of stream '{} > {name}' failed: {error}",
            account.account.name
        );
    }
    let mut outbox = account.outbox();
    if result.is_ok() {
        audit::stream_action(&mut outbox, account, &name, Action::Create);
    }
    let out = result.unwrap_or_else(|error| {
        let mut out = Vec::new();
        response::error(&mut out, "stream_create_response", &error);
        out
    });
    advisories.restore_complete(&mut outbox, received.bytes);
    if !received.reply.is_empty() {
        outbox.send_response(&received.reply, &out);
    }
    outbox.dispatcher.flush();
}
