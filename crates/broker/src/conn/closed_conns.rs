//! Recently closed connections and their subscriptions, for monitoring. Both are bounded.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::conn::Conn;
use crate::router::sub::Sub;

/// Maximum number of subscriptions kept for all closed connections together.
const SUBS_MAX: usize = 100_000;

#[derive(Debug)]
pub struct ClosedConn<C = Arc<Conn>, S = Arc<Sub>> {
    pub conn: C,
    /// Number of subscriptions that the connection had.
    pub subscriptions: usize,
    /// Its subscriptions; dropped when newer connections need the space.
    pub subs: Vec<S>,
}

/// The most recently closed connections, oldest first.
#[derive(Debug)]
pub(crate) struct ClosedConns<C = Arc<Conn>, S = Arc<Sub>> {
    list: VecDeque<ClosedConn<C, S>>,
    /// Subscriptions held by `list`.
    sub_count: usize,
    /// Number of entries at the front of `list` whose subscriptions were dropped.
    without_subs: usize,
}

impl<C, S> Default for ClosedConns<C, S> {
    fn default() -> Self {
        Self {
            list: VecDeque::new(),
            sub_count: 0,
            without_subs: 0,
        }
    }
}

impl<C, S> ClosedConns<C, S> {
    /// Adds a connection, and drops the oldest ones beyond `max`.
    pub(crate) fn push(&mut self, conn: C, subs: Vec<S>, max: usize) {
        self.sub_count += subs.len();
        self.list.push_back(ClosedConn {
            conn,
            subscriptions: subs.len(),
            subs,
        });
        while self.list.len() > max {
            let oldest = self.list.pop_front();
            self.sub_count -= oldest.map_or(0, |oldest| oldest.subs.len());
            self.without_subs = self.without_subs.saturating_sub(1);
        }
        while self.sub_count > SUBS_MAX
            && let Some(oldest) = self.list.get_mut(self.without_subs)
        {
            self.sub_count -= std::mem::take(&mut oldest.subs).len();
            self.without_subs += 1;
        }
    }

    /// Iterates oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ClosedConn<C, S>> {
        self.list.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_of_the_oldest_are_dropped_first() {
        let mut closed = ClosedConns::default();
        for conn in 0..5 {
            closed.push(conn, vec![(); SUBS_MAX / 2], 4);
        }
        let kept = |closed: &ClosedConns<i32, ()>| -> Vec<_> {
            closed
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
        assert_eq!(kept(&closed), all);
        closed.push(5, vec![(); SUBS_MAX + 1], 1);
        assert_eq!((closed.sub_count, closed.iter().count()), (0, 1));
        closed.push(6, vec![(); 2], 1);
        assert_eq!((closed.sub_count, closed.without_subs), (2, 0));
    }
}
