//! Keys of the block `jetstream`.

use natterjack_conf::Kind;

use super::{Key, Reload, Section};
use crate::options::{Cipher, JetStream, Sync};
use crate::sections::jetstream::{self as read, bytes, secret};

/// Keys of the block.
pub(crate) static BLOCK: Section<JetStream> = Section {
    title: "jetstream",
    place: "jetstream { … }",
    about: "",
    keys: KEYS,
};
/// Keys of `limits`.
pub(crate) static LIMITS: Section<JetStream> = Section {
    title: "jetstream.limits",
    place: "jetstream { limits { … } }",
    about: "Limits for all streams and consumers.",
    keys: LIMIT_KEYS,
};
/// Limits of atomic batches.
pub(crate) static BATCH: Section<JetStream> = Section {
    title: "jetstream.limits.batch",
    place: "jetstream { limits { batch { … } } }",
    about: "Atomic batches of messages.",
    keys: BATCH_KEYS,
};

/// Limits are reloaded immediately, with one log line for all of them.
const AS_LIMITS: Reload<JetStream> = Reload::Live;
/// The request queue limit that nats-server reports when none is configured.
const REPORTED_QUEUE_LIMIT: usize = 10_000;

/// The request queue limit as nats-server reports it.
fn reported_queue_limit(js: &JetStream) -> usize {
    js.request_queue_limit.unwrap_or(REPORTED_QUEUE_LIMIT)
}

