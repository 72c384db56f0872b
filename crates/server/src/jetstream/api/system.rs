//! The JetStream API of the system account: account purges and cluster administration. Stream requests get an error,
//! since the account has no streams. As in nats-server 2.15.1, cluster calls get no response on a standalone server.

use std::sync::Arc;

use natterjack_cluster::assignment::moves::evacuate;
use natterjack_cluster::membership::remove_server;
use natterjack_jetstream::Effects as _;
use natterjack_jsapi::request::{Peer, Rescue, StepDown};
use natterjack_jsapi::response;
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_jsapi::{ApiError, errors, headers, json};
use natterjack_proto::headers::Headers;

use super::moves::MoveCall;
use super::{Request, audit};
use crate::account::Account;
use crate::jetstream::meta::rescued;
use crate::jetstream::wire::Wire;
use crate::jetstream::{JetStream, MetaGroup};
use crate::mailbox::{Mailbox, Pile};
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};
use crate::spawn::vital;

/// Bytes of queued requests above which their publishers are throttled.
const REQUESTS_BYTES_MAX: usize = 1024 * 1024;
/// Memory of a queued request in addition to its subject, reply and body, bytes.
const REQUEST_OVERHEAD: usize = 64;
/// Calls that get a response only in clustered mode.
const OF_CLUSTERS: [&str; 4] = [
    "META.LEADER.STEPDOWN",
    "META.RESCUE",
    "SERVER.REMOVE",
    "SERVER.EVACUATE",
];
/// Prefix of calls about whole accounts.
const OF_ACCOUNTS: &str = "ACCOUNT.";

#[derive(Debug)]
struct Asked {
    /// Subject without the API prefix.
    rest: String,
    reply: Vec<u8>,
    body: Vec<u8>,
    /// Account info and purge requests with headers are left to other servers.
    headed: bool,
    /// Whether a server of another cluster sent the request on behalf of an account. Only servers with that account's
    /// streams respond.
    is_forwarded: bool,
}

impl Asked {
    fn weight(&self) -> usize {
        self.rest.len() + self.reply.len() + self.body.len() + REQUEST_OVERHEAD
    }

    /// Converts to a [`Request`], which can parse bodies.
    fn request(&self) -> Request {
        Request::passed_on(self.rest.clone(), self.body.clone())
    }

    /// The account to purge, if this is a purge request.
    fn purged(&self) -> Option<&str> {
        let account = self.rest.strip_prefix("ACCOUNT.PURGE.")?;
        (!account.contains('.')).then_some(account)
    }
}

#[derive(Debug, Default)]
struct AskedCalls(Vec<Asked>);

impl Pile for AskedCalls {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Debug)]
struct Intake(Arc<Mailbox<AskedCalls>>);

impl Service for Intake {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let rest = message.subject.get(API_PREFIX.len()..).unwrap_or_default();
        let asked = Asked {
            rest: String::from_utf8_lossy(rest).into_owned(),
            reply: message.reply.unwrap_or_default().to_vec(),
            body: message.payload().to_vec(),
            headed: !message.headers().is_empty(),
            is_forwarded: message.is_on_behalf
                || Headers::new(message.headers())
                    .get(headers::REQUEST_INFO)
                    .is_some(),
        };
        let full = self.0.push(asked.weight(), |asks| asks.0.push(asked));
        if full {
            lane.wait_at(&self.0.gate);
        }
        true
    }
}

/// Starts the API of the system account.
pub(in crate::jetstream) fn open(jetstream: &Arc<JetStream>, account: &Arc<Account>) {
    let mailbox = Arc::new(Mailbox::new(REQUESTS_BYTES_MAX));
    let intake = Intake(Arc::clone(&mailbox));
    let sub = Sub::service(b"$JS.API.>", Arc::new(intake));
    let task = ApiTask {
        wire: Wire::new(&jetstream.host, account),
        jetstream: Arc::clone(jetstream),
    };
    let serving = vital("The JetStream API of the system account", task.serve(mailbox));
    jetstream.serve(Arc::clone(account), sub, serving);
}

struct ApiTask {
    jetstream: Arc<JetStream>,
    wire: Wire,
}

impl ApiTask {
    async fn serve(mut self, mailbox: Arc<Mailbox<AskedCalls>>) {
        let mut asks = AskedCalls::default();
        loop {
            mailbox.arrived().await;
            mailbox.take(&mut asks);
            for asked in asks.0.drain(..) {
                self.answer(&asked).await;
                mailbox.settle(asked.weight());
            }
            self.wire.lane.flush();
        }
    }

