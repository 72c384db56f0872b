//! The losses of data that this server has announced recently, for the findings.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use natterjack_cluster::registry::Assigned;
use natterjack_findings::{Finding, Subject, rules};
use natterjack_jsapi::GoTime;
use parking_lot::Mutex;

use super::node::ClusterNode;

const REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug)]
struct Loss {
    /// Distinguishes the stream from a later one of the same name, such as its restored backup.
    created: GoTime,
    at: Instant,
    reason: String,
}

/// The latest loss of each stream, by account and name.
#[derive(Debug, Default)]
pub(crate) struct Losses(Mutex<BTreeMap<(String, String), Loss>>);

impl Losses {
    pub(crate) fn record(&self, stream: &Assigned, reason: &str) {
        let loss = Loss {
            created: stream.created,
            at: Instant::now(),
            reason: reason.to_owned(),
        };
        let mut all = self.0.lock();
        all.retain(|_, loss| loss.at.elapsed() < REPORTED_FOR);
        all.insert((stream.account.clone(), stream.config.name.clone()), loss);
    }
}

impl ClusterNode {
    /// The recent losses of streams that still exist. Their subjects have no account label.
    pub fn losses(&self) -> Vec<Finding> {
        let mut all = self.losses.0.lock();
        self.meta.read(|registry| {
            all.retain(|(account, name), loss| {
                let is_same = registry
                    .stream(account, name)
                    .is_some_and(|stream| stream.created == loss.created);
                is_same && loss.at.elapsed() < REPORTED_FOR
            });
        });
        let finding = |((account, stream), loss): (&(String, String), &Loss)| {
            rules::DATA_LOST.because(&loss.reason).of(&Subject {
                account: account.clone(),
                stream: stream.clone(),
                ..Subject::default()
            })
        };
        all.iter().map(finding).collect()
    }
}
