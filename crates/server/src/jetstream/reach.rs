//! Starts members of a stream's raft group and connects them: through the cluster's servers, or in memory for tests.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use natterjack_cluster::driver::{MemberEvent, Network, Registration, Sink};
use natterjack_raft::Member;
use natterjack_raft::member::{Inbox, JournalLog, Mark, ServerId, Start};

use super::meta;
use super::stream::Stream;
use super::stream_task::StreamTask;
use crate::peers::{Peers, Topic};

/// Connects the members of a stream's group.
pub(super) trait GroupNetwork: Network {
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
    /// Time for which a new member leaves elections to the others.
    pub(super) election_delay: Duration,
}

impl AmongPeers {
    pub(super) fn new(peers: &Arc<Peers>, group: u64) -> Self {
        Self {
            peers: Arc::clone(peers),
            group,
            servers: BTreeSet::new(),
            election_delay: Duration::ZERO,
        }
    }
}

impl Network for AmongPeers {
    fn start(&self, mark: Mark, log: Arc<JournalLog>, inbox: Inbox) -> BoxFuture<'_, io::Result<Member>> {
        let start = Start {
            me: self.peers.me(),
            mark,
            servers: self.servers.clone(),
        };
        Box::pin(Member::start(start, log, self.peers.transport(self.group), inbox))
    }

    fn register(&self, member: &Arc<Member>) -> Registration {
        Box::new(
            self.peers
                .host(self.group, Arc::clone(member), self.election_delay),
        )
    }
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

    fn report(&self, member: &Member, report: Vec<u8>) {
        if let Some(leader) = member.status().leader {
            meta::report(&self.peers, Topic::Served, self.group, leader, &report);
        }
    }

    fn lacks_space(&self, member: &Member) -> bool {
        self.peers.lacks_space(|| member.status().members)
    }
}

/// Passes the events of a member to the task of `stream`.
pub(super) fn sink(
    stream: &Arc<Stream>,
    take: impl Fn(&mut StreamTask, MemberEvent) + Copy + Send + Sync + 'static,
) -> Sink {
    let stream = Arc::downgrade(stream);
    Arc::new(move |event| {
        if let Some(stream) = stream.upgrade() {
            stream.call(move |task| take(task, event));
        }
    })
}
