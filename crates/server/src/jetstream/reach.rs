//! Starts members of a stream's raft group and connects them: through the cluster's servers, or in memory for tests.

use std::any::Any;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use natterjack_raft::Member;
use natterjack_raft::member::{Inbox, JournalLog, Mark, ServerId, Start};

use super::meta;
use super::stream::Stream;
use crate::peers::{Peers, Topic};

/// Keeps a member reachable until it is dropped.
pub(super) type Registered = Box<dyn Any + Send>;

/// Connects the members of one raft group.
pub(super) trait GroupNetwork: Send + Sync {
    /// Number of this server.
    fn me(&self) -> ServerId;

    /// Number of the group in its cluster.
    fn group(&self) -> Option<u64> {
        None
    }

    /// Whether this server's disk takes entries.
    fn can_write(&self) -> bool {
        true
    }

    /// Starts the member of this server.
    fn start(&self, mark: Mark, log: Arc<JournalLog>, inbox: Inbox) -> BoxFuture<'_, io::Result<Member>>;

    /// Registers the member for messages, heartbeats and elections.
    fn register(&self, member: &Arc<Member>) -> Registered;

    /// Sends a report on consumers that this server serves to the stream's leader.
    fn report(&self, _member: &Member, _report: Vec<u8>) {}

    /// Whether too many disks are full for the group to take messages.
    fn lacks_space(&self, _member: &Member) -> bool {
        false
    }
}

/// A raft group of servers in the cluster.
pub(super) struct AmongPeers {
    pub(super) peers: Arc<Peers>,
    /// The group's number.
    pub(super) group: u64,
    /// Servers with a replica when this one was added.
    pub(super) servers: BTreeSet<ServerId>,
}

impl GroupNetwork for AmongPeers {
    fn me(&self) -> ServerId {
        self.peers.me()
    }

    fn group(&self) -> Option<u64> {
        Some(self.group)
    }

    fn can_write(&self) -> bool {
        !self.peers.cannot_write()
    }

    fn start(&self, mark: Mark, log: Arc<JournalLog>, inbox: Inbox) -> BoxFuture<'_, io::Result<Member>> {
        let start = Start {
            me: self.peers.me(),
            mark,
            servers: self.servers.clone(),
        };
        Box::pin(Member::start(start, log, self.peers.transport(self.group), inbox))
    }

    fn register(&self, member: &Arc<Member>) -> Registered {
        Box::new(self.peers.host(self.group, Arc::clone(member)))
    }

    fn report(&self, member: &Member, report: Vec<u8>) {
        if let Some(leader) = member.status().leader {
            meta::report(&self.peers, Topic::Served, self.group, leader, &report);
        }
    }

    fn lacks_space(&self, member: &Member) -> bool {
        self.peers.lacks_space(|| member.status().members)
    }
}

/// Starts a member that sends its events to the task of `stream`, marked with `life`.
pub(super) async fn start(
    network: &dyn GroupNetwork,
    stream: &Arc<Stream>,
    log: Arc<JournalLog>,
    mark: Mark,
    life: u64,
) -> io::Result<Arc<Member>> {
    let stream = Arc::downgrade(stream);
    let inbox = Box::new(move |event| {
        if let Some(stream) = stream.upgrade() {
            stream.call(move |task| task.on_event(life, event));
        }
    });
    Ok(Arc::new(network.start(mark, log, inbox).await?))
}
