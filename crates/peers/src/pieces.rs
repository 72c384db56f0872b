//! Splits a body that is too large for one frame into pieces, and reassembles it. The pieces of a body are consecutive,
//! and the last one travels in the frame of the call or reply itself, so calls keep their order.

use std::io;

use bytes::BytesMut;

use super::frames::{BODY_BYTES_MAX, Frame, Item};

/// Largest body that is sent in one frame.
pub(super) const PIECE_BYTES: usize = 16 << 20;

/// Splits the next piece off the body of `frame`, unless the rest fits in one frame.
pub(super) fn split_off(frame: &mut Frame) -> Option<Frame> {
    let body = frame.item.as_mut()?.body_mut()?;
    (body.len() > PIECE_BYTES).then(|| Item::Piece(body.split_to(PIECE_BYTES)).into())
}

/// The pieces of the next body that have arrived so far.
#[derive(Debug, Default)]
pub(super) struct Reassembly(BytesMut);

impl Reassembly {
    /// Size of the pieces so far.
    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Buffers a piece and returns `None`. Returns any other item with its complete body.
    ///
    /// # Errors
    /// The body exceeds [`BODY_BYTES_MAX`].
    pub(super) fn push(&mut self, mut item: Item) -> io::Result<Option<Item>> {
        let is_piece = matches!(item, Item::Piece(_));
        if let Some(body) = item.body_mut().filter(|_| is_piece || !self.0.is_empty()) {
            if self.0.len() + body.len() > BODY_BYTES_MAX {
                return Err(io::Error::other("the other server sent too large a request"));
            }
            self.0.extend_from_slice(body);
            if !is_piece {
                *body = std::mem::take(&mut self.0).freeze();
            }
        }
        Ok((!is_piece).then_some(item))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn bodies_arrive_intact() {
        let mut reassembly = Reassembly::default();
        for (len, pieces) in [(0, 0), (PIECE_BYTES, 0), (2 * PIECE_BYTES + 1, 2), (5, 0)] {
            let body: Vec<u8> = [1, 2, 3, 4, 5, 6, 7].repeat(len / 7 + 1);
            let sent = Item::Reply(Bytes::from(body).slice(..len));
            let mut frame = Frame::from(sent.clone());
            let mut count = 0;
            while let Some(piece) = split_off(&mut frame) {
                assert!(reassembly.push(piece.item.unwrap()).unwrap().is_none());
                count += 1;
            }
            assert_eq!(count, pieces);
            assert!(reassembly.push(frame.item.unwrap()).unwrap() == Some(sent));
        }
    }

    #[test]
    fn a_body_beyond_the_limit_is_refused() {
        let mut reassembly = Reassembly::default();
        assert!(reassembly.push(Item::Piece(Bytes::from_static(b"x"))).is_ok());
        assert!(
            reassembly
                .push(Item::Piece(vec![0; BODY_BYTES_MAX].into()))
                .is_err()
        );
    }
}
