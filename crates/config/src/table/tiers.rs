//! Keys of `jetstream.tiers` and `stream_policies`.

use natterjack_conf::Value;
use natterjack_jsapi::extensions::tier::StreamPolicy;

use super::policies::read_pattern;
use super::{Key, Reload, Section, set};
use crate::sections::tiers::{self as read, Tiering};
use crate::tier::{TierOptions, TierUrl};

const POLICIES: Key<Tiering> = Key {
    names: &["stream_policies"],
    default: "",
    example: "[ { stream: ORDERS, tier: cold } ]",
    reload: Reload::Live,
    about: "Tier, local limits and reads of the streams that match: see below.",
    read: |_, value, tiering, f| read::policies(value, tiering, f),
};

/// The top-level key.
pub(crate) static TOP: Section<Tiering> = Section {
    title: "",
    place: "",
    about: "",
    keys: &[POLICIES],
};

/// The keys in the block `jetstream`.
pub(crate) static JETSTREAM: Section<Tiering> = Section {
    title: "Tiered storage",
    place: "jetstream { … }",
    about: "nats-server does not have these. `stream_policies` may also be at the top level.",
    keys: &[
        Key {
            names: &["tiers"],
            default: "",
            example: "{ cold { url: \"file:///mnt/archive\" } }",
            reload: Reload::Live,
            about: "The buckets that streams can be saved to, by name: see below.",
            read: |_, value, tiering, f| read::tiers(value, tiering, f),
        },
        POLICIES,
    ],
};

