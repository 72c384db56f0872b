//! Tells a consumer when its changes are committed.
//!
//! A barrier travels like the reply to an ack, which every kind of consumer sends after its earlier changes are
//! committed. Barriers are numbered, and one is in flight at a time.

/// Time after which a barrier counts as lost, because the log has rejected its entry, nanoseconds.
const TIMEOUT_NS: u64 = 1_000_000_000;
/// First byte of a barrier's reply subject. No client can send a subject with a space.
const MARK: u8 = b' ';

#[derive(Debug, Default)]
pub struct Barrier {
    requested: u64,
    confirmed: u64,
    requested_at: u64,
    /// When the next barrier is wanted, monotonic.
    due: Option<u64>,
}

impl Barrier {
    /// Number of the barrier that will cover the changes made so far.
    pub(crate) const fn upcoming(&self) -> u64 {
        self.requested.saturating_add(1)
    }

    pub(crate) const fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Asks for the upcoming barrier by `at`.
    pub(crate) fn want(&mut self, at: u64) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(crate) const fn deadline(&self) -> Option<u64> {
        if self.requested > self.confirmed {
            Some(self.requested_at.saturating_add(TIMEOUT_NS))
        } else {
            self.due
        }
    }

    /// Starts a barrier of `consumer` if one is due. Returns the reply subject to confirm after the commit.
    pub fn take(&mut self, consumer: u32, now_ns: u64) -> Option<Vec<u8>> {
        self.deadline().filter(|at| *at <= now_ns)?;
        (self.requested, self.requested_at, self.due) = (self.upcoming(), now_ns, None);
        Some(
            [
                &[MARK][..],
                &consumer.to_le_bytes(),
                &self.requested.to_le_bytes(),
            ]
            .concat(),
        )
    }

    /// Returns the consumer and the number of a barrier; `None` for a client's reply subject.
    #[must_use]
    pub fn parse(reply: &[u8]) -> Option<(u32, u64)> {
        let (consumer, number) = reply.strip_prefix(&[MARK])?.split_first_chunk()?;
        Some((
            u32::from_le_bytes(*consumer),
            u64::from_le_bytes(number.try_into().ok()?),
        ))
    }

    pub(crate) fn confirm(&mut self, number: u64) {
        if number <= self.requested {
            self.confirmed = self.confirmed.max(number);
        }
    }
}
