//! One tunnel: a byte stream over NATS messages. Links keep messages in order but lose some when they reconnect. A gap
//! therefore closes the tunnel, and the channel is reopened as after a broken TCP connection.

use std::cmp::Ordering;
use std::collections::hash_map::Entry;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use natterjack_broker::router::dispatcher::Dispatcher;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::{Introduction, TUNNELS_MAX, inbox_subject, publish, system_dispatcher};
use crate::Peers;

/// Maximum data in one packet, far below any usual `max_payload`.
const PACKET_BYTES: usize = 16 << 10;
/// Room for the other fields of a packet.
const ENVELOPE_BYTES: usize = 64;
/// Maximum unacknowledged bytes. Heartbeats and client messages share the link, and wait behind at most this much.
const WINDOW_BYTES: u64 = 512 << 10;
/// Maximum number of packets that wait for the tunnel's task.
const QUEUE_PACKETS: usize = 4096;
/// Timeout for the other side's first packet. HTTP/2 pings detect a later silence.
const FIRST_PACKET_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Packet {
    #[prost(fixed64, tag = "1")]
    pub(super) tunnel: u64,
    /// The caller's identity. Set only in the first packet, which carries no data.
    #[prost(message, optional, tag = "2")]
    pub(super) opener: Option<Introduction>,
    /// Bytes sent before `data`.
    #[prost(uint64, tag = "3")]
    offset: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
    /// Bytes that the sender has consumed so far.
    #[prost(uint64, tag = "5")]
    acknowledged: u64,
    #[prost(bool, tag = "6")]
    closes: bool,
}

/// Receives the packets of one tunnel.
#[derive(Debug)]
pub(crate) struct PacketReceiver {
    packets: mpsc::Sender<Packet>,
    acknowledged: watch::Sender<u64>,
}

impl PacketReceiver {
    /// Never blocks. If the queue is full the packet is dropped, which leaves a gap.
    pub(super) fn push(&self, packet: Packet) -> bool {
        if packet.acknowledged > 0 {
            self.acknowledged
                .send_modify(|bytes| *bytes = packet.acknowledged.max(*bytes));
            return true;
        }
        packet.data.len() <= PACKET_BYTES && self.packets.try_send(packet).is_ok()
    }
}

/// Publishes the packets of one tunnel.
struct PacketSender {
    dispatcher: Dispatcher,
    subject: Vec<u8>,
    tunnel: u64,
}

impl PacketSender {
    fn send(&mut self, packet: Packet) -> bool {
        let tunnel = self.tunnel;
        publish(&mut self.dispatcher, &self.subject, &Packet { tunnel, ..packet })
    }
}

/// Starts the local end of `tunnel`, which leads to the server with the id `to`. The opening end passes its
/// `introduction`.
pub(super) fn start(
    peers: &Arc<Peers>,
    tunnel: u64,
    to: &str,
    introduction: Option<Introduction>,
) -> io::Result<DuplexStream> {
    let broker = peers.broker.upgrade().ok_or(ErrorKind::NotConnected)?;
    let new_sender = || {
        system_dispatcher(&broker).map(|dispatcher| PacketSender {
            dispatcher,
            subject: inbox_subject(to),
            tunnel,
        })
    };
    let (mut data_sender, mut ack_sender) = (new_sender()?, new_sender()?);
    let (packets, inbound) = mpsc::channel(QUEUE_PACKETS);
    let (acknowledged, window) = watch::channel(0);
    {
        let mut tunnels = peers.tunnels.lock();
        let has_room = tunnels.len() < TUNNELS_MAX;
        match tunnels.entry(tunnel) {
            Entry::Vacant(entry) if has_room => entry.insert(PacketReceiver {
                packets,
                acknowledged,
            }),
            _ => return Err(io::Error::other("too many tunnels")),
        };
    }
    if introduction.is_some()
        && !data_sender.send(Packet {
            opener: introduction,
            ..Packet::default()
        })
    {
        peers.tunnels.lock().remove(&tunnel);
        return Err(ErrorKind::ConnectionRefused.into());
    }
    let max_payload = broker.config.load().options.limits.max_payload_bytes;
    let packet_bytes = max_payload.saturating_sub(ENVELOPE_BYTES).clamp(1, PACKET_BYTES);
    let (stream, local_end) = duplex(4 * PACKET_BYTES);
    let peers = Arc::clone(peers);
    tokio::spawn(async move {
        let (reader, writer) = split(local_end);
        tokio::select! {
            _ = send(reader, packet_bytes, window, |packet| data_sender.send(packet)) => {}
            _ = receive(inbound, writer, |packet| ack_sender.send(packet)) => {}
        }
        peers.tunnels.lock().remove(&tunnel);
        data_sender.send(Packet {
            closes: true,
            ..Packet::default()
        });
    });
    Ok(stream)
}

