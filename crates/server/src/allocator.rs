//! The binary's allocator.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Sets mimalloc's options. Must run before any other thread starts.
#[expect(unsafe_code, reason = "the `mimalloc` crate wraps no options")]
pub(crate) fn configure() {
    /// The index of the option, for which the Rust bindings have no constant.
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    /// How long freed memory is kept, unless `MIMALLOC_PURGE_DELAY` is set. The next burst reuses it; with the default of
    /// 10 ms, the kernel would have to zero it each time.
    const PURGE_DELAY_MS: std::ffi::c_long = 500;
    // SAFETY: the call stores a number under a valid option index, and no other thread exists yet.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS) };
}
