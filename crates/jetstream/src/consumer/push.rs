//! Push consumers: interest in the deliver subject, heartbeats, flow control.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::worker;

use super::machine::Consumer;
use crate::clock::Now;
use crate::effect::Effects;
use crate::limits::RATE_BURST_BYTES;

/// Largest flow control window, bytes.
const WINDOW_MAX: u64 = 32 * 1024 * 1024;
/// First flow control window, bytes.
const WINDOW_START: u64 = WINDOW_MAX / 16;

/// Flow control of a push consumer: bytes sent that the client has not confirmed.
#[derive(Debug, Clone, Default)]
pub(crate) struct FlowControl {
    enabled: bool,
    window: u64,
    sent: u64,
    /// Subject of the open flow control request, and the bytes it covers.
    open_request: Option<(Vec<u8>, u64)>,
    heartbeat: u64,
    pub(crate) next_heartbeat: u64,
}

impl FlowControl {
    pub(crate) fn new(config: &ConsumerConfig) -> Self {
        Self {
            enabled: config.flow_control,
            window: WINDOW_START,
            heartbeat: config.idle_heartbeat.as_u64(),
            ..Self::default()
        }
    }

    /// Whether the window is full until the client answers.
    pub(crate) const fn is_full(&self) -> bool {
        self.enabled && self.sent > self.window
    }

    fn needs_request(&self) -> bool {
        self.enabled && self.open_request.is_none() && self.sent > self.window / 2
    }
}

impl Consumer {
    /// Handles a change of interest in the deliver subject.
    pub(crate) fn on_interest(&mut self, now: Now, has_interest: bool) {
        if !self.is_push() || self.active == has_interest {
            return;
        }
        self.active = has_interest;
        self.idle_since = if has_interest { None } else { Some(now.mono_ns) };
        if has_interest {
            self.flow = FlowControl::new(&self.config);
            self.flow.next_heartbeat = now.mono_ns.saturating_add(self.flow.heartbeat);
            self.runnable = true;
        } else {
            self.on_worker_left(now, worker::id(self.config.deliver_subject.as_bytes()));
        }
    }

    /// Whether the rate limit delays the next message of `size` bytes; if so, sets `hold_until`. A message is charged
    /// only once.
    pub(crate) fn is_over_rate(&mut self, now: Now, size: u64) -> bool {
        if self.config.rate_limit_bps == 0 || std::mem::take(&mut self.is_rate_charged) {
            return false;
        }
        let spent = |bytes: u64| {
            let bit_nanos = u128::from(bytes).saturating_mul(8 * 1_000_000_000);
            let nanos = bit_nanos.checked_div(u128::from(self.config.rate_limit_bps));
            u64::try_from(nanos.unwrap_or(0)).unwrap_or(u64::MAX)
        };
        let oldest = now.mono_ns.saturating_sub(spent(RATE_BURST_BYTES));
        self.rate_limited_until = self.rate_limited_until.max(oldest).saturating_add(spent(size));
        self.is_rate_charged = self.rate_limited_until > now.mono_ns;
        if self.is_rate_charged {
            self.hold_until = self.rate_limited_until;
        }
        self.is_rate_charged
    }

    /// Counts `size` bytes as sent.
    pub(crate) fn record_pushed(&mut self, now: Now, size: u64, fx: &mut dyn Effects) {
        self.flow.next_heartbeat = now.mono_ns.saturating_add(self.flow.heartbeat);
        if !self.flow.enabled {
            return;
        }
        self.flow.sent = self.flow.sent.saturating_add(size);
        if self.flow.needs_request() || self.is_at_limit() && self.wants_acks() {
            self.send_flow_request(fx);
        }
    }

    /// Whether pending messages need a flow control request, whose answer acknowledges them.
    fn wants_acks(&self) -> bool {
        self.config.ack_policy == AckPolicy::FlowControl
            && self.flow.open_request.is_none()
            && !(self.state.pending.is_empty() && self.unconfirmed_copies.is_empty())
    }

    fn send_flow_request(&mut self, fx: &mut dyn Effects) {
        let mut suffix = String::new();
        natterjack_subject::names::random_name(4, &mut || fx.random(), &mut suffix);
        // `$JS.ACK.…<consumer>` becomes `$JS.FC.…<consumer>.<suffix>`, in either form.
        let mut subject = b"$JS.FC.".to_vec();
        subject.extend_from_slice(self.ack_prefix.strip_prefix(b"$JS.ACK.").unwrap_or_default());
        subject.push(b'.');
        subject.extend_from_slice(suffix.as_bytes());
        fx.publish(
            self.config.deliver_subject.as_bytes(),
            Some(&subject),
            b"NATS/1.0 100 FlowControl Request\r\n\r\n",
            &[],
        );
        self.flow.open_request = Some((subject, self.flow.sent));
    }

    /// Handles the client's reply to a flow control request.
    pub(crate) fn on_flow_reply(&mut self, subject: &[u8]) {
        let Some((_, covered)) = self
            .flow
            .open_request
            .take_if(|(request_subject, _)| request_subject == subject)
        else {
            return;
        };
        self.flow.window = self.flow.window.saturating_mul(2).min(WINDOW_MAX);
        self.flow.sent = self.flow.sent.saturating_sub(covered);
        self.runnable = true;
    }

    /// Sends a heartbeat if one is due; returns when the next is.
    pub(crate) fn push_heartbeat(&mut self, now: Now, fx: &mut dyn Effects) -> Option<u64> {
        if self.flow.heartbeat == 0 || !self.active || !self.is_push() {
            return None;
        }
        if self.flow.next_heartbeat <= now.mono_ns {
            let delivered = self.state.delivered();
            let mut block = format!(
                "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n",
                delivered.consumer, delivered.stream
            )
            .into_bytes();
            if let Some((request_subject, _)) = &self.flow.open_request {
                block.extend_from_slice(b"Nats-Consumer-Stalled: ");
                block.extend_from_slice(request_subject);
                block.extend_from_slice(b"\r\n");
            }
            block.extend_from_slice(b"\r\n");
            fx.publish(self.config.deliver_subject.as_bytes(), None, &block, &[]);
            if self.wants_acks() {
                self.send_flow_request(fx);
            }
            self.flow.next_heartbeat = now.mono_ns.saturating_add(self.flow.heartbeat);
        }
        Some(self.flow.next_heartbeat)
    }
}
