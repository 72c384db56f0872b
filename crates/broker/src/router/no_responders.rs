//! The 503 status for a request without subscribers.

use std::sync::Arc;

use super::dispatcher::Dispatcher;
use super::message::{Routed, no_responders};
use super::sub::Target;
use crate::conn::Conn;

/// Sends a 503 no-responders status, only to the publisher's own subscription on `reply`.
pub fn send_no_responders(dispatcher: &mut Dispatcher, publisher: &Arc<Conn>, reply: &[u8], subject: &[u8]) {
    let block = no_responders(subject);
    let matched = dispatcher.matches(reply);
    let sub = matched
        .plain
        .iter()
        .find(|s| matches!(&s.0.target, Target::Client(conn) if Arc::ptr_eq(conn, publisher)));
    let Some(sub) = sub.map(|s| Arc::clone(&s.0)) else {
        return;
    };
    let message = Routed {
        subject: reply,
        headers_len: block.len(),
        body: &block,
        ..Routed::default()
    };
    dispatcher.route_to_one(&sub, &message);
}
