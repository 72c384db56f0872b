//! A running server: the broker, JetStream, and the state of monitoring.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use natterjack_broker::broker::Broker;
use natterjack_config::Options;
use natterjack_jetstream_server::{Host, JetStream};
use natterjack_jsapi::GoTime;
use natterjack_mqtt_server::Mqtt;
use natterjack_net::clock;
use parking_lot::Mutex;

use crate::configuration::ConfigSource;
use crate::error::StartError;
use crate::monitor::console::Console;
use crate::monitor::cpu::Cpu;

/// The commit that this server was built from, or `unknown`.
pub(crate) const GIT_COMMIT: &str = env!("NATTERJACK_COMMIT");

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) broker: Arc<Broker>,
    pub(crate) jetstream_host: Arc<Host>,
    /// MQTT, once the server has started.
    pub(crate) mqtt: OnceLock<Arc<Mqtt>>,
    pub(crate) config_source: ConfigSource,
    /// When the configuration was last loaded.
    pub(crate) config_time: ArcSwap<GoTime>,
    /// Address of the monitoring listener.
    pub(crate) monitoring: OnceLock<SocketAddr>,
    pub(crate) console: Console,
    /// Request counts by monitoring path.
    pub(crate) http_requests: Mutex<BTreeMap<String, u64>>,
    /// Whether `/healthz` still waits for the links to the other JetStream servers.
    pub(crate) awaits_links: AtomicBool,
    pub(crate) cpu: Cpu,
}

impl Server {
    /// Creates the server's state, without starting any task.
    pub(crate) fn new(options: Options, config_source: ConfigSource) -> Result<Arc<Self>, StartError> {
        let broker = Broker::new(options, GIT_COMMIT).map_err(StartError::config)?;
        Ok(Arc::new(Self {
            jetstream_host: Host::new(Arc::clone(&broker)),
            broker,
            mqtt: OnceLock::new(),
            config_source,
            config_time: ArcSwap::from_pointee(clock::wall()),
            monitoring: OnceLock::new(),
            console: Console::default(),
            http_requests: Mutex::default(),
            awaits_links: AtomicBool::new(true),
            cpu: Cpu::default(),
        }))
    }

    /// Frees a server whose tasks have all ended, in a process that goes on. Its parts refer to each other, so
    /// dropping it is not enough.
    pub(crate) fn release(&self) {
        self.jetstream_host.release();
        self.broker.release();
    }

    /// JetStream, if it is enabled.
    pub(crate) fn jetstream(&self) -> Option<Arc<JetStream>> {
        self.jetstream_host.jetstream()
    }
}
