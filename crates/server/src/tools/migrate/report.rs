//! What an import or an export has done, line by line as it happens.

use std::fmt::Display;

use crate::command_line::{print_stderr, print_stdout};
use crate::process::service_manager;

/// Where a report goes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Output {
    #[default]
    Terminal,
    /// The log of a starting server. With `is_service`, each line also postpones the service manager's start timeout.
    Log { is_service: bool },
}

impl Output {
    /// Tells how far the work has come.
    pub(super) fn progress(self, line: impl Display) {
        match self {
            Self::Terminal => print_stderr(&line.to_string()),
            Self::Log { is_service } => {
                tracing::info!("{line}");
                if is_service {
                    service_manager::notify(service_manager::STILL_STARTING);
                }
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) output: Output,
    /// The first line about missing data.
    pub(super) first_damage: Option<String>,
    /// Whether a stream is missing through a fault of the destination, such as a full disk.
    pub(super) is_unfinished: bool,
}

impl Report {
    pub(super) fn line(&self, line: impl Display) {
        match self.output {
            Output::Terminal => print_stdout(&line.to_string()),
            log @ Output::Log { .. } => log.progress(line),
        }
    }

    /// Reports that the stream `title` is left out.
    pub(super) fn left_out(&mut self, title: &str, why: impl Display) {
        match self.output {
            Output::Terminal => {
                self.line(title);
                self.damage(format_args!("is left out: {why}"));
            }
            // A line of the log must make sense alone, and the first one ends up in the error.
            Output::Log { .. } => self.damage(format_args!("{title} is left out: {why}")),
        }
    }

    /// Adds a line about missing data, which sets the exit status to [`DAMAGED`](super::DAMAGED).
    pub(super) fn damage(&mut self, line: impl Display) {
        self.first_damage.get_or_insert_with(|| line.to_string());
        match self.output {
            Output::Terminal => self.line(format_args!("  {line}")),
            Output::Log { .. } => tracing::warn!("  {line}"),
        }
    }
}
