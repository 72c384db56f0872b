//! Decisions on parsed requests and stored consumers, which the answering server makes.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::{DEAD_LETTER, DEAD_LETTER_EXPIRED, OFF, OWNER};
use natterjack_jsapi::request::{MsgGet, StreamInfoRequest};
use natterjack_jsapi::stream::{Retention, StreamConfig};

use crate::subjects::{Call, Need};
use crate::{Caller, Refusal};

/// The consumers that a stream has before a create request.
#[derive(Debug, Clone, Copy)]
pub struct Existing<'a, All> {
    /// The consumer with the requested name, which the request would update.
    pub same_name: Option<&'a ConsumerConfig>,
    /// An iterator over all consumers of the stream.
    pub all: All,
}

fn ensure(holds: bool, refusal: Refusal) -> Result<(), Refusal> {
    if holds { Ok(()) } else { Err(refusal) }
}

/// Ensures that only messages which the user has pulled become dead letters.
///
/// A consumer keeps running after `read` is narrowed. If expired messages or failed push deliveries became dead letters,
/// the user could still read them there. An update may keep the settings of the `old` consumer, unless it changes the
/// dead-letter subject.
fn confine_dead_letters(config: &mut ConsumerConfig, old: Option<&ConsumerConfig>) -> Result<(), Refusal> {
    let old = old.filter(|old| old.metadata.get(DEAD_LETTER) == config.metadata.get(DEAD_LETTER));
    let is_push = !config.deliver_subject.is_empty();
    for key in is_push
        .then_some(DEAD_LETTER)
        .into_iter()
        .chain([DEAD_LETTER_EXPIRED])
    {
        match config.metadata.get(key).map(String::as_str) {
            Some("" | OFF) => {}
            Some(value) if old.is_some_and(|old| old.metadata.get(key).is_some_and(|own| own == value)) => {}
            Some(value) => {
                let is_off = key == DEAD_LETTER_EXPIRED && value.eq_ignore_ascii_case("false");
                ensure(is_off, Refusal::DeadLetters)?;
            }
            // Override the default and any present or future consumer policy. These apply only with explicit acks.
            None if config.ack_policy == AckPolicy::Explicit => {
                config.metadata.insert(key.to_owned(), OFF.to_owned());
            }
            None => {}
        }
    }
    Ok(())
}

impl Caller {
    fn check_filters<'a>(
        &self,
        stream: &str,
        mut filters: impl Iterator<Item = &'a String>,
    ) -> Result<(), Refusal> {
        let is_within = filters.all(|filter| self.may_read_all(stream, filter.as_bytes()));
        ensure(is_within, Refusal::Read)
    }

    /// Checks a STREAM.INFO request.
    ///
    /// # Errors
    /// The response would list subjects outside `read`.
    pub fn check_info(&self, stream: &str, request: &StreamInfoRequest) -> Result<(), Refusal> {
        let filter = Some(&request.subjects_filter).filter(|filter| !filter.is_empty());
        self.check_filters(stream, filter.into_iter())
    }

    /// Checks a STREAM.MSG.GET or DIRECT.GET request. Each message found must also pass [`Self::may_read`].
    ///
    /// # Errors
    /// The request names subjects outside `read`.
    pub fn check_get(&self, stream: &str, request: &MsgGet) -> Result<(), Refusal> {
        let single = [&request.last_by_subj, &request.next_by_subj];
        let single = single.into_iter().filter(|filter| !filter.is_empty());
        self.check_filters(stream, single.chain(&request.multi_last))
    }

    /// Whether a mirror with `config` may answer the user's direct gets for `origin`. The grants name the origin's
    /// subjects, and a transform could give a forbidden message a granted subject.
    #[must_use]
    pub fn may_use_mirror(&self, origin: &str, config: &StreamConfig) -> bool {
        let mut transforms = config.mirror.iter().flat_map(|mirror| &mirror.subject_transforms);
        let renames = config.subject_transform.is_some()
            || transforms.any(|transform| !transform.dest.is_empty() && transform.dest != transform.src);
        !renames || self.may_read_all(origin, b">")
    }

    fn owns(&self, config: &ConsumerConfig) -> bool {
        config.metadata.get(OWNER) == Some(&self.user)
    }

    /// Checks that the user may read all that a consumer with `config` delivers.
    fn check_consumer_filters(&self, stream: &str, config: &ConsumerConfig) -> Result<(), Refusal> {
        if config.filter_subject.is_empty() && config.filter_subjects.is_empty() {
            return ensure(self.may_read_all(stream, b">"), Refusal::Read);
        }
        let single = Some(&config.filter_subject).filter(|filter| !filter.is_empty());
        self.check_filters(stream, single.into_iter().chain(&config.filter_subjects))
    }

    /// Checks that the user may see and consume from the consumer `name` of `stream`.
    ///
    /// # Errors
    /// The consumer is not listed in `consumers`, and the user does not own it or may not read all that it delivers.
    pub fn check_use(&self, stream: &str, name: &str, config: &ConsumerConfig) -> Result<(), Refusal> {
        if !self.has_grants() || self.is_named(stream, name) {
            return Ok(());
        }
        ensure(self.owns(config), Refusal::Consumer)?;
        self.check_consumer_filters(stream, config)
    }

    /// Checks a request on `subject` to an existing consumer with `config`: an API call, a pull, an ack or a flow control
    /// reply.
    ///
    /// # Errors
    /// The user's grants do not allow the request for this consumer.
    pub fn check_consumer(&self, subject: &[u8], config: &ConsumerConfig) -> Result<(), Refusal> {
        match Call::parse(subject).need() {
            _ if !self.has_grants() => Ok(()),
            Need::Use(stream, name) => self.check_use(stream, name, config),
            Need::Owner(..) => ensure(self.owns(config), Refusal::Consumer),
            Need::Nothing
            | Need::StreamNames
            | Need::AnyGrant(_)
            | Need::Read(_)
            | Need::Write(_)
            | Need::Never => Err(Refusal::Call),
        }
    }

    /// Checks the creation or update of a consumer on `stream`. Records the owner in `config`, moves its deliver subject
    /// into the user's inbox, and turns off the dead letters that the user may not have.
    ///
    /// # Errors
    /// The user's grants or consumer limit do not allow the request.
    pub fn admit_consumer<'a>(
        &self,
        stream: &StreamConfig,
        config: &mut ConsumerConfig,
        existing: Existing<'a, impl Iterator<Item = &'a ConsumerConfig>>,
    ) -> Result<(), Refusal> {
        if self.has_grants() {
            ensure(stream.retention != Retention::WorkQueue, Refusal::WorkQueue)?;
            // The consumers of mirrors and sources are hidden from lists, exempt from limits, and renamed by the stream.
            ensure(!config.direct && !config.sourcing, Refusal::Sourcing)?;
            confine_dead_letters(config, existing.same_name)?;
            self.check_consumer_filters(&stream.name, config)?;
            ensure(
                existing.same_name.is_none_or(|old| self.owns(old)),
                Refusal::Consumer,
            )?;
        }
        self.confine(&mut config.deliver_subject)?;
        let Some(max) = self.consumers_max else {
            return Ok(());
        };
        let owner = match existing.same_name {
            Some(old) => old.metadata.get(OWNER),
            None => {
                let owned = existing.all.filter(|other| self.owns(other)).count();
                ensure((owned as u64) < max, Refusal::Limit)?;
                Some(&self.user)
            }
        };
        config.metadata.remove(OWNER);
        config
            .metadata
            .extend(owner.map(|owner| (OWNER.to_owned(), owner.clone())));
        Ok(())
    }
}
