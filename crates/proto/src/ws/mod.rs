//! WebSocket (RFC 6455) for servers, sans-IO: the upgrade handshake, frames and compression (RFC 7692). Message
//! contents are not interpreted here: NATS treats their concatenation as one byte stream.
//!
//! ```
//! use natterjack_proto::ws::{Decoder, Event, Opcode, put_header};
//!
//! let mut sent = Vec::new();
//! put_header(&mut sent, Opcode::Binary, 4, false);
//! sent.extend_from_slice(b"PING");
//! // Servers need not mask their frames.
//! let mut decoder = Decoder::new(false, false);
//! let step = decoder.step(&mut sent).unwrap();
//! assert_eq!(step.event, Event::Data { len: 4, compressed: false, ends: true });
//! assert_eq!(&sent[step.used - 4..step.used], b"PING");
//! ```

mod close;
mod deflate;
mod dial;
mod frame;
mod upgrade;

pub use close::{Close, put_close};
pub use deflate::{Deflater, Inflater, TAIL};
pub use dial::{Dial, Opened, parse_tunnel_response, put_tunnel};
pub use frame::{
    CONTROL_BYTES_MAX, Decoder, Event, FrameError, Opcode, Step, put_control, put_header, put_masked,
    put_masked_controls,
};
pub use upgrade::{Refusal, Request, Status, Terms, accept};

#[cfg(test)]
mod tests;
