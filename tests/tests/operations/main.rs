//! The server as its operators know it: start and stop, signals, reload, log, monitoring, and stores after a crash.

mod logging;
mod migrate;
mod monitoring;
mod offloading;
mod process;
mod reload;
mod storage;
