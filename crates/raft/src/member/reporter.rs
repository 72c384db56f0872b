//! Delivers events to a member's driver, each once and in log order. Shared by the member and openraft's callbacks.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use natterjack_store::{EntryBody, LogIndex, seeded};
use parking_lot::Mutex;

use super::body::{Body, Members, Position, ServerId, Vote};
use super::mark::Mark;

/// Backpressure: delivery pauses while the driver has this many bytes of entries left to apply.
const UNAPPLIED_BYTES_MAX: usize = 8 << 20;

/// The id that a driver assigns to a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Flight(pub u64);

/// Why a proposal is not reported as committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// This member is not the leader in the proposal's term. Nothing was appended.
    NotLeading,
    /// No quorum has acknowledged the leader recently. Nothing was appended, but a later proposal may succeed.
    NoQuorum,
    /// The entry may be in a log, and may still be committed.
    Unknown,
}

/// The payload of a committed entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum What {
    /// An entry that was proposed through this member.
    Own(Flight, EntryBody),
    /// An entry that was proposed elsewhere, or before a restart.
    Body(EntryBody),
    /// A leader's first entry.
    Blank {
        /// The leader's term.
        term: u64,
        /// Whether this member is that leader.
        mine: bool,
    },
    /// A membership change.
    Members(Members),
}

/// An event for a driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An entry was committed. The driver applies it and then calls [`Member::applied`](super::Member::applied).
    Committed {
        /// The log index of the entry.
        at: LogIndex,
        /// The payload of the entry.
        what: What,
    },
    /// A proposal was refused, or its outcome is unknown.
    Refused {
        /// The id of the proposal.
        flight: Flight,
        /// The reason.
        why: Refusal,
    },
    /// This member is no longer the leader.
    Deposed {
        /// The term in which it was the leader.
        term: u64,
    },
}

/// Receives events, on any thread. It must only queue them, and must not call the member.
pub type Inbox = Box<dyn Fn(Event) + Send + Sync>;

struct Unapplied {
    at: Position,
    bytes: usize,
    members: Option<Members>,
}

struct State {
    vote: Option<Vote>,
    /// The term in which the driver has been told that it leads.
    leads: Option<u64>,
    /// The local proposal that the next committed entry belongs to.
    landed: Option<Flight>,
    unapplied: VecDeque<Unapplied>,
    unapplied_bytes: usize,
    mark: Mark,
    waiting: Option<Waker>,
    stopped: bool,
}

/// Source of a member's events.
pub(super) struct Reporter {
    me: ServerId,
    inbox: Inbox,
    state: Mutex<State>,
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reporter")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}

impl Reporter {
    pub(super) fn new(me: ServerId, vote: Option<Vote>, mark: Mark, inbox: Inbox) -> Self {
        let state = State {
            vote,
            leads: None,
            landed: None,
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
            mark,
            waiting: None,
            stopped: false,
        };
        Self {
            me,
            inbox,
            state: Mutex::new(state),
        }
    }

    /// Records the member's `vote`. A vote for another term or server deposes the driver: every loss of leadership
    /// begins with such a vote.
    pub(super) fn voted(&self, vote: Vote) {
        let mut state = self.state.lock();
        state.vote = Some(vote);
        let is_ours = |term| vote.term == term && vote.server == self.me;
        if let Some(term) = state
            .leads
            .filter(|term| !is_ours(*term) && !seeded::has("deposed-unheard"))
        {
            state.leads = None;
            self.tell(&state, Event::Deposed { term });
        }
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.state.lock().vote
    }

    /// Records that the next committed entry belongs to the local proposal `proposal_id`.
    pub(super) fn landed(&self, flight: Flight) {
        self.state.lock().landed = Some(flight);
    }

    pub(super) fn refused(&self, flight: Flight, why: Refusal) {
        self.tell(&self.state.lock(), Event::Refused { flight, why });
    }

