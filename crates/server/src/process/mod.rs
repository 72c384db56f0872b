//! The server as a process: signals, pid and ports files, the service manager, lame duck mode and shutdown.

pub(crate) mod lame_duck;
pub(crate) mod ports;
pub(crate) mod run;
pub(crate) mod service_manager;
pub(crate) mod shutdown;
pub(crate) mod signal;
