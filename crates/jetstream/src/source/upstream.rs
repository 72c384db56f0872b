//! Progress in one origin of a mirror or source, and the next request to it. The driver carries requests and pages.

pub use natterjack_formats::filestore::Position;
use natterjack_jsapi::stream::{ApiErrorJson, SourceInfo, StreamSource};
use natterjack_jsapi::{ApiError, Nanos, errors};
use natterjack_store::{Message, Seq, seeded};
use natterjack_subject::transform::Transform;
use natterjack_subject::{Filter, FilterSet};

use super::index_name;
use super::lineage;
use crate::clock::Now;
use crate::stream::config::texts::check_origin;

/// Number of replaced origins that a source remembers.
const EARLIER_MAX: usize = 4;
/// First delay before a missing origin is tried again, nanoseconds.
const RETRY_DELAY_NS: u64 = 1_000_000_000;
/// Longest such delay, nanoseconds.
const RETRY_DELAY_MAX_NS: u64 = 10_000_000_000;

/// Start of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// At this sequence, or the next existing one.
    Seq(u64),
    /// At the first message stored at this time or later, nanoseconds.
    Time(i64),
}

impl Start {
    /// The start after sequence `seq` of the origin, or the configured one if that is 0.
    pub(super) const fn after(seq: u64, source: &StreamSource) -> Self {
        match source.opt_start_time {
            _ if seq > 0 => Self::Seq(seq.saturating_add(1)),
            _ if source.opt_start_seq > 0 => Self::Seq(source.opt_start_seq),
            Some(time) => Self::Time(time.0),
            None => Self::Seq(1),
        }
    }
}

/// Why a mirror does not copy from a stream that has its origin's name.
const REPLACED: &str =
    "the origin was created again or restored to an earlier state, so its sequences name other messages";

/// The end of a mirror, which tells whether a stream continues it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mirrored {
    /// The mirror's last sequence.
    pub seq: u64,
    /// Time stamp of its last message, nanoseconds; 0 if it never had one.
    pub ts_ns: i64,
}

/// A request for a page of messages from an origin.
#[derive(Debug, Clone)]
pub struct PageRequest {
    /// The origin as the configuration names it.
    pub source: StreamSource,
    /// Whether the requester is a mirror.
    pub is_mirror: bool,
    /// Where to start reading.
    pub start: Start,
    /// Subject filters.
    pub filters: FilterSet,
    /// Whether the request continues after messages that were already copied.
    pub resumes: bool,
    /// Whether this is the first request, or the first after an error.
    pub begins: bool,
    /// Identity of the origin; empty if it was never reached.
    pub identity: String,
    /// Set for a mirror that has sequences.
    pub mirrored: Option<Mirrored>,
}

/// Next step for an origin.
#[derive(Debug, Clone)]
pub enum Next {
    /// Send this request.
    Read(Box<PageRequest>),
    /// Wait this many nanoseconds.
    Wait(u64),
    /// The origin was removed from the configuration.
    Gone,
}

/// A page of messages from an origin.
#[derive(Debug, Clone, Default)]
pub struct Page {
    /// Start of the request that this page answers, to detect stale pages.
    pub start: Option<Start>,
    /// Identity of the origin, which changes when it is created again.
    pub identity: String,
    /// Whether the origin continues the mirror that has asked, if it has said so. Otherwise its identity decides.
    pub continues: Option<bool>,
    /// Sequence before the start of reading; `None` on later pages.
    pub behind: Option<Seq>,
    /// Messages, in order.
    pub messages: Vec<Message>,
    /// Number of pending messages.
    pub pending: u64,
}

