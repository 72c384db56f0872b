//! Compares old and new `jetstream` blocks. A reload may enable or disable JetStream, change its limits, and raise its
//! storage limits; everything else needs a restart.

use super::{NotReloadable, go_duration, log_if_changed, require_block_unchanged, require_unchanged};
use crate::options::{JetStream, Options, Sync};
use crate::size;
use crate::table::jetstream::BLOCK;

/// Whether `new` may replace `old`. Options that need a restart are compared even while JetStream is off.
///
/// # Errors
/// [`NotReloadable`] for the first option that would need a restart.
pub(super) fn check(old: &JetStream, new: &JetStream) -> Result<(), NotReloadable> {
    for key in BLOCK.keys {
        key.reload.check(old, new)?;
    }
    if old.enabled {
        check_storage_limit(old.max_memory_bytes, new.max_memory_bytes, new.enabled)?;
        check_storage_limit(old.max_store_bytes, new.max_store_bytes, new.enabled)?;
    }
    require_block_unchanged("JetStreamKey", &old.key, &new.key)?;
    require_block_unchanged("JetStreamOldKey", &old.previous_key, &new.previous_key)?;
    require_unchanged("SyncAlways", old.sync == Sync::Always, new.sync == Sync::Always)?;
    if let (Sync::Interval(old), Sync::Interval(new)) = (&old.sync, &new.sync) {
        require_unchanged("SyncInterval", go_duration(*old), go_duration(*new))?;
    }
    if old.enabled && new.enabled {
        require_unchanged(
            "JetStreamConcurrentIOs",
            old.concurrent_io_max,
            new.concurrent_io_max,
        )?;
        require_block_unchanged("MemoryBudget", &old.memory_budget_bytes, &new.memory_budget_bytes)?;
    }
    Ok(())
}

/// Checks that the storage directory changes only while JetStream is off.
///
/// # Errors
/// [`NotReloadable`] with nats-server's text.
pub(super) fn check_storage(old: &Options, new: &Options) -> Result<(), NotReloadable> {
    let (before, now) = (
        old.storage().unwrap_or_default(),
        new.storage().unwrap_or_default(),
    );
    if !old.jetstream.enabled || before == now {
        return Ok(());
    }
    match (now, new.jetstream.enabled) {
        ("", false) => Ok(()),
        ("", true) => Err(NotReloadable::Room("jetstream storage dir")),
        _ => Err(NotReloadable::Room("jetstream storage directory")),
    }
}

/// Appends a log line for each changed option.
pub(super) fn log_changes(lines: &mut Vec<String>, old: &JetStream, new: &JetStream) {
    log_if_changed(lines, old.enabled != new.enabled, "JetStream");
    if !old.enabled {
        return log_if_changed(lines, !has_same_limits(old, new), "JetStream limits");
    }
    for (name, before, now) in [
        ("max_mem_store", old.max_memory_bytes, new.max_memory_bytes),
        ("max_file_store", old.max_store_bytes, new.max_store_bytes),
    ] {
        if let Some(now) = now.filter(|now| before != Some(*now)) {
            lines.push(format!("Reloaded: JetStream {name} = {}", size(now)));
        }
    }
    log_if_changed(lines, !has_same_limits(old, new), "JetStream limits");
}

fn has_same_limits(a: &JetStream, b: &JetStream) -> bool {
    a.max_ack_pending == b.max_ack_pending
        && a.max_ha_assets == b.max_ha_assets
        && a.max_request_batch == b.max_request_batch
        && a.max_duplicate_window_ns == b.max_duplicate_window_ns
        && a.default_max_consumers == b.default_max_consumers
        && a.max_batch_inflight_per_stream == b.max_batch_inflight_per_stream
        && a.max_batch_inflight_total == b.max_batch_inflight_total
        && a.max_batch_size == b.max_batch_size
        && a.batch_timeout_ns == b.batch_timeout_ns
}

