//! Keys of the blocks `authorization` and `accounts`, down to users and permissions.

pub(crate) mod grants;
pub(crate) mod limits;
pub(crate) mod oidc;

use std::sync::Arc;

use natterjack_auth::{Permissions, ResponseRules, User, nkey};
use natterjack_conf::Value;

use super::{Key, Reload, Section, read_elsewhere};
use crate::loader::walk::Diagnostics;
use crate::options::{Account, AccountJetStream, Authorization};
use crate::sections::{accounts, authorization as read, mappings, msg_trace};

/// A block being read, which is dropped entirely if one of its values is invalid.
pub(crate) struct Draft<T> {
    /// The values so far.
    pub(crate) value: T,
    /// Whether a value had the wrong type. Reading stops then.
    pub(crate) is_invalid: bool,
}

impl<T> Draft<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self {
            value,
            is_invalid: false,
        }
    }

    /// Stores `value` in its field, or marks the block as invalid if it is `None`.
    pub(crate) fn put<V>(&mut self, value: Option<V>, place: impl FnOnce(&mut T) -> &mut V) {
        match value {
            Some(value) => *place(&mut self.value) = value,
            None => self.is_invalid = true,
        }
    }
}

pub(crate) static AUTHORIZATION: Section<Authorization> = Section {
    title: "authorization",
    place: "authorization { … }",
    about: "One user, a token, or a list of users. The first two cannot be combined with accounts that have users.",
    keys: &[
        Key {
            names: &["user", "username"],
            default: "\"\"",
            example: "a",
            reload: Reload::Live,
            about: "The only user.",
            read: |_, value, auth, f| auth.user = f.name(value),
        },
        Key {
            names: &["password", "pass"],
            default: "\"\"",
            example: "b",
            reload: Reload::Live,
            about: "The password, or its bcrypt hash.",
            read: |_, value, auth, f| auth.password = f.name(value),
        },
        Key {
            names: &["token"],
            default: "\"\"",
            example: "t",
            reload: Reload::Live,
            about: "A token instead, or its bcrypt hash.",
            read: |_, value, auth, f| auth.token = f.name(value),
        },
        Key {
            names: &["timeout"],
            default: "",
            example: "5",
            reload: Reload::Live,
            about: "Seconds that a client may take to log in; 2 without it.",
            read: |_, value, auth, f| auth.timeout_ns = f.timeout(value).unwrap_or(0),
        },
        Key {
            names: &["users"],
            default: "",
            example: "[ { user: shop, password: s3cret } ]",
            reload: Reload::Live,
            about: "Users: see below.",
            read: |_, value, auth, f| match value.as_list() {
                None => f.expected(value, "users field to be an array"),
                Some(_) => auth.users = read::users(value, "$G", f),
            },
        },
        Key {
            names: &["default_permissions", "default_permission", "permissions"],
            default: "",
            example: "{ publish: \"a.>\" }",
            reload: Reload::Live,
            about: "Permissions of users that have none of their own.",
            read: |_, value, auth, f| auth.default_permissions = read::permissions(value, f).map(Arc::new),
        },
        Key {
            names: &["auth_callout", "auth_hook"],
            default: "",
            example: "{ issuer: ADLGEVANYDKDQ6WYXPNBEGVUURXZY4LLLK5BJPOUDN6NGNXLNH4ATPWR, auth_users: [ auth ] }",
            reload: Reload::Live,
            about: "A service that decides who may connect: see below.",
            read: read_elsewhere,
        },
        Key {
            names: &["oidc"],
            default: "",
            example: "[ { name: corp, issuer: \"https://login.example.com\", audience: nats, rules: [ { account: \"$G\" } ] } ]",
            reload: Reload::Live,
            about: "Identity providers whose tokens log clients in: see below.",
            read: read_elsewhere,
        },
        Key {
            names: &["proxy_required"],
            default: "",
            example: "true",
            reload: Reload::Live,
            about: "Whether the single user, and clients with the token or an OIDC token, must come through a [trusted proxy](#proxies).",
            read: read_elsewhere,
        },
    ],
};