/// State of one origin.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(crate) config: StreamSource,
    pub(crate) key: String,
    pub(crate) is_mirror: bool,
    filters: FilterSet,
    transforms: Vec<(Filter, Option<Transform>)>,
    pub(crate) position: Position,
    /// Sequence before the start of reading. Later messages are wanted, whatever their time stamp.
    before_start: Option<Seq>,
    /// Last origin sequence that was stored; messages without interest are not.
    last_stored: u64,
    /// Durable origin sequence after which copying resumed.
    pub(crate) resumed: u64,
    /// The last sequence copied before the origin's identity changed, as by a restore; 0 if it has not changed.
    pub(crate) replaced_at: u64,
    /// The positions in the latest origins that were replaced, any of which may yet be restored.
    earlier: Vec<Position>,
    /// Whether the origin of a mirror, when it last answered, was another stream than the one that was copied.
    pub(crate) is_replaced: bool,
    lag: u64,
    last_seen_ns: Option<u64>,
    /// Why a stored origin is never read: its configuration has text that cannot be routed.
    disabled: Option<ApiError>,
    error: Option<ApiError>,
    failures: u32,
    retry_at: u64,
}

fn filter(subject: &str) -> Filter {
    Filter::parse(subject.as_bytes()).unwrap_or_else(|_| Filter::all())
}

impl Upstream {
    pub(crate) fn new(config: StreamSource, is_mirror: bool, at: Position) -> Self {
        let transforms: Vec<_> = config
            .subject_transforms
            .iter()
            .map(|t| {
                let wanted = if t.dest.is_empty() {
                    None
                } else {
                    Transform::new(&t.src, &t.dest).ok()
                };
                (filter(&t.src), wanted)
            })
            .collect();
        let filters = if transforms.is_empty() {
            FilterSet::new(vec![filter(&config.filter_subject)])
        } else {
            FilterSet::new(transforms.iter().map(|(f, _)| f.clone()).collect())
        };
        Self {
            key: index_name(&config),
            disabled: check_origin(&config, is_mirror).err(),
            config,
            is_mirror,
            filters,
            transforms,
            position: at,
            before_start: None,
            last_stored: 0,
            resumed: 0,
            replaced_at: 0,
            earlier: Vec::new(),
            is_replaced: false,
            lag: 0,
            last_seen_ns: None,
            error: None,
            failures: 0,
            retry_at: 0,
        }
    }

    /// Returns the next request, or how long to wait before a retry.
    pub(crate) fn next_step(&self, now: Now) -> Next {
        if self.disabled.is_some() {
            return Next::Wait(RETRY_DELAY_MAX_NS);
        }
        if self.retry_at > now.mono_ns {
            return Next::Wait(self.retry_at.saturating_sub(now.mono_ns));
        }
        Next::Read(Box::new(PageRequest {
            source: self.config.clone(),
            is_mirror: self.is_mirror,
            start: self.start(),
            filters: self.filters.clone(),
            resumes: self.position.seq > 0,
            begins: self.last_seen_ns.is_none() || self.error.is_some(),
            identity: self.position.identity.clone(),
            mirrored: None,
        }))
    }

    fn start(&self) -> Start {
        match (Start::after(self.position.seq, &self.config), self.before_start) {
            (Start::Time(_), Some(before_start)) => Start::Seq(before_start.next().0),
            (start, _) => start,
        }
    }

    /// Records that the origin does not exist.
    pub(crate) fn on_missing(&mut self, now: Now) {
        self.fail(now, errors::STREAM_NOT_FOUND);
    }

    /// Records an error, and schedules a retry with linear backoff.
    pub(crate) fn fail(&mut self, now: Now, error: ApiError) {
        self.error = Some(error);
        self.before_start = None;
        self.failures = self.failures.saturating_add(1);
        let wait = RETRY_DELAY_NS
            .saturating_mul(u64::from(self.failures))
            .min(RETRY_DELAY_MAX_NS);
        self.retry_at = now.mono_ns.saturating_add(wait);
    }

