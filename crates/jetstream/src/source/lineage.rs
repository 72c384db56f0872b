//! A stream that was restored from a backup has the identity `<own>/<ancestor>/<last_seq>`. The ancestor is the stream that
//! was backed up, and `last_seq` is the backup's last sequence.
//!
//! A source compares this with the identity that it has stored, and skips the messages that it has already copied.

/// The identity of the stream `own`, which has the messages of `ancestor` up to `last_seq`.
pub(crate) fn identity(own: &str, ancestor: &str, last_seq: u64) -> String {
    format!("{own}/{ancestor}/{last_seq}")
}

/// The part of `identity` that names the stream itself.
pub(crate) fn own(identity: &str) -> &str {
    identity.split_once('/').map_or(identity, |(own, _)| own)
}

fn ancestor(identity: &str) -> Option<(&str, u64)> {
    let (ancestor, last_seq) = identity.split_once('/')?.1.split_once('/')?;
    Some((ancestor, last_seq.parse().ok()?))
}

/// The sequence up to which the stream `new` has the messages of the stream `known`, or 0.
pub(crate) fn shared_seq(known: &str, new: &str) -> u64 {
    match (ancestor(new), ancestor(known)) {
        (Some((from, seq)), _) if from == own(known) => seq,
        (Some((from, seq)), Some((same, known_seq))) if from == same => seq.min(known_seq),
        _ => 0,
    }
}
