//! Log format, syslog and web console settings.

use crate::table::presentation::{REPORTS, SYSLOG, TOP};

/// Where a syslog daemon listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyslogAddress {
    /// The socket of this machine's daemon.
    Local,
    /// `host:port` for datagrams.
    Udp(String),
    /// `host:port` for a stream.
    Tcp(String),
    /// The path of a socket.
    Unix(String),
}

/// Log format, syslog and web console settings.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of its own in the configuration"
)]
pub struct Presentation {
    /// Write each log line as a JSON object.
    pub json_log: bool,
    /// Serve the console with the monitoring pages.
    pub console: bool,
    /// Let users view messages in the console.
    pub console_messages: bool,
    /// Let users publish, delete and administer in the console.
    pub console_actions: bool,
    /// Further host names under which browsers may open the monitoring pages that nats-server lacks.
    pub http_hosts: Vec<String>,
    pub(crate) syslog: bool,
    pub(crate) remote_syslog: String,
    pub(crate) connect_reports: u64,
    pub(crate) reconnect_reports: u64,
}

impl Default for Presentation {
    fn default() -> Self {
        Self {
            json_log: false,
            console: true,
            console_messages: false,
            console_actions: false,
            http_hosts: Vec::new(),
            syslog: false,
            remote_syslog: String::new(),
            connect_reports: 3600,
            reconnect_reports: 1,
        }
    }
}

impl Presentation {
    /// Lists the changes of a reload to `new`, as lines for the log.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Vec<String> {
        let keys = TOP.keys.iter().chain(SYSLOG.keys).chain(REPORTS.keys);
        keys.filter_map(|key| key.reload.line(self, new)).collect()
    }

    /// Whether to log the failed connection attempt number `attempt` (counted from 1) to another server.
    #[must_use]
    pub fn reports_failure(&self, attempt: u32, is_reconnect: bool) -> bool {
        let every = if is_reconnect {
            self.reconnect_reports
        } else {
            self.connect_reports
        };
        attempt == 1 || u64::from(attempt).is_multiple_of(every)
    }

    /// The syslog daemon to log to, if any. `remote_syslog` wins over `syslog`.
    ///
    /// # Errors
    /// `remote_syslog` is not a `udp`, `tcp` or `unix` URL.
    pub fn syslog_address(&self) -> Result<Option<SyslogAddress>, String> {
        if self.remote_syslog.is_empty() {
            return Ok(self.syslog.then_some(SyslogAddress::Local));
        }
        let (scheme, rest) = self.remote_syslog.split_once("://").unwrap_or_default();
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        Ok(Some(match scheme.to_lowercase().as_str() {
            "udp" => SyslogAddress::Udp(host.to_owned()),
            "tcp" => SyslogAddress::Tcp(host.to_owned()),
            "unix" => SyslogAddress::Unix(path.to_owned()),
            _ => return Err(format!("remote_syslog: invalid network type: {scheme:?}")),
        }))
    }
}
