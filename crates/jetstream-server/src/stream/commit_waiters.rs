//! Lets a task wait for the commit of a consumer's changes. The consumer confirms that like an ack, to a reply subject that
//! stays inside the stream's task.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

/// First byte of such a reply subject. No client can send a subject with a line feed.
const MARK: u8 = b'\n';

#[derive(Debug, Default)]
pub(crate) struct CommitWaiters {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

impl CommitWaiters {
    /// Returns a reply subject, and the receiver of its confirmation.
    pub(crate) fn add(&mut self) -> (Vec<u8>, oneshot::Receiver<()>) {
        // A change of leaders drops the confirmations, and their receivers time out.
        while self
            .waiting
            .first_key_value()
            .is_some_and(|(_, sender)| sender.is_closed())
        {
            self.waiting.pop_first();
        }
        let (sender, receiver) = oneshot::channel();
        self.last += 1;
        self.waiting.insert(self.last, sender);
        ([&[MARK][..], &self.last.to_le_bytes()].concat(), receiver)
    }

    /// Returns whether `reply` is one of these reply subjects, and wakes its receiver.
    pub(super) fn confirm(&mut self, reply: &[u8]) -> bool {
        let Some(number) = reply.strip_prefix(&[MARK]).and_then(<[u8]>::first_chunk) else {
            return false;
        };
        if let Some(sender) = self.waiting.remove(&u64::from_le_bytes(*number)) {
            let _receiver_dropped = sender.send(());
        }
        true
    }
}
