//! A child process that is killed when dropped.

use std::io;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// A child process. Dropping it kills the process and waits for its exit.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// The exit status, once it has been collected. From then on the id may belong to another process.
    status: Option<ExitStatus>,
}

impl Process {
    /// Starts `command` without standard input.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let child = command.stdin(Stdio::null()).spawn().map_err(|error| {
            let program = command.get_program().display();
            io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
        })?;
        Ok(Self { child, status: None })
    }

    /// The process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. After `SIGSTOP` it waits until all threads have stopped: on a busy machine some go on for a while.
    ///
    /// # Errors
    /// The process is known to have exited.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        if let Some(status) = self.status {
            return Err(io::Error::other(format!("the server has exited with {status}")));
        }
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal)?;
        if signal == Signal::STOP {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), options)?;
        }
        Ok(())
    }

    /// Returns the exit status, or `None` while the process runs.
    ///
    /// # Errors
    /// The system call fails.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.status = self.child.try_wait()?;
        Ok(self.status)
    }

    /// Waits for the exit.
    ///
    /// # Errors
    /// The system call fails.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        Ok(*self.status.insert(self.child.wait()?))
    }

    /// Kills the process unless it has exited, and waits for the exit.
    pub fn kill(&mut self) {
        drop(self.child.kill());
        drop(self.wait());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
