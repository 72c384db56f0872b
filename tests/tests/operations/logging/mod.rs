//! The log file, syslog and the text of log lines.

mod busy_day;
mod changes;
mod levels;
mod log_file;
mod syslog;
