//! Keys of `websocket { }`.

use natterjack_conf::Kind;
use natterjack_jsapi::Nanos;

use super::{Key, Reload, Section};
use crate::loader::walk::listen;
use crate::options::Secret;
use crate::sections::{tls, websocket as read};
use crate::websocket::WebSocket;

/// Keys of the block.
pub(crate) static BLOCK: Section<WebSocket> = Section {
    title: "websocket",
    place: "websocket { … }",
    about: "WebSocket clients: see [WebSocket](websocket.md). `ws` is an alias of the block.",
    keys: KEYS,
};

/// Reload class of all keys but `tls`.
const RESTART: Reload<WebSocket> = Reload::Custom("restart");

const KEYS: &[Key<WebSocket>] = &[
    Key {
        names: &["port"],
        default: "0",
        example: "8080",
        reload: RESTART,
        about: "Port to listen on; 0 disables it, -1 picks a free one.",
        read: |_, value, w, f| w.port = f.port(value).unwrap_or(0),
    },
    Key {
        names: &["host", "net"],
        default: "\"0.0.0.0\"",
        example: "\"127.0.0.1\"",
        reload: RESTART,
        about: "Address to listen on.",
        read: |_, value, w, f| w.host = f.text(value).unwrap_or_default(),
    },
    Key {
        names: &["listen"],
        default: "",
        example: "\"127.0.0.1:8080\"",
        reload: RESTART,
        about: "Both at once.",
        read: |_, value, w, f| match listen(value) {
            Ok((host, port)) => (w.host, w.port) = (host, port),
            Err(text) => f.error(value, text),
        },
    },
    Key {
        names: &["advertise"],
        default: "",
        example: "\"ws.example.com:443\"",
        reload: RESTART,
        about: "Host and port that this server advertises to clients of its cluster.",
        read: |_, value, w, f| w.advertise = f.text(value).unwrap_or_default(),
    },
    Key {
        names: &["tls"],
        default: "",
        example: "{ cert_file: server.pem, key_file: server.key }",
        reload: Reload::Live,
        about: "TLS, which is needed unless `no_tls` is set: see [tls](#tls).",
        read: |_, value, w, f| w.tls = tls::read(value, false, f),
    },
    Key {
        names: &["no_tls"],
        default: "false",
        example: "true",
        reload: RESTART,
        about: "Disables TLS: for tests, or behind a proxy that terminates it.",
        read: |_, value, w, f| w.no_tls = f.flag(value).unwrap_or(false),
    },
    Key {
        names: &["same_origin"],
        default: "false",
        example: "true",
        reload: RESTART,
        about: "Refuses pages whose origin differs from the request's host.",
        read: |_, value, w, f| w.same_origin = f.flag(value).unwrap_or(false),
    },
    Key {
        names: &[
            "allowed_origins",
            "allowed_origin",
            "allow_origins",
            "allow_origin",
            "origins",
            "origin",
        ],
        default: "",
        example: "[ \"https://shop.example.com\" ]",
        reload: RESTART,
        about: "The only origins whose pages may connect.",
        read: |_, value, w, f| w.allowed_origins = f.texts("allowed origins", value),
    },
    Key {
        names: &["compression", "compress"],
        default: "false",
        example: "true",
        reload: RESTART,
        about: "Compresses messages for clients that support it.",
        read: |_, value, w, f| w.compression = f.flag(value).unwrap_or(false),
    },
    Key {
        names: &["handshake_timeout"],
        default: "",
        example: "\"2s\"",
        reload: RESTART,
        about: "Time allowed for the HTTP request; 5 seconds by default.",
        read: |_, value, w, f| w.handshake_timeout_ns = read::handshake_timeout(value, f).unwrap_or(0),
    },
    Key {
        names: &["headers"],
        default: "",
        example: "{ X-Served-By: north }",
        reload: RESTART,
        about: "Extra headers in the upgrade response.",
        read: |_, value, w, f| w.headers = read::headers(value, f),
    },
    Key {
        names: &["authorization", "authentication"],
        default: "",
        example: "{ token: s3cret }",
        reload: RESTART,
        about: "A user or token for these clients alone: see [below](#websocketauthorization).",
        read: |_, value, w, f| read::login(value, w, f),
    },
    Key {
        names: &["no_auth_user"],
        default: "",
        example: "guest",
        reload: RESTART,
        about: "User for WebSocket clients that send no credentials.",
        read: |_, value, w, f| w.no_auth_user = f.name(value),
    },
    Key {
        names: &["jwt_cookie"],
        default: "",
        example: "jwt",
        reload: RESTART,
        about: "Cookie with the user's JWT, for clients that send none.",
        read: |_, value, w, f| w.jwt_cookie = f.name(value),
    },
    Key {
        names: &["user_cookie"],
        default: "",
        example: "user",
        reload: RESTART,
        about: "The same for the name of a user.",
        read: |_, value, w, f| w.user_cookie = f.name(value),
    },
    Key {
        names: &["pass_cookie"],
        default: "",
        example: "pass",
        reload: RESTART,
        about: "The same for a password.",
        read: |_, value, w, f| w.password_cookie = f.name(value),
    },
    Key {
        names: &["token_cookie"],
        default: "",
        example: "token",
        reload: RESTART,
        about: "The same for a token.",
        read: |_, value, w, f| w.token_cookie = f.name(value),
    },
    Key {
        names: &["ping_interval"],
        default: "",
        example: "\"30s\"",
        reload: RESTART,
        about: "Idle time after which a client is pinged; without it that of all clients.",
        read: |key, value, w, f| w.ping_interval_ns = f.duration(key, value).unwrap_or(0),
    },
];

/// Keys of the block's `authorization`.
pub(crate) static LOGIN: Section<WebSocket> = Section {
    title: "websocket.authorization",
    place: "websocket { authorization { … } }",
    about: "Replaces the top-level `authorization`, which must not have a list of users.",
    keys: &[
        Key {
            names: &["user", "username"],
            default: "",
            example: "page",
            reload: RESTART,
            about: "The single user.",
            read: |_, value, w, f| w.user = f.name(value),
        },
        Key {
            names: &["pass", "password"],
            default: "",
            example: "s3cret",
            reload: RESTART,
            about: "Its password, or a bcrypt hash of it.",
            read: |_, value, w, f| w.password = f.name(value).map(Secret::new),
        },
        Key {
            names: &["token"],
            default: "",
            example: "s3cret",
            reload: RESTART,
            about: "The token.",
            read: |_, value, w, f| w.token = f.name(value).map(Secret::new),
        },
        Key {
            names: &["timeout"],
            default: "",
            example: "1.5",
            reload: RESTART,
            about: "Seconds that a client may take to log in.",
            read: |_, value, w, f| {
                w.auth_timeout_ns = match &value.kind {
                    // nats-server reports no error for a string.
                    Kind::Text(text) => Nanos::parse(text).map_or(0, Nanos::as_u64),
                    _ => f.timeout(value).unwrap_or(0),
                }
            },
        },
    ],
};
