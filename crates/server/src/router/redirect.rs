//! Keeps messages that the server sends for a user, to a subject of that user's choice, from acting as requests.

use super::across::Across;
use super::lane::Lane;
use super::message::Routed;
use super::sub::{Sub, Target};

/// Subjects of the server's own APIs.
const API_PREFIXES: [&[u8]; 2] = [b"$JS.API.", b"$SYS.REQ."];

impl Sub {
    /// Whether this is, or imports for, a service of the server that takes no deliveries of consumers.
    pub(super) fn refuses_deliveries(&self) -> bool {
        match &self.target {
            Target::Service(service) => !service.takes_deliveries(),
            Target::Across(Across::Stream(imported)) => imported.sub.refuses_deliveries(),
            _ => false,
        }
    }
}

impl Lane {
    /// Routes a response of the JetStream or system API. No permission is checked for a reply subject, so as on
    /// nats-server the response does not reach those APIs, and enters another account only on the way back from an import.
    pub(crate) fn route_response(&mut self, response: &Routed<'_>) -> bool {
        let to = response.subject;
        if API_PREFIXES.iter().any(|prefix| to.starts_with(prefix)) {
            return false;
        }
        let mut found = std::mem::take(&mut self.found);
        self.account.sublist.read().match_into(to, &mut found);
        found.plain.retain(|sub| {
            !matches!(
                sub.0.target,
                Target::Across(Across::Request(_) | Across::Stream(_))
            )
        });
        let taken = self.hand_out(to, &found, None, response);
        found.clear();
        self.found = found;
        taken
    }
}
