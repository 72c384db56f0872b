//! Keys of `tls` blocks, and the related top-level keys.

pub(crate) mod ocsp;

use std::collections::BTreeSet;

use natterjack_conf::{Kind, Value};
use natterjack_jsapi::Nanos;

use super::{Key, Reload, Section};
use crate::loader::walk::{Diagnostics, listen};
use crate::sections::tls;
pub(crate) use crate::security::tls::Encryption;
use crate::security::tls::{Handshake, KeyPair, Tls};

/// How long `auto` waits for a client to begin the handshake, nanoseconds.
const FIRST_WITHIN_NS: u64 = 50_000_000;

/// Top-level keys.
pub(crate) static TOP: Section<Encryption> = Section {
    title: "TLS and HTTPS",
    place: "",
    about: "[Security](security.md) has a set-up to copy.",
    keys: &[
        Key {
            names: &["tls"],
            default: "",
            example: "{ cert_file: server.pem, key_file: server.key }",
            reload: Reload::Live,
            about: "TLS of clients: see [tls](#tls).",
            read: |_, value, e, f| e.tls = tls::read(value, false, f),
        },
        Key {
            names: &["ocsp"],
            default: "true",
            example: "{ mode: always }",
            reload: Reload::Live,
            about: "OCSP stapling: see [ocsp](#ocsp).",
            read: |_, value, e, f| e.ocsp = ocsp::stapling(value, f),
        },
        Key {
            names: &["ocsp_cache"],
            default: "true",
            example: "false",
            reload: Reload::Live,
            about: "Cache of OCSP responses about peers: see [ocsp_cache](#ocsp_cache).",
            read: |_, value, e, f| e.ocsp_cache = ocsp::cache(value, f),
        },
        Key {
            names: &["allow_non_tls"],
            default: "false",
            example: "true",
            reload: Reload::Custom("restart"),
            about: "Also admits clients without TLS.",
            read: |_, value, e, f| e.allow_non_tls = f.flag(value).unwrap_or(false),
        },
        Key {
            names: &["https_port"],
            default: "0",
            example: "8222",
            reload: Reload::Custom("restart"),
            about: "Port for monitoring over HTTPS with the certificate of `tls`; -1 takes a free one.",
            read: |_, value, e, f| e.https_port = f.port(value).unwrap_or(0),
        },
        Key {
            names: &["https"],
            default: "",
            example: "\"127.0.0.1:8222\"",
            reload: Reload::Custom("restart"),
            about: "The same with an address.",
            read: |_, value, e, f| match listen(value) {
                Ok((host, port)) => (e.https_host, e.https_port) = (host, port),
                Err(text) => f.error(value, text),
            },
        },
    ],
};

/// Keys of a `tls` block.
pub(crate) static BLOCK: Section<Tls> = Section {
    title: "tls",
    place: "tls { … }",
    about: "Also in `websocket`, `mqtt`, `leafnodes`, `cluster` and `gateway`. On routes and gateways both ends \
            present a certificate. A reload reads the files again.",
    keys: KEYS,
};

