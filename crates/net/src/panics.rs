//! Turns a panic into a cause that can be logged and reported, for code that survives it.

use std::any::Any;
use std::cell::Cell;
use std::future::Future;
use std::panic::{self, AssertUnwindSafe};

use futures_util::FutureExt;

thread_local! {
    /// Source location of this thread's last panic, which its payload lacks.
    static LOCATION: Cell<Option<String>> = const { Cell::new(None) };
}

/// Adds source locations to the causes. Only the binary calls this: an embedding program owns the panic hook.
pub fn record_locations() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let _thread_is_ending = LOCATION.try_with(|last| last.set(info.location().map(ToString::to_string)));
        previous(info);
    }));
}

fn cause(payload: Box<dyn Any + Send>) -> String {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or_else(|| payload.downcast_ref::<&str>().copied());
    let text = text.unwrap_or("unknown cause").escape_debug();
    match LOCATION.take() {
        Some(location) => format!("panicked at {location}: {text}"),
        None => format!("panicked: {text}"),
    }
}

/// Runs `work`. What it has borrowed may be inconsistent after an error.
///
/// # Errors
/// The cause of its panic.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    panic::catch_unwind(AssertUnwindSafe(work)).map_err(cause)
}

/// Like [`catch`], for a future.
pub fn catch_async<F: Future>(work: F) -> impl Future<Output = Result<F::Output, String>> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .map(|result| result.map_err(cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_one_line_with_its_location() {
        record_locations();
        let cause = catch::<()>(|| panic!("two\n{}", "lines".len())).unwrap_err();
        assert!(cause.starts_with(concat!("panicked at ", file!())), "{cause}");
        assert!(cause.ends_with(r": two\n5"), "{cause}");
    }
}
