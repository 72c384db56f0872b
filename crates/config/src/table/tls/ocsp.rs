//! OCSP keys: `ocsp`, `ocsp_cache`, and `ocsp_peer` in `tls` blocks.

use natterjack_conf::{Kind, Value};
use natterjack_jsapi::Nanos;

use crate::http_url::HttpUrl;
use crate::loader::walk::{Diagnostics, position};
use crate::security::ocsp::{Cache, Mode, PeerCheck, Stapling};
use crate::table::{Key, Reload, Section, set};

/// Shortest time between two writes of the cache, nanoseconds.
const SAVE_INTERVAL_MIN_NS: u64 = 1_000_000_000;

/// Keys of `ocsp`.
pub(crate) static STAPLING: Section<Stapling> = Section {
    title: "ocsp",
    place: "ocsp { … }",
    about: "OCSP stapling for the server's own certificate: see [Security](security.md#revoked-certificates).",
    keys: &[
        Key {
            names: &["mode"],
            default: "auto",
            example: "always",
            reload: Reload::Live,
            about: "`auto` staples for \"must staple\" certificates, `must` also stops the server if one is revoked, \
                    `always` does both for every certificate, `never` neither.",
            read: |_, value, stapling, f| {
                stapling.mode = match f.text(value).map(|mode| mode.to_lowercase()).as_deref() {
                    Some("always") => Mode::Always,
                    Some("must") => Mode::Must,
                    Some("never") => Mode::Never,
                    Some("auto") | None => Mode::Auto,
                    Some(_) => {
                        f.error(value, "error parsing ocsp config: unsupported ocsp mode string");
                        Mode::Auto
                    }
                };
            },
        },
        Key {
            names: &["urls", "url"],
            default: "",
            example: "\"http://127.0.0.1:8888\"",
            reload: Reload::Live,
            about: "Responders to ask instead of those that the certificate names, one or a list.",
            read: |_, value, stapling, f| {
                for text in f.texts("ocsp config", value) {
                    match HttpUrl::parse(&text) {
                        Some(url) => stapling.urls.push(url),
                        None => f.error(
                            value,
                            format!(
                                "error parsing ocsp config: invalid responder URL: {:?}",
                                crate::redact_url(&text, "xxxxx")
                            ),
                        ),
                    }
                }
            },
        },
    ],
};

