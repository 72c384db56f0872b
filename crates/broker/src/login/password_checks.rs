//! Verifies bcrypt passwords on dedicated threads, so that no connection is delayed by another's login. Threads start
//! on demand and exit when the queue is empty.

use std::sync::Arc;
use std::thread::available_parallelism;

use natterjack_auth::{Identity, PasswordCheck};
use parking_lot::Mutex;
use tokio::sync::oneshot::{self, Receiver, Sender};

/// Queue length at which the checks of closed connections are first swept.
const SWEEP_MIN: usize = 64;

/// A check and the connection that waits for it.
#[derive(Debug)]
struct Job {
    check: PasswordCheck,
    result: Sender<Option<Identity>>,
}

/// Checks that wait for a thread. Bounded by the number of connections: each has one at most, and those of closed
/// connections are swept out.
#[derive(Debug, Default)]
struct Queue {
    jobs: Vec<Job>,
    sweep_at: usize,
    threads: usize,
}

impl Queue {
    fn push(&mut self, job: Job) {
        if self.jobs.len() >= self.sweep_at.max(SWEEP_MIN) {
            self.jobs.retain(|job| !job.result.is_closed());
            self.sweep_at = self.jobs.len() * 2;
        }
        self.jobs.push(job);
    }

    /// Returns the newest check whose client still waits. Under overload the oldest clients are about to time out, so
    /// serving them first would waste the work.
    fn pop(&mut self) -> Option<Job> {
        while let Some(job) = self.jobs.pop() {
            if !job.result.is_closed() {
                return Some(job);
            }
        }
        None
    }
}

/// The thread pool for password checks.
#[derive(Debug)]
pub(crate) struct PasswordChecks {
    queue: Arc<Mutex<Queue>>,
    threads_max: usize,
}

impl Default for PasswordChecks {
    fn default() -> Self {
        Self {
            queue: Arc::default(),
            threads_max: available_parallelism().map_or(1, usize::from),
        }
    }
}

impl PasswordChecks {
    /// Queues `check`. Dropping the receiver cancels it, unless it has already started. The receiver fails if no thread
    /// can be spawned.
    pub(crate) fn submit(&self, check: PasswordCheck) -> Receiver<Option<Identity>> {
        let (result, receiver) = oneshot::channel();
        let mut queue = self.queue.lock();
        queue.push(Job { check, result });
        if queue.threads == self.threads_max {
            return receiver;
        }
        queue.threads += 1;
        drop(queue);
        let shared = Arc::clone(&self.queue);
        let thread = std::thread::Builder::new().name("password-check".into());
        if let Err(error) = thread.spawn(move || work(&shared)) {
            tracing::error!("Unable to start a thread that checks passwords: {error}");
            let mut queue = self.queue.lock();
            queue.threads -= 1;
            if queue.threads == 0 {
                queue.jobs.clear();
            }
        }
        receiver
    }
}

fn work(queue: &Mutex<Queue>) {
    while let Some(job) = next(queue) {
        let _ignored = job.result.send(job.check.run());
    }
}

/// Returns the next check. If there is none, deregisters the calling thread.
fn next(queue: &Mutex<Queue>) -> Option<Job> {
    let mut queue = queue.lock();
    let job = queue.pop();
    if job.is_none() {
        queue.threads -= 1;
    }
    job
}

#[cfg(test)]
mod tests {
    use natterjack_auth::{Credentials, Directory, Login, User};

    use super::*;

    /// bcrypt of "s3cret", at the minimum cost.
    const HASHED: &str = "$2a$04$abcdefghijklmnopqrstuuLZYjhNQAOdpbzt4WxWlUHjv1wsyH5DG";

    fn check(password: &str) -> PasswordCheck {
        let user = User {
            name: "u".into(),
            password: HASHED.into(),
            ..User::default()
        };
        let directory = Directory {
            users: [("u".to_owned(), user)].into(),
            ..Directory::default()
        };
        let credentials = Credentials {
            user: Some("u"),
            password: Some(password),
            ..Credentials::default()
        };
        match directory.login(&credentials, "STANDARD") {
            Login::Password(check) => check,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn every_check_is_answered_and_threads_end() {
        let checks = PasswordChecks::default();
        let results: Vec<_> = (0..50)
            .map(|n| {
                (
                    n,
                    checks.submit(check(if n % 2 == 0 { "s3cret" } else { "wrong" })),
                )
            })
            .collect();
        for (n, result) in results {
            assert_eq!(result.await.unwrap().is_some(), n % 2 == 0, "{n}");
        }
        while checks.queue.lock().threads > 0 {
            tokio::task::yield_now().await;
        }
        assert!(
            checks.submit(check("s3cret")).await.unwrap().is_some(),
            "starts again"
        );
    }

    #[test]
    fn cancelled_checks_are_skipped_and_swept() {
        let mut queue = Queue::default();
        let mut kept = Vec::new();
        for n in 0..SWEEP_MIN * 10 {
            let (result, receiver) = oneshot::channel();
            queue.push(Job {
                check: check("s3cret"),
                result,
            });
            if n % 100 == 0 {
                kept.push(receiver);
            }
        }
        assert!(queue.jobs.len() <= SWEEP_MIN + kept.len(), "{}", queue.jobs.len());
        for _ in &kept {
            assert!(queue.pop().is_some());
        }
        assert!(queue.pop().is_none());
    }
}