    /// Handles the metadata of a page. Returns `false` if its messages must be dropped: the page is stale, or the
    /// origin was recreated. A source then reads it again from its start, or from where a restored one may differ.
    pub(crate) fn on_page(&mut self, now: Now, page: &Page) -> bool {
        if page.start.is_some_and(|start| start != self.start()) {
            return false;
        }
        self.last_seen_ns = Some(now.mono_ns);
        let is_same = self.position.identity == page.identity || self.position.identity.is_empty();
        let continues = page.continues.unwrap_or(is_same || page.identity.is_empty());
        self.is_replaced =
            self.is_mirror && self.position.seq > 0 && !continues && !seeded::has("origin-unchecked");
        if self.is_replaced {
            self.lag = if seeded::has("origin-lag-zero") {
                0
            } else {
                page.pending.max(1)
            };
            self.fail(now, errors::mirror_consumer_setup_failed(REPLACED));
            return false;
        }
        self.error = None;
        self.failures = 0;
        self.lag = page.pending.saturating_add(page.messages.len() as u64);
        let follows = self.is_mirror || is_same;
        if !follows {
            if self.position.seq > 0 {
                self.earlier.truncate(EARLIER_MAX - 1);
                self.earlier.insert(0, self.position.clone());
            }
            let copied = |at: &Position| at.seq.min(lineage::shared_seq(&at.identity, &page.identity));
            let copied = self.earlier.iter().map(copied).max().unwrap_or(0);
            let last = self.earlier.first().filter(|_| copied == 0);
            (self.position.seq, self.replaced_at) = (copied, last.map_or(0, |at| at.seq));
            self.resumed = self.position.seq;
            self.before_start = None;
        } else if page.behind.is_some() {
            self.before_start = page.behind;
        }
        if self.position.identity != page.identity {
            self.position.identity.clone_from(&page.identity);
        }
        follows
    }

    /// Resumes after the durable position `at`.
    pub(crate) fn resume(&mut self, at: Position) {
        self.last_stored = at.seq;
        self.resumed = at.seq;
        self.position = at;
    }

    /// Advances past message `seq` of the origin. `is_stored` is whether it was stored.
    pub(crate) fn advance(&mut self, seq: u64, is_stored: bool) {
        self.position.seq = seq;
        if is_stored {
            self.last_stored = seq;
        }
        self.lag = self.lag.saturating_sub(1);
    }

    /// Whether the copy has caught up with the origin.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.last_seen_ns.is_some() && self.lag < 10 && !self.is_replaced
    }

    /// Transforms `subject` as the source configures it.
    pub(crate) fn transform_subject(&self, subject: &[u8], random: u64) -> Option<Vec<u8>> {
        // Filters are in the order of their transforms, unless one matches everything.
        let at = if self.filters.is_all() {
            self.transforms.iter().position(|(f, _)| f.matches(subject))?
        } else {
            self.filters.first_match(subject)?
        };
        let (_, transform) = self.transforms.get(at)?;
        let transformed = transform.as_ref()?.apply(subject, &mut || random);
        transformed.filter(|subject| !subject.is_empty())
    }

    /// Value of the header that names a message's origin.
    pub(crate) fn source_header(&self, seq: u64, subject: &[u8]) -> String {
        let (name, lists) = self.key.split_once(' ').unwrap_or((&self.key, "> >"));
        let subject = String::from_utf8_lossy(subject);
        let mut header = format!("{name} {seq} {lists} {subject}");
        // Older servers do not send an identity.
        if !self.position.identity.is_empty() {
            header.push(' ');
            header.push_str(&self.position.identity);
        }
        header
    }

    /// Progress and errors for the API.
    pub(crate) fn info(&self, now: Now) -> SourceInfo {
        let since = |at: u64| i64::try_from(now.mono_ns.saturating_sub(at)).unwrap_or(i64::MAX);
        SourceInfo {
            name: self.config.name.clone(),
            external: self.config.external.clone(),
            lag: self.lag,
            seq: if self.is_mirror { 0 } else { self.last_stored },
            active: Nanos(self.last_seen_ns.map_or(-1, since)),
            error: self
                .disabled
                .as_ref()
                .or(self.error.as_ref())
                .map(ApiErrorJson::from),
            // nats-server shows a mirror's filter only after the first request.
            filter_subject: if self.is_mirror && self.last_seen_ns.is_none() && self.error.is_none() {
                String::new()
            } else {
                self.config.filter_subject.clone()
            },
            subject_transforms: self.config.subject_transforms.clone(),
        }
    }
}

