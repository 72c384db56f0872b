//! The log file, syslog and the text of log lines.

mod busy_day;
mod levels;
mod log_file;
mod syslog;
