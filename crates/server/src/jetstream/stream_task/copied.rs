//! Copies a replica's state from another server: adds missing messages, and removes those that the server does not
//! have. The final checkpoint makes it valid; after a crash before that the replica is as before.

use std::sync::Arc;

use natterjack_raft::Member;
use natterjack_raft::copy::{self, Head, Pinned, Run};
use natterjack_raft::member::{Lack, Mark};
use natterjack_store::{LogIndex, Seq};

use super::{Log, StreamTask};
use crate::clock;
use crate::jetstream::meta::Content;
use crate::spawn::aside;

/// A copy in progress.
#[derive(Debug)]
pub(super) struct Copied {
    /// Log position of the copied state, once it is complete.
    pub(super) mark: Option<Mark>,
    /// Whether messages were changed, so that the replica cannot continue without the copy.
    is_begun: bool,
}

impl StreamTask {
    /// Takes a snapshot for a server that has messages up to `have`. Returns `None` if it must be complete and messages
    /// are damaged.
    pub(in crate::jetstream) fn pin(&mut self, have: Seq, is_whole: bool) -> Option<Pinned> {
        let Log::Member(part) = &self.log else { return None };
        if part.copied.is_some() || is_whole && self.group.store().state().lost_msgs > 0 {
            return None;
        }
        let mark = part.member.mark();
        copy::pin(&mut self.group, &mark, have)
    }

    /// Summary of the stream for comparison with other replicas.
    pub(in crate::jetstream) fn content(&mut self) -> Option<Content> {
        let Log::Member(part) = &self.log else { return None };
        let applied = part.member.mark().at.filter(|_| part.copied.is_none())?.index.0;
        let digest = self.group.digest();
        Some(Content { applied, digest })
    }

    /// Leaves the raft group until the copy is complete. Returns the old member, unless it has ended, and the last
    /// message before any damage. Returns `None` if a new member is about to start.
    pub(in crate::jetstream) fn begin_copy(&mut self, lack: Lack) -> Option<(Option<Arc<Member>>, Seq)> {
        let last = copy::whole(self.group.store());
        let Log::Member(part) = &mut self.log else {
            return None;
        };
        if part.copied.is_some() {
            return Some((None, last));
        }
        if part.stays {
            return None;
        }
        part.copied = Some(Copied {
            mark: None,
            is_begun: false,
        });
        let old = self.dismiss_member();
        self.set_lagging(true);
        *self.stream.lacks.lock() = Some(lack);
        // The old member would still report what it lacks.
        *self.stream.member.lock() = None;
        Some((old, last))
    }

    /// Gives up the copy because no server has one. The replica continues as before unless messages were changed.
    pub(in crate::jetstream) fn give_up_copy(&mut self) {
        let Log::Member(part) = &mut self.log else { return };
        if part.copied.take_if(|copied| !copied.is_begun).is_some() {
            *self.stream.lacks.lock() = None;
            let mark = part.member.mark();
            self.start_member(None, mark);
        }
    }

    /// Removes messages after `have`, and those that `head` does not have. From now on only a state of `head` or later
    /// is valid.
    pub(in crate::jetstream) fn trim(&mut self, head: &Head, have: Seq) {
        let Log::Member(part) = &mut self.log else { return };
        if let Some(copied) = &mut part.copied {
            copied.is_begun = true;
            // An earlier attempt's position would let a checkpoint save half a copy.
            copied.mark = None;
        }
        if let (Some(lack), Ok((.., at))) = (self.stream.lacks.lock().as_mut(), head.read()) {
            lack.at = lack.at.max(at);
        }
        aside(true, || copy::trim(self.group.store(), head, have));
    }

    /// Appends copied messages.
    pub(in crate::jetstream) fn add(&mut self, runs: Vec<Run>) -> Result<(), String> {
        let index = self.stream.lacks.lock().map_or(LogIndex(0), |lack| lack.at);
        copy::add(self.group.store(), runs, index)?;
        self.stir();
        Ok(())
    }

    /// Applies the copied state beside the messages, and begins a checkpoint.
    pub(in crate::jetstream) fn take_over(&mut self, head: &Head) -> Result<(), String> {
        let mark = aside(true, || copy::take_over(&mut self.group, head, clock::now()))?;
        let Log::Member(part) = &mut self.log else {
            return Ok(());
        };
        if let Some(copied) = &mut part.copied {
            copied.mark = Some(mark);
        }
        self.note_config();
        self.show();
        self.checkpoint_part();
        Ok(())
    }

    /// Whether the copied state is durable.
    pub(in crate::jetstream) fn is_copy_saved(&mut self) -> bool {
        let Log::Member(part) = &self.log else { return true };
        let mark = part.copied.as_ref().and_then(|copied| copied.mark.as_ref());
        let Some(at) = mark.and_then(|mark| mark.at) else {
            return true;
        };
        self.upkeep(clock::now());
        let is_saved = self.group.store().checkpointed() >= at.index;
        if !is_saved {
            // An earlier checkpoint may have blocked this one.
            self.checkpoint_part();
        }
        is_saved
    }

    /// Joins the raft group again, from the copied state.
    pub(in crate::jetstream) fn end_copy(&mut self) {
        let Log::Member(part) = &mut self.log else { return };
        *self.stream.lacks.lock() = None;
        if let Some(mark) = part.copied.take().and_then(|copied| copied.mark) {
            self.start_member(None, mark);
        }
    }
}
