//! Consumer info as seen by one replica of a stream, leader or follower.

use natterjack_jsapi::consumer::ConsumerInfo;

use super::{StreamGroup, follower};
use crate::clock::Now;

/// A replica's view of a consumer.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerView {
    /// The live state if this server serves the consumer, else the committed state.
    pub info: ConsumerInfo,
    /// The server that serves the consumer, if it is not the stream's leader by default.
    pub server: Option<u64>,
}

impl StreamGroup {
    /// Returns a view of each consumer that the API lists.
    #[must_use]
    pub fn consumer_views(&mut self, now: Now) -> Vec<ConsumerView> {
        let ids: Vec<u32> = match &self.replica {
            Some(replica) if !replica.leads => replica.consumers.ids().collect(),
            _ => self.consumers.ids().collect(),
        };
        let view = ids.into_iter().filter_map(|id| self.consumer_view(id, now));
        view.filter(|view| !view.info.config.direct).collect()
    }

    fn consumer_view(&mut self, id: u32, now: Now) -> Option<ConsumerView> {
        // For a consumer served by another server, the leader uses the committed state too.
        let is_local = self.consumers.served_by(id).is_none();
        let info = self.consumers.info(id, now).filter(|_| is_local);
        let Some(replica) = &self.replica else {
            return info.map(|info| ConsumerView { info, server: None });
        };
        let group_leader = self.consumer_group(id).map(|group| group.leader);
        let server = group_leader.or_else(|| replica.consumers.owner(id).map(|owner| owner.server));
        let mut info = info.or_else(|| {
            let created = replica.consumers.created(id)?;
            let mut temporary = follower::empty_consumers(self.names.clone(), replica.served.me);
            temporary.apply_create(&created, self.stream.store.as_mut(), now);
            temporary.info(id, now)
        })?;
        replica.consumers.add_activity(id, &mut info);
        Some(ConsumerView {
            info,
            server: server.filter(|server| *server != 0),
        })
    }
}
