//! The second account. It must keep its service, and receive nothing but its own messages.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::client::{Client, Received};
use crate::finding::{Checked, Finding};
use crate::servers::{Servers, eventually};
use crate::step::{Message, abridge};

/// The body of the bystander's own messages.
const OWN: &str = "own";
/// Wait before a request is repeated, as after an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Bystander {
    /// One on each server, subscribed to everything.
    clients: Vec<Client>,
    published: u64,
}

impl Bystander {
    /// Connects to servers that have just started, and creates the stream after the first start.
    pub(crate) fn connect(&mut self, servers: &Servers) -> Checked {
        self.clients.clear();
        for index in 0..servers.count() {
            self.clients
                .push(Client::connect(servers.address(index)?, "b", Some(">"))?);
        }
        if self.published == 0 {
            let config =
                json!({"name": "PAYMENTS", "subjects": ["payments"], "num_replicas": servers.count()});
            self.request(servers, &Message::api("STREAM.CREATE.PAYMENTS", &config))?;
        }
        self.check(servers)
    }

    /// Publishes to the stream, and waits until the subscriber on each server has seen a message too.
    pub(crate) fn check(&mut self, servers: &Servers) -> Checked {
        self.published += 1;
        let mut message = Message::new("payments", OWN);
        message.headers = format!("NATS/1.0\r\nNats-Msg-Id: {}\r\n\r\n", self.published);
        let ack = self.request(servers, &message)?;
        if ack["seq"] != self.published {
            return Err(Finding::new(
                "the bystander's stream is changed",
                format!("{} published: {ack}", self.published),
            ));
        }
        for index in 0..self.clients.len() {
            let subject = self.clients[0].new_inbox();
            eventually(|| {
                servers.check_processes()?;
                self.clients[0].publish(&subject, "", "", OWN.as_bytes())?;
                Ok(self
                    .receive(index, &subject)?
                    .ok_or_else(|| Finding::new("the bystander loses messages", index + 1)))
            })?;
        }
        Ok(())
    }

    fn request(&mut self, servers: &Servers, message: &Message) -> Checked<serde_json::Value> {
        let inbox = self.clients[0].new_inbox();
        eventually(|| {
            servers.check_processes()?;
            self.clients[0].publish(
                &message.subject,
                &inbox,
                &message.headers,
                message.body.as_bytes(),
            )?;
            let answer = self
                .receive(0, &inbox)?
                .map(|answer| answer.json())
                .unwrap_or_default();
            let is_served = answer.is_object() && answer.get("error").is_none();
            let refused = Finding::about(
                "the bystander is not served",
                &answer["error"]["description"].to_string(),
            );
            Ok(is_served.then_some(answer).ok_or(refused))
        })
    }

    /// Waits for a message on `subject`, and checks all that come before it.
    fn receive(&mut self, index: usize, subject: &str) -> Checked<Option<Received>> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while let Some(message) = self.clients[index].receive(deadline)? {
            let body = String::from_utf8_lossy(&message.body);
            let is_own = body == OWN
                || body.contains("PAYMENTS")
                || message.subject.starts_with("in.") && (body.is_empty() || body.contains("\"error\""))
                || message.subject.starts_with("$SYS.ACCOUNT.B.");
            if !is_own {
                let detail = abridge(&format!("{} {}{body}", message.subject, message.headers));
                return Err(Finding::new("the bystander receives a foreign message", detail));
            }
            if message.subject == subject {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }
}
