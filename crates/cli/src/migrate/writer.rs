//! Sends messages and removals to an incoming stream, in requests that fit its server's `max_payload`.

use natterjack_jsapi::extensions::incoming::{
    ConsumerPosition, DIGEST_BYTES_MAX, Digest, ENTRIES_MAX, FILL, Fill, FillMessage, Filled, Span,
};
use natterjack_jsapi::json;
use natterjack_jsapi::stream::StreamState;

use super::side::Side;

/// Size of a request or of a list's entry without their texts, at most, bytes.
const OVERHEAD_BYTES: usize = 256;

/// The size of `text` in JSON, at most.
fn text_size(text: &str) -> usize {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-$/=".contains(byte);
    text.bytes().map(|byte| if is_plain(&byte) { 1 } else { 6 }).sum()
}

/// The size of `message` in a request, at most.
fn encoded_size(message: &FillMessage) -> usize {
    (message.headers.0.len() + message.data.0.len()) / 3 * 4 + text_size(&message.subject) + OVERHEAD_BYTES
}

/// Splits `entries` into runs of at most `room` bytes. A larger entry is a run of its own.
fn runs<T>(entries: Vec<T>, room: usize, size: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut runs, mut used): (Vec<Vec<T>>, _) = (Vec::new(), 0);
    for entry in entries {
        used += size(&entry);
        match runs.last_mut() {
            Some(run) if used <= room && run.len() < ENTRIES_MAX => run.push(entry),
            _ => {
                used = size(&entry);
                runs.push(vec![entry]);
            }
        }
    }
    runs
}

#[derive(Debug)]
pub(super) struct Writer<'a> {
    pub(super) new: &'a Side,
    call: String,
    /// The copy's state after the last request.
    pub(super) state: StreamState,
}

impl<'a> Writer<'a> {
    pub(super) fn new(new: &'a Side, stream: &str, state: StreamState) -> Self {
        Self {
            new,
            call: format!("{FILL}.{stream}"),
            state,
        }
    }

    /// Bytes for the entries of one request.
    fn room(&self) -> usize {
        let limit = self.new.client.max_payload().min(DIGEST_BYTES_MAX);
        limit.saturating_sub(OVERHEAD_BYTES).max(OVERHEAD_BYTES)
    }

    async fn send(&mut self, change: impl FnOnce(&mut Fill)) -> anyhow::Result<Filled> {
        let mut fill = Fill::default();
        fill.after = self.state.last_seq;
        change(&mut fill);
        let filled: Filled = self.new.call(&self.call, &json::to_vec(&fill)).await?;
        self.state = filled.state.clone();
        Ok(filled)
    }

    /// Appends `messages`. Returns whether the copy then has them as they were sent.
    pub(super) async fn append(&mut self, messages: Vec<FillMessage>) -> anyhow::Result<bool> {
        for mut run in runs(messages, self.room(), encoded_size) {
            let (expected, span) = (Digest::of(&run), span_of(&run));
            let mut offset = 0;
            if let [message] = &mut run[..]
                && encoded_size(message) > self.room()
            {
                for part in std::mem::take(&mut message.data.0).chunks(self.room() / 4 * 3) {
                    self.send(|fill| (fill.offset, fill.part.0) = (offset, part.to_vec()))
                        .await?;
                    offset += part.len() as u64;
                }
            }
            let filled = self.send(|fill| (fill.offset, fill.messages, fill.digest) = (offset, run, span));
            if filled.await?.digest != expected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the copy has exactly `messages` between the first and the last of them.
    pub(super) async fn has(&mut self, messages: Vec<FillMessage>) -> anyhow::Result<bool> {
        for run in runs(messages, DIGEST_BYTES_MAX, encoded_size) {
            if self.send(|fill| fill.digest = span_of(&run)).await?.digest != Digest::of(&run) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives the copy the first sequence of `original` and its last one.
    pub(super) async fn set_range(&mut self, original: &StreamState) -> anyhow::Result<()> {
        let first_seq = original.first_seq.min(original.last_seq.saturating_add(1));
        if original.last_seq > self.state.last_seq || first_seq > self.state.first_seq {
            self.send(|fill| {
                (fill.last_seq, fill.last_time) = (original.last_seq, original.last_ts);
                fill.first_seq = first_seq;
            })
            .await?;
        }
        Ok(())
    }

    /// Removes the messages before `first_seq`. Skips none that are not copied yet.
    pub(super) async fn remove_before(&mut self, first_seq: u64) -> anyhow::Result<()> {
        self.set_range(&StreamState {
            first_seq,
            ..self.state.clone()
        })
        .await
    }

    pub(super) async fn remove(&mut self, spans: Vec<Span>) -> anyhow::Result<()> {
        for run in runs(spans, self.room(), |span| {
            text_size(&span.subject) + OVERHEAD_BYTES
        }) {
            while self.send(|fill| fill.remove.clone_from(&run)).await?.more {}
        }
        Ok(())
    }

    pub(super) async fn move_consumers(&mut self, positions: Vec<ConsumerPosition>) -> anyhow::Result<()> {
        for run in runs(positions, self.room(), |at| {
            text_size(&at.consumer) + OVERHEAD_BYTES
        }) {
            self.send(|fill| fill.positions = run).await?;
        }
        Ok(())
    }
}

fn span_of(run: &[FillMessage]) -> Option<Span> {
    Some(Span::new(run.first()?.seq, run.last()?.seq))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_fit_unless_one_entry_does_not() {
        assert_eq!(
            runs(vec![4, 6, 1, 20, 1], 10, |n| *n),
            [&[4, 6][..], &[1], &[20], &[1]]
        );
        assert_eq!(runs(vec![0; ENTRIES_MAX + 1], 10, |n| *n).len(), 2);
    }

    #[test]
    fn the_size_of_a_message_is_never_underestimated() {
        let mut message = FillMessage::default();
        (message.seq, message.subject) = (u64::MAX, "<\"\u{2028}>".repeat(100));
        (message.headers.0, message.data.0) = (vec![0; 1000], vec![0; 1000]);
        assert!(json::to_vec(&message).len() < encoded_size(&message));
    }
}