const KEYS: &[Key<Tls>] = &[
    Key {
        names: &["cert_file"],
        default: "",
        example: "server.pem",
        reload: Reload::Live,
        about: "The server's certificate in PEM form, followed by those of its issuers.",
        read: |key, value, t, f| {
            let file = file(key, value, f);
            first(t).cert_file = file;
        },
    },
    Key {
        names: &["key_file"],
        default: "",
        example: "server.key",
        reload: Reload::Live,
        about: "Its private key in PEM form, not encrypted.",
        read: |key, value, t, f| {
            let file = file(key, value, f);
            first(t).key_file = file;
        },
    },
    Key {
        names: &["certs", "certificates"],
        default: "",
        example: "[ { cert_file: server.pem, key_file: server.key } ]",
        reload: Reload::Live,
        about: "Several certificates instead: a client gets the first that matches the host it asks for.",
        read: |_, value, t, f| {
            t.is_list = true;
            t.certificates = pairs(value, f);
        },
    },
    Key {
        names: &["ca_file"],
        default: "",
        example: "ca.pem",
        reload: Reload::Live,
        about: "CA certificates to trust; the system's by default.",
        read: |key, value, t, f| t.ca_file = Some(file(key, value, f)).filter(|file| !file.is_empty()),
    },
    Key {
        names: &["verify"],
        default: "false",
        example: "true",
        reload: Reload::Live,
        about: "Refuses clients without a certificate from `ca_file`. With `optional`, only those with another certificate.",
        read: |key, value, t, f| match &value.kind {
            Kind::Text(text) if text.eq_ignore_ascii_case("optional") => t.verify_if_given = true,
            _ => t.verify |= flag(key, value, f),
        },
    },
    Key {
        names: &["verify_and_map"],
        default: "false",
        example: "true",
        reload: Reload::Custom("restart"),
        about: "Like `verify`, and maps the certificate to a user by an e-mail address, DNS name, URI or its subject.",
        read: |key, value, t, f| {
            t.map = flag(key, value, f);
            t.verify |= t.map;
        },
    },
    Key {
        names: &["verify_cert_and_check_known_urls"],
        default: "false",
        example: "false",
        reload: Reload::Live,
        about: "In `cluster`: the certificate of another server must name the host of one of `routes`.",
        read: |key, value, t, f| {
            t.check_known_urls = flag(key, value, f);
            if t.check_known_urls && !t.is_for_servers {
                f.error(value, format!("{key} not supported in this context"));
            }
            t.verify |= t.check_known_urls;
        },
    },
    Key {
        names: &["pinned_certs"],
        default: "[]",
        example: "[ \"a8f407340dcc719864214b85ed96f98d16cbffa8f509d9fa4ca237b7bb3f9c32\" ]",
        reload: Reload::Live,
        about: "Accepts only these certificates: SHA-256 of their public keys, in hexadecimal. Needs `verify`.",
        read: |_, value, t, f| t.pinned = pinned(value, f),
    },
    Key {
        names: &["insecure"],
        default: "false",
        example: "true",
        reload: Reload::Live,
        about: "For outbound connections: does not verify the other server's certificate.",
        read: |key, value, t, f| t.insecure = flag(key, value, f),
    },
    Key {
        names: &["timeout"],
        default: "",
        example: "\"5s\"",
        reload: Reload::Live,
        about: "How long the handshake may take, in seconds or as a duration; 2 seconds without it.",
        read: |_, value, t, f| t.timeout_ns = timeout(value, f),
    },
    Key {
        names: &["handshake_first", "first", "immediate"],
        default: "false",
        example: "auto",
        reload: Reload::Live,
        about: "Performs the TLS handshake before sending INFO. With `auto` or a duration, a client that has not begun \
                it by then gets INFO first.",
        read: |key, value, t, f| t.handshake = handshake(key, value, f),
    },
    Key {
        names: &["connection_rate_limit"],
        default: "0",
        example: "100",
        reload: Reload::Custom("restart"),
        about: "Maximum handshakes per second; 0 is no limit.",
        read: |key, value, t, f| match value.kind {
            Kind::Integer(n) => t.rate_limit = u64::try_from(n).unwrap_or(0),
            _ => f.error(value, format!("error parsing tls config, '{key}' wrong type")),
        },
    },
    Key {
        names: &["min_version"],
        default: "\"1.2\"",
        example: "\"1.3\"",
        reload: Reload::Live,
        about: "Minimum TLS version.",
        read: |key, value, t, f| t.only_tls13 = min_version(key, value, f),
    },
    Key {
        names: &["cipher_suites"],
        default: "",
        example: "[ TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 ]",
        reload: Reload::Live,
        about: "Cipher suites of TLS 1.2. Those with CBC, RC4 or 3DES and those without forward secrecy do not exist here.",
        read: |key, value, t, f| t.cipher_suites = tls::cipher_suites(key, value, f),
    },
    Key {
        names: &["allow_insecure_cipher_suites"],
        default: "false",
        example: "true",
        reload: Reload::Live,
        about: "No effect: there are none.",
        read: |key, value, _, f| {
            flag(key, value, f);
        },
    },
    Key {
        names: &["curve_preferences"],
        default: "",
        example: "[ X25519, CurveP256 ]",
        reload: Reload::Live,
        about: "Groups for the key exchange, the preferred one first: `X25519`, `CurveP256`, `CurveP384`.",
        read: |key, value, t, f| t.curves = tls::curves(key, value, f),
    },
    Key {
        names: &[
            "cert_match",
            "cert_match_by",
            "ca_certs_match",
            "cert_match_skip_invalid",
        ],
        default: "",
        example: "x",
        reload: Reload::Live,
        about: "No effect: for the certificate store of Windows.",
        read: |_, _, _, _| {},
    },
    Key {
        names: &["cert_store"],
        default: "",
        example: "WindowsCurrentUser",
        reload: Reload::Unsupported,
        about: "The certificate store of Windows.",
        read: |_, value, _, f| f.error(value, "cert_store not compatible with current operating system"),
    },
    Key {
        names: &["ocsp_peer"],
        default: "false",
        example: "true",
        reload: Reload::Live,
        about: "Checks client certificates by OCSP: see [tls.ocsp_peer](#tlsocsp_peer).",
        read: |_, value, t, f| t.ocsp_peer = ocsp::peer(value, f),
    },
];

/// The key pair that `cert_file` and `key_file` set.
fn first(tls: &mut Tls) -> &mut KeyPair {
    if tls.certificates.is_empty() {
        tls.certificates.push(KeyPair::default());
    }
    &mut tls.certificates[0]
}

