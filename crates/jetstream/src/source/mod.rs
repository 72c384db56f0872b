//! Sourcing: how mirrors and sources copy from their origins. Does no I/O; the driver carries requests and messages.
//!
//! Only the leader of the copying stream copies. Messages arrive as a [`Page`], either read directly from a local
//! origin for a [`PageRequest`], or delivered by a push consumer at the origin ([`RemoteSource`]). They are proposed
//! like published messages. A mirror keeps the origin's sequences and skips its gaps. A source assigns new sequences
//! and records the origin's in the `Nats-Stream-Source` header.
//!
//! The position in an origin is thus committed together with the copy: it is the last sequence of a mirror, or the last
//! header of a source, which checkpoints preserve. After a crash, a rollback or a leader change, copying resumes from
//! that position. A message that the stream cannot store blocks later ones and is retried.
//!
//! An origin with interest or work queue retention needs a durable consumer. Flow control replies acknowledge only
//! messages whose copies are durable, so the origin does not remove a message too early.
//!
//! A source also records its origin's identity. If the origin is deleted and recreated, the source starts again from
//! its beginning. An origin that was restored from a backup tells how far it is the same stream. If its backup does not
//! name that stream, a source that was restored too skips the messages that its own backup had copied.
//!
//! A mirror cannot start again, since it keeps the origin's sequences. It logs the identity before its first copy, and names
//! it and its [last message](Mirrored) in each request. An origin with another identity is accepted only if it continues
//! after that message, as a restored one does. Otherwise the mirror reports an error and keeps asking.

mod durable;
mod external;
pub(crate) mod lineage;
mod upstream;

use natterjack_jsapi::stream::StreamSource;
use natterjack_subject::names::name_hash;

pub use durable::SourcingStream;
pub(crate) use durable::consumer_start;
pub use external::{CONTINUES, COPIED, MIRRORED, RemoteSource, Request, SourceEvent, removal};
pub use upstream::{Mirrored, Next, Page, PageRequest, Position, Start};
pub(crate) use upstream::{Upstream, parse_source_header};

/// Separates filters, and destinations, in index names.
const LIST_SEPARATOR: &str = "\x0c";

/// Unique name of a source within its stream, as in `Nats-Stream-Source` headers: the origin and a hash of its API
/// prefix, its filters and its destinations.
#[must_use]
pub fn index_name(source: &StreamSource) -> String {
    let (filters, destinations): (Vec<&str>, Vec<&str>) = if source.subject_transforms.is_empty() {
        (vec![or_all(&source.filter_subject)], vec![">"])
    } else {
        source
            .subject_transforms
            .iter()
            .map(|t| (or_all(&t.src), or_all(&t.dest)))
            .unzip()
    };
    format!(
        "{} {} {}",
        consumer_name(source),
        filters.join(LIST_SEPARATOR),
        destinations.join(LIST_SEPARATOR)
    )
}

/// Whether `api` is this server's own API prefix, under the name of its domain.
#[must_use]
pub fn is_own_api(api: &str, domain: &str) -> bool {
    !domain.is_empty()
        && api
            .strip_prefix("$JS.")
            .and_then(|rest| rest.strip_suffix(".API"))
            == Some(domain)
}

fn or_all(subject: &str) -> &str {
    if subject.is_empty() { ">" } else { subject }
}

/// The first part of the index name: the origin's name, plus hashes of its external API prefix and preconfigured
/// consumer, if any.
#[must_use]
pub fn consumer_name(source: &StreamSource) -> String {
    let mut name = source.name.clone();
    if let Some(external) = &source.external {
        name.push(':');
        name.push_str(&name_hash(&external.api, 8));
    }
    if let Some(consumer) = &source.consumer {
        name.push_str(":C=");
        name.push_str(&name_hash(&consumer.name, 8));
    }
    name
}
