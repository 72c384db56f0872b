//! The parts of MQTT that the router needs: delivery to subscribers, messages from NATS publishers, and the subjects
//! that stay within a server. The listener, sessions and streams are in `natterjack-mqtt-server`.

pub mod capture;
pub mod domain;
pub mod from_nats;
pub mod receiver;
mod sparkplug;
pub mod subscriber;
pub mod trace;

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;

use natterjack_mqtt::message::Message;
use natterjack_net::socket::io::Io;

use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;

/// Implemented by the MQTT server, and registered with the broker if it has an `mqtt` block.
pub trait MqttHooks: Debug + Send + Sync {
    /// Serves a client that has come through the WebSocket listener.
    fn admit(self: Arc<Self>, broker: &Arc<Broker>, io: Io, address: SocketAddr, uses_reserved_fd: bool);

    /// Routes `live`, which is a NATS publisher's `message`, and stores its retained and queued copies. Sends a PubAck
    /// to `reply` once they are stored, also by a stream that captures the subject.
    fn publish(
        &self,
        dispatcher: &mut Dispatcher,
        live: &Routed<'_>,
        message: &Message<'_>,
        user: Option<String>,
        reply: Option<&[u8]>,
    );
}
