//! Reads the `websocket` block. The keys are in `table/websocket.rs`.

use natterjack_conf::{Kind, Value};
use natterjack_jsapi::Nanos;

use crate::loader::walk::Diagnostics;
use crate::table::websocket::{BLOCK, LOGIN};
pub(crate) use crate::websocket::WebSocket;

/// Reads a block.
pub(crate) fn read(value: &Value, f: &mut Diagnostics) -> Option<WebSocket> {
    let Some(map) = value.as_map() else {
        let kind = value.go_type();
        f.error(value, format!("Expected websocket to be a map, got {kind}"));
        return None;
    };
    let mut block = WebSocket::default();
    for (name, inner) in map {
        if !BLOCK.read(name, inner, &mut block, f) {
            f.unknown(name, inner);
        }
    }
    Some(block)
}

/// Reads the `authorization` block for WebSocket clients.
pub(crate) fn login(value: &Value, block: &mut WebSocket, f: &mut Diagnostics) {
    let Some(map) = value.as_map() else {
        return f.mismatch(value, "map[string]interface {}");
    };
    for (name, inner) in map {
        if !LOGIN.read(name, inner, block, f) {
            f.unknown(name, inner);
        }
    }
}

/// Seconds as a number, or a duration.
pub(crate) fn handshake_timeout(value: &Value, f: &mut Diagnostics) -> Option<u64> {
    match &value.kind {
        Kind::Integer(_) => f.timeout(value),
        Kind::Text(text) => match Nanos::parse(text) {
            Ok(timeout) => Some(timeout.as_u64()),
            Err(text) => {
                f.error(value, text);
                None
            }
        },
        _ => {
            let kind = value.go_type();
            f.error(
                value,
                format!("error parsing handshake timeout: unsupported type {kind}"),
            );
            None
        }
    }
}

/// Headers by name.
pub(crate) fn headers(value: &Value, f: &mut Diagnostics) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    for (name, inner) in f.entries("headers", value) {
        match inner.as_text() {
            Some(text) => headers.push((name.clone(), text.to_owned())),
            None => {
                let kind = inner.go_type();
                f.error(
                    inner,
                    format!("error parsing header key {name}: unsupported type {kind}"),
                );
            }
        }
    }
    headers
}
