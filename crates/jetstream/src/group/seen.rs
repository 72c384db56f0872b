//! Consumer info as seen by one replica of a stream, leader or follower.

use natterjack_jsapi::consumer::ConsumerInfo;

use super::{StreamGroup, served};
use crate::clock::Now;

/// A replica's view of a consumer.
#[derive(Debug, Clone, PartialEq)]
pub struct SeenConsumer {
    /// The live state if this server serves the consumer, else the committed state.
    pub info: ConsumerInfo,
    /// The server that serves the consumer, if it is not the stream's leader by default.
    pub server: Option<u64>,
}

impl StreamGroup {
    /// Returns a view of each consumer that the API lists.
    #[must_use]
    pub fn seen_consumers(&mut self, now: Now) -> Vec<SeenConsumer> {
        let ids: Vec<u32> = match &self.replica {
            Some(replica) if !replica.leads => replica.consumers.ids().collect(),
            _ => self.consumers.ids().collect(),
        };
        let seen = ids.into_iter().filter_map(|id| self.seen_consumer(id, now));
        seen.filter(|seen| !seen.info.config.direct).collect()
    }

    fn seen_consumer(&mut self, id: u32, now: Now) -> Option<SeenConsumer> {
        // For a consumer served by another server, the leader uses the committed state too.
        let is_here = self.consumers.served_by(id).is_none();
        let info = self.consumers.info(id, now).filter(|_| is_here);
        let Some(replica) = &self.replica else {
            return info.map(|info| SeenConsumer { info, server: None });
        };
        let of_group = self.consumer_group(id).map(|group| group.leader);
        let server = of_group.or_else(|| replica.consumers.lead(id).map(|lead| lead.server));
        let mut info = info.or_else(|| {
            let created = replica.consumers.created(id)?;
            let mut alone = served::none(self.names.clone(), replica.served.me);
            alone.apply_create(&created, self.stream.store.as_mut(), now);
            alone.info(id, now)
        })?;
        replica.consumers.add_activity(id, &mut info);
        Some(SeenConsumer {
            info,
            server: server.filter(|server| *server != 0),
        })
    }
}
