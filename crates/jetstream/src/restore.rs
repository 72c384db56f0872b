//! Admission for the content of a backup or of nats-server's files: its messages and consumers pass the checks of
//! published and created ones. Sequences and times are bounded where they are stored, in `group/backup/mod.rs`.

use std::collections::BTreeSet;

use natterjack_formats::archive::Entry;
use natterjack_formats::filestore::{ConsumerMeta, ConsumerState};
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::stream::{Discard, Storage, StreamConfig};
use natterjack_jsapi::subjects::{NAME_BYTES_MAX, NameProblem, check_name};
use natterjack_jsapi::{ApiError, errors};
use natterjack_store::accounted;

use crate::clock::Now;
use crate::consumer::config::check_replacing;
use crate::consumer::{CheckContext, DecodedConsumer, clamp_replicas, is_state_in_range};
use crate::environment::Environment;
use crate::group::{check_consumer_count, check_work_queue_overlap, consumer_limits};

/// Headers that a server may have added to a message of `max_payload`, as to a sourced one or a dead letter, bytes.
pub(crate) const ADDED_HEADER_BYTES: usize = 8 * 1024;
/// Total size of an archive's entries other than messages, bytes. Consumers are held in memory until the end.
const METADATA_BYTES_MAX: usize = 128 * 1024 * 1024;
/// What each such entry counts at least, bytes.
const METADATA_ENTRY_BYTES_MIN: usize = 1024;
/// Most JSON values in a consumer's entry, each of which takes some 50 bytes to parse. A pending message has two.
const CONSUMER_VALUES_MAX: usize = 2_000_000;

/// nats-server's error for a restore that does not fit into the account or the server.
#[must_use]
pub const fn no_room(storage: Storage) -> ApiError {
    match storage {
        Storage::File => errors::STORAGE_RESOURCES_EXCEEDED,
        Storage::Memory => errors::MEMORY_RESOURCES_EXCEEDED,
    }
}

/// Bytes that `message` counts against the storage limits.
pub(crate) fn stored_bytes(storage: Storage, message: &Entry) -> u64 {
    let storage = match storage {
        Storage::File => natterjack_store::Storage::File,
        Storage::Memory => natterjack_store::Storage::Memory,
    };
    let (headers, payload) = (message.headers.len(), message.payload.len());
    accounted(storage, message.name.len(), headers, payload)
}

/// Admits the entries of one archive, in order.
#[derive(Debug)]
pub struct ArchiveAdmission {
    consumers: ConsumerAdmission,
    max_payload: usize,
    /// Bytes that further messages may take. Messages that the stream's limits evict count too, which bounds the work.
    room: u64,
    metadata_bytes: usize,
}

impl ArchiveAdmission {
    /// For a restore of `stream` into `room` bytes of storage.
    #[must_use]
    pub fn new(environment: Environment, stream: StreamConfig, max_payload: usize, mut room: u64) -> Self {
        // With `discard: new` nothing is evicted, so the stream would stay above the size that its account allows.
        let is_capped = environment
            .allowances
            .limits(stream.num_replicas)
            .is_ok_and(|limits| {
                let cap = match stream.storage {
                    Storage::File => limits.storage_max_stream_bytes,
                    Storage::Memory => limits.memory_max_stream_bytes,
                };
                limits.max_bytes_required || cap > 0
            });
        if is_capped && stream.discard == Discard::New && stream.max_bytes > 0 {
            room = room.min(stream.max_bytes.unsigned_abs());
        }
        Self {
            consumers: ConsumerAdmission::new(environment, stream),
            max_payload,
            room,
            metadata_bytes: 0,
        }
    }

    /// Checks the size that the archive's state announces, so that a restore can end before it stores anything.
    ///
    /// # Errors
    /// [`no_room`].
    pub fn admit_total(&self, bytes: u64) -> Result<(), ApiError> {
        let fits = bytes <= self.room && i64::try_from(bytes).is_ok();
        fits.then_some(())
            .ok_or_else(|| no_room(self.consumers.stream.storage))
    }

