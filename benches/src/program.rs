//! A server executable, and how its syncs are treated: delayed as on a slow volume, or done before every acknowledgement.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use natterjack_launcher::Launcher;

/// A server to measure.
#[derive(Debug, Clone, Default)]
pub struct Program {
    /// The executable.
    pub path: PathBuf,
    /// Time added to each of its syncs.
    pub sync_delay: Option<SyncDelay>,
    /// Whether it runs with `sync_interval: always`, in the cases that do not set an interval.
    pub syncs_always: bool,
    /// Whether it is shut down after a case instead of killed, so that an instrumented build writes its profile.
    pub shuts_down: bool,
}

impl Program {
    /// Settings that start it with the `config` of a case.
    pub(crate) fn launcher(&self, jetstream: bool, config: &str) -> Launcher {
        let config = if jetstream && self.syncs_always {
            with_sync_always(config)
        } else {
            config.to_owned()
        };
        let under_strace = |delay: SyncDelay| format!("exec strace {} \"$0\" \"$@\"", delay.strace_flags());
        Launcher {
            config: (!config.is_empty()).then_some(config),
            jetstream,
            prelude: self.sync_delay.filter(|_| jetstream).map(under_strace),
            ..Launcher::new(&self.path)
        }
    }
}

/// Adds the setting to the `jetstream` block of `config`, since a second block would replace the first.
fn with_sync_always(config: &str) -> String {
    if config.contains("sync_interval") {
        return config.to_owned();
    }
    match config.split_once("jetstream {") {
        Some((before, after)) => format!("{before}jetstream {{ sync_interval: always,{after}"),
        None => format!("{config}jetstream {{ sync_interval: always }}\n"),
    }
}

/// Time that strace adds to each `fsync` and `fdatasync`. Go makes raw system calls, which a preloaded library would not see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncDelay(Duration);

impl SyncDelay {
    /// Parses a time such as `1ms` or `500us`.
    ///
    /// # Errors
    /// It is not a positive whole number with one of these units.
    pub fn parse(text: &str) -> Result<Self> {
        let of_unit = |unit| text.strip_suffix(unit)?.parse::<u32>().ok().map(u64::from);
        let delay = of_unit("ms")
            .map(Duration::from_millis)
            .or_else(|| of_unit("us").map(Duration::from_micros))
            .filter(|delay| !delay.is_zero());
        delay.map(Self).context("expected a time such as 1ms or 500us")
    }

    /// Checks that strace can delay syncs on this machine.
    ///
    /// # Errors
    /// It is missing, or may not trace.
    pub fn check(self) -> Result<()> {
        let output = Command::new("strace")
            .args(self.strace_flags().split(' '))
            .arg("true")
            .output()
            .context("--sync-delay needs strace 5.3 or later on the PATH")?;
        // Without seccomp, strace only warns, and then stops the server at every system call.
        ensure!(
            output.status.success() && output.stderr.is_empty(),
            "--sync-delay: strace cannot delay syncs here: {}",
            String::from_utf8_lossy(&output.stderr).trim_end()
        );
        Ok(())
    }

    /// With `-D` the server keeps the id of the process that was started, so signals and `/proc` reach it and not the tracer,
    /// which exits with it.
    ///
    /// strace stops a new thread at every system call until that thread first makes a traced one. `sigaltstack` and
    /// `set_robust_list` are traced for that reason only: threads of Go, Rust and glibc call them as they start.
    fn strace_flags(self) -> String {
        format!(
            "-D -f --seccomp-bpf -qq -o /dev/null -e trace=fsync,fdatasync,sigaltstack,set_robust_list \
             -e inject=fsync,fdatasync:delay_enter={} --",
            self.0.as_micros()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_needs_a_unit() {
        let parsed = |text| SyncDelay::parse(text).ok().map(|delay| delay.0.as_micros());
        assert_eq!(parsed("1ms"), Some(1_000));
        assert_eq!(parsed("500us"), Some(500));
        for bad in ["", "1", "ms", "0ms", "-1ms", "0.5ms", "1s"] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
    }

    #[test]
    fn sync_always_keeps_the_settings_of_the_case() {
        let program = Program {
            syncs_always: true,
            ..Program::default()
        };
        let config = |text| program.launcher(true, text).config.unwrap();
        assert_eq!(config(""), "jetstream { sync_interval: always }\n");
        assert_eq!(
            config("jetstream { key: k }"),
            "jetstream { sync_interval: always, key: k }"
        );
        let lazy = "jetstream { sync_interval: \"2m\" }";
        assert_eq!(config(lazy), lazy);
        assert_eq!(program.launcher(false, "").config, None);
    }
}