/// Publishes the bytes of `reader` until it ends or the subject has no subscriber.
async fn send(
    mut reader: impl AsyncRead + Unpin,
    packet_bytes: usize,
    mut acknowledged: watch::Receiver<u64>,
    mut publish: impl FnMut(Packet) -> bool,
) -> Option<()> {
    let (mut buffer, mut offset) = (vec![0; packet_bytes], 0_u64);
    loop {
        let length = reader.read(&mut buffer).await.ok().filter(|length| *length > 0)?;
        let data = Bytes::copy_from_slice(&buffer[..length]);
        publish(Packet {
            offset,
            data,
            ..Packet::default()
        })
        .then_some(())?;
        offset += length as u64;
        let has_room = |bytes: &u64| offset.saturating_sub(*bytes) < WINDOW_BYTES;
        acknowledged.wait_for(has_room).await.ok()?;
    }
}

/// Writes the data of `packets` to `writer` until the tunnel is closed or a packet is missing.
async fn receive(
    mut packets: mpsc::Receiver<Packet>,
    mut writer: impl AsyncWrite + Unpin,
    mut publish: impl FnMut(Packet) -> bool,
) -> Option<()> {
    let (mut received, mut acknowledged) = (0_u64, 0);
    let mut packet = timeout(FIRST_PACKET_TIMEOUT, packets.recv()).await.ok()??;
    while !packet.closes {
        match packet.offset.cmp(&received) {
            Ordering::Greater => return None,
            // A duplicate: with two system account links to one hub, each packet arrives twice.
            Ordering::Less => {}
            Ordering::Equal => {
                writer.write_all(&packet.data).await.ok()?;
                received += packet.data.len() as u64;
            }
        }
        if received - acknowledged >= WINDOW_BYTES / 4 {
            acknowledged = received;
            publish(Packet {
                acknowledged,
                ..Packet::default()
            });
        }
        packet = packets.recv().await?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn duplicates_are_skipped_and_a_gap_ends_the_stream() {
        let (sender, packets) = mpsc::channel(8);
        for (offset, data) in [(0, "ab"), (0, "ab"), (2, "cd"), (6, "gh"), (4, "ef")] {
            let data = data.into();
            sender
                .try_send(Packet {
                    offset,
                    data,
                    ..Packet::default()
                })
                .unwrap();
        }
        let mut written = Vec::new();
        assert_eq!(receive(packets, &mut written, |_| true).await, None);
        assert_eq!(written, b"abcd");
    }

    #[test]
    fn a_sender_stops_at_its_window() {
        let sent_with = |acknowledged| {
            let (_open, window) = watch::channel(acknowledged);
            let mut sent = 0;
            let count = |packet: Packet| {
                sent += packet.data.len() as u64;
                true
            };
            assert!(
                send(tokio::io::repeat(7), PACKET_BYTES, window, count)
                    .now_or_never()
                    .is_none()
            );
            sent
        };
        assert_eq!(sent_with(0), WINDOW_BYTES);
        assert_eq!(sent_with(1 << 20), WINDOW_BYTES + (1 << 20));
    }
}
