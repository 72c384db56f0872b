//! Puts an entry into the journal and waits until it is on disk.

use std::ops::Range;
use std::sync::mpsc;

use natterjack_store::{AppendError, Batch, BatchBuilder, Committed, EntryBody, Log, NewRecord, Seq};

/// A batch of one message.
pub(crate) fn batch(seq: Seq, payload: &[u8]) -> Batch {
    batch_of(seq.0..seq.0 + 1, |_| payload)
}

/// A batch of the messages `seqs`.
pub(crate) fn batch_of<P: AsRef<[u8]>>(seqs: Range<u64>, payload: impl Fn(u64) -> P) -> Batch {
    let mut builder = BatchBuilder::default();
    for seq in seqs {
        assert!(builder.push(&NewRecord {
            seq: Seq(seq),
            ts_ns: 1,
            subject: b"s",
            payload: payload(seq).as_ref(),
            ..NewRecord::default()
        }));
    }
    builder.finish()
}

/// The entry as it is to be applied.
///
/// # Errors
/// Why it is not on disk.
pub(crate) fn commit(group: &Log, body: EntryBody) -> Result<Committed, AppendError> {
    commit_with(group, body, || ())
}

/// Like [`commit`], but runs `step` before it waits, for a store without threads.
pub(crate) fn commit_with(
    group: &Log,
    body: EntryBody,
    step: impl FnOnce(),
) -> Result<Committed, AppendError> {
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |outcome| sender.send(outcome).expect("the test waits"));
    let index = group.append(body.clone(), false, done)?;
    step();
    receiver.recv().expect("the journal answers")?;
    Ok(Committed { index, body })
}
