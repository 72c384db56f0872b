//! The server binary: sets up the allocator and calls [`natterjack_server::main`].

#[cfg(feature = "mimalloc")]
mod allocator;

use std::process::ExitCode;

/// How long the allocator keeps freed memory, milliseconds, unless `MIMALLOC_PURGE_DELAY` is set. The next burst reuses
/// it; with the default of 10 ms, the kernel would have to zero it each time.
#[cfg(feature = "mimalloc")]
const PURGE_DELAY_MS: std::ffi::c_long = 500;
/// The index of mimalloc's purge delay option, for which the Rust bindings have no constant.
#[cfg(feature = "mimalloc")]
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the allocator takes options by a C function only")]
fn set_purge_delay() {
    // SAFETY: the call stores a number under a valid option index, and no other thread exists yet.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS) };
}

fn main() -> ExitCode {
    #[cfg(feature = "mimalloc")]
    set_purge_delay();
    let args: Vec<String> = std::env::args().collect();
    natterjack_server::main(&args)
}
