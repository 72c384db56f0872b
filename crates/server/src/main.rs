//! The server binary: sets up the allocator and calls [`natterjack_server::main`].

#[cfg(feature = "mimalloc")]
mod allocator;

use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(feature = "mimalloc")]
    allocator::configure();
    let args: Vec<String> = std::env::args().collect();
    natterjack_server::main(&args)
}