fn file(key: &str, value: &Value, f: &mut Diagnostics) -> String {
    if let Some(name) = value.as_text() {
        return name.to_owned();
    }
    f.error(
        value,
        format!("error parsing tls config, expected '{key}' to be filename"),
    );
    String::new()
}

fn flag(key: &str, value: &Value, f: &mut Diagnostics) -> bool {
    if let Kind::Bool(flag) = value.kind {
        return flag;
    }
    f.error(
        value,
        format!("error parsing tls config, expected '{key}' to be a boolean"),
    );
    false
}

fn pairs(value: &Value, f: &mut Diagnostics) -> Vec<KeyPair> {
    let unsupported = |kind: &str| format!("error parsing certificates config: unsupported type {kind}");
    let Some(items) = value.as_list() else {
        // nats-server names the type of the block.
        f.error(value, unsupported("map[string]interface {}"));
        return Vec::new();
    };
    let mut pairs = Vec::new();
    for item in items {
        let Some(map) = item.as_map() else {
            f.error(item, unsupported(item.go_type()));
            continue;
        };
        let mut pair = KeyPair::default();
        for (key, inner) in map {
            let Some(file) = inner.as_text() else {
                f.error(inner, unsupported(inner.go_type()));
                return pairs;
            };
            match key.as_str() {
                "cert_file" => file.clone_into(&mut pair.cert_file),
                "key_file" => file.clone_into(&mut pair.key_file),
                _ => {
                    f.error(
                        inner,
                        format!("error parsing tls certs config, unknown field {key:?}"),
                    );
                    return pairs;
                }
            }
        }
        if pair.cert_file.is_empty() || pair.key_file.is_empty() {
            let at = map.values().last().unwrap_or(item);
            let text =
                "error parsing certificates config: both 'cert_file' and 'cert_key' options are required";
            f.error(at, text);
        }
        pairs.push(pair);
    }
    pairs
}

fn pinned(value: &Value, f: &mut Diagnostics) -> BTreeSet<String> {
    const KIND: &str = "hex-encoded sha256 of DER encoded SubjectPublicKeyInfo";
    let Some(items) = value.as_list() else {
        let text = format!("error parsing tls config, expected 'pinned_certs' to be a list of {KIND}");
        f.error(value, text);
        return BTreeSet::new();
    };
    let mut pinned = BTreeSet::new();
    for item in items {
        let Some(key) = f.text(item).map(|key| key.to_lowercase()) else {
            continue;
        };
        if key.len() != 64 || !key.bytes().all(|b| b.is_ascii_hexdigit()) {
            let text =
                format!("error parsing tls config, 'pinned_certs' key {key} does not look like {KIND}");
            f.error(item, text);
        }
        pinned.insert(key);
    }
    pinned
}

fn timeout(value: &Value, f: &mut Diagnostics) -> u64 {
    let parsed = match &value.kind {
        Kind::Integer(_) | Kind::Float(_) => return f.timeout(value).unwrap_or(0),
        Kind::Text(text) => Nanos::parse(text),
        _ => Err("wrong type".to_owned()),
    };
    parsed.map(Nanos::as_u64).unwrap_or_else(|text| {
        f.error(value, format!("error parsing tls config, 'timeout' {text}"));
        0
    })
}

fn handshake(key: &str, value: &Value, f: &mut Diagnostics) -> Handshake {
    let text = match &value.kind {
        Kind::Bool(true) => return Handshake::First,
        Kind::Bool(false) => return Handshake::AfterInfo,
        Kind::Text(text) => text,
        _ => {
            let kind = value.go_type();
            f.error(
                value,
                format!("field {key:?} should be a boolean or a string, got {kind}"),
            );
            return Handshake::AfterInfo;
        }
    };
    match text.to_lowercase().as_str() {
        "true" | "on" => Handshake::First,
        "false" | "off" => Handshake::AfterInfo,
        "auto" | "auto_fallback" => Handshake::FirstWithin(FIRST_WITHIN_NS),
        _ => match Nanos::parse(text).map(Nanos::as_u64) {
            Ok(0) => Handshake::First,
            Ok(ns) => Handshake::FirstWithin(ns),
            Err(_) => {
                f.error(value, format!("field {key:?}'s value {text:?} is invalid"));
                Handshake::AfterInfo
            }
        },
    }
}

/// Reads `min_version`, and returns whether it allows only TLS 1.3.
fn min_version(key: &str, value: &Value, f: &mut Diagnostics) -> bool {
    let text = match value.as_text() {
        Some("1.2") => return false,
        Some("1.3") => return true,
        Some(version @ ("1.0" | "1.1")) => format!("unsupported TLS version: TLS {version}"),
        Some(version) => format!("unknown version: {version}"),
        None => format!("'{key}' wrong type: {}", value.go_value()),
    };
    f.error(value, format!("error parsing tls config: {text}"));
    false
}
