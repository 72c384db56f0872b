//! Model-based test of consumers: random schedules of client and admin operations, time and crashes. The model follows
//! the consumers' output, and is compared with their reported state after each step.
//!
//! A delivery that needs an ack waits for its commit, and the stream may change meanwhile. So the model checks it twice:
//! against the stream when the consumer chooses it, and against that choice when the client receives it.

mod check;
mod recorder;
mod reference;
mod rig;
mod schedule;
mod steps;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use rig::Rig;
use schedule::{Schedule, schedule};

fn play(plan: &Schedule) -> Result<(), TestCaseError> {
    let mut rig = Rig::new(plan);
    for (n, step) in plan.steps.iter().enumerate() {
        rig.step(step)
            .map_err(|why| TestCaseError::fail(format!("step {n}, {step:?}: {why}")))?;
    }
    rig.drain()
        .map_err(|why| TestCaseError::fail(format!("at the end: {why}")))
}

fn run(cases: u32) {
    let config = Config {
        cases,
        failure_persistence: None,
        max_shrink_iters: 3000,
        ..Config::default()
    };
    if let Err(failure) = TestRunner::new(config).run(&schedule(), |plan| play(&plan)) {
        panic!("{failure}");
    }
}

#[test]
#[ignore = "slow"]
fn schedules_agree_with_the_model() {
    run(1000);
}

#[test]
#[ignore = "slow"]
fn schedules_with_cold_reads_agree_with_the_model() {
    super::cold::at_random(|| run(200));
}

#[test]
#[ignore = "the long mode: 10,000 schedules take two minutes"]
fn ten_thousand_schedules_agree_with_the_model() {
    run(10_000);
}
