//! Merges the consumers of a session that nats-server or an earlier release has stored, with one consumer for each filter.

use natterjack_jsapi::consumer::ConsumerConfig;

use super::Session;
use super::consumers::ABANDONED;
use crate::host::{Client, Failure, FailureKind, Request, Stream};
use crate::record::Role;
use crate::subscriptions::named_parts;

impl Session {
    /// Replaces the consumers for single filters with one for the session. If that fails, they stay in use.
    pub(super) async fn convert_consumers(&mut self, client: &mut impl Client) {
        if self.has_filter_consumers()
            && !self.has_consumer(&Role::Session)
            && !self.record.subscriptions.cover().is_empty()
            && let Err(failure) = self.convert(client).await
        {
            client.warn(format_args!(
                "Unable to merge the consumers of the session: {failure}"
            ));
        }
    }

    async fn convert(&mut self, client: &mut impl Client) -> Result<(), Failure> {
        let stream = Stream::Messages;
        let end = client
            .call(&Request::LastSequence(stream))
            .await?
            .sequence()
            .saturating_add(1);
        let mut starts = Vec::new();
        for consumer in &self.record.consumers {
            let Role::Filter(part) = &consumer.role else {
                continue;
            };
            let info = match client
                .call(&Request::ConsumerInfo {
                    stream,
                    name: &consumer.name,
                })
                .await
            {
                Err(failure) if failure.kind == FailureKind::NotFound => None,
                reply => reply?.into_consumers().pop(),
            };
            let Some(info) = info else { continue };
            if info.num_ack_pending > 0 {
                // A consumer that starts at the oldest unacknowledged message would repeat the acknowledged ones after it.
                // The next connection tries again.
                return Ok(());
            }
            let next = info.delivered.stream_seq.saturating_add(1);
            starts.push((
                part.clone(),
                if info.num_pending == 0 {
                    next.max(end)
                } else {
                    next
                },
            ));
        }
        let mut merged = self.new_consumer(client, Role::Session);
        merged.start = starts.iter().map(|(_, start)| *start).fold(end, u64::min);
        // No stored record names the consumer yet, so it must expire by itself after a crash.
        let config = &ConsumerConfig {
            inactive_threshold: ABANDONED,
            ..self.config(client, &merged)
        };
        client
            .call(&Request::PutConsumer {
                stream,
                config,
                must_exist: false,
            })
            .await?;
        for (key, own) in &mut self.record.subscriptions.0 {
            for ((_, part), start) in named_parts(key).zip(&mut own.starts) {
                let found = starts.iter().find(|(name, _)| *name == part);
                *start = found.map_or(merged.start, |(_, start)| *start);
            }
        }
        while let Some(at) = self
            .record
            .consumers
            .iter()
            .position(|consumer| consumer.stream() == stream)
        {
            self.retire(client, at);
        }
        self.consumers.add(&merged.name, true);
        self.record.consumers.push(merged);
        Ok(())
    }
}
