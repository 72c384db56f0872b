//! Follows a subject. The connection is always drained, so that it never holds up a publisher, and only the newest
//! messages wait for the browser's next poll.

use std::collections::VecDeque;

use data_encoding::BASE64;
use natterjack_jsapi::GoTime;
use serde_json::{Value, json};

use super::connection::Delivery;
use super::read::PREVIEW_BYTES;
use super::{Connection, Socket};
use crate::Failure;

/// Most messages that wait for a poll. Each holds at most [`PREVIEW_BYTES`] of headers and of payload.
const WAITING_MAX: usize = 100;

/// What has happened on a subscription since the last poll.
#[derive(Debug, Default)]
pub struct Backlog {
    waiting: VecDeque<(GoTime, Delivery)>,
    /// All messages so far. The browser sees from their numbers how many were skipped.
    received: u64,
    /// Why the subscription has ended.
    pub ended: Option<Failure>,
}

impl Backlog {
    pub fn push(&mut self, now: GoTime, message: Delivery) {
        if self.waiting.len() == WAITING_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back((now, message));
        self.received += 1;
    }

    /// Returns a copy that has the waiting messages, and keeps none.
    #[must_use]
    pub fn take(&mut self) -> Self {
        Self {
            waiting: std::mem::take(&mut self.waiting),
            received: self.received,
            ended: self.ended.clone(),
        }
    }

    /// The answer to a poll.
    pub fn into_json(self) -> Value {
        let first = self.received + 1 - self.waiting.len() as u64;
        let describe = |(seq, (time, message)): (u64, (GoTime, Delivery))| {
            json!({
                "seq": seq, "subject": message.subject, "reply": message.reply, "time": time.to_string(),
                "size": message.size, "hdrs": BASE64.encode(&message.headers), "data": BASE64.encode(&message.payload),
            })
        };
        let messages: Vec<Value> = (first..).zip(self.waiting).map(describe).collect();
        json!({"messages": messages, "ended": self.ended.map(|failure| failure.text)})
    }
}

/// Passes each message of the connection's subscription to `each`, and returns why that has ended.
pub async fn drain(connection: &mut Connection<impl Socket>, mut each: impl FnMut(Delivery)) -> Failure {
    loop {
        match connection.receive(PREVIEW_BYTES).await {
            Ok(message) => each(message),
            Err(failure) => return failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_poll_gets_the_newest_messages_with_their_numbers() {
        let mut backlog = Backlog::default();
        let mut poll_after = |count: usize| {
            (0..count).for_each(|_| backlog.push(GoTime(1), Delivery::default()));
            let messages = backlog.take().into_json()["messages"].as_array().unwrap().clone();
            (
                messages.len(),
                messages.first().and_then(|first| first["seq"].as_u64()),
            )
        };
        assert_eq!(poll_after(2), (2, Some(1)));
        assert_eq!(poll_after(0), (0, None));
        assert_eq!(poll_after(WAITING_MAX + 5), (WAITING_MAX, Some(8)));
    }
}
