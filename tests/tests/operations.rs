//! The server as its operators know it: start and stop, signals, reload, log, monitoring, and stores after a crash.

mod archives;
mod at_rest;
mod busy_day;
mod bystanders;
mod compat;
mod configuration;
mod damage;
mod durability;
mod log_file;
mod machine;
mod many_streams;
mod metrics;
mod monitoring;
mod moving;
mod recovery;
mod reload;
mod reload_accounts;
mod reload_jetstream;
mod signals;
mod slowz;
mod startup;
mod syslog;
mod system;
