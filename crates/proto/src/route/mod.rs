//! The server-to-server protocol, sans-IO. Each pair of servers in a cluster is connected by a few routes, over which
//! they propagate interest and forward messages. Connections between clusters are gateways.
//!
//! ```
//! use natterjack_proto::Step;
//! use natterjack_proto::route::{RouteOp, RouteParser, Scope};
//!
//! let parser = RouteParser::default();
//! let Step::Op { op, len } = parser.parse(b"RS+ SHOP orders.* workers 2\r\nPING\r\n") else { panic!() };
//! let RouteOp::Sub(interest) = op else { panic!() };
//! assert_eq!((interest.account, interest.subject), (&b"SHOP"[..], &b"orders.*"[..]));
//! assert_eq!((interest.queue, interest.weight), (Some(&b"workers"[..]), 2));
//! assert_eq!(len, 29);
//! ```

mod encode;
mod info;
mod parse;

pub use encode::{Sender, message_head, sub, unsub};
pub use info::{GatewayCommand, Gossip, RouteConnect, RouteInfo, SubjectPermission};
pub use parse::{Forwarded, Interest, Queues, RouteOp, RouteParser, Scope};
