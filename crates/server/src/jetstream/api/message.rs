//! STREAM.MSG.GET and STREAM.MSG.DELETE.

use natterjack_jetstream::{Command, Outcome, direct};
use natterjack_jsapi::request::{MsgDelete, MsgGet};
use natterjack_jsapi::response::{self, StoredMessage};
use natterjack_jsapi::{ApiError, GoTime, errors};

use super::{Asked, Request};
use crate::jetstream::stream_task::StreamTask;

/// Parses a STREAM.MSG.GET request, and runs the checks that need no stream.
pub(super) fn wanted_message(request: &Request, strict: bool) -> Result<MsgGet, ApiError> {
    let mut wanted: MsgGet = request.parse("JSApiMsgGetRequest", strict)?;
    let several = wanted.batch > 0 || wanted.max_bytes > 0;
    // Only direct gets support several subjects.
    wanted.multi_last.clear();
    if several || direct::check(&wanted).is_err() {
        return Err(errors::BAD_REQUEST);
    }
    Ok(wanted)
}

impl Asked {
    /// Responds with a stored message. As in nats-server, a successful get is neither counted nor audited.
    pub(super) fn get_message(&self, task: &mut StreamTask) {
        match self.find_message(task) {
            Ok(found) => task.wire.answer(&self.request.reply, &found),
            refused @ Err(_) => self.finish(task, refused),
        }
    }

    fn find_message(&self, task: &mut StreamTask) -> Result<Vec<u8>, ApiError> {
        let wanted = wanted_message(&self.request, self.account.strict())?;
        let found = match direct::find(task.group.store(), &wanted) {
            Some(found) => found,
            None if direct::is_damaged(task.group.store(), &wanted) => {
                return Err(errors::stream_general("message is damaged"));
            }
            None => return Err(errors::NO_MESSAGE_FOUND),
        };
        let message = StoredMessage {
            subject: found.subject(),
            seq: found.seq().0,
            headers: if wanted.no_hdr { &[] } else { found.headers() },
            data: found.payload(),
            time: GoTime(found.ts_ns()),
        };
        let mut out = Vec::new();
        response::message(&mut out, &message);
        Ok(out)
    }

    pub(super) fn delete_message(self, task: &mut StreamTask) {
        let wanted: MsgDelete = match self.parse("JSApiMsgDeleteRequest") {
            Ok(wanted) => wanted,
            Err(error) => return self.finish(task, Err(error)),
        };
        if let Err(error) = task.group.check_delete(wanted.seq) {
            let config = task.group.stream().config();
            if config.sealed || config.deny_delete || config.num_replicas > 1 {
                return self.finish(task, Err(error));
            }
            // As in nats-server, a missing message counts as an API error only for a replicated stream.
            let refused = self.refusal(&error);
            return self.tell(task, &[], &refused);
        }
        let command = Command::Delete {
            seq: wanted.seq,
            erase: !wanted.no_erase,
        };
        task.propose(command, move |task, outcome| {
            let done = match outcome {
                Outcome::Failed(why) => Err(errors::stream_msg_delete_failed(why)),
                _ => Ok(self.success()),
            };
            self.finish(task, done);
        });
    }
}
