//! Reads single key presses from the terminal.

use std::io;

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Char(char),
    Enter,
    Backspace,
    Up,
    Down,
    PageUp,
    PageDown,
    /// Ctrl-C or Ctrl-D.
    Interrupt,
}

/// Assembles keys from bytes: UTF-8 and the escape sequences of cursor keys.
#[derive(Debug, Default)]
struct Decoder {
    pending: Vec<u8>,
}

impl Decoder {
    const ESCAPE: u8 = 0x1b;
    const SEQUENCE_MAX: usize = 16;

    fn push(&mut self, byte: u8) -> Option<Key> {
        self.pending.push(byte);
        let key = match self.pending.as_slice() {
            [.., 3 | 4] => Some(Key::Interrupt),
            [b'\r' | b'\n'] => Some(Key::Enter),
            [8 | 0x7f] => Some(Key::Backspace),
            [Self::ESCAPE, b'[' | b'O', b'A'] => Some(Key::Up),
            [Self::ESCAPE, b'[' | b'O', b'B'] => Some(Key::Down),
            b"\x1b[5~" => Some(Key::PageUp),
            b"\x1b[6~" => Some(Key::PageDown),
            [Self::ESCAPE] | [Self::ESCAPE, b'[' | b'O'] => return None,
            [Self::ESCAPE, b'[', .., b'0'..=b'9' | b';'] if self.pending.len() < Self::SEQUENCE_MAX => {
                return None;
            }
            [Self::ESCAPE, b'[' | b'O', ..] => None,
            // The Escape key itself, followed by another key.
            [Self::ESCAPE, _] => {
                self.pending.clear();
                return self.push(byte);
            }
            bytes => match std::str::from_utf8(bytes) {
                Ok(text) => text.chars().next().filter(|c| !c.is_control()).map(Key::Char),
                Err(error) if error.error_len().is_none() => return None,
                Err(_) => None,
            },
        };
        self.pending.clear();
        key
    }
}

/// The terminal without line editing and echo. Dropping it restores the settings.
#[derive(Debug)]
pub(crate) struct Keyboard {
    saved: Termios,
    decoder: Decoder,
}

impl Keyboard {
    /// A keyboard whose `read` waits for a key.
    pub(crate) fn blocking() -> io::Result<Self> {
        Self::open(1)
    }

    /// A keyboard whose `read` returns at once. Fails in a background job, which would be stopped for using it.
    pub(crate) fn polling() -> io::Result<Self> {
        if termios::tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp()) {
            return Err(io::Error::other("the terminal belongs to another job"));
        }
        Self::open(0)
    }

    fn open(min_bytes: u8) -> io::Result<Self> {
        let saved = termios::tcgetattr(io::stdin())?;
        let mut raw = saved.clone();
        // Ctrl-C arrives as a key, because its signal would leave the terminal without echo.
        raw.local_modes
            .remove(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG);
        raw.special_codes[SpecialCodeIndex::VMIN] = min_bytes;
        raw.special_codes[SpecialCodeIndex::VTIME] = 0;
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self {
            saved,
            decoder: Decoder::default(),
        })
    }

    /// The next key, or `None` if there is no more input. Reads byte by byte, so that input typed ahead remains for the
    /// next prompt.
    pub(crate) fn read(&mut self) -> io::Result<Option<Key>> {
        let mut byte = [0u8];
        while rustix::io::retry_on_intr(|| rustix::io::read(io::stdin(), &mut byte))? > 0 {
            if let Some(key) = self.decoder.push(byte[0]) {
                return Ok(Some(key));
            }
        }
        // A closed terminal also reads as empty, and its SIGHUP may be ignored.
        termios::tcgetattr(io::stdin())?;
        Ok(None)
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.saved);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_become_keys_and_unknown_ones_are_dropped() {
        let mut decoder = Decoder::default();
        let input = b"a\xc3\xa4\x1b[A\x1bOB\x1b[6~\x1b[1;5C\xff\x1bq\x7f\r\x1b[\x03";
        let keys: Vec<Key> = input.iter().filter_map(|byte| decoder.push(*byte)).collect();
        let (a, umlaut, q) = (Key::Char('a'), Key::Char('ä'), Key::Char('q'));
        assert_eq!(
            keys,
            [
                a,
                umlaut,
                Key::Up,
                Key::Down,
                Key::PageDown,
                q,
                Key::Backspace,
                Key::Enter,
                Key::Interrupt
            ]
        );
    }
}
