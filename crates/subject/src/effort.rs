//! Counts the steps of loops that grow with a request or with stored data, so that the caller's runtime can notice long
//! work while it runs. The count never affects a result.
//!
//! It is in this crate because every crate with such loops depends on it.

use std::cell::Cell;

/// Steps between two calls of the observer. A step is about one lookup or one comparison of subjects.
pub const REPORT_STEPS: usize = 256;
/// Bytes whose copying or scanning counts as one step.
const STEP_BYTES: usize = 256;

/// Receives the steps of the [`spend`] that is reported.
pub type Observer = fn(usize);

thread_local! {
    static SPENT: Cell<usize> = const { Cell::new(0) };
    static OBSERVER: Cell<Option<Observer>> = const { Cell::new(None) };
}

/// Counts `steps` on this thread. Call it before the work, so that a long piece such as a sort is known in advance.
#[inline]
pub fn spend(steps: usize) {
    let before = SPENT.get();
    let after = before.wrapping_add(steps);
    SPENT.set(after);
    if before / REPORT_STEPS != after / REPORT_STEPS {
        report(steps);
    }
}

/// Counts one step that handles `bytes`.
#[inline]
pub fn spend_on(bytes: usize) {
    spend(1 + bytes / STEP_BYTES);
}

#[cold]
fn report(steps: usize) {
    if let Some(observer) = OBSERVER.get() {
        observer(steps);
    }
}

/// Sets the function that this thread calls every [`REPORT_STEPS`] steps. Returns the previous one.
#[inline]
pub fn set_observer(observer: Option<Observer>) -> Option<Observer> {
    OBSERVER.replace(observer)
}

/// Runs `work` and returns its steps, with which a test can check how work grows without a clock.
pub fn measure(work: impl FnOnce()) -> usize {
    let before = SPENT.get();
    work();
    SPENT.get().wrapping_sub(before)
}
