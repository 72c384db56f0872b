//! The queue of API requests. By default a client that sends too many requests is throttled. If a limit is configured
//! and reached, all queued requests of that kind (info or other) are dropped, and the system account gets an advisory
//! (jetstream_api.go `apiDispatch`).

use std::sync::Arc;

use natterjack_config::Options;
use natterjack_jsapi::advisory;
use natterjack_subject::names::nuid;

use super::Request;
use super::template::PendingPublish;
use crate::clock;
use crate::jetstream::host::{Host, advise};
use crate::mailbox::Pile;

/// Subject of the advisory about dropped requests.
const LIMIT_REACHED: &str = "$JS.EVENT.ADVISORY.API.LIMIT_REACHED";

/// An item for the API task.
#[derive(Debug)]
pub(super) enum Waiting {
    Call(Request),
    /// A message on a template's subject whose stream must be created first.
    PendingPublish(PendingPublish),
}

#[derive(Debug, Default)]
pub(in crate::jetstream) struct Requests {
    waiting: Vec<Waiting>,
    calls: usize,
    infos: usize,
}

impl Pile for Requests {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// Requests that were dropped without a response.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Dropped {
    requests: usize,
    /// Bytes that they counted for in the mailbox.
    pub(super) bytes: usize,
    infos: bool,
}

/// Maximum numbers of queued requests; `None` leaves only the mailbox's byte limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    calls: Option<usize>,
    infos: Option<usize>,
}

impl Limits {
    /// Reads the configured limits. The info limit defaults to the general one.
    pub(super) fn of(options: &Options) -> Self {
        let options = &options.jetstream;
        Self {
            calls: options.request_queue_limit,
            infos: options.info_queue_limit.or(options.request_queue_limit),
        }
    }
}

/// Subject prefixes of info requests, which have a separate queue in nats-server.
const INFOS: [&str; 8] = [
    "INFO",
    "STREAM.NAMES",
    "STREAM.LIST",
    "STREAM.INFO.",
    "CONSUMER.INFO.",
    "CONSUMER.EXPLAIN.",
    "CONSUMER.NAMES.",
    "CONSUMER.LIST.",
];

fn asks(request: &Request) -> bool {
    INFOS.iter().any(|verb| request.rest.starts_with(verb))
}

impl Requests {
    pub(super) fn create_stream_for(&mut self, pending: PendingPublish) {
        self.waiting.push(Waiting::PendingPublish(pending));
    }

    /// Queues a request. If that reaches the limit, drops all requests of its kind. Returns what was dropped.
    pub(super) fn take_in(&mut self, request: Request, limits: Limits) -> Dropped {
        let infos = (limits.calls.is_some() || limits.infos.is_some()) && asks(&request);
        self.waiting.push(Waiting::Call(request));
        let (count, limit) = if infos {
            (&mut self.infos, limits.infos)
        } else {
            (&mut self.calls, limits.calls)
        };
        *count += 1;
        if limit.is_none_or(|limit| *count < limit) {
            return Dropped::default();
        }
        *count = 0;
        let mut dropped = Dropped {
            infos,
            ..Dropped::default()
        };
        self.waiting.retain(|waiting| {
            let Waiting::Call(request) = waiting else {
                return true;
            };
            let goes = asks(request) == infos;
            if goes {
                dropped.requests += 1;
                dropped.bytes += request.weight();
            }
            !goes
        });
        dropped
    }

    pub(in crate::jetstream) const fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(in crate::jetstream) fn count_infos(&self) -> usize {
        let is_info = |waiting: &&Waiting| matches!(waiting, Waiting::Call(request) if asks(request));
        self.waiting.iter().filter(is_info).count()
    }

    /// Removes and returns all queued items, in order.
    pub(super) fn drain(&mut self) -> std::vec::Drain<'_, Waiting> {
        (self.calls, self.infos) = (0, 0);
        self.waiting.drain(..)
    }
}

/// Reports dropped requests in the log and to the system account.
pub(super) fn report(host: &Arc<dyn Host>, dropped: Dropped) {
    if dropped.requests == 0 {
        return;
    }
    let which = if dropped.infos { " info" } else { "" };
    let requests = dropped.requests;
    tracing::warn!("JetStream API{which} queue limit reached, dropping {requests} requests");
    advise(host, LIMIT_REACHED, || {
        let domain = &host.options().jetstream.domain;
        let id = nuid(&mut rand::random);
        advisory::event("api_limit_reached", &id, clock::wall(), |o| {
            o.text("server", host.name());
            o.omit("domain", domain);
            o.field("dropped", &(requests as u64));
        })
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(rest: &str) -> Request {
        Request {
            rest: rest.to_owned(),
            reply: Vec::new(),
            body: Vec::new(),
            has_level: true,
            identity: None,
            copied: None,
            from: None,
            cluster: None,
            claim: None,
        }
    }

    #[test]
    fn at_its_limit_a_kind_is_dropped_whole_and_the_other_stays() {
        let limits = Limits {
            calls: Some(3),
            infos: Some(100),
        };
        let mut requests = Requests::default();
        for rest in ["STREAM.PURGE.S", "STREAM.INFO.S", "STREAM.PURGE.S"] {
            assert_eq!(requests.take_in(request(rest), limits), Dropped::default());
        }
        let dropped = requests.take_in(request("STREAM.PURGE.S"), limits);
        assert_eq!((dropped.requests, dropped.infos), (3, false));
        assert_eq!(requests.drain().count(), 1);
        assert_eq!(
            requests.take_in(request("STREAM.PURGE.S"), limits),
            Dropped::default()
        );
    }

    #[test]
    fn without_a_limit_nothing_is_dropped() {
        let limits = Limits {
            calls: None,
            infos: None,
        };
        let mut requests = Requests::default();
        for _ in 0..1_000 {
            assert_eq!(
                requests.take_in(request("STREAM.INFO.S"), limits),
                Dropped::default()
            );
        }
        requests.take_in(request("STREAM.PURGE.S"), limits);
        assert_eq!(requests.count_infos(), 1_000);
        assert_eq!(requests.drain().count(), 1_001);
    }
}
