//! Raft channels between a leaf node that [extends](crate::leaf::extension) its hub's JetStream and the servers of
//! other clusters.
//!
//! A leaf node may reach only one server of the hub, through a load balancer or a web proxy, and cannot be dialled. So
//! its channels are tunnelled through system account messages, which reach every server over the existing links,
//! protected by their TLS and logins. The leaf node announces itself periodically, and each server that receives the
//! announcement opens its channels to it.

mod stream;

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_broker::link::raft_channel::{Identity, Path};
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_raft::member::{Channel, server_id};
use prost::Message;
use tokio::io::DuplexStream;
use tokio::time::sleep;

use super::Peers;
use crate::connect::accept;
use stream::{Packet, PacketReceiver};

const ANNOUNCE_SUBJECT: &[u8] = b"$NRG.NJ.announce";
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Two channels in each direction, for as many servers as the directory holds.
const TUNNELS_MAX: usize = 4096;

/// The open tunnels, by their random ids.
pub(super) type Tunnels = HashMap<u64, PacketReceiver>;

/// A server's identity, sent in announcements and when it opens a tunnel.
#[derive(Clone, PartialEq, Eq, Message)]
struct Introduction {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    cluster: String,
}

impl Introduction {
    fn of(peers: &Peers) -> Self {
        Self {
            id: peers.local.server_id.clone(),
            name: peers.local.name.clone(),
            cluster: peers.local.cluster.clone(),
        }
    }

    /// Returns the identity, unless it is invalid or belongs to this cluster, whose servers connect directly.
    fn external_identity(self, peers: &Peers) -> Option<Identity> {
        let Self { id, name, cluster } = self;
        let is_valid = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        (is_valid && cluster != peers.local.cluster).then_some(Identity { id, name, cluster })
    }
}

/// Subject of the packets for the server with `id`. Ids are new at each start, so a restart ends all tunnels.
fn inbox_subject(id: &str) -> Vec<u8> {
    format!("$NRG.NJ.{id}").into_bytes()
}

/// Publishes `message` in the dispatcher's account. Returns whether `subject` has interest.
fn publish(dispatcher: &mut Dispatcher, subject: &[u8], message: &impl Message) -> bool {
    let body = message.encode_to_vec();
    let has_interest = dispatcher.route(&Routed {
        subject,
        body: &body,
        ..Routed::default()
    });
    dispatcher.flush();
    has_interest
}

fn system_dispatcher(broker: &Arc<Broker>) -> io::Result<Dispatcher> {
    let account = broker.accounts.get(broker.system_account());
    Ok(Dispatcher::new(broker, &account.ok_or(ErrorKind::NotConnected)?))
}

/// Subscribes to announcements and packets, and announces this server while it extends a hub.
pub(super) fn start(broker: &Arc<Broker>, peers: &Arc<Peers>) {
    let Ok(mut dispatcher) = system_dispatcher(broker) else {
        return;
    };
    let service = Arc::new(TunnelService(Arc::downgrade(peers)));
    for subject in [ANNOUNCE_SUBJECT, &inbox_subject(&broker.id)] {
        dispatcher
            .account
            .subscribe(&Sub::service(subject, Arc::clone(&service) as _));
    }
    let Some(leafs) = broker
        .leafnodes
        .get()
        .filter(|leafs| leafs.extension.is_configured())
    else {
        return;
    };
    let (leafs, introduction) = (Arc::clone(leafs), Introduction::of(peers));
    peers.spawn(async move {
        loop {
            if leafs.extension.is_extending() {
                publish(&mut dispatcher, ANNOUNCE_SUBJECT, &introduction);
            }
            sleep(ANNOUNCE_INTERVAL).await;
        }
    });
}

/// Opens a tunnel to `server`.
///
/// # Errors
/// `ConnectionRefused` if that server's subject has no subscriber.
pub(super) fn open(peers: &Arc<Peers>, server: &Identity) -> io::Result<DuplexStream> {
    stream::start(peers, rand::random(), &server.id, Some(Introduction::of(peers)))
}

/// Receives announcements, and the packets for this server.
#[derive(Debug)]
struct TunnelService(Weak<Peers>);

impl Service for TunnelService {
    fn on_message(&self, message: &Routed<'_>, _dispatcher: &mut Dispatcher) -> bool {
        let Some(peers) = self.0.upgrade().filter(|_| message.is_from_server()) else {
            return false;
        };
        if message.subject == ANNOUNCE_SUBJECT {
            Introduction::decode(message.payload()).is_ok_and(|from| on_announcement(&peers, from))
        } else {
            Packet::decode(message.payload()).is_ok_and(|packet| on_packet(&peers, packet))
        }
    }
}

fn on_announcement(peers: &Arc<Peers>, from: Introduction) -> bool {
    let Some(server) = from.external_identity(peers) else {
        return false;
    };
    let id = server_id(&server.name);
    if !(peers.is_connected(id, Channel::Quick) && peers.is_connected(id, Channel::Bulk)) {
        peers.add_paths(&server.name.clone(), vec![Path::Tunnel(server)]);
    }
    true
}

fn on_packet(peers: &Arc<Peers>, mut packet: Packet) -> bool {
    let Some(opener) = packet.opener.take() else {
        let tunnels = peers.tunnels.lock();
        return tunnels
            .get(&packet.tunnel)
            .is_some_and(|receiver| receiver.push(packet));
    };
    let Some(caller) = opener.external_identity(peers) else {
        return false;
    };
    let Ok(stream) = stream::start(peers, packet.tunnel, &caller.id, None) else {
        return false;
    };
    let label = format!("Tunnel of {:?}", caller.name);
    tokio::spawn(accept::serve(Arc::clone(peers), stream, label, caller));
    true
}
