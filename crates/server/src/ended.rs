//! Recently closed connections and their subscriptions, for monitoring. Both are bounded.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::conn::Conn;
use crate::router::sub::Sub;

/// Maximum number of subscriptions kept for all closed connections together.
const SUBS_MAX: usize = 100_000;

#[derive(Debug)]
pub(crate) struct Ended<C = Arc<Conn>, S = Arc<Sub>> {
    pub(crate) conn: C,
    /// Number of subscriptions that the connection had.
    pub(crate) subscriptions: usize,
    /// Its subscriptions; dropped when newer connections need the space.
    pub(crate) subs: Vec<S>,
}

/// The most recently closed connections, oldest first.
#[derive(Debug)]
pub(crate) struct EndedConns<C = Arc<Conn>, S = Arc<Sub>> {
    list: VecDeque<Ended<C, S>>,
    /// Subscriptions held by `list`.
    held: usize,
    /// Number of entries at the front of `list` whose subscriptions were dropped.
    bare: usize,
}

impl<C, S> Default for EndedConns<C, S> {
    fn default() -> Self {
        Self {
            list: VecDeque::new(),
            held: 0,
            bare: 0,
        }
    }
}

impl<C, S> EndedConns<C, S> {
    /// Adds a connection, and drops the oldest ones beyond `max`.
    pub(crate) fn push(&mut self, conn: C, subs: Vec<S>, most: usize) {
        self.held += subs.len();
        self.list.push_back(Ended {
            conn,
            subscriptions: subs.len(),
            subs,
        });
        while self.list.len() > most {
            let oldest = self.list.pop_front();
            self.held -= oldest.map_or(0, |oldest| oldest.subs.len());
            self.bare = self.bare.saturating_sub(1);
        }
        while self.held > SUBS_MAX
            && let Some(oldest) = self.list.get_mut(self.bare)
        {
            self.held -= std::mem::take(&mut oldest.subs).len();
            self.bare += 1;
        }
    }

    /// Iterates oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Ended<C, S>> {
        self.list.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_give_up_their_subscriptions_first() {
        let mut ended = EndedConns::default();
        for conn in 0..5 {
            ended.push(conn, vec![(); SUBS_MAX / 2], 4);
        }
        let kept = |ended: &EndedConns<i32, ()>| -> Vec<_> {
            ended
                .iter()
                .map(|e| (e.conn, e.subscriptions == SUBS_MAX / 2, !e.subs.is_empty()))
                .collect()
        };
        let all = [
            (1, true, false),
            (2, true, false),
            (3, true, true),
            (4, true, true),
        ];
        assert_eq!(kept(&ended), all);
        ended.push(5, vec![(); SUBS_MAX + 1], 1);
        assert_eq!((ended.held, ended.iter().count()), (0, 1));
        ended.push(6, vec![(); 2], 1);
        assert_eq!((ended.held, ended.bare), (2, 0));
    }
}
