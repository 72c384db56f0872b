//! What the raft state in the stores of a nats-server cluster says about their streams and consumers: which still exist,
//! how they are configured, and how far each replica has come.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use natterjack_config::options::Options;
use natterjack_formats::filestore::raft::LogPosition;
use natterjack_jetstream_server::migration::nats_store::{self, StreamDir};
use natterjack_jetstream_server::migration::raft_state::{AssignedStream, RaftState};
use natterjack_jsapi::stream::Storage;

use super::{Report, STORED_ELSEWHERE, display_name};

/// How a copy of a stream relates to the cluster's latest meta state.
#[derive(Debug)]
pub(super) enum Standing<'a> {
    /// Its store has no readable raft state, or that does not know the stream.
    Unknown,
    /// The stream was deleted while this server was offline, and perhaps created again.
    Deleted,
    Current(&'a AssignedStream),
}

/// The raft states of the given stores.
#[derive(Debug)]
pub(super) struct Cluster {
    states: Vec<(PathBuf, RaftState)>,
    /// For the keys of encrypted logs.
    options: Options,
}

fn key_of(copy: &StreamDir) -> (String, String) {
    (copy.account.clone(), copy.name())
}

impl Cluster {
    pub(super) fn read(roots: &[PathBuf], options: &Options, report: &mut Report) -> Self {
        let mut states = Vec::new();
        for root in roots.iter().filter(|root| nats_store::is_clustered(root)) {
            states.extend(RaftState::read(root, options).map(|state| (root.clone(), state)));
        }
        if states.is_empty() && roots.iter().any(|root| nats_store::is_clustered(root)) {
            report.line("The cluster");
            report.damage("no store has a readable meta log: streams and consumers may be missing, or deleted ones back");
        }
        Self {
            states,
            options: options.clone(),
        }
    }

    fn state_of(&self, folder: &Path) -> Option<&RaftState> {
        let found = self
            .states
            .iter()
            .find(|(root, _)| folder.ancestors().nth(3) == Some(root));
        found.map(|(_, state)| state)
    }

    /// The most up-to-date state of the cluster that `own` belongs to.
    fn latest<'a>(&'a self, own: &'a RaftState) -> &'a RaftState {
        let states = self.states.iter().map(|(_, state)| state);
        let latest = states
            .filter(|state| state.is_of_same_cluster(own))
            .max_by_key(|state| state.position);
        latest.unwrap_or(own)
    }

    /// Whether the raft states show that the servers of both copies belong to one cluster.
    pub(super) fn has_same_meta_group(&self, a: &StreamDir, b: &StreamDir) -> bool {
        let states = self.state_of(&a.folder).zip(self.state_of(&b.folder));
        states.is_some_and(|(a, b)| a.is_of_same_cluster(b))
    }

    pub(super) fn standing(&self, copy: &StreamDir) -> Standing<'_> {
        let (key, Some(own)) = (key_of(copy), self.state_of(&copy.folder)) else {
            return Standing::Unknown;
        };
        match (own.streams.get(&key), self.latest(own).streams.get(&key)) {
            (None, _) => Standing::Unknown,
            (Some(known), Some(latest)) if known.stream.created == latest.stream.created => {
                Standing::Current(latest)
            }
            (Some(_), _) => Standing::Deleted,
        }
    }

    /// Whether the consumer `name` of `copy` was deleted while its server was offline, and perhaps created again.
    pub(super) fn is_consumer_deleted(&self, copy: &StreamDir, name: &str) -> bool {
        let known = self
            .state_of(&copy.folder)
            .and_then(|own| own.streams.get(&key_of(copy))?.consumers.get(name));
        let (Some(known), Standing::Current(latest)) = (known, self.standing(copy)) else {
            return false;
        };
        latest
            .consumers
            .get(name)
            .is_none_or(|latest| latest.created != known.created)
    }

    /// The end of the log of `group` on the server of `copy`.
    pub(super) fn position(&self, copy: &StreamDir, group: &str) -> Option<LogPosition> {
        self.state_of(&copy.folder)?.position_in(group, &self.options)
    }

    /// Reports the cluster's streams that are not among the `found` ones, by account and name.
    pub(super) fn report_missing(&self, found: &BTreeSet<(String, String)>, report: &mut Report) {
        let mut reported = BTreeSet::new();
        for (key, assigned) in self
            .states
            .iter()
            .flat_map(|(_, state)| &self.latest(state).streams)
        {
            if !found.contains(key) && reported.insert(key) {
                let why = match assigned.stream.config.storage {
                    Storage::Memory => "it is a memory stream, which `natterjack migrate` can move",
                    Storage::File => STORED_ELSEWHERE,
                };
                report.left_out(&display_name(&key.0, &key.1), why);
            }
        }
    }
}