    /// Waits while too many entries are unapplied.
    pub(super) async fn has_room(&self) {
        poll_fn(|context| {
            let mut state = self.state.lock();
            if state.stopped || state.unapplied_bytes < UNAPPLIED_BYTES_MAX {
                return Poll::Ready(());
            }
            state.waiting = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Reports the committed entry at `at`.
    pub(super) fn committed(&self, at: Position, body: Body) {
        let mut state = self.state.lock();
        let flight = state.landed.take();
        let (bytes, mut members, mut deposed) = (body.size(), None, None);
        let what = match body {
            Body::Blank => {
                let mine = Vote {
                    term: at.term,
                    server: self.me,
                    committed: true,
                };
                let is_term =
                    || seeded::has("leads-by-term") && state.vote.is_some_and(|vote| vote.term == at.term);
                let mine = state.vote == Some(mine) || is_term();
                if mine {
                    state.leads = Some(at.term);
                }
                What::Blank { term: at.term, mine }
            }
            Body::Members(new) => {
                if !new.is_voter(self.me) {
                    deposed = state.leads.take();
                }
                members = Some(new.clone());
                What::Members(new)
            }
            Body::Entry(body) => match flight {
                Some(flight) => What::Own(flight, body),
                None => What::Body(body),
            },
        };
        state.unapplied.push_back(Unapplied { at, bytes, members });
        state.unapplied_bytes += bytes;
        self.tell(&state, Event::Committed { at: at.index, what });
        if let Some(term) = deposed {
            self.tell(&state, Event::Deposed { term });
        }
    }

    /// Records that the driver has applied all entries up to `at`.
    pub(super) fn applied(&self, at: LogIndex) {
        let mut state = self.state.lock();
        while state.unapplied.front().is_some_and(|entry| entry.at.index <= at) {
            let Some(entry) = state.unapplied.pop_front() else {
                break;
            };
            state.unapplied_bytes -= entry.bytes;
            state.mark.at = Some(entry.at);
            if let Some(members) = entry.members {
                state.mark.members = members;
                state.mark.members_at = Some(entry.at);
            }
        }
        if let Some(waker) = state.waiting.take() {
            waker.wake();
        }
    }

    pub(super) fn mark(&self) -> Mark {
        let state = self.state.lock();
        let mut mark = state.mark.clone();
        if seeded::has("mark-ahead") {
            mark.at = state.unapplied.back().map(|entry| entry.at).or(mark.at);
        }
        mark
    }

    /// Calls `read` with this server's id and the applied membership.
    pub(super) fn with_members<T>(&self, look: impl FnOnce(ServerId, &Members) -> T) -> T {
        look(self.me, &self.state.lock().mark.members)
    }

    /// Last entry that was reported as committed, or applied before the member started.
    pub(super) fn last_committed(&self) -> Option<LogIndex> {
        let state = self.state.lock();
        let last = state.unapplied.back().map(|entry| entry.at);
        last.or(state.mark.at).map(|at| at.index)
    }

    /// Last entry that the driver has applied, or 0.
    pub(super) fn last_applied(&self) -> LogIndex {
        self.state.lock().mark.at.map_or(LogIndex(0), |at| at.index)
    }

    pub(super) fn leads(&self) -> Option<u64> {
        self.state.lock().leads
    }

    /// Makes the driver step down regardless of openraft's state, since the member may have been replaced without
    /// knowing it.
    pub(super) fn step_down(&self) {
        let mut state = self.state.lock();
        if let Some(term) = state.leads.take() {
            self.tell(&state, Event::Deposed { term });
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().stopped
    }

    /// Stops all events.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        if let Some(waker) = state.waiting.take() {
            waker.wake();
        }
    }

    /// Delivers an event. The caller holds the lock, which keeps events in order.
    fn tell(&self, state: &State, event: Event) {
        if !state.stopped {
            (self.inbox)(event);
        }
    }
}
