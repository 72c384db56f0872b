//! The log file, syslog and the text of log lines.

mod busy_day;
mod log_file;
mod syslog;
