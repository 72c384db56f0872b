//! Deprecated aliases for items that were renamed after their release.

use crate::ws::{Dial, Opened, parse_tunnel_response};

/// Former name of [`parse_tunnel_response`].
///
/// # Errors
/// As for [`parse_tunnel_response`].
#[deprecated(note = "renamed to `parse_tunnel_response`")]
pub fn tunnelled(input: &[u8]) -> Result<Option<usize>, String> {
    parse_tunnel_response(input)
}

impl Dial {
    /// Former name of [`Self::parse_response`].
    ///
    /// # Errors
    /// As for [`Self::parse_response`].
    #[deprecated(note = "renamed to `parse_response`")]
    pub fn answered(&self, input: &[u8]) -> Result<Option<Opened>, &'static str> {
        self.parse_response(input)
    }
}
