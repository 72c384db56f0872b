//! The servers of a model.

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::stream::StreamConfig;

use crate::group::tests::replication::replicas::{ReplicaPair, SeededRng};
use crate::group::tests::{Recorder, World};
use crate::{Now, StreamGroup};

/// One server or two replicas.
pub(super) enum Servers {
    One(Option<Box<World>>),
    Two(Box<ReplicaPair>),
}

pub(super) type Server<'a> = (&'a mut StreamGroup, &'a mut Recorder, Now);

impl Servers {
    /// Creates `stream` with the consumer `c`.
    pub(super) fn new(is_replicated: bool, stream: &StreamConfig, config: &ConsumerConfig) -> Self {
        let mut servers = if is_replicated {
            Self::Two(Box::new(ReplicaPair::of(stream)))
        } else {
            Self::One(Some(Box::new(World::new(|own| own.clone_from(stream)))))
        };
        let (group, _, now) = servers.leader();
        let create = group.prepare_consumer("c".into(), config.clone(), now);
        group.propose(create, None);
        servers.settle();
        servers
    }

    pub(super) fn leader(&mut self) -> Server<'_> {
        match self {
            Self::One(world) => world.as_mut().map(|w| (&mut w.group, &mut w.fx, w.now)).unwrap(),
            Self::Two(pair) => {
                let replica = &mut pair.replicas[pair.leader];
                (&mut replica.group, &mut replica.fx, pair.now)
            }
        }
    }

    /// The server that serves the consumer, unless it is being handed over.
    pub(super) fn serving(&mut self) -> Option<Server<'_>> {
        let Self::Two(pair) = self else {
            return Some(self.leader());
        };
        let replica = &mut pair.replicas[pair.serving("c")?.0];
        Some((&mut replica.group, &mut replica.fx, pair.now))
    }

    pub(super) fn recorders(&mut self) -> Vec<&mut Recorder> {
        match self {
            Self::One(world) => world.iter_mut().map(|world| &mut world.fx).collect(),
            Self::Two(pair) => pair.replicas.iter_mut().map(|replica| &mut replica.fx).collect(),
        }
    }

    pub(super) fn settle(&mut self) {
        match self {
            Self::One(world) => drop(world.as_mut().unwrap().settle()),
            Self::Two(pair) => pair.settle(),
        }
    }

    pub(super) fn advance(&mut self, ns: u64) {
        match self {
            Self::One(world) => world.iter_mut().for_each(|world| world.now = world.now.plus(ns)),
            Self::Two(pair) => pair.now = pair.now.plus(ns),
        }
        if let Some((group, fx, now)) = self.serving() {
            group.on_tick(now, fx);
        }
    }

    /// Loses what is not committed.
    pub(super) fn fail(&mut self, config: &StreamConfig, rng: &mut SeededRng) {
        match self {
            Self::One(world) => {
                let crashed = world.take().unwrap().crash(|own| own.clone_from(config));
                *world = Some(Box::new(crashed));
            }
            Self::Two(pair) if rng.below(2) == 0 => pair.hand_over("c", usize::from(rng.below(2) == 0)),
            Self::Two(pair) => pair.swap_leader(usize::from(rng.below(2) == 0)),
        }
    }
}
