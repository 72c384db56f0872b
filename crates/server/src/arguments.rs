//! Keeps passwords and tokens out of the process's arguments, which every local user can read.
//!
//! A server with such arguments executes itself again, with the same process id. Its arguments are then redacted, and
//! the real ones are in the environment, which only its own user can read.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use natterjack_config::flags;

/// Holds the real arguments, as a JSON list.
const VARIABLE: &str = "NATTERJACK_ARGUMENTS";

/// Returns the real arguments. If they start a server and show a secret, replaces the process instead.
pub(crate) fn conceal(args: Vec<String>) -> io::Result<Vec<String>> {
    let inherited = std::env::var(VARIABLE).ok();
    let inherited = inherited.and_then(|json| serde_json::from_str::<Vec<String>>(&json).ok());
    if let Some(real) = inherited.filter(|real| flags::redacted(real).get(1..) == args.get(1..)) {
        return Ok(real);
    }
    let redacted = flags::redacted(&args);
    let Some((name, shown)) = redacted.split_first().filter(|_| redacted != args) else {
        return Ok(args);
    };
    if !matches!(flags::parse(&args[1..]), flags::Command::Run(_)) {
        return Ok(args);
    }
    let real = serde_json::to_string(&args)?;
    Err(Command::new(program()?)
        .arg0(name)
        .args(shown)
        .env(VARIABLE, real)
        .exec())
}

/// The path by which the program was started. Its links stay unresolved, since it gives the process the name that
/// `--signal` and `pkill` look for.
fn program() -> io::Result<PathBuf> {
    #[cfg(target_os = "linux")]
    {
        use std::os::unix::ffi::OsStrExt as _;
        let path = std::ffi::OsStr::from_bytes(rustix::param::linux_execfn().to_bytes());
        // A bare name would be searched in `PATH`.
        let path = PathBuf::from(".").join(path);
        if path.is_file() {
            return Ok(path);
        }
    }
    std::env::current_exe()
}