    async fn answer(&mut self, asked: &Asked) {
        if self.jetstream.is_clustered() {
            let group = self.jetstream.group().cloned();
            if asked.rest == "META.RESCUE" {
                // Every server handles a rescue for itself.
                if let Some(group) = group {
                    self.rescue(&group, asked);
                }
                return;
            }
            // Only the meta leader responds.
            let Some(group) = group.filter(|group| group.leads()) else {
                return;
            };
            if self.govern(&group, asked).await {
                return;
            }
        }
        if asked.rest == "INFO" {
            if !asked.headed {
                self.refuse(
                    asked,
                    audit::UNKNOWN,
                    "account_info_response",
                    &errors::NOT_ENABLED_FOR_ACCOUNT,
                );
            }
        } else if let Some(name) = asked.purged() {
            if !asked.headed {
                self.purge(asked, name).await;
            }
        } else if !asked.is_forwarded
            && !OF_CLUSTERS.contains(&asked.rest.as_str())
            && !asked.rest.starts_with(OF_ACCOUNTS)
        {
            self.refuse(
                asked,
                audit::NOBODY,
                "system_response",
                &errors::NOT_ENABLED_FOR_ACCOUNT,
            );
        }
    }

    /// Whether requests with unknown JSON fields are rejected.
    fn strict(&self) -> bool {
        self.jetstream.host.options().jetstream.strict
    }

    /// Parses a non-empty body as nats-server's type `go_type`.
    fn read<T: json::GoFields + Default>(&self, asked: &Asked, root: &'static str) -> Result<T, ApiError> {
        let request = asked.request();
        if request.is_empty() {
            return Err(errors::BAD_REQUEST);
        }
        request.parse(root, self.strict())
    }

    /// Finds the meta group member that the request names.
    fn server(&self, group: &MetaGroup, asked: &Asked, root: &'static str) -> Result<u64, ApiError> {
        group.named_member(&self.read::<Peer>(asked, root)?)
    }

    /// Handles cluster administration calls on the meta leader. Returns `false` for other calls.
    async fn govern(&mut self, group: &Arc<MetaGroup>, asked: &Asked) -> bool {
        if let Some(call) = MoveCall::parse(&asked.rest) {
            self.move_stream(group, asked, call).await;
            return true;
        }
        let (kind, done) = match asked.rest.as_str() {
            "META.LEADER.STEPDOWN" => {
                let wanted = asked
                    .request()
                    .parse::<StepDown>("JSApiLeaderStepdownRequest", self.strict());
                let done = match wanted {
                    Ok(wanted) => group.hand_over(&group.member(), wanted.placement.as_ref()).await,
                    Err(error) => Err(error),
                };
                ("meta_leader_stepdown_response", done)
            }
            "SERVER.REMOVE" => {
                let done = match self.server(group, asked, "JSApiMetaServerRemoveRequest") {
                    Ok(server) => remove_server(&**group, server).await,
                    Err(error) => Err(error),
                };
                ("meta_server_remove_response", done)
            }
            "SERVER.EVACUATE" => {
                let done = match self.server(group, asked, "JSApiMetaServerEvacuateRequest") {
                    Ok(server) => evacuate(&**group, server).await,
                    Err(error) => Err(error),
                };
                ("meta_server_evacuate_response", done)
            }
            _ => match asked.purged() {
                Some(name) if !asked.headed => {
                    let done = group.purge(name).await;
                    let mut out = Vec::new();
                    match done {
                        Ok(()) => response::initiated(&mut out, "account_purge_response"),
                        Err(error) => response::error(&mut out, "account_purge_response", &error),
                    }
                    self.send(asked, audit::UNKNOWN, &out);
                    return true;
                }
                _ => return false,
            },
        };
        match done {
            Ok(()) => {
                let mut out = Vec::new();
                response::success(&mut out, kind);
                self.send(asked, audit::UNKNOWN, &out);
            }
            Err(error) => self.refuse(asked, audit::UNKNOWN, kind, &error),
        }
        true
    }

