//! Reads a `tls` block, and lists the supported cipher suites and curves. The keys are in `table/tls/`.

use natterjack_conf::Value;

use crate::loader::walk::{Diagnostics, position};
use crate::security::tls::{KeyPair, Tls};
use crate::table::tls::BLOCK;

/// Supported cipher suites, by nats-server's names. Those of TLS 1.3 cannot be disabled.
const SUITES: &[&str] = &[
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];
/// Cipher suites that only nats-server has.
const UNSUPPORTED_SUITES: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];
const CURVES: &[&str] = &["X25519", "CurveP256", "CurveP384"];
const UNSUPPORTED_CURVES: &[&str] = &[
    "CurveP521",
    "X25519MLKEM768",
    "SecP256r1MLKEM768",
    "SecP384r1MLKEM1024",
];

/// Reads a block, like nats-server's `parseTLS`. `is_for_servers` is set for connections between servers.
pub(crate) fn read(value: &Value, is_for_servers: bool, f: &mut Diagnostics) -> Option<Tls> {
    let Some(map) = value.as_map() else {
        f.mismatch(value, "map[string]interface {}");
        return None;
    };
    let mut tls = Tls {
        place: position(value),
        is_for_servers,
        ..Tls::default()
    };
    let before = f.errors.len();
    for (name, inner) in map {
        if !BLOCK.read(name, inner, &mut tls, f) {
            f.error(inner, format!("error parsing tls config, unknown field {name:?}"));
        }
    }
    if f.errors.len() > before {
        return Some(tls);
    }
    let named = |name: &str| map.keys().any(|key| key.eq_ignore_ascii_case(name));
    if named("cert_file") && tls.is_list {
        let text = "error parsing tls config, cannot combine 'cert_file' option with 'certs' option";
        f.error(value, text);
    } else if tls.verify && tls.verify_if_given {
        let text = "error parsing tls config, cannot combine 'verify: optional' with options requiring client certificates";
        f.error(value, text);
    } else if !tls.is_list {
        check_key_pairs(value, &tls.certificates, f);
    }
    Some(tls)
}

fn check_key_pairs(value: &Value, pairs: &[KeyPair], f: &mut Diagnostics) {
    for pair in pairs {
        let missing = match (pair.cert_file.is_empty(), pair.key_file.is_empty()) {
            (false, true) => "key_file",
            (true, false) => "cert_file",
            _ => continue,
        };
        f.error(value, format!("missing '{missing}' in TLS configuration"));
    }
}

/// Cipher suites by name.
pub(crate) fn cipher_suites(key: &str, value: &Value, f: &mut Diagnostics) -> Vec<String> {
    let choice = NameList {
        known: SUITES,
        unsupported: UNSUPPORTED_SUITES,
        noun: "cipher",
    };
    choice.read(key, value, f)
}

/// Groups for the key exchange by name.
pub(crate) fn curves(key: &str, value: &Value, f: &mut Diagnostics) -> Vec<String> {
    let choice = NameList {
        known: CURVES,
        unsupported: UNSUPPORTED_CURVES,
        noun: "curve preference",
    };
    choice.read(key, value, f)
}

/// The names that a list of cipher suites or curves may contain.
struct NameList {
    known: &'static [&'static str],
    /// Names that only nats-server knows.
    unsupported: &'static [&'static str],
    /// What the names are called in errors.
    noun: &'static str,
}

impl NameList {
    /// Reads the names in a list. Names that only nats-server supports are dropped with a warning, or refused if no
    /// other remains, since an empty list would allow everything.
    fn read(&self, key: &str, value: &Value, f: &mut Diagnostics) -> Vec<String> {
        let Some(items) = value.as_list() else {
            f.mismatch(value, "[]interface {}");
            return Vec::new();
        };
        if items.is_empty() {
            f.error(
                value,
                format!("error parsing tls config, '{key}' cannot be empty"),
            );
        }
        let (mut names, mut unsupported) = (Vec::new(), Vec::new());
        for item in items {
            let Some(name) = f.text(item) else { continue };
            if self.known.contains(&name.as_str()) {
                names.push(name);
            } else if self.unsupported.contains(&name.as_str()) {
                unsupported.push((name, item));
            } else {
                f.error(item, format!("unrecognized {} {name}", self.noun));
            }
        }
        for (name, item) in unsupported {
            if names.is_empty() {
                f.add_unsupported(&format!("tls.{key}: {name}"), item);
            } else {
                f.remark(
                    item,
                    &format!("{} {name} is not supported and is left out", self.noun),
                );
            }
        }
        names
    }
}
