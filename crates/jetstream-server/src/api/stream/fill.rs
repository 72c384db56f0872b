//! STREAM.FILL, which changes an [incoming stream](natterjack_jsapi::extensions::incoming).

use natterjack_broker::login::limits::max_payload;
use natterjack_jetstream::{FillWait, Outcome};
use natterjack_jsapi::extensions::incoming::{Fill, Filled, Span};
use natterjack_jsapi::{errors, response};
use natterjack_net::spawn::run_blocking;

use crate::api::StreamApiRequest;
use crate::stream::task::{StreamContext, StreamTask};
use crate::time;

impl StreamApiRequest {
    pub(in crate::api) fn fill(self, task: &mut StreamTask) {
        if task.cx.is_follower {
            return;
        }
        let parsed = self.request.parse::<Fill>("Fill", true);

        let queued = parsed.and_then(|mut fill| {
            let of_server = self
                .account
                .jetstream
                .host
                .broker
                .config
                .load()
                .options
                .limits
                .max_payload_bytes;
            let limit = max_payload(of_server, &self.account.account, None);
            let digest = fill.digest.take();
            if fill.is_state && self.account.jetstream.host.restores_partly(&task.cx.stream) {
                return Ok((None, FillWait::Nothing));
            }
            Ok((digest, task.cx.group.fill(fill, limit, time::now())?))
        });
        let (digest, wait) = match queued {
            Ok(queued) => queued,
            Err(error) => return self.refuse(&mut task.cx, error),
        };
        let has_more = matches!(wait, FillWait::Command { has_more: true, .. });
        let respond = move |task: &mut StreamTask, outcome| match outcome {
            Outcome::Failed(why) => self.refuse(&mut task.cx, errors::stream_store_failed(why)),
            _ => self.respond_filled(&mut task.cx, digest.as_ref(), has_more),
        };
        match wait {
            FillWait::Nothing => respond(task, Outcome::Done),
            FillWait::Consumers => {
                let ticket = task.proposals.ticket(respond);
                task.cx.group.notify_when_durable(ticket);
            }
            FillWait::Command { command, .. } => task.proposals.propose(&mut task.cx, command, respond),
        }
    }

    /// Like a successful get, this is neither counted nor audited.
    fn respond_filled(&self, cx: &mut StreamContext, digest: Option<&Span>, has_more: bool) {
        let mut filled = Filled::default();
        filled.state = cx.group.state();
        filled.more = has_more;
        if let Some(span) = digest {
            match run_blocking(span.first != span.last, || cx.group.digest_of(span)) {
                Ok(digest) => filled.digest = digest,
                Err(error) => return self.refuse(cx, error),
            }
        }
        let mut out = Vec::new();
        response::record(&mut out, self.kind, &filled);
        cx.outbox.send_response(&self.request.reply, &out);
    }
}
