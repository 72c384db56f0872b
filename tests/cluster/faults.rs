//! Injects faults into servers. A fault that had no effect is an error.

use std::time::{Duration, Instant};

use natterjack_tests::{Outcome, eventually};
use rustix::process::Signal;

use crate::damage::{Files, Harm};
use crate::environment::network::Direction;
use crate::load::Load;
use crate::servers::Cluster;

/// Publishing must resume within this time after a fault.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// A fault of one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Its process is killed.
    Kill,
    /// Its process gets `SIGTERM`.
    Stop,
    /// Its process is stopped with `SIGSTOP`.
    Pause,
    /// It is partitioned from the other servers.
    Cut,
    /// Packets from its peers are dropped.
    Deaf,
    /// Packets to its peers are dropped.
    Mute,
    /// Its link is slow in both directions.
    Slow,
    /// It loses power, and with it all unsynced writes.
    Power,
    /// Its clock jumps by so many seconds, and back.
    Clock(i64),
    /// It stops, and its files are damaged.
    Damage(Harm, Files),
}

impl Fault {
    pub(crate) async fn begin(self, cluster: &mut Cluster, n: usize) -> Outcome {
        match self {
            Self::Kill => cluster.signal(n, Signal::KILL),
            Self::Stop => cluster.signal(n, Signal::TERM),
            Self::Pause => cluster.signal(n, Signal::STOP),
            Self::Cut => cluster.cut(n, Direction::Both, true),
            Self::Deaf => cluster.cut(n, Direction::In, true),
            Self::Mute => cluster.cut(n, Direction::Out, true),
            Self::Slow => cluster.nodes[n].place.slow(true),
            Self::Power => cluster.cut_power(&[n]),
            Self::Clock(seconds) => cluster.set_clock(n, seconds),
            Self::Damage(how, files) => {
                // On a clean shutdown the server writes its state.
                let is_killed = files == Files::Log;
                cluster.signal(n, if is_killed { Signal::KILL } else { Signal::TERM })?;
                let harmed = cluster.damage(n, how, files)?;
                crate::say(&format!("{how:?}: {harmed}"));
                Ok(())
            }
        }
    }

    /// Checks whether the fault is in effect.
    async fn is_in_effect(self, cluster: &Cluster, n: usize) -> Outcome<bool> {
        let node = &cluster.nodes[n];
        let other = &cluster.nodes[(n + 1) % cluster.nodes.len()].place;
        let ways = || (node.place.reaches(other), other.reaches(&node.place));
        Ok(match self {
            Self::Kill | Self::Stop | Self::Power | Self::Damage(..) => node.process.is_none(),
            Self::Pause => node.page("/varz").await.is_err(),
            Self::Cut => ways() == (false, false),
            Self::Deaf => ways() == (true, false),
            Self::Mute => ways() == (false, true),
            Self::Slow => node.place.has_waited()?,
            Self::Clock(seconds) => cluster.is_apart(n, seconds.abs() / 2).await?,
        })
    }

    /// Waits until the fault is in effect.
    pub(crate) async fn confirm(self, cluster: &Cluster, n: usize) -> Outcome {
        let name = &cluster.nodes[n].name;
        eventually(
            &format!("{self:?} of {name} is there"),
            RESUME_TIMEOUT * 2,
            || async { Ok(self.is_in_effect(cluster, n).await?.then_some(())) },
        )
        .await
    }

    pub(crate) async fn end(self, cluster: &mut Cluster, n: usize) -> Outcome {
        match self {
            Self::Kill | Self::Stop | Self::Power | Self::Damage(..) => cluster.start(n)?,
            Self::Pause => cluster.signal(n, Signal::CONT)?,
            Self::Cut => cluster.cut(n, Direction::Both, false)?,
            Self::Deaf => cluster.cut(n, Direction::In, false)?,
            Self::Mute => cluster.cut(n, Direction::Out, false)?,
            Self::Slow => cluster.nodes[n].place.slow(false)?,
            Self::Clock(_) => cluster.set_clock(n, 0)?,
        }
        cluster.await_health(n).await
    }
}

/// Injects `fault` into a server under load. Returns the longest time without an ack, in seconds.
pub(crate) async fn inject(cluster: &mut Cluster, load: &Load, fault: Fault, n: usize) -> Outcome<f64> {
    let begin = Instant::now();
    fault.begin(cluster, n).await?;
    load.makes_progress(RESUME_TIMEOUT).await?;
    let gap = load.longest_gap(begin);
    fault.confirm(cluster, n).await?;
    fault.end(cluster, n).await?;
    load.makes_progress(RESUME_TIMEOUT).await?;
    Ok(gap)
}