const KEYS: &[Key<JetStream>] = &[
    Key {
        names: &["enabled", "enable"],
        default: "true",
        example: "false",
        reload: Reload::Live,
        about: "Whether JetStream is on.",
        read: |_, value, js, f| js.enabled = f.flag(value).unwrap_or(js.enabled),
    },
    Key {
        names: &["store_dir", "storedir", "store"],
        default: "",
        example: "\"/data\"",
        reload: Reload::Custom("only if JetStream is off"),
        about: "Folder below which `jetstream/` is made; without one it is temporary.",
        read: |_, value, js, f| {
            if js.store_dir.is_some() {
                f.error(value, read::DUPLICATE_STORE_DIR);
            } else {
                js.store_dir = f.text(value).filter(|dir| !dir.is_empty());
            }
        },
    },
    Key {
        names: &["max_memory_store", "max_mem_store", "max_mem"],
        default: "",
        example: "1GB",
        reload: Reload::Custom("only to a larger value, and only if it was set"),
        about: "Memory for streams; without it three quarters of the machine's, or of the control group's limit.",
        read: |_, value, js, f| js.max_memory_bytes = bytes("max_mem_store", value, f),
    },
    Key {
        names: &["max_file_store", "max_file"],
        default: "",
        example: "100GB",
        reload: Reload::Custom("only to a larger value, and only if it was set"),
        about: "Disk for streams; without it three quarters of what is free.",
        read: |_, value, js, f| js.max_store_bytes = bytes("max_file_store", value, f),
    },
    Key {
        names: &["memory_budget"],
        default: "",
        example: "512MB",
        reload: Reload::Custom("only if JetStream is off"),
        about: "Natterjack only: memory for indexes and caches of file streams; see [Limits](limits.md#streams) for \
                the default.",
        read: |key, value, js, f| {
            js.memory_budget_bytes = f.own_size(key, value).and_then(|n| n.try_into().ok())
        },
    },
    Key {
        names: &["sync", "sync_interval"],
        default: "always",
        example: "\"2m\"",
        reload: Reload::Custom("restart"),
        about: "When to sync: `always`, before each ack, or at this interval, which [risks acknowledged \
                messages](durability.md).",
        read: |_, value, js, f| match value.as_text() {
            Some(text) if text.eq_ignore_ascii_case("always") => js.sync = Sync::Always,
            _ => {
                if let Some(ns) = f.duration("sync_interval", value) {
                    js.sync = Sync::Interval(ns);
                }
            }
        },
    },
    Key {
        names: &["strict"],
        default: "true",
        example: "false",
        reload: Reload::Restart("NoJetStreamStrict", |js| (!js.strict).to_string()),
        about: "Refuses API requests with unknown fields.",
        read: |_, value, js, f| match &value.kind {
            Kind::Bool(on) => js.strict = *on,
            _ => {
                let formatted = read::as_text(value);
                let text = format!("Expected 'true' or 'false' for bool value, got '{formatted}'");
                f.error(value, text);
            }
        },
    },
    Key {
        names: &["domain"],
        default: "\"\"",
        example: "hub",
        reload: Reload::Restart("JetStreamDomain", |js| js.domain.clone()),
        about: "JetStream domain, by which clients reach it across leaf nodes.",
        read: |_, value, js, f| js.domain = f.text(value).unwrap_or_default(),
    },
    Key {
        names: &["key", "ek", "encryption_key"],
        default: "\"\"",
        example: "$JS_KEY",
        reload: Reload::Custom("restart"),
        about: "Key for [encryption at rest](encryption.md).",
        read: |_, value, js, f| js.key = secret(value, f),
    },
    Key {
        names: &["prev_key", "prev_ek", "prev_encryption_key"],
        default: "\"\"",
        example: "$OLD_JS_KEY",
        reload: Reload::Custom("restart"),
        about: "The previous key, during a key rotation.",
        read: |_, value, js, f| js.previous_key = secret(value, f),
    },
    Key {
        names: &["cipher"],
        default: "chachapoly",
        example: "aes",
        reload: Reload::Restart("JetStreamCipher", |js| {
            let name = match js.cipher {
                Cipher::ChaCha => "ChaCha20-Poly1305",
                Cipher::Aes => "AES-GCM",
            };
            name.to_owned()
        }),
        about: "Cipher for encryption at rest: `chachapoly` or `aes`.",
        read: |_, value, js, f| {
            let Some(name) = f.text(value) else { return };
            match name.to_lowercase().as_str() {
                "chacha" | "chachapoly" => js.cipher = Cipher::ChaCha,
                "aes" => js.cipher = Cipher::Aes,
                _ => f.error(value, format!("Unknown cipher type: {name:?}")),
            }
        },
    },
    Key {
        names: &["limits"],
        default: "",
        example: "{ max_ack_pending: 5 }",
        reload: AS_LIMITS,
        about: "Limits for streams and consumers: see below.",
        read: |_, value, js, f| read::limits(value, js, f),
    },
    Key {
        names: &["request_queue_limit"],
        default: "0",
        example: "5000",
        reload: Reload::Restart("JetStreamRequestQueueLimit", |js| {
            reported_queue_limit(js).to_string()
        }),
        about: "Queued API requests beyond which more are dropped; with 0, [those that wait too long](limits.md#overload) are refused instead.",
        read: |key, value, js, f| js.request_queue_limit = read::queue_limit(f.number(key, value)),
    },
    Key {
        names: &["info_queue_limit"],
        default: "0",
        example: "5000",
        reload: Reload::Restart("JetStreamInfoQueueLimit", |js| {
            js.info_queue_limit
                .unwrap_or_else(|| reported_queue_limit(js))
                .to_string()
        }),
        about: "The same for info and list requests.",
        read: |key, value, js, f| js.info_queue_limit = read::queue_limit(f.number(key, value)),
    },
    Key {
        names: &["max_buffered_msgs"],
        default: "0",
        example: "10000",
        reload: Reload::Restart("StreamMaxBufferedMsgs", |js| {
            js.max_buffered_messages.unwrap_or(0).to_string()
        }),
        about: "Messages queued for a stream beyond which more are refused; 0 applies backpressure instead.",
        read: |key, value, js, f| js.max_buffered_messages = read::queue_limit(f.number(key, value)),
    },
    Key {
        names: &["max_buffered_size"],
        default: "0",
        example: "128MB",
        reload: Reload::Restart("StreamMaxBufferedSize", |js| {
            js.max_buffered_bytes.unwrap_or(0).to_string()
        }),
        about: "The same in bytes.",
        read: |key, value, js, f| js.max_buffered_bytes = read::queue_limit(f.storage(key, value)),
    },
    Key {
        names: &["unique_tag"],
        default: "\"\"",
        example: "\"az:\"",
        reload: Reload::Restart("JetStreamUniqueTag", |js| js.unique_tag.clone()),
        about: "Tag prefix, such as `az:`, in which the servers of a stream's replicas must differ.",
        read: |_, value, js, f| js.unique_tag = f.text(value).unwrap_or_default(),
    },
    Key {
        names: &["extension_hint"],
        default: "\"\"",
        example: "no_extend",
        reload: Reload::Restart("JetStreamExtHint", |js| js.extension_hint.clone()),
        about: "Whether a leaf node with a remote for the system account joins its hub's JetStream: `will_extend` for a single server, `no_extend` to keep a cluster apart.",
        read: |_, value, js, f| js.extension_hint = f.text(value).unwrap_or_default(),
    },
    Key {
        names: &["max_outstanding_catchup"],
        default: "0",
        example: "64MB",
        reload: Reload::Restart("JetStreamMaxCatchup", |js| js.max_catchup_bytes.to_string()),
        about: "No effect: nats-server's limit for replicas that are catching up.",
        read: |key, value, js, f| js.max_catchup_bytes = f.storage(key, value).unwrap_or(0),
    },
    Key {
        names: &["max_concurrent_io"],
        default: "4096",
        example: "64",
        reload: Reload::Custom("only if JetStream is off"),
        about: "No effect: few threads read and write all files.",
        read: |key, value, js, f| match value.kind {
            Kind::Integer(n @ 4..=8192) => js.concurrent_io_max = n,
            _ => f.expected(value, &format!("an absolute size for {key:?} between 4 and 8192")),
        },
    },
    Key {
        names: &["meta_compact"],
        default: "0",
        example: "10",
        reload: Reload::Live,
        about: "No effect: the meta group is compacted after 1,000 changes or a minute.",
        read: |key, value, _, f| {
            if !matches!(value.kind, Kind::Integer(0..)) {
                f.expected(value, &format!("an absolute size for {key:?}"));
            }
        },
    },
    Key {
        names: &["meta_compact_size"],
        default: "0",
        example: "1MB",
        reload: Reload::Live,
        about: "No effect: the meta group is compacted after 1,000 changes or a minute.",
        read: |key, value, _, f| {
            if f.storage(key, value).is_some_and(|n| n < 0) {
                f.expected(value, &format!("an absolute size for {key:?}"));
            }
        },
    },
    Key {
        names: &["meta_compact_sync"],
        default: "false",
        example: "true",
        reload: Reload::Live,
        about: "No effect: the meta group is compacted after 1,000 changes or a minute.",
        read: |_, value, _, f| {
            f.flag(value);
        },
    },
    Key {
        names: &["tpm"],
        default: "",
        example: "{ keys_file: \"k\" }",
        reload: Reload::Unsupported,
        about: "Key from a TPM.",
        read: |_, value, _, f| f.add_unsupported("jetstream.tpm", value),
    },
];

