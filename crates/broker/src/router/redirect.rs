//! Prevents messages that the server sends on a user's behalf, to a subject of that user's choice, from acting as API
//! requests.

use super::dispatcher::Dispatcher;
use super::imports::ImportTarget;
use super::message::Routed;
use super::sub::{Sub, Target};

/// Subjects of the server's own APIs.
const API_PREFIXES: [&[u8]; 2] = [b"$JS.API.", b"$SYS.REQ."];

impl Sub {
    /// Whether this subscription delivers, directly or through an import, to an internal service that does not accept
    /// consumer deliveries.
    pub(super) fn rejects_consumer_deliveries(&self) -> bool {
        match &self.target {
            Target::Service(service) => !service.accepts_consumer_deliveries(),
            Target::Import(ImportTarget::Stream(imported)) => imported.sub.rejects_consumer_deliveries(),
            _ => false,
        }
    }
}

impl Dispatcher {
    /// Routes a response of the JetStream or system API. Reply subjects are not checked against permissions, so, as in
    /// nats-server, the response never reaches those APIs, and enters another account only as the response to an
    /// imported request.
    pub fn route_response(&mut self, response: &Routed<'_>) -> bool {
        let to = response.subject;
        if API_PREFIXES.iter().any(|prefix| to.starts_with(prefix)) {
            return false;
        }
        let mut matched = std::mem::take(&mut self.match_buffer);
        self.account.sublist.read().match_into(to, &mut matched);
        matched.plain.retain(|sub| {
            !matches!(
                sub.0.target,
                Target::Import(ImportTarget::Request(_) | ImportTarget::Stream(_))
            )
        });
        let delivered = self.deliver_to_matches(to, &matched, None, response);
        matched.clear();
        self.match_buffer = matched;
        delivered
    }
}
