//! Reads a range of a stream with concurrent STREAM.MSG.GET requests.
//!
//! A request returns the next message from a sequence on. The range is cut into *lanes* that are walked at the same time,
//! and whose width follows the density of the messages, so that a bucket with few keys and many revisions is quick too.

use futures_util::future::try_join_all;
use natterjack_jsapi::errors;
use natterjack_jsapi::extensions::incoming::{FillMessage, FoundMessage};
use serde_json::json;

use super::side::{Side, found};

const LANES_MAX: usize = 64;
/// A lane stops at this many messages, or at `LANE_BYTES_MAX`.
const LANE_MESSAGES_MAX: usize = 16;
const LANE_BYTES_MAX: usize = 256 * 1024;
/// Size of the responses in flight for one stream, bytes. Far more would make this client a slow consumer.
const IN_FLIGHT_BYTES: usize = 2 * 1024 * 1024;

/// The first message from `seq` on that matches `subject`. `None` may also stand for a read error.
pub(super) async fn next_message(
    old: &Side,
    stream: &str,
    seq: u64,
    subject: &str,
) -> anyhow::Result<Option<FillMessage>> {
    let body = json!({"seq": seq, "next_by_subj": subject}).to_string();
    let reply = old
        .call::<FoundMessage>(&format!("STREAM.MSG.GET.{stream}"), body.as_bytes())
        .await;
    let message = found(reply, &errors::NO_MESSAGE_FOUND)?.map(|found| found.message);
    anyhow::ensure!(
        message.as_ref().is_none_or(|message| message.seq >= seq),
        "{} has returned a message before {seq}",
        old.label
    );
    Ok(message)
}

pub(super) const fn size_of(message: &FillMessage) -> usize {
    message.subject.len() + message.headers.0.len() + message.data.0.len()
}

/// All messages after the previous batch, up to the sequence `end`.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) messages: Vec<FillMessage>,
    pub(super) end: u64,
}

/// Why a lane has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LaneEnd {
    Complete,
    /// It has reached its limit of messages or bytes.
    Cut,
    /// The old side has returned no message: it has no later one, or cannot read the next.
    NotFound,
}

#[derive(Debug)]
pub(super) struct Reader<'a> {
    old: &'a Side,
    stream: &'a str,
    /// Everything up to this sequence was read.
    pub(super) position: u64,
    last: u64,
    lanes: usize,
    width: u64,
}

impl<'a> Reader<'a> {
    /// Reads the messages after `after`, up to `last`.
    pub(super) const fn new(old: &'a Side, stream: &'a str, after: u64, last: u64) -> Self {
        Self {
            old,
            stream,
            position: after,
            last,
            lanes: 4,
            width: 2,
        }
    }

    /// The next batch, or `None` at the end. That is before `last` if the old side has returned no further message.
    pub(super) async fn next(&mut self) -> anyhow::Result<Option<Batch>> {
        if self.position >= self.last {
            return Ok(None);
        }
        let starts = std::iter::successors(Some(self.position), |after| after.checked_add(self.width));
        let starts = starts.take_while(|after| *after < self.last).take(self.lanes);
        let lanes = try_join_all(starts.map(|after| self.read_lane(after))).await?;
        let count = lanes.len();
        let (mut batch, mut end) = (Batch::default(), LaneEnd::Complete);
        for (lane, lane_end) in lanes {
            batch.messages.extend(lane.messages);
            (batch.end, end) = (lane.end, lane_end);
            if end != LaneEnd::Complete {
                break;
            }
        }
        self.position = batch.end;
        if end == LaneEnd::NotFound {
            self.last = batch.end;
        }
        self.adapt(&batch.messages, count, end == LaneEnd::Cut);
        Ok(Some(batch))
    }

    /// Returns the messages of the lane that starts after `after`.
    async fn read_lane(&self, after: u64) -> anyhow::Result<(Batch, LaneEnd)> {
        let last = after.saturating_add(self.width).min(self.last);
        let (mut lane, mut bytes) = (
            Batch {
                messages: Vec::new(),
                end: after,
            },
            0,
        );
        while lane.end < last && lane.messages.len() < LANE_MESSAGES_MAX && bytes < LANE_BYTES_MAX {
            match next_message(self.old, self.stream, lane.end + 1, ">").await? {
                Some(message) if message.seq <= last => {
                    (lane.end, bytes) = (message.seq, bytes + size_of(&message));
                    lane.messages.push(message);
                }
                // The sequences before a later message need no further request.
                Some(later) => lane.end = self.last.min(later.seq - 1),
                None => return Ok((lane, LaneEnd::NotFound)),
            }
        }
        let end = if lane.end >= last {
            LaneEnd::Complete
        } else {
            LaneEnd::Cut
        };
        Ok((lane, end))
    }

    fn adapt(&mut self, messages: &[FillMessage], lanes: usize, is_cut: bool) {
        let largest = messages.iter().map(size_of).max().unwrap_or(0).max(1);
        self.lanes = (self.lanes * 2)
            .min(IN_FLIGHT_BYTES / largest)
            .clamp(1, LANES_MAX);
        let per_lane = messages.len() / lanes;
        if is_cut {
            self.width = (self.width / 4).max(1);
        } else if per_lane * 4 <= LANE_MESSAGES_MAX && per_lane * largest * 4 <= LANE_BYTES_MAX {
            self.width = self.width.saturating_mul(2);
        }
    }
}