pub(crate) static USER: Section<Draft<User>> = Section {
    title: "users",
    place: "users: [ { … } ]",
    about: "A user has a name and a password, or a public nkey. Names must be unique across accounts.",
    keys: &[
        Key {
            names: &["user", "username"],
            default: "",
            example: "shop",
            reload: Reload::Live,
            about: "Name.",
            read: |_, value, draft, f| draft.put(f.text(value), |user| &mut user.name),
        },
        Key {
            names: &["password", "pass"],
            default: "",
            example: "secret",
            reload: Reload::Live,
            about: "The password, or its bcrypt hash.",
            read: |_, value, draft, f| draft.put(f.text(value), |user| &mut user.password),
        },
        Key {
            names: &["nkey"],
            default: "",
            example: "\"\"",
            reload: Reload::Live,
            about: "Public nkey of the user, instead of a name and password.",
            read: |_, value, draft, f| {
                let key = f.text(value).map(|key| Some(key).filter(|key| !key.is_empty()));
                draft.put(key, |user| &mut user.nkey);
            },
        },
        Key {
            names: &["permissions", "permission", "authorization"],
            default: "",
            example: "{ publish: \"a.>\" }",
            reload: Reload::Live,
            about: "What the user may do; everything without it.",
            read: |_, value, draft, f| draft.value.permissions = read::permissions(value, f).map(Arc::new),
        },
        Key {
            names: &["limits"],
            default: "",
            example: "{ connections: 2 }",
            reload: Reload::Live,
            about: "Rates and connections of the user: see below.",
            read: read_elsewhere,
        },
        Key {
            names: &["allowed_connection_types", "connection_types", "clients"],
            default: "",
            example: "[ STANDARD ]",
            reload: Reload::Live,
            about: "Connection types that the user may use; all by default.",
            read: |_, value, draft, f| draft.value.connection_types = read::connection_types(value, f),
        },
        Key {
            names: &["proxy_required"],
            default: "",
            example: "true",
            reload: Reload::Live,
            about: "Whether the user must come through a [trusted proxy](#proxies).",
            read: read_elsewhere,
        },
    ],
};

