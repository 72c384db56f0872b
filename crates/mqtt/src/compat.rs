//! Deprecated aliases for items that were renamed.

/// The former name of [`InFlight`](crate::flight::InFlight).
#[deprecated(note = "renamed to `InFlight`")]
pub type Flights = crate::flight::InFlight;

/// The former name of [`ack`](crate::encode::ack).
#[deprecated(note = "renamed to `ack`")]
pub fn answer(out: &mut Vec<u8>, kind: u8, id: u16) {
    crate::encode::ack(out, kind, id);
}
