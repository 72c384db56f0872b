//! The server binary: sets up the allocator, hides secret arguments, and calls [`natterjack_server::main`].

#[cfg(feature = "mimalloc")]
mod allocator;
mod arguments;

use std::io::Write as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(feature = "mimalloc")]
    allocator::configure();
    match arguments::conceal(std::env::args().collect()) {
        Ok(args) => natterjack_server::main(&args),
        Err(error) => {
            let advice = "put them into a configuration file";
            let _ignored = writeln!(
                std::io::stderr(),
                "nats-server: cannot hide the secrets in the arguments: {error}: {advice}"
            );
            ExitCode::FAILURE
        }
    }
}