    /// Checks the size of `entry`, and counts it.
    ///
    /// # Errors
    /// nats-server's error for the limit that it exceeds.
    pub fn admit_size(&mut self, entry: &Entry) -> Result<(), ApiError> {
        let (stream, seq) = (&self.consumers.stream, entry.seq);
        let size = entry.headers.len().saturating_add(entry.payload.len());
        if seq == 0 {
            let size = size.saturating_add(entry.name.len());
            self.metadata_bytes = self
                .metadata_bytes
                .saturating_add(size.max(METADATA_ENTRY_BYTES_MIN));
            let fits = self.metadata_bytes <= METADATA_BYTES_MAX;
            return fits
                .then_some(())
                .ok_or_else(|| errors::stream_restore("the consumers are too large"));
        }
        let exceeds =
            |what| errors::stream_restore(format_args!("message sequence {seq} exceeds maximum {what} size"));
        if entry.payload.len() > self.max_payload
            || size > self.max_payload.saturating_add(ADDED_HEADER_BYTES)
        {
            return Err(exceeds("payload"));
        }
        if usize::try_from(stream.max_msg_size).is_ok_and(|max| size > max) {
            return Err(exceeds("message"));
        }
        let left = self.room.checked_sub(stored_bytes(stream.storage, entry));
        self.room = left.ok_or_else(|| no_room(stream.storage))?;
        Ok(())
    }

    /// Checks the entry `text` of the consumer `name`, and fills in the defaults of its configuration. Returns the name
    /// to restore it under, and that configuration.
    ///
    /// # Errors
    /// It cannot be decoded, or could not be created.
    pub fn admit_consumer(
        &mut self,
        name: &str,
        text: &mut Vec<u8>,
        now: Now,
    ) -> Result<(String, ConsumerConfig), ApiError> {
        let separators = text.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{'));
        let decoded = (separators.count() <= CONSUMER_VALUES_MAX).then(|| DecodedConsumer::read(text));
        let mut decoded = decoded
            .flatten()
            .ok_or_else(|| errors::stream_restore(format_args!("consumer {name:?} is not valid")))?;
        let archived = decoded.config.clone();
        let name = self.consumers.admit(name, &mut decoded.config).map_err(|error| {
            let (text, code) = (&error.description, error.err_code);
            errors::stream_restore(format_args!("failed to add consumer {name:?}: {text} ({code})"))
        })?;
        if decoded.config != archived {
            *text = decoded.write(now);
        }
        Ok((name, decoded.config))
    }
}

/// Admits the consumers of one stream, as if they were created one after the other.
#[derive(Debug)]
pub struct ConsumerAdmission {
    environment: Environment,
    stream: StreamConfig,
    names: BTreeSet<String>,
    /// The consumers so far, without those of mirrors and sources.
    counted: Vec<ConsumerConfig>,
}

impl ConsumerAdmission {
    /// For a `stream` without consumers.
    #[must_use]
    pub const fn new(environment: Environment, stream: StreamConfig) -> Self {
        Self {
            environment,
            stream,
            names: BTreeSet::new(),
            counted: Vec::new(),
        }
    }

    /// Checks a consumer from nats-server's files, and fills in its defaults.
    ///
    /// # Errors
    /// Its state is out of range, or it could not be created.
    pub fn admit_files(&mut self, meta: &mut ConsumerMeta, state: &ConsumerState) -> Result<(), ApiError> {
        if !is_state_in_range(state, &meta.config) {
            return Err(errors::consumer_create("its state is out of range"));
        }
        meta.name = self.admit(&meta.name, &mut meta.config)?;
        Ok(())
    }

    /// Returns the consumer's name: as in nats-server, the durable name takes precedence over `name`.
    fn admit(&mut self, name: &str, config: &mut ConsumerConfig) -> Result<String, ApiError> {
        let stream = &self.stream;
        // A restore may give the stream fewer replicas than it had.
        clamp_replicas(config, stream);
        let limits = consumer_limits(&self.environment, stream, config, self.counted.iter())?;
        let context = CheckContext {
            stream,
            limits: &limits,
            pedantic: false,
            durable: !config.durable_name.is_empty() || config.inactive_threshold.0 == 0,
        };
        // The metadata keeps the API level of the server that created the consumer.
        let stored = config.clone();
        check_replacing(Some(&stored), config, &context)?;
        config.metadata = stored.metadata;
        check_name(name).map_err(|problem| match problem {
            NameProblem::TooLong => errors::consumer_name_too_long(NAME_BYTES_MAX),
            NameProblem::Empty | NameProblem::Character => errors::stream_invalid_config(
                r"consumer durable name can not contain '.', '*', '>', '\', '/'",
            ),
        })?;
        let name = match config.durable_name.as_str() {
            "" => name,
            durable => durable,
        };
        if !config.name.is_empty() && config.name != name {
            return Err(errors::CONSUMER_CREATE_DURABLE_AND_NAME_MISMATCH);
        }
        check_consumer_count(stream, config, &limits, self.counted.len(), || self.counted.len())?;
        check_work_queue_overlap(stream, config, false, self.counted.iter())?;
        if !self.names.insert(name.to_owned()) {
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }
        if !config.direct && !config.sourcing {
            self.counted.push(config.clone());
        }
        Ok(name.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::account::Limits;
    use natterjack_jsapi::stream::Retention;

    use super::*;
    use crate::Allowances;

    fn admission(limits: Limits, change: impl FnOnce(&mut StreamConfig)) -> ArchiveAdmission {
        let mut environment = Environment::new("A");
        environment.allowances = Allowances::of_all(limits);
        let mut stream = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into()],
            num_replicas: 1,
            max_msg_size: -1,
            ..StreamConfig::default()
        };
        change(&mut stream);
        ArchiveAdmission::new(environment, stream, 1_000, 10_000)
    }

