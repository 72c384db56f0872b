//! Close frames: a status code and a reason.

use super::frame::{CONTROL_BYTES_MAX, FrameError, Opcode, put_control};

/// Maximum length of the reason, in bytes.
const REASON_BYTES_MAX: usize = CONTROL_BYTES_MAX - 2;
/// The status code for a reason that is not valid UTF-8.
const INVALID_DATA: u16 = 1007;

/// A close frame that was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Close {
    /// The status code, if there is one.
    pub code: Option<u16>,
    /// The reason.
    pub reason: String,
}

impl Close {
    /// Parses the payload of a close frame. As in nats-server, a reason that is not valid UTF-8 is replaced by a code
    /// and reason that say so.
    ///
    /// # Errors
    /// [`FrameError`] for a one-byte payload, or a status code that may not be sent.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let (code, reason) = match payload {
            [] => {
                return Ok(Self {
                    code: None,
                    reason: String::new(),
                });
            }
            [_] => return Err(FrameError::HalfCloseCode),
            [high, low, reason @ ..] => (u16::from_be_bytes([*high, *low]), reason),
        };
        if !matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999) {
            return Err(FrameError::CloseCode(code));
        }
        let (code, reason) = match std::str::from_utf8(reason) {
            Ok(reason) => (code, reason),
            Err(_) => (INVALID_DATA, "invalid utf8 body in close frame"),
        };
        Ok(Self {
            code: Some(code),
            reason: reason.to_owned(),
        })
    }

    /// Appends the reply frame, which echoes the code and reason.
    pub fn answer(&self, out: &mut Vec<u8>) {
        match self.code {
            Some(code) => put_close(out, code, &self.reason),
            None => put_control(out, Opcode::Close, &[]),
        }
    }
}

/// Appends a close frame, truncating a reason that is too long.
pub fn put_close(out: &mut Vec<u8>, code: u16, reason: &str) {
    let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
    let payload = [&code.to_be_bytes()[..], reason.as_bytes()].concat();
    put_control(out, Opcode::Close, &payload);
}
