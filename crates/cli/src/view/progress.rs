//! Progress bars, drawn on standard error if it is a terminal.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::output::draw_stderr;
use super::{Styled, human};
use crate::input::values::to_f64;

const WIDTH: usize = 40;
/// Minimum time between redraws.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Unit of progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Bytes,
    Messages,
}

/// A progress bar.
#[derive(Debug)]
pub(crate) struct Progress {
    total: u64,
    unit: Unit,
    started: Instant,
    state: Option<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    done: u64,
    drawn: Option<Instant>,
}

impl Progress {
    /// Starts a progress bar, which stays hidden unless `enabled`.
    pub(crate) fn new(enabled: bool, total: u64, unit: Unit) -> Self {
        let shown = enabled && io::stderr().is_terminal();
        let state = shown.then(|| Mutex::new(State { done: 0, drawn: None }));
        Self {
            total,
            unit,
            started: Instant::now(),
            state,
        }
    }

    /// Advances the bar by `more`.
    pub(crate) fn add(&self, more: u64) {
        let Some(state) = &self.state else { return };
        let mut state = state.lock();
        state.done += more;
        if state.drawn.is_none_or(|drawn| drawn.elapsed() >= REDRAW_INTERVAL) {
            state.drawn = Some(Instant::now());
            draw_stderr(&self.draw(state.done));
        }
    }

    /// Ends the bar of work that is complete. Its total may have been an estimate.
    pub(crate) fn finish(mut self) {
        if let Some(state) = &self.state {
            self.total = state.lock().done;
        }
    }

    /// Ends the bar at 100 %, even if some of the work was not counted.
    pub(crate) fn complete(self) {
        if let Some(state) = &self.state {
            state.lock().done = self.total;
        }
    }

    fn draw(&self, done: u64) -> Styled {
        let total = self.total.max(done);
        let filled = (u128::from(done) * WIDTH as u128).checked_div(total.into());
        let filled = filled
            .and_then(|filled| usize::try_from(filled).ok())
            .unwrap_or(WIDTH);
        let rate = to_f64(done) / self.started.elapsed().as_secs_f64().max(0.001);
        let (done, total, rate) = match self.unit {
            Unit::Bytes => (
                human::bytes(done),
                human::bytes(total),
                human::bytes(crate::input::values::truncate(rate).unsigned_abs()),
            ),
            Unit::Messages => (
                human::count(done.into()),
                human::count(total.into()),
                human::float(rate.round()),
            ),
        };
        let bar = format!("{}{}", "█".repeat(filled), "░".repeat(WIDTH - filled));
        let mut line = Styled::default();
        line.control("\r")
            .push(format_args!("{bar} {done} of {total}, {rate}/s"))
            .control("\x1b[K");
        line
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(state) = &self.state {
            let done = state.lock().done;
            draw_stderr(self.draw(done).push('\n'));
        }
    }
}
