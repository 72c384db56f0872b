//! A cursor that reads the fields of a packet in order.

use crate::error::{Missing, PacketError, Quoted};

/// The unread rest of a packet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, len: usize, missing: Missing) -> Result<&'a [u8], PacketError> {
        let (taken, rest) = self
            .0
            .split_at_checked(len)
            .ok_or(PacketError::Missing(missing))?;
        self.0 = rest;
        Ok(taken)
    }

    pub(super) fn byte(&mut self, field: &'static str) -> Result<u8, PacketError> {
        let is_byte = true;
        self.take(1, Missing { field, is_byte }).map(|taken| taken[0])
    }

    pub(super) fn number(&mut self, field: &'static str) -> Result<u16, PacketError> {
        let is_byte = false;
        let taken = self.take(2, Missing { field, is_byte })?;
        Ok(u16::from_be_bytes([taken[0], taken[1]]))
    }

    /// Reads a packet identifier, which must not be 0.
    pub(super) fn packet_id(&mut self) -> Result<u16, PacketError> {
        match self.number("packet identifier")? {
            0 => Err(PacketError::ZeroId),
            id => Ok(id),
        }
    }

    pub(super) fn bytes(&mut self, field: &'static str) -> Result<&'a [u8], PacketError> {
        let len = self.number(field)?;
        let is_byte = false;
        self.take(usize::from(len), Missing { field, is_byte })
    }

    pub(super) fn string(&mut self, field: &'static str) -> Result<&'a str, PacketError> {
        check_string(self.bytes(field)?, field)
    }
}

/// Checks that `bytes` are UTF-8 without null characters.
pub(super) fn check_string<'a>(bytes: &'a [u8], field: &'static str) -> Result<&'a str, PacketError> {
    let text = || Quoted::new(bytes);
    let valid = str::from_utf8(bytes).map_err(|_| PacketError::Utf8 { field, text: text() })?;
    if valid.contains('\0') {
        return Err(PacketError::Null { field, text: text() });
    }
    Ok(valid)
}
