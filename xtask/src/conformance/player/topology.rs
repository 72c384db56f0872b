//! Carries out the steps that involve named servers.

use std::time::Instant;

use anyhow::Result;
use serde_json::Value;

use super::{CONNECT, FIRST_SID, Player, QUIET, message};
use crate::conformance::topology::eventually;
use crate::conformance::topology_step::{Fields, TopologyAction, select};
use crate::conformance::wire::{Connection, Frame, Read1};

impl Player<'_> {
    pub(super) fn act_on_topology(&mut self, action: &TopologyAction) -> Result<()> {
        match action {
            TopologyAction::Start { server, config } => self.topology.start(server, config)?,
            TopologyAction::Reload { server, config } => {
                if !self.topology.reload(server, config)? {
                    self.said.push("<refused>".to_owned());
                }
            }
            TopologyAction::Kill { server } => self.topology.server(server)?.kill(),
            TopologyAction::Logged { server, text } => {
                let server = self.topology.server(server)?;
                let logged = eventually(|| Ok(server.log().contains(text)))?;
                anyhow::ensure!(logged, "not in the log");
            }
            TopologyAction::Page { server, path, fields } => {
                self.inspect(fields, |player| player.topology.page(server, path))?;
            }
            TopologyAction::Connect { on, server, login } => self.connect(*on, server, login)?,
            TopologyAction::Ask { request, fields } => self.inspect(fields, |player| {
                let body = player.request(request)?;
                if !body.is_empty() || matches!(fields, Fields::Await(..)) {
                    player.said.clear();
                }
                Ok(String::from_utf8_lossy(&body).into_owned())
            })?,
            TopologyAction::Sync {
                from,
                to,
                published,
                subscribed,
            } => self.sync(*from, *to, published, subscribed)?,
        }
        self.topology.ports().for_each(|port| self.names.learn_port(port));
        Ok(())
    }

    /// Records or awaits `fields` of the JSON that `fetch` gives.
    fn inspect(&mut self, fields: &Fields, mut fetch: impl FnMut(&mut Self) -> Result<String>) -> Result<()> {
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
        match fields {
            Fields::Record(pointers) => {
                let json = parse(&fetch(self)?);
                for pointer in pointers {
                    let line = format!("{pointer} = {}", select(&json, pointer));
                    self.record(Read1::Frame(Frame::Line(line)));
                }
            }
            Fields::Await(pointer, wanted) => {
                let mut last = String::new();
                let came = eventually(|| {
                    // A server that is starting refuses connections to its monitoring port.
                    last = fetch(self).unwrap_or_else(|error| error.to_string());
                    Ok(select(&parse(&last), pointer) == *wanted)
                })?;
                anyhow::ensure!(came, "timed out; the last answer: {last:.600}");
            }
        }
        Ok(())
    }

    /// `login` is empty, `user:password`, or a whole CONNECT.
    fn connect(&mut self, on: char, server: &str, login: &str) -> Result<()> {
        let mut connection = Connection::open(self.topology.server(server)?.address)?;
        connection.next(Instant::now() + super::ANSWER_TIMEOUT)?;
        connection.skips_info = true;
        let connect = match login.split_once(':') {
            _ if login.starts_with('{') => login.to_owned(),
            Some((user, password)) => {
                CONNECT.replacen('{', &format!(r#"{{"user":"{user}","pass":"{password}","#), 1)
            }
            None => CONNECT.to_owned(),
        };
        connection.send(format!("CONNECT {connect}\r\n").as_bytes());
        self.connections.insert(on, connection);
        self.fence(on)
    }

    /// Publishes probes on `from` until `to` gets one. Links keep order, so earlier subscriptions of `to` and
    /// earlier messages of `from` have then arrived too.
    fn sync(&mut self, from: char, to: char, published: &str, subscribed: &str) -> Result<()> {
        self.requests += 1;
        let sid = (FIRST_SID + self.requests - 1).to_string();
        let probe = message(&published.replace('*', &sid), None, None, b"");
        let subscribe = format!("SUB {} {sid}\r\nUNSUB {sid} 1\r\n", subscribed.replace('*', &sid));
        self.existing(to)?.send(subscribe.as_bytes());
        let mut aside = Vec::new();
        let arrived = eventually(|| {
            self.existing(from)?.send(&probe);
            let deadline = Instant::now() + QUIET / 5;
            loop {
                match self.existing(to)?.next(deadline)? {
                    Read1::Frame(Frame::Message(m)) if m.sid == sid => return Ok(true),
                    Read1::Frame(frame) => aside.push(frame),
                    Read1::Silence | Read1::Closed => return Ok(false),
                }
            }
        })?;
        self.existing(to)?.put_back(aside);
        anyhow::ensure!(arrived, "no probe arrived");
        Ok(())
    }
}
