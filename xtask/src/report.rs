//! Output of xtask. A closed pipe is ignored.

use std::fmt::Display;
use std::io::Write;

/// One line on standard output.
pub(crate) fn say(text: impl Display) {
    writeln!(std::io::stdout().lock(), "{text}").ok();
}
