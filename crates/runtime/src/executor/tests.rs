//! Tests of the executor, with the channels that its tasks use.

use std::time::Duration;

use openraft_rt::{Mpsc as _, MpscReceiver as _, MpscSender as _};
use openraft_rt::{Watch as _, WatchReceiver as _, WatchSender as _};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{id, yield_now};
use tokio::time::timeout;

use super::*;
use crate::join::{self, JoinError};

const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn tasks_share_one_tokio_task_also_after_main_has_ended() {
    let (resume, resumed) = oneshot::channel::<()>();
    let (ids, mut received) = mpsc::channel(2);
    let main = async move {
        spawn(async move {
            resumed.await.unwrap();
            ids.try_send(id()).unwrap();
            spawn(async move { ids.try_send(id()).unwrap() });
        });
        assert_eq!(join::spawn(async { id() }).await, Ok(id()));
    };
    tokio::spawn(colocate(main)).await.unwrap();
    resume.send(()).unwrap();
    let (parent, child) = (received.recv().await.unwrap(), received.recv().await.unwrap());
    assert_eq!(parent, child);
}

#[tokio::test]
async fn tasks_outlive_a_cancelled_main() {
    let (sender, receiver) = oneshot::channel();
    let main = async move {
        spawn(async move {
            yield_now().await;
            sender.send(()).unwrap();
        });
        std::future::pending::<()>().await;
    };
    assert_eq!(colocate(main).now_or_never(), None);
    timeout(DEADLINE, receiver).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_panic_ends_only_its_task() {
    let main = async {
        spawn(async { panic!("on purpose") });
        let panicked = join::spawn::<()>(async { panic!("on purpose") });
        assert_eq!(panicked.await, Err(JoinError::Panicked));
        join::spawn(async { 7 }).await
    };
    assert_eq!(colocate(main).await, Ok(7));
}

#[tokio::test]
async fn a_panic_while_dropping_an_unread_output_ends_no_other_task() {
    struct PanicsOnDrop;
    impl Drop for PanicsOnDrop {
        fn drop(&mut self) {
            panic!("on purpose");
        }
    }
    let main = async {
        drop(join::spawn(async { PanicsOnDrop }));
        join::spawn(async { 7 }).await
    };
    assert_eq!(colocate(main).await, Ok(7));
}

#[tokio::test]
async fn a_group_that_is_always_ready_lets_other_tasks_run() {
    let main = async {
        spawn(poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        }));
        tokio::spawn(async { 7 }).await.unwrap()
    };
    assert_eq!(colocate(main).await, 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_wake_up_from_another_thread_is_lost() {
    const ROUNDS: u32 = 5000;
    let (requests, mut received) = crate::mpsc::Mpsc::channel::<usize>(1);
    let (answers, answered) = crate::watch::Watch::channel([0; 3]);
    let ask = |asker: usize| {
        let (requests, mut answered) = (requests.clone(), answered.clone());
        tokio::spawn(colocate(async move {
            for n in 1..=ROUNDS {
                requests.send(asker).await.unwrap();
                answered.wait_until(|counts| counts[asker] == n).await.unwrap();
            }
        }))
    };
    let askers = [0, 1, 2].map(ask);
    drop(requests);
    let answer = async move {
        while let Some(asker) = received.recv().await {
            answers.send_if_modified(|counts| {
                counts[asker] += 1;
                true
            });
        }
    };
    let answering = colocate(async { join::spawn(answer).await });
    timeout(DEADLINE, answering).await.unwrap().unwrap();
    for asker in askers {
        asker.await.unwrap();
    }
    assert_eq!(*answered.borrow_watched(), [ROUNDS; 3]);
}

#[tokio::test]
async fn a_task_starts_in_a_slot_that_was_woken_after_its_predecessor_ended() {
    let main = async {
        let stale = join::spawn(poll_fn(|context| Poll::Ready(context.waker().clone())));
        let stale = stale.await.unwrap();
        stale.wake_by_ref();
        assert_eq!(join::spawn(async { 1 }).await, Ok(1));
        // This time the slot is polled while it is empty.
        stale.wake();
        yield_now().await;
        assert_eq!(join::spawn(async { 2 }).await, Ok(2));
    };
    timeout(DEADLINE, colocate(main)).await.unwrap();
}

#[test]
fn a_watch_keeps_only_the_latest_waker_of_each_live_receiver() {
    let scheduler = Arc::default();
    let (sender, first) = crate::watch::Watch::channel(0);
    let mut receivers = vec![first.clone(), first.clone(), first];
    for (slot, receiver) in [0, 0, 1, 2].into_iter().enumerate() {
        let waker = Waker::from(TaskWaker::new(slot, &scheduler));
        let changed = pin!(receivers[receiver].changed());
        assert!(changed.poll(&mut Context::from_waker(&waker)).is_pending());
    }
    receivers.pop();
    sender.send(1).unwrap();
    assert_eq!(scheduler.state.lock().ready, [1, 2]);
}