/// Keys of `ocsp_cache`.
pub(crate) static CACHE: Section<Cache> = Section {
    title: "ocsp_cache",
    place: "ocsp_cache { … }",
    about: "The cache of OCSP responses about peers. Used only if a `tls` block has `ocsp_peer`.",
    keys: &[
        Key {
            names: &["type"],
            default: "local",
            example: "none",
            reload: Reload::Live,
            about: "`local` caches in memory and in a file; `none` asks each time.",
            read: |key, value, cache, f| {
                let Some(kind) = value.as_text() else {
                    return unknown(key, value, f);
                };
                match kind.to_lowercase().as_str() {
                    "local" => cache.is_on = true,
                    "none" => cache.is_on = false,
                    _ => f.error(
                        value,
                        format!("error parsing OCSP peer cache config, unknown type [{kind}]"),
                    ),
                }
            },
        },
        Key {
            names: &["local_store"],
            default: "_rc_",
            example: "\"/var/lib/nats/ocsp\"",
            reload: Reload::Live,
            about: "Folder of the file `cache.json`.",
            read: |key, value, cache, f| match value.as_text() {
                // An empty one is the default.
                Some("") => {}
                Some(folder) => folder.clone_into(&mut cache.folder),
                None => unknown(key, value, f),
            },
        },
        Key {
            names: &["preserve_revoked"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Keeps expired revocations, so that they apply while the responder is unreachable.",
            read: |key, value, cache, f| match value.kind {
                Kind::Bool(flag) => cache.preserve_revoked = flag,
                _ => unknown(key, value, f),
            },
        },
        Key {
            names: &["save_interval"],
            default: "300",
            example: "\"10s\"",
            reload: Reload::Live,
            about: "Time between two writes of the file, in seconds or as a duration; at least a second.",
            read: |_, value, cache, f| match seconds(value) {
                Ok(ns) => cache.save_interval_ns = ns.unwrap_or(0).max(SAVE_INTERVAL_MIN_NS),
                Err(None) => f.error(
                    value,
                    "error parsing OCSP peer cache config, conversion error: unexpected type",
                ),
                Err(Some(reason)) => f.error(value, conversion(&reason)),
            },
        },
    ],
};

/// Keys of `ocsp_peer`.
pub(crate) static PEER: Section<PeerCheck> = Section {
    title: "tls.ocsp_peer",
    place: "tls { ocsp_peer { … } }",
    about: "Checks by OCSP whether a peer's certificate is revoked. Needs `verify`, except in `remotes` of leaf nodes.",
    keys: &[
        Key {
            names: &["verify"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Turns it on; `ocsp_peer: true` is the short form.",
            read: |key, value, check, f| flag(key, value, &mut check.verify, f),
        },
        Key {
            names: &["ca_timeout"],
            default: "2",
            example: "\"500ms\"",
            reload: Reload::Live,
            about: "How long a responder may take, in seconds or as a duration.",
            read: |_, value, check, f| match seconds(value) {
                // 0 is the default.
                Ok(ns) => set(&mut check.timeout_ns, ns.filter(|ns| *ns > 0)),
                Err(reason) => f.error(value, conversion(reason.as_deref().unwrap_or("unexpected type"))),
            },
        },
        Key {
            names: &["allowed_clockskew"],
            default: "30",
            example: "0.5",
            reload: Reload::Live,
            about: "Allowed clock skew between server and responder, in seconds or as a duration.",
            read: |_, value, check, f| match seconds(value) {
                Ok(ns) => set(&mut check.skew_ns, ns),
                Err(_) => f.error(value, conversion("unexpected type")),
            },
        },
        Key {
            names: &["cache_ttl_when_next_update_unset"],
            default: "3600",
            example: "60",
            reload: Reload::Live,
            about: "How long to cache a response without a next update, in seconds or as a duration.",
            read: |_, value, check, f| match seconds(value) {
                Ok(ns) => set(&mut check.ttl_ns, ns),
                Err(reason) => f.error(value, conversion(reason.as_deref().unwrap_or("unexpected type"))),
            },
        },
        Key {
            names: &["warn_only"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Logs failed checks, but admits the peer.",
            read: |key, value, check, f| flag(key, value, &mut check.warn_only, f),
        },
        Key {
            names: &["unknown_is_good"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Accepts certificates that the responder does not know.",
            read: |key, value, check, f| flag(key, value, &mut check.unknown_is_good, f),
        },
        Key {
            names: &["allow_when_ca_unreachable"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Accepts certificates while no responder answers, except those known to be revoked.",
            read: |key, value, check, f| flag(key, value, &mut check.allow_when_unreachable, f),
        },
    ],
};

/// Converts seconds or a duration to nanoseconds. Returns `None` for negative values, which are ignored.
///
/// # Errors
/// The parse error for an invalid duration, or `None` for a value of another type.
fn seconds(value: &Value) -> Result<Option<u64>, Option<String>> {
    let parsed = match &value.kind {
        Kind::Integer(n) => return Ok(u64::try_from(*n).ok().and_then(|n| n.checked_mul(1_000_000_000))),
        Kind::Float(n) => Nanos::parse(&format!("{n:.9}s")),
        Kind::Text(text) => Nanos::parse(text),
        _ => return Err(None),
    };
    let ns = parsed.map_err(Some)?;
    Ok((ns.0 >= 0).then(|| ns.as_u64()))
}

fn conversion(reason: &str) -> String {
    format!("error parsing tls peer config, conversion error: {reason}")
}

fn unknown(key: &str, value: &Value, f: &mut Diagnostics) {
    f.error(
        value,
        format!("error parsing OCSP peer cache config, unknown field [{key:?}]"),
    );
}

fn flag(key: &str, value: &Value, into: &mut bool, f: &mut Diagnostics) {
    match value.kind {
        Kind::Bool(flag) => *into = flag,
        _ => f.error(
            value,
            format!("error parsing tls peer config, unknown field [{key:?}]"),
        ),
    }
}

/// Reads the value of `ocsp`.
pub(crate) fn stapling(value: &Value, f: &mut Diagnostics) -> Stapling {
    let mut stapling = Stapling::default();
    match &value.kind {
        Kind::Bool(true) => {}
        Kind::Bool(false) => stapling.mode = Mode::Never,
        Kind::Map(map) => f.with_mismatch_position(value, |f| {
            for (name, inner) in map {
                if !STAPLING.read(name, inner, &mut stapling, f) {
                    f.error(inner, "error parsing ocsp config: unsupported field string");
                }
            }
        }),
        _ => {
            let kind = value.go_type();
            f.error(
                value,
                format!("error parsing ocsp config: unsupported type {kind}"),
            );
        }
    }
    stapling
}

/// Reads the value of `ocsp_cache`.
pub(crate) fn cache(value: &Value, f: &mut Diagnostics) -> Cache {
    let mut cache = Cache::default();
    match &value.kind {
        Kind::Bool(flag) => cache.is_on = *flag,
        Kind::Map(map) => {
            for (name, inner) in map {
                if !CACHE.read(name, inner, &mut cache, f) {
                    unknown(name, inner, f);
                }
            }
        }
        _ => {
            let kind = value.go_type();
            f.error(value, format!("error parsing tags: unsupported type {kind}"));
        }
    }
    cache
}

/// Reads the value of `ocsp_peer`.
pub(crate) fn peer(value: &Value, f: &mut Diagnostics) -> PeerCheck {
    let mut check = PeerCheck::default();
    let before = f.errors.len();
    match &value.kind {
        Kind::Bool(flag) => check.verify = *flag,
        Kind::Map(map) => {
            for (name, inner) in map {
                if !PEER.read(name, inner, &mut check, f) {
                    f.error(
                        inner,
                        format!("error parsing tls peer config, unknown field [{name:?}]"),
                    );
                }
            }
            // nats-server reports both positions.
            for error in f.errors.iter_mut().skip(before) {
                *error = format!("{}: {error}", position(value));
            }
        }
        _ => f.error(
            value,
            "error parsing ocsp peer config: unsupported type map[string]interface {}",
        ),
    }
    check
}
