//! Republishes stored messages under another subject, with headers that name their origin.

use natterjack_jsapi::GoTime;
use natterjack_jsapi::headers;
use natterjack_jsapi::subjects::is_reserved_destination;
use natterjack_store::{RecordView, Seq};
use natterjack_subject::routable::Routable;

use super::Stream;
use super::header_block::{open_headers, push_header};
use crate::effect::Effects;

impl Stream {
    /// Republishes `record` if the stream is configured so. `previous` is the previous sequence on its subject.
    pub(crate) fn republish(&self, record: RecordView<'_>, previous: Seq, fx: &mut dyn Effects) {
        let Some(transform) = &self.republish else { return };
        let random = fx.random();
        let Some(subject) = transform.apply(record.subject(), &mut || random) else {
            return;
        };
        let subject = match Routable::literal(&subject) {
            Ok(subject) if !is_reserved_destination(subject.as_bytes()) => subject,
            _ => return,
        };
        let headers_only = self.config.republish.as_ref().is_some_and(|r| r.headers_only);
        let mut block = Vec::with_capacity(record.headers().len().saturating_add(192));
        open_headers(&mut block, record.headers());
        push_header(&mut block, headers::STREAM, self.config.name.as_bytes());
        push_header(&mut block, headers::SUBJECT, record.subject());
        push_header(&mut block, headers::SEQUENCE, record.seq().to_string().as_bytes());
        push_header(
            &mut block,
            headers::TIME_STAMP,
            GoTime(record.ts_ns()).to_string().as_bytes(),
        );
        push_header(
            &mut block,
            headers::LAST_SEQUENCE,
            previous.to_string().as_bytes(),
        );
        if headers_only {
            push_header(
                &mut block,
                headers::MSG_SIZE,
                record.payload().len().to_string().as_bytes(),
            );
        }
        block.extend_from_slice(b"\r\n");
        let payload = if headers_only { &[][..] } else { record.payload() };
        fx.publish(subject.as_bytes(), None, &block, payload);
    }
}
