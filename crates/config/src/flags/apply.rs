//! Applies the flags on top of the options from the configuration file.

use super::{Flags, Id, parse_bool, port};
use crate::loader::known::profiler_warning;
use crate::options::Options;
use crate::redact::redact_url;
use crate::security::tls::{KeyPair, Tls};
use crate::topology::cluster::{Cluster, RouteUrl};

impl Flags {
    /// Applies the flags to `options`.
    ///
    /// # Errors
    /// A message for standard error if a URL is invalid or the TLS flags are incomplete.
    pub fn apply(&self, options: &mut Options) -> Result<(), String> {
        for (id, value) in &self.values {
            let on = parse_bool(value).unwrap_or(false);
            let log = &mut options.logging;
            let path = || Some(value.clone()).filter(|path| !path.is_empty());
            match id {
                Id::Addr => options.host.clone_from(value),
                Id::Port => options.port = port(value),
                Id::Name => options.server_name.clone_from(value),
                Id::Pid => options.pid_file = path(),
                Id::HttpPort => options.http_port = port(value),
                Id::ClientAdvertise => options.client_advertise.clone_from(value),
                Id::PortsFileDir => options.ports_file_dir = path(),
                Id::Log => log.file = path(),
                Id::Logtime => log.time = on,
                Id::LogtimeUtc => log.time_utc = on,
                Id::LogSizeLimit => log.size_limit_bytes = value.parse().unwrap_or(0),
                Id::MaxTracedMsgLen => log.max_traced_message_bytes = value.parse().unwrap_or(0),
                Id::Debug => log.debug = on,
                Id::Trace => log.trace = on,
                Id::TraceVerbose => (log.trace, log.trace_verbose) = (on, on),
                Id::DebugTrace => (log.debug, log.trace) = (on, on),
                Id::DebugTraceVerbose => (log.debug, log.trace, log.trace_verbose) = (on, on, on),
                Id::JetStream => options.jetstream.enabled = on,
                Id::StoreDir => options.jetstream.store_dir = Some(value.clone()),
                Id::User => options.authorization.user = Some(value.clone()),
                Id::Pass => options.authorization.password = Some(value.clone()),
                Id::Auth => options.authorization.token = Some(value.clone()),
                // An empty address disables a cluster configured in the file.
                Id::Cluster if value.is_empty() => options.cluster = None,
                Id::Cluster => apply_cluster_url(value, options.cluster.get_or_insert_default())?,
                Id::Routes => {
                    let urls = value.split(',').filter(|url| !url.trim().is_empty());
                    let routes = urls.map(|url| {
                        RouteUrl::parse(url).ok_or_else(|| "error parsing route url of --routes".to_owned())
                    });
                    options.cluster.get_or_insert_default().routes = routes.collect::<Result<_, _>>()?;
                }
                Id::ClusterName => options.cluster.get_or_insert_default().name.clone_from(value),
                Id::NoAdvertise => options.cluster.get_or_insert_default().no_advertise = on,
                Id::ClusterAdvertise => options
                    .cluster
                    .get_or_insert_default()
                    .advertise
                    .clone_from(value),
                Id::HttpsPort => options.encryption.https_port = port(value),
                Id::Syslog => options.presentation.syslog = on,
                Id::RemoteSyslog => options.presentation.remote_syslog.clone_from(value),
                Id::Profile if port(value) != 0 => options.remarks.push(profiler_warning("--profile")),
                Id::ConnectRetries => {
                    let retries = value.parse().unwrap_or(0);
                    options.cluster.get_or_insert_default().connect_retries = retries;
                }
                // `apply_tls` reads these together.
                Id::Tls | Id::TlsVerify | Id::TlsCert | Id::TlsKey | Id::TlsCaCert => {}
                // These set no option.
                Id::Config
                | Id::Check
                | Id::TestReload
                | Id::Signal
                | Id::Version
                | Id::Help
                | Id::HelpTls
                | Id::Explain
                | Id::Profile => {}
            }
        }
        options.name_cluster();
        self.apply_tls(options)
    }

    /// Replaces the file's TLS certificate with the one from the flags, like nats-server's `overrideTLS`.
    fn apply_tls(&self, options: &mut Options) -> Result<(), String> {
        let is_on = |id| self.last(id).and_then(parse_bool);
        let named = [Id::Tls, Id::TlsVerify, Id::TlsCert, Id::TlsKey, Id::TlsCaCert];
        if is_on(Id::Tls) == Some(false) {
            options.encryption.tls = None;
            return Ok(());
        } else if named.iter().all(|id| self.last(*id).is_none()) {
            return Ok(());
        }
        let file = |id| self.last(id).filter(|file| !file.is_empty()).map(str::to_owned);
        let missing = |what: &str| format!("TLS Server {what} must be present and valid");
        let pair = KeyPair {
            cert_file: file(Id::TlsCert).ok_or_else(|| missing("certificate"))?,
            key_file: file(Id::TlsKey).ok_or_else(|| missing("private key"))?,
        };
        let tls = options.encryption.tls.get_or_insert_default();
        *tls = Tls {
            certificates: vec![pair],
            ca_file: file(Id::TlsCaCert),
            verify: is_on(Id::TlsVerify) == Some(true),
            verify_if_given: self
                .last(Id::TlsVerify)
                .is_some_and(|value| value.eq_ignore_ascii_case("optional")),
            // nats-server replaces only the handshake configuration and keeps these options.
            map: tls.map,
            timeout_ns: tls.timeout_ns,
            handshake: tls.handshake,
            rate_limit: tls.rate_limit,
            pinned: std::mem::take(&mut tls.pinned),
            ..Tls::default()
        };
        Ok(())
    }
}

/// Parses the `nats://user:password@host:port` of `--cluster`; the port may be -1.
fn apply_cluster_url(text: &str, cluster: &mut Cluster) -> Result<(), String> {
    let invalid = || format!("error parsing --cluster: {}", redact_url(text, "xxxxx"));
    let (rest, free) = match text.strip_suffix(":-1") {
        Some(rest) => (rest, true),
        None => (text, false),
    };
    let url = RouteUrl::parse(rest).ok_or_else(invalid)?;
    cluster.port = if free { -1 } else { url.port.into() };
    cluster.host = url.host;
    if text.contains('@') {
        if url.user.is_none() {
            return Err("expected cluster user to be set".into());
        }
        if url.password.is_none() {
            return Err("expected cluster password to be set".into());
        }
        (cluster.user, cluster.password) = (url.user, url.password);
    }
    Ok(())
}