pub(crate) static PERMISSIONS: Section<Permissions> = Section {
    title: "permissions",
    place: "permissions: { … }",
    about: "Each is a subject, a list, or a block with `allow` and `deny`. Wildcards are allowed, and an empty list \
            allows everything. A subscribe subject may be followed by a queue group.",
    keys: &[
        Key {
            names: &["publish", "pub", "import"],
            default: "",
            example: "[ \"a.>\", b ]",
            reload: Reload::Live,
            about: "Subjects to publish to.",
            read: |_, value, permissions, f| permissions.publish = read::rules(value, false, f),
        },
        Key {
            names: &["subscribe", "sub", "export"],
            default: "",
            example: "{ deny: \"secret.>\" }",
            reload: Reload::Live,
            about: "Subjects to subscribe to.",
            read: |_, value, permissions, f| permissions.subscribe = read::rules(value, true, f),
        },
        Key {
            names: &["allow_responses", "publish_allow_responses"],
            default: "false",
            example: "{ max: 5, expires: \"1m\" }",
            reload: Reload::Live,
            about: "Whether the user may answer requests that reach it, how often and how long.",
            read: |_, value, permissions, f| permissions.responses = read::responses(value, f),
        },
        Key {
            names: &["streams"],
            default: "",
            example: "{ ORDERS: { read: \"orders.eu.>\", consumers: [ workers ] } }",
            reload: Reload::Live,
            about: "[Grants](grants-reference.md) by stream: the subjects to `read`, and existing `consumers` to use.",
            read: read_elsewhere,
        },
        Key {
            names: &["buckets"],
            default: "",
            example: "{ CONFIG: { read: \"dev.>\", write: dev.state } }",
            reload: Reload::Live,
            about: "Grants by key-value bucket: the keys to `read` and to `write`.",
            read: read_elsewhere,
        },
        Key {
            names: &["objects"],
            default: "",
            example: "[ FIRMWARE ]",
            reload: Reload::Live,
            about: "Grants to read these object stores.",
            read: read_elsewhere,
        },
        Key {
            names: &["private_inbox"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Whether subscriptions below `_INBOX.` get only the replies to this user. Grants imply it.",
            read: read_elsewhere,
        },
    ],
};

pub(crate) static RESPONSES: Section<ResponseRules> = Section {
    title: "allow_responses",
    place: "allow_responses: { … }",
    about: "",
    keys: &[
        Key {
            names: &["max", "max_msgs", "max_messages", "max_responses"],
            default: "1",
            example: "5",
            reload: Reload::Live,
            about: "Maximum responses per request; -1 is no limit.",
            read: |_, value, rules, f| match f.integer(value) {
                Some(0) | None => {}
                Some(n) => rules.max = n,
            },
        },
        Key {
            names: &["expires", "expiration", "ttl"],
            default: "\"2m\"",
            example: "\"5s\"",
            reload: Reload::Live,
            about: "Time allowed for responding; negative is no limit.",
            read: |_, value, rules, f| read::expires(value, rules, f),
        },
    ],
};

fn public_key(_: &str, value: &Value, _: &mut Account, f: &mut Diagnostics) {
    let key = value.as_text().unwrap_or_default();
    if !nkey::is_account(key) {
        let quoted_key = natterjack_text::go::quote(key);
        f.error(
            value,
            format!("Not a valid public nkey for an account: {quoted_key}"),
        );
    }
}

pub(crate) static ACCOUNT: Section<Account> = Section {
    title: "accounts",
    place: "accounts { NAME { … } }",
    about: "",
    keys: &[
        Key {
            names: &["users"],
            default: "",
            example: "[ { user: shop, password: s3cret } ]",
            reload: Reload::Live,
            about: "Users, as above.",
            read: |_, value, account, f| match value.as_list() {
                // nats-server reports no position here.
                None => f.errors.push(format!(
                    "Expected users field to be an array, got {}",
                    value.go_value()
                )),
                Some(_) => account.users = read::users(value, &account.name, f),
            },
        },
        Key {
            names: &["default_permissions"],
            default: "",
            example: "{ publish: \"a.>\" }",
            reload: Reload::Live,
            about: "Permissions of users that have none of their own.",
            read: |_, value, account, f| {
                account.default_permissions = read::permissions(value, f).map(Arc::new);
            },
        },
        Key {
            names: &["jetstream"],
            default: "disabled",
            example: "enabled",
            reload: Reload::Live,
            about: "Enables JetStream for the account: `enabled`, or a [block](#accountsjetstream) with limits.",
            read: |_, value, account, f| account.jetstream = accounts::jetstream(value, f),
        },
        Key {
            names: &["limits"],
            default: "",
            example: "{ max_connections: 10 }",
            reload: Reload::Live,
            about: "Limits for its clients: see below.",
            read: |_, value, account, f| accounts::limits(value, account, f),
        },
        Key {
            names: &["mappings", "maps"],
            default: "",
            example: "{ \"orders.old\": \"orders.new\" }",
            reload: Reload::Live,
            about: "Subject mappings.",
            read: |_, value, account, f| account.mappings = mappings::read(&account.name, value, f),
        },
        Key {
            names: &["msg_trace", "trace_dest"],
            default: "",
            example: "{ dest: traces, sampling: 10 }",
            reload: Reload::Live,
            about: "Subject to which messages with a `traceparent` are traced, and the share of them in percent.",
            read: |key, value, account, f| account.trace = msg_trace::read(key, value, f),
        },
        Key {
            names: &["sender_header"],
            default: "",
            example: "[ \"orders.>\" ]",
            reload: Reload::Live,
            about: "Subjects, after mappings, whose messages [name their sender](senders-and-limits.md#who-sent-a-message).",
            read: read_elsewhere,
        },
        Key {
            names: &["imports"],
            default: "",
            example: "[]",
            reload: Reload::Live,
            about: "Subjects of other accounts: see below.",
            read: read_elsewhere,
        },
        Key {
            names: &["exports"],
            default: "",
            example: "[]",
            reload: Reload::Live,
            about: "Subjects for other accounts: see below.",
            read: read_elsewhere,
        },
        Key {
            names: &["nkey"],
            default: "",
            example: "ADLGEVANYDKDQ6WYXPNBEGVUURXZY4LLLK5BJPOUDN6NGNXLNH4ATPWR",
            reload: Reload::Live,
            about: "No effect: public key of the account.",
            read: public_key,
        },
    ],
};

/// Read by `sections::sender_header`.
pub(crate) static TOP: Section<()> = Section {
    title: "Sender header",
    place: "",
    about: "nats-server does not have this.",
    keys: &[Key {
        names: &["sender_header"],
        default: "",
        example: "[ \"orders.>\" ]",
        reload: Reload::Live,
        about: "As in an account, for the global account only.",
        read: |_, _, (), _| {},
    }],
};

pub(crate) static ACCOUNT_LIMITS: Section<Account> = Section {
    title: "accounts.limits",
    place: "accounts { NAME { limits { … } } }",
    about: "",
    keys: &[
        Key {
            names: &["max_connections", "max_conn"],
            default: "",
            example: "10",
            reload: Reload::Live,
            about: "Maximum connections, over all servers.",
            read: |_, value, account, f| account.max_connections = f.count(value),
        },
        Key {
            names: &["max_subscriptions", "max_subs"],
            default: "",
            example: "100",
            reload: Reload::Live,
            about: "Maximum subscriptions per connection.",
            read: |_, value, account, f| account.max_subscriptions = f.count(value),
        },
        Key {
            names: &["max_payload", "max_pay"],
            default: "",
            example: "1KB",
            reload: Reload::Live,
            about: "Maximum size of a message, with headers.",
            read: |_, value, account, f| account.max_payload_bytes = f.size(value),
        },
        Key {
            names: &["max_leafnodes", "max_leafs"],
            default: "",
            example: "1",
            reload: Reload::Live,
            about: "Maximum leaf nodes, over all servers.",
            read: |_, value, account, f| {
                account.max_leaf_nodes = f.integer(value).and_then(|max| max.try_into().ok())
            },
        },
    ],
};

pub(crate) static ACCOUNT_JETSTREAM: Section<Draft<AccountJetStream>> = Section {
    title: "accounts.jetstream",
    place: "accounts { NAME { jetstream { … } } }",
    about: "-1 is no limit.",
    keys: &[
        Key {
            names: &["max_memory", "max_mem", "mem", "memory"],
            default: "-1",
            example: "1GB",
            reload: Reload::Live,
            about: "Memory for its streams.",
            read: |key, value, draft, f| draft.put(f.number(key, value), |js| &mut js.max_memory_bytes),
        },
        Key {
            names: &["max_store", "max_file", "max_disk", "store", "disk"],
            default: "-1",
            example: "10GB",
            reload: Reload::Live,
            about: "Disk for its streams.",
            read: |key, value, draft, f| draft.put(f.number(key, value), |js| &mut js.max_store_bytes),
        },
        Key {
            names: &["max_streams", "streams"],
            default: "-1",
            example: "10",
            reload: Reload::Live,
            about: "Maximum number of streams.",
            read: |key, value, draft, f| draft.put(f.number(key, value), |js| &mut js.max_streams),
        },
        Key {
            names: &["max_consumers", "consumers"],
            default: "-1",
            example: "100",
            reload: Reload::Live,
            about: "Maximum number of consumers.",
            read: |key, value, draft, f| draft.put(f.number(key, value), |js| &mut js.max_consumers),
        },
        Key {
            names: &["max_bytes_required", "max_stream_bytes", "max_bytes"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Requires `max_bytes` on every stream.",
            read: |key, value, draft, f| match value.kind {
                natterjack_conf::Kind::Bool(on) => draft.value.max_bytes_required = on,
                _ => f.expected(value, &format!("a parseable bool for {key:?}")),
            },
        },
        Key {
            names: &["mem_max_stream_bytes", "memory_max_stream_bytes"],
            default: "-1",
            example: "1MB",
            reload: Reload::Live,
            about: "Maximum `max_bytes` of a memory stream.",
            read: |key, value, draft, f| {
                draft.put(f.number(key, value), |js| &mut js.memory_max_stream_bytes);
            },
        },
        Key {
            names: &["disk_max_stream_bytes", "store_max_stream_bytes"],
            default: "-1",
            example: "1GB",
            reload: Reload::Live,
            about: "Maximum `max_bytes` of a file stream.",
            read: |key, value, draft, f| {
                draft.put(f.number(key, value), |js| &mut js.disk_max_stream_bytes);
            },
        },
        Key {
            names: &["max_ack_pending"],
            default: "-1",
            example: "1000",
            reload: Reload::Live,
            about: "Maximum `max_ack_pending` of a consumer.",
            read: |key, value, draft, f| draft.put(f.number(key, value), |js| &mut js.max_ack_pending),
        },
        Key {
            names: &["cluster_traffic"],
            default: "system",
            example: "owner",
            reload: Reload::Live,
            about: "No effect: replicas have connections of their own.",
            read: |key, value, _, f| match value.as_text() {
                Some("system" | "owner" | "") => {}
                Some(_) => f.expected(value, &format!("'system' or 'owner' string value for {key:?}")),
                None => f.expected(
                    value,
                    &format!("either 'system' or 'owner' string value for {key:?}"),
                ),
            },
        },
    ],
};
