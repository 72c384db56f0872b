//! Debug and trace lines. Release builds of this workspace compile those levels out of `tracing`
//! (`crates/raft/null-histogram/Cargo.toml`), so these macros write to the server's logger directly. An embedded server
//! has no logger, and emits `tracing` events.

use std::fmt;

use tracing::Level;

use super::{LOGGER, is_trace_enabled, level_label};

/// Logs a line if `debug` is configured.
#[macro_export]
macro_rules! debug {
    ($($text:tt)+) => { $crate::log_verbose!(::tracing::Level::DEBUG, $($text)+) };
}

/// Logs a line if `trace` is configured.
#[macro_export]
macro_rules! trace {
    ($($text:tt)+) => { $crate::log_verbose!(::tracing::Level::TRACE, $($text)+) };
}

#[macro_export]
macro_rules! log_verbose {
    ($level:expr, $($text:tt)+) => {
        if $crate::log::verbose::is_enabled($level) {
            $crate::log::verbose::write($level, format_args!($($text)+));
        } else {
            ::tracing::event!($level, $($text)+);
        }
    };
}

/// Whether a logger is installed, and configured for `level`, which is debug or trace.
pub fn is_enabled(level: Level) -> bool {
    if level == Level::TRACE {
        is_trace_enabled()
    } else {
        LOGGER.get().is_some_and(|logger| logger.settings.load().debug)
    }
}

#[cold]
pub fn write(level: Level, text: fmt::Arguments<'_>) {
    if let Some(logger) = LOGGER.get() {
        logger.write(level_label(level), &text.to_string());
    }
}
