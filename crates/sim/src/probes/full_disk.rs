//! A standalone stream keeps delivering while its log refuses entries, and some of its checkpoints come to nothing. A restart
//! skips no message, and once the log has taken a later change, it repeats no acknowledged one.

use std::collections::BTreeSet;

use super::Fallible;
use super::rig::{Rig, SECOND_NS, START, standalone};
use crate::healing::require;
use crate::streams::consumer;
use crate::time::{chance, random};

const SUBJECT: &str = "s1.a";
const MESSAGES: u64 = 150;

pub(super) fn run() -> Fallible {
    let spec = standalone(1);
    let mut rig = Rig::create(spec.config(), START)?;
    let id = rig.create_consumer(consumer(&spec, "worker"))?;
    let mut open = BTreeSet::from_iter(1..=rig.store_many(MESSAGES, SUBJECT, "job")?);
    let mut work = |rig: &mut Rig| {
        rig.consume(id, 1 + random(3), |seq| chance(70) && open.remove(&seq))?;
        // As the stream's task does before a checkpoint.
        rig.group.expedite_changes();
        rig.settle()
    };
    for _ in 0..40 {
        match random(10) {
            0 | 1 => rig.is_full = !rig.is_full,
            2 => rig.checkpoint(),
            // The store ignores further checkpoints until its upkeep has collected this one.
            3 | 4 => rig.group.start_checkpoint(),
            _ => work(&mut rig)?,
        }
    }
    let is_recorded = chance(70);
    if is_recorded {
        rig.is_full = false;
        work(&mut rig)?;
    }

    let mut rig = rig.stop().start()?;
    rig.advance(3_600 * SECOND_NS)?;
    let mut delivered = BTreeSet::new();
    rig.consume(id, MESSAGES, |seq| delivered.insert(seq))?;
    let skipped = Vec::from_iter(open.difference(&delivered));
    require(skipped.is_empty(), &format!("a restart skips {skipped:?}"))?;
    let repeated = Vec::from_iter(delivered.difference(&open));
    require(
        repeated.is_empty() || !is_recorded,
        &format!("a restart repeats {repeated:?}"),
    )?;
    Ok(())
}