/// Parses the origin and position in a message's header: `name seq filters destinations subject identity`.
///
/// nats-server 2.10 and 2.11 end after the destinations. Earlier versions end after the sequence, and the key is then the name alone.
pub(crate) fn parse_source_header(text: &[u8]) -> Option<(String, Position)> {
    let text = std::str::from_utf8(text).ok()?;
    let mut parts = text.split(' ');
    let (name, seq) = (parts.next()?, parts.next()?.parse().ok()?);
    let key = match parts.next() {
        Some(filters) => format!("{name} {filters} {}", parts.next()?),
        None => name.to_owned(),
    };
    let identity = parts.nth(1).unwrap_or_default().to_owned();
    Some((key, Position { seq, identity }))
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::GoTime;

    use super::*;

    fn source(filter: &str) -> StreamSource {
        StreamSource {
            name: "O".into(),
            filter_subject: filter.into(),
            ..StreamSource::default()
        }
    }

    fn start(upstream: &Upstream, now: Now) -> Option<Start> {
        match upstream.next_step(now) {
            Next::Read(request) => Some(request.start),
            _ => None,
        }
    }

    #[test]
    fn reading_resumes_after_copied_messages() {
        let mut upstream = Upstream::new(source("o.1"), false, Position::default());
        assert_eq!(start(&upstream, Now::at(1)), Some(Start::Seq(1)));
        let page = Page {
            identity: "one".into(),
            pending: 3,
            ..Page::default()
        };
        assert!(upstream.on_page(Now::at(1), &page));
        upstream.advance(4, true);
        assert_eq!(start(&upstream, Now::at(2)), Some(Start::Seq(5)));
        let header = upstream.source_header(4, b"o.1");
        assert_eq!(header, "O 4 o.1 > o.1 one");
        let read = parse_source_header(header.as_bytes()).unwrap();
        assert_eq!(read, (upstream.key.clone(), upstream.position.clone()));
        // The origin was recreated, so it is read from its beginning.
        let page = Page {
            identity: "two".into(),
            ..Page::default()
        };
        assert!(!upstream.on_page(Now::at(3), &page));
        assert_eq!(start(&upstream, Now::at(3)), Some(Start::Seq(1)));
    }

    #[test]
    fn a_start_time_counts_at_the_beginning_only() {
        let later = StreamSource {
            opt_start_time: Some(GoTime(1_000)),
            ..source("")
        };
        let mut upstream = Upstream::new(later, false, Position::default());
        assert_eq!(start(&upstream, Now::at(1)), Some(Start::Time(1_000)));
        let page = Page {
            behind: Some(Seq(6)),
            ..Page::default()
        };
        assert!(upstream.on_page(Now::at(1), &page));
        assert_eq!(start(&upstream, Now::at(2)), Some(Start::Seq(7)));
        upstream.on_missing(Now::at(2));
        assert_eq!(
            start(&upstream, Now::at(2 + RETRY_DELAY_NS)),
            Some(Start::Time(1_000))
        );
    }

    #[test]
    fn a_stored_origin_with_unroutable_text_is_disabled() {
        let upstream = Upstream::new(source("a\r\nb"), false, Position::default());
        assert_eq!(start(&upstream, Now::at(0)), None);
        assert_eq!(upstream.info(Now::at(0)).error.map(|e| e.err_code), Some(10049));
    }

    #[test]
    fn a_missing_origin_is_retried_later() {
        let mut upstream = Upstream::new(source(""), false, Position::default());
        upstream.on_missing(Now::at(0));
        assert!(matches!(
            upstream.next_step(Now::at(0)),
            Next::Wait(RETRY_DELAY_NS)
        ));
        assert_eq!(start(&upstream, Now::at(RETRY_DELAY_NS)), Some(Start::Seq(1)));
        let info = upstream.info(Now::at(0));
        assert_eq!((info.active.0, info.error.map(|e| e.err_code)), (-1, Some(10059)));
    }
}