/// A storage limit may only grow, and only if it was set before (`reload.go`, `diffOptions`). It may be removed when
/// JetStream is disabled.
fn check_storage_limit(old: Option<u64>, new: Option<u64>, stays_enabled: bool) -> Result<(), NotReloadable> {
    let what = match (old, new) {
        (None, Some(_)) => "jetstream dynamic max memory and store",
        (Some(_), None) if stays_enabled => "jetstream max memory and max store",
        (Some(old), Some(new)) if new < old => "decreasing jetstream max memory and store",
        _ => return Ok(()),
    };
    Err(NotReloadable::Room(what))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> JetStream {
        let text = format!("jetstream {{ {text} }}");
        let options = Options::default();
        crate::load(&text, "a.conf", &mut natterjack_conf::NoSource, options)
            .unwrap()
            .options
            .jetstream
    }

    #[test]
    fn limits_may_change_and_storage_may_grow() {
        for (old, new) in [
            ("", "limits { max_ack_pending: 3, batch { max_msgs: 2 } }"),
            ("limits { duplicate_window: \"10s\" }", ""),
            ("max_mem: 10", "max_mem: 11"),
            ("max_file: 10", "max_file: 10"),
            ("enabled: false", "max_file: 10"),
            ("max_file: 10", "enabled: false"),
            ("enabled: false, memory_budget: 10", "memory_budget: 11"),
        ] {
            assert_eq!(check(&read(old), &read(new)), Ok(()), "{old} to {new}");
        }
    }

    #[test]
    fn other_changes_get_nats_server_error_texts() {
        for (old, new, expected) in [
            ("", "domain: x", "JetStreamDomain: old=, new=x"),
            ("", "strict: false", "NoJetStreamStrict: old=false, new=true"),
            (
                "",
                "cipher: aes",
                "JetStreamCipher: old=ChaCha20-Poly1305, new=AES-GCM",
            ),
            ("", "unique_tag: \"x:\"", "JetStreamUniqueTag: old=, new=x:"),
            ("", "extension_hint: x", "JetStreamExtHint: old=, new=x"),
            (
                "",
                "max_outstanding_catchup: 10MB",
                "JetStreamMaxCatchup: old=0, new=10485760",
            ),
            (
                "",
                "max_concurrent_io: 8",
                "JetStreamConcurrentIOs: old=4096, new=8",
            ),
            (
                "enabled: false",
                "enabled: false, domain: x",
                "JetStreamDomain: old=, new=x",
            ),
            (
                "max_mem: 10",
                "enabled: false, max_mem: 9",
                "decreasing jetstream max memory and store",
            ),
            (
                "",
                "request_queue_limit: 5",
                "JetStreamRequestQueueLimit: old=10000, new=5",
            ),
            (
                "",
                "info_queue_limit: 4",
                "JetStreamInfoQueueLimit: old=10000, new=4",
            ),
            (
                "",
                "max_buffered_msgs: 10",
                "StreamMaxBufferedMsgs: old=0, new=10",
            ),
            ("sync: \"5s\"", "sync: \"1s\"", "SyncInterval: old=5s, new=1s"),
            ("", "max_mem: 10", "jetstream dynamic max memory and store"),
            ("max_file: 10", "", "jetstream max memory and max store"),
            (
                "max_file: 10",
                "max_file: 9",
                "decreasing jetstream max memory and store",
            ),
        ] {
            let error = check(&read(old), &read(new)).unwrap_err().to_string();
            let expected = format!("config reload not supported for {expected}");
            assert_eq!(error, expected, "{old} to {new}");
        }
    }

    #[test]
    fn keys_are_not_logged() {
        let error = check(&read("key: before"), &read("key: after")).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("JetStreamKey") && !text.contains("after"), "{text}");
    }

    #[test]
    fn the_store_dir_cannot_change_while_jetstream_is_on() {
        let read = |text: &str| {
            let options = Options::default();
            let loaded = crate::load(text, "a.conf", &mut natterjack_conf::NoSource, options);
            loaded.unwrap().options
        };
        let on = "jetstream { store_dir: a }";
        for (old, new, expected) in [
            (on, "jetstream { store_dir: b }", "jetstream storage directory"),
            (on, "store_dir: b", "jetstream storage directory"),
            (on, "jetstream: enabled", "jetstream storage dir"),
            (on, "debug: false", ""),
            ("store_dir: a", "jetstream { store_dir: b }", ""),
        ] {
            let refused = check_storage(&read(old), &read(new)).err();
            let expected = match expected {
                "" => None,
                what => Some(NotReloadable::Room(what)),
            };
            assert_eq!(refused, expected, "{old} to {new}");
        }
    }

    #[test]
    fn changes_are_logged_with_nats_server_texts() {
        for (old, new, expected) in [
            ("enabled: false", "max_mem: 10", "JetStream"),
            ("", "enabled: false", "JetStream"),
            ("", "limits { max_ack_pending: 5 }", "JetStream limits"),
            ("max_mem: 10", "max_mem: 11", "JetStream max_mem_store = 11 B"),
            (
                "max_file: 10k",
                "max_file: 20k",
                "JetStream max_file_store = 19.53 KB",
            ),
        ] {
            let mut lines = Vec::new();
            log_changes(&mut lines, &read(old), &read(new));
            assert_eq!(lines, [format!("Reloaded: {expected}")], "{old} to {new}");
        }
    }
}