    /// Moves a stream or cancels its move, and relays the response of the stream's leader.
    async fn move_stream(&mut self, group: &MetaGroup, asked: &Asked, call: MoveCall<'_>) {
        let done = match call.commit(group, &asked.request(), self.strict()).await {
            Ok(number) => group.info_after(number, call.change()).await,
            Err(error) => Err(error),
        };
        match done {
            Ok(info) => self.send(asked, audit::UNKNOWN, info.as_bytes()),
            Err(error) => self.refuse(asked, audit::UNKNOWN, call.response(), &error),
        }
    }

    /// Handles META.RESCUE, with which an operator declares the offline servers permanently lost. For a limited time,
    /// groups without a quorum continue with the remaining servers.
    fn rescue(&mut self, group: &MetaGroup, asked: &Asked) {
        let status = group.status();
        let members = &status.members;
        let quorum = members
            .voters
            .iter()
            .map(|set| set.len() / 2 + 1)
            .max()
            .unwrap_or(0);
        let refuse = |why: &str| Some(errors::cluster_rescue(why));
        let is_lower =
            |wanted: i64| usize::try_from(wanted).is_ok_and(|wanted| (1..=quorum).contains(&wanted));
        let refusal = match self.read::<Rescue>(asked, "JSApiMetaRescueRequest") {
            Err(error) => Some(error),
            // A server with an empty disk knows no members, but the remaining servers may need its vote.
            Ok(wanted) if status.doubts && status.leader.is_none() && wanted.quorum_needed > 0 => None,
            Ok(_) if !members.is_voter(group.peers.me()) => refuse("raft: not a voting member"),
            Ok(wanted) if !is_lower(wanted.quorum_needed) => {
                refuse("raft: rescue quorum must be between 1 and current quorum")
            }
            Ok(_) if !group.peers.has_stranded() && !group.lacks_leader() => refuse("raft: leader is known"),
            Ok(_) => None,
        };
        let kind = "meta_rescue_response";
        let mut out = Vec::new();
        if let Some(error) = &refusal {
            response::error(&mut out, kind, error);
        } else {
            response::bare(&mut out, kind);
        }
        let host = &self.jetstream.host;
        let name = natterjack_proto::quote::quote(host.name().as_bytes());
        out.pop();
        out.extend_from_slice(format!(",\"server\":{name},\"server_id\":\"{}\"", host.id()).as_bytes());
        if refusal.is_none() {
            group.peers.rescue();
            let there = group.peers.count_there(members).min(quorum);
            tracing::warn!(
                "JetStream rescue: groups without a quorum continue with the online servers, for at most 5 minutes. \
                 Messages that only lost servers had are gone"
            );
            rescued(group, quorum as u64, there as u64);
            out.extend_from_slice(format!(",\"prev_quorum\":{quorum},\"new_quorum\":{there}").as_bytes());
        }
        out.push(b'}');
        self.send(asked, audit::UNKNOWN, &out);
    }

    /// Deletes all streams of an account on a standalone server. An unknown account is not an error.
    async fn purge(&mut self, asked: &Asked, name: &str) {
        let kind = "account_purge_response";
        if let Some(account) = self.jetstream.account(name) {
            let streams = account.streams();
            tracing::info!(
                "Purge jetstream account {name} (streams: {}, hasAccount: true)",
                streams.len()
            );
            let mut wire = account.wire();
            for stream in streams {
                let done = account.delete(&stream).await;
                // Ignore the error if the account has deleted the stream meanwhile.
                if let Err(why) = done
                    && account.stream(&stream.name).is_some()
                {
                    self.refuse(asked, audit::UNKNOWN, kind, &errors::stream_delete(why));
                    return;
                }
                audit::stream_action(&mut wire, &account, &stream.name, "DELETED", "delete");
            }
            wire.lane.flush();
        }
        let mut out = Vec::new();
        response::initiated(&mut out, kind);
        self.send(asked, audit::UNKNOWN, &out);
    }

    fn refuse(&mut self, asked: &Asked, who: &[u8], kind: &str, error: &ApiError) {
        let mut out = Vec::new();
        response::error(&mut out, kind, error);
        self.send(asked, who, &out);
    }

    fn send(&mut self, asked: &Asked, who: &[u8], json: &[u8]) {
        // nats-server sends this response with an empty reply subject.
        self.wire.send(&asked.reply, Some(b""), &[], json);
        let told = audit::Exchange {
            rest: &asked.rest,
            body: &asked.body,
            response: json,
        };
        audit::tell(&mut self.wire, &told, |o| o.raw("client", who));
    }
}
