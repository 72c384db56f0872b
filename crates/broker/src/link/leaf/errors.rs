//! Errors that a hub sends before it closes a connection, and the leaf node's reconnect delay after each. The texts are
//! nats-server's.

use std::time::Duration;

use crate::conn::Conn;

/// Reconnect delay after an error that only a configuration change fixes.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Reconnect delay after an error that only a new version of either server fixes.
const SHORT_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Error for a remote server whose cluster has the same name as this one's.
pub(super) const SAME_CLUSTER: &str = "remote leafnode has same cluster name";

/// Error for a loop, in which an account receives its own interest.
pub(super) fn loop_detected(account: &str) -> String {
    format!("Loop detected for leafnode account={account:?}. Delaying attempt to reconnect for 30s")
}

/// Returns the reconnect delay for the error `text` and the line to log, or `None` if the default delay applies.
pub(super) fn reconnect_delay_for(text: &str) -> Option<(Duration, Option<String>)> {
    let line = |reason: &str, delay: Duration| {
        let seconds = delay.as_secs();
        Some(format!(
            "Leafnode connection dropped {reason}. Delaying attempt to reconnect for {seconds}s"
        ))
    };
    if text.starts_with("Loop detected") {
        return Some((LONG_RETRY_DELAY, Some(text.to_owned())));
    }
    if text.contains(SAME_CLUSTER) {
        return Some((
            LONG_RETRY_DELAY,
            line("with same cluster name error", LONG_RETRY_DELAY),
        ));
    }
    if text.contains("minimum version required") {
        return Some((
            SHORT_RETRY_DELAY,
            line("due to minimum version requirement", SHORT_RETRY_DELAY),
        ));
    }
    text.starts_with("Permissions Violation")
        .then_some((LONG_RETRY_DELAY, None))
}

/// Logs the error `text` received on `conn`. Returns the reconnect delay if it is longer than the default.
pub(super) fn log_error(conn: &Conn, text: &str) -> Option<Duration> {
    let label = conn.label();
    tracing::error!("{label} - Leafnode Error '{text}'");
    let (delay, line) = reconnect_delay_for(text)?;
    if let Some(line) = line {
        tracing::error!("{label} - {line}");
    }
    Some(delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_some_errors_delay_the_reconnect() {
        let delay = |text: &str| reconnect_delay_for(text).map(|(delay, _)| delay.as_secs());
        assert_eq!(delay(&loop_detected("$G")), Some(30));
        assert_eq!(delay(SAME_CLUSTER), Some(30));
        let version = "connection rejected since minimum version required is \"2.11.0\"";
        assert_eq!(delay(version), Some(5));
        assert_eq!(delay("Permissions Violation for Publish to \"x\""), Some(30));
        assert_eq!(delay("Authorization Violation"), None);
        let line = reconnect_delay_for(SAME_CLUSTER).and_then(|(_, line)| line);
        let expected =
            "Leafnode connection dropped with same cluster name error. Delaying attempt to reconnect for 30s";
        assert_eq!(line.as_deref(), Some(expected));
    }
}
