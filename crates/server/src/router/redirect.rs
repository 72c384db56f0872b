//! Prevents messages that the server sends on a user's behalf, to a subject of that user's choice, from acting as API
//! requests.

use super::across::Across;
use super::lane::Lane;
use super::message::Routed;
use super::sub::{Sub, Target};

/// Subjects of the server's own APIs.
const API_PREFIXES: [&[u8]; 2] = [b"$JS.API.", b"$SYS.REQ."];

impl Sub {
    /// Whether this subscription delivers, directly or through an import, to an internal service that does not accept
    /// consumer deliveries.
    pub(super) fn refuses_deliveries(&self) -> bool {
        match &self.target {
            Target::Service(service) => !service.takes_deliveries(),
            Target::Across(Across::Stream(imported)) => imported.sub.refuses_deliveries(),
            _ => false,
        }
    }
}

impl Lane {
    /// Routes a response of the JetStream or system API. Reply subjects are not checked against permissions, so, as in
    /// nats-server, the response never reaches those APIs, and enters another account only as the response to an
    /// imported request.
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