/// Keys of one tier.
pub(crate) static TIER: Section<TierOptions> = Section {
    title: "jetstream.tiers",
    place: "jetstream { tiers { NAME { … } } }",
    about: "An `s3://` tier needs either the two access keys or `credentials: environment`.",
    keys: &[
        Key {
            names: &["url"],
            default: "",
            example: "\"s3://archive/prod\"",
            reload: Reload::Live,
            about: "A bucket with an optional prefix, or a folder such as `file:///mnt/archive`. A change moves no objects.",
            read: |key, value, tier, f| match f.text(value).map(|text| TierUrl::parse(&text)) {
                Some(Ok(url)) => tier.url = url,
                Some(Err(problem)) => f.error(value, format!("{key} {problem}")),
                None => {}
            },
        },
        Key {
            names: &["region"],
            default: "",
            example: "\"eu-west-1\"",
            reload: Reload::Live,
            about: "The bucket's region. Without it, `credentials: environment` takes `AWS_REGION`; otherwise `us-east-1`.",
            read: |key, value, tier, f| tier.region = read::region(key, value, f),
        },
        Key {
            names: &["endpoint"],
            default: "",
            example: "\"https://s3.example.com\"",
            reload: Reload::Live,
            about: "The `https://` or `http://` URL of an S3 service other than AWS.",
            read: |key, value, tier, f| tier.endpoint = read::endpoint(key, value, f),
        },
        Key {
            names: &["virtual_hosted"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Puts the bucket's name into the host, as in `archive.s3.example.com`, instead of the path.",
            read: |_, value, tier, f| set(&mut tier.virtual_hosted, f.flag(value)),
        },
        Key {
            names: &["ca_file"],
            default: "",
            example: "\"ca.pem\"",
            reload: Reload::Live,
            about: "Authorities for the endpoint's certificate, instead of the system's.",
            read: |_, value, tier, f| tier.ca_file = f.name(value),
        },
        Key {
            names: &["access_key_id"],
            default: "",
            example: "$S3_KEY_ID",
            reload: Reload::Live,
            about: "The id of the access key.",
            read: |key, value, tier, f| tier.access_key_id = read::secret(key, value, f),
        },
        Key {
            names: &["secret_access_key"],
            default: "",
            example: "$S3_SECRET",
            reload: Reload::Live,
            about: "The secret of the access key.",
            read: |key, value, tier, f| tier.secret_access_key = read::secret(key, value, f),
        },
        Key {
            names: &["credentials"],
            default: "",
            example: "environment",
            reload: Reload::Live,
            about: "`environment` takes credentials from the `AWS_*` variables, or else from the container's or \
                    instance's metadata service.",
            read: |key, value, tier, f| match value.as_text() {
                Some("environment") => tier.credentials_from_environment = true,
                _ => f.error(value, format!("{key} can only be \"environment\"")),
            },
        },
        Key {
            names: &["key"],
            default: "",
            example: "$TIER_KEY",
            reload: Reload::Live,
            about: "Key for the encryption of the objects; required if the store is encrypted.",
            read: |key, value, tier, f| tier.key = read::secret(key, value, f),
        },
        Key {
            names: &["prev_key"],
            default: "",
            example: "$OLD_TIER_KEY",
            reload: Reload::Live,
            about: "The previous key, during a key rotation.",
            read: |_, value, tier, f| tier.prev_key = crate::sections::jetstream::secret(value, f),
        },
        Key {
            names: &["upload_interval"],
            default: "\"5m\"",
            example: "\"30s\"",
            reload: Reload::Live,
            about: "The longest time that a change waits to be saved.",
            read: |key, value, tier, f| set(&mut tier.upload_interval, read::interval(key, value, f)),
        },
        Key {
            names: &["delete_delay"],
            default: "\"1h\"",
            example: "\"24h\"",
            reload: Reload::Live,
            about: "How long an object stays after it has become obsolete.",
            read: |key, value, tier, f| set(&mut tier.delete_delay, read::interval(key, value, f)),
        },
        Key {
            names: &["cache_size"],
            default: "1GB",
            example: "10GB",
            reload: Reload::Live,
            about: "Disk on this server for messages that were fetched from the tier.",
            read: |key, value, tier, f| set(&mut tier.cache_size, read::size(key, value, f)),
        },
        Key {
            names: &["read_only"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Writes nothing to the tier, such as in a restore drill. Its streams refuse publishes.",
            read: |_, value, tier, f| set(&mut tier.read_only, f.flag(value)),
        },
        Key {
            names: &["accounts"],
            default: "",
            example: "[ SHOP ]",
            reload: Reload::Live,
            about: "The accounts that may use the tier; without it all.",
            read: |key, value, tier, f| {
                tier.accounts = f.texts(key, value);
                if value.as_list().is_some_and(<[Value]>::is_empty) {
                    f.error(
                        value,
                        format!("{key} is empty: leave it out to admit all accounts"),
                    );
                }
            },
        },
        Key {
            names: &["max_account_bytes"],
            default: "",
            example: "1TB",
            reload: Reload::Live,
            about: "Bytes that each account may keep in the tier.",
            read: |key, value, tier, f| tier.max_account_bytes = read::size(key, value, f),
        },
    ],
};

/// Keys of one policy.
pub(crate) static POLICY: Section<StreamPolicy> = Section {
    title: "stream_policies",
    place: "stream_policies: [ { … } ]",
    about: "In a pattern, `*` stands for any text. Each setting comes from the first matching policy that has it.",
    keys: &[
        Key {
            names: &["account"],
            default: "\"*\"",
            example: "SHOP",
            reload: Reload::Live,
            about: "Pattern of account names.",
            read: |key, value, policy, f| read_pattern(key, value, &mut policy.account, f),
        },
        Key {
            names: &["stream"],
            default: "\"*\"",
            example: "ORDERS",
            reload: Reload::Live,
            about: "Pattern of stream names.",
            read: |key, value, policy, f| read_pattern(key, value, &mut policy.stream, f),
        },
        Key {
            names: &["tier"],
            default: "",
            example: "cold",
            reload: Reload::Live,
            about: "The tier that the streams are saved to.",
            read: read::setting,
        },
        Key {
            names: &["local_age"],
            default: "",
            example: "\"24h\"",
            reload: Reload::Live,
            about: "Saved messages that are older leave the disk.",
            read: read::setting,
        },
        Key {
            names: &["local_bytes"],
            default: "",
            example: "10GB",
            reload: Reload::Live,
            about: "Saved messages leave the disk, except for this many of the newest bytes.",
            read: read::setting,
        },
        Key {
            names: &["reads"],
            default: "",
            example: "local",
            reload: Reload::Live,
            about: "`linearizable`, or `local` for old values instead of errors.",
            read: read::reads,
        },
    ],
};
