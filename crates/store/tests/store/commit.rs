//! Puts an entry into the journal and waits until it is on disk.

use std::sync::mpsc;

use natterjack_store::{AppendError, Batch, BatchBuilder, Committed, EntryBody, Log, NewRecord, Seq};

/// A batch of one message.
pub(crate) fn batch(seq: Seq, payload: &[u8]) -> Batch {
    let mut builder = BatchBuilder::default();
    assert!(builder.push(&NewRecord {
        seq,
        ts_ns: 1,
        subject: b"s",
        payload,
        ..NewRecord::default()
    }));
    builder.finish()
}

/// The entry as it is to be applied.
///
/// # Errors
/// Why it is not on disk.
pub(crate) fn commit(group: &Log, body: EntryBody) -> Result<Committed, AppendError> {
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |outcome| sender.send(outcome).expect("the test waits"));
    let index = group.append(body.clone(), false, done)?;
    receiver.recv().expect("the journal answers")?;
    Ok(Committed { index, body })
}