    fn message(payload: usize) -> Entry {
        Entry {
            name: b"s.a".to_vec(),
            seq: 1,
            payload: vec![0; payload],
            ..Entry::default()
        }
    }

    /// How many of `entry` are admitted, and the error for the next.
    fn fill(mut admission: ArchiveAdmission, entry: &Entry) -> (usize, String) {
        let error = (0..).find_map(|n| Some((n, admission.admit_size(entry).err()?)));
        error
            .map(|(n, error)| (n, error.description.to_string()))
            .unwrap()
    }

    fn admit(admission: &mut ArchiveAdmission, name: &str, config: &str) -> Result<ConsumerConfig, String> {
        let pair = r#"{"consumer_seq":0,"stream_seq":0}"#;
        let text = format!(r#"{{"config":{{{config}}},"state":{{"delivered":{pair},"ack_floor":{pair}}}}}"#);
        let mut text = text.into_bytes();
        let admitted = admission.admit_consumer(name, &mut text, Now::at(0));
        admitted.map_err(|error| error.description.to_string())?;
        Ok(DecodedConsumer::read(&text).unwrap().config)
    }

    #[test]
    fn entries_are_held_to_the_size_limits() {
        let plain = || admission(Limits::unlimited(), |_| {});
        let full = "insufficient storage resources available".to_owned();
        assert_eq!(fill(plain(), &message(967)), (10, full.clone()));
        assert!(
            fill(plain(), &message(1_001))
                .1
                .ends_with("exceeds maximum payload size")
        );
        let small = admission(Limits::unlimited(), |stream| stream.max_msg_size = 5);
        assert!(
            fill(small, &message(6))
                .1
                .ends_with("exceeds maximum message size")
        );
        assert!(fill(plain(), &Entry::default()).1.ends_with("too large"));
        let required = Limits {
            max_bytes_required: true,
            ..Limits::unlimited()
        };
        let capped = admission(required, |stream| {
            (stream.discard, stream.max_bytes) = (Discard::New, 2_000);
        });
        assert_eq!(fill(capped, &message(967)), (2, full));
    }

    #[test]
    fn a_consumer_that_could_not_be_created_is_refused() {
        for (name, config, code) in [
            ("../../x y", "", "(10052)"),
            ("c", r#""durable_name":"x y""#, "(10052)"),
            ("c", r#""name":"d""#, "(10132)"),
            ("c", r#""deliver_subject":"a\r\nb""#, "(10112)"),
            ("c", r#""deliver_subject":"$JS.API.STREAM.DELETE.S""#, "(10112)"),
            ("c", r#""deliver_subject":"s.a""#, "(10081)"),
            ("c", r#""filter_subjects":["s.a","s. b"]"#, "(10052)"),
        ] {
            let error = admit(&mut admission(Limits::unlimited(), |_| {}), name, config).unwrap_err();
            assert!(error.ends_with(code), "{config}: {error}");
        }
    }

    #[test]
    fn consumers_are_checked_against_the_account_and_each_other() {
        let limits = Limits {
            max_consumers: 2,
            max_ack_pending: 7,
            ..Limits::unlimited()
        };
        let queue = &mut admission(limits, |stream| stream.retention = Retention::WorkQueue);
        let worker = |filter: &str| format!(r#""ack_policy":"explicit","filter_subject":"{filter}""#);
        assert_eq!(admit(queue, "a", &worker("s.a")).unwrap().max_ack_pending, 7);
        assert!(
            admit(queue, "b", &worker("s.*"))
                .unwrap_err()
                .ends_with("(10100)")
        );
        assert!(
            admit(queue, "a", &worker("s.b"))
                .unwrap_err()
                .ends_with("(10148)")
        );
        admit(queue, "b", &worker("s.b")).unwrap();
        assert!(
            admit(queue, "c", &worker("s.c"))
                .unwrap_err()
                .ends_with("(10026)")
        );
    }
}