const LIMIT_KEYS: &[Key<JetStream>] = &[
    Key {
        names: &["max_ack_pending"],
        default: "0",
        example: "1000",
        reload: AS_LIMITS,
        about: "Maximum `max_ack_pending` of a consumer; 0 is no limit.",
        read: |_, value, js, f| js.max_ack_pending = f.integer(value).unwrap_or(0),
    },
    Key {
        names: &["max_ha_assets"],
        default: "0",
        example: "100",
        reload: AS_LIMITS,
        about: "No more streams are placed on a server with this many raft groups, counting its replicated streams and \
                the meta group; 0 is no limit.",
        read: |_, value, js, f| js.max_ha_assets = f.integer(value).unwrap_or(0),
    },
    Key {
        names: &["max_request_batch"],
        default: "0",
        example: "250",
        reload: AS_LIMITS,
        about: "Maximum batch size of a pull request; 0 is no limit.",
        read: |_, value, js, f| js.max_request_batch = f.integer(value).unwrap_or(0),
    },
    Key {
        names: &["duplicate_window"],
        default: "\"0s\"",
        example: "\"1h\"",
        reload: AS_LIMITS,
        about: "Maximum duplicate window of a stream; 0 is no limit.",
        read: |_, value, js, f| js.max_duplicate_window_ns = f.bare_duration(value).unwrap_or(0),
    },
    Key {
        names: &["default_max_consumers"],
        default: "1000",
        example: "100",
        reload: AS_LIMITS,
        about: "Maximum consumers of a stream that sets no limit itself.",
        read: |_, value, js, f| {
            js.default_max_consumers = f.integer(value).unwrap_or(js.default_max_consumers);
        },
    },
    Key {
        names: &["batch"],
        default: "",
        example: "{ max_msgs: 10 }",
        reload: AS_LIMITS,
        about: "Atomic batches: see below.",
        read: |_, value, js, f| read::batch(value, js, f),
    },
];

const BATCH_KEYS: &[Key<JetStream>] = &[
    Key {
        names: &["max_inflight_per_stream"],
        default: "",
        example: "10",
        reload: AS_LIMITS,
        about: "Maximum open batches per stream.",
        read: |_, value, js, f| js.max_batch_inflight_per_stream = f.size(value),
    },
    Key {
        names: &["max_inflight_total"],
        default: "",
        example: "100",
        reload: AS_LIMITS,
        about: "Maximum open batches per server.",
        read: |_, value, js, f| js.max_batch_inflight_total = f.size(value),
    },
    Key {
        names: &["max_msgs"],
        default: "1000",
        example: "100",
        reload: AS_LIMITS,
        about: "Maximum messages in a batch.",
        read: |_, value, js, f| js.max_batch_size = f.size(value).unwrap_or(js.max_batch_size),
    },
    Key {
        names: &["timeout"],
        default: "\"10s\"",
        example: "\"1s\"",
        reload: AS_LIMITS,
        about: "Idle time after which a batch is abandoned.",
        read: |_, value, js, f| js.batch_timeout_ns = f.bare_duration(value).unwrap_or(js.batch_timeout_ns),
    },
];
