//! `cargo xtask fuzz carry`: carries random deployments over to other servers under faults, and compares them with twins that have
//! stayed. See `README.md` here.

mod bucket;
mod consumers;
mod deployment;
mod operator;
mod plan;
mod proxy;
mod round;
mod site;
mod state;
mod steps;
mod timers;
mod traffic;
mod ways;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use natterjack_launcher::Seaweed;
use natterjack_tests::Outcome;

use crate::plan::{Plan, Way};

/// Longest time of a round.
const ROUND_LIMIT: Duration = Duration::from_secs(600);

/// Carries random deployments over to other servers, and compares them with twins that have stayed.
#[derive(Debug, Parser)]
#[command(name = "carry-search", bin_name = "cargo xtask fuzz carry")]
struct Arguments {
    /// How long to start new rounds, such as `10m` [default: one round with `--seed`, otherwise 1m]
    #[arg(long, value_parser = duration)]
    time: Option<Duration>,
    /// The seed of the first round; later rounds count up from it
    #[arg(long)]
    seed: Option<u64>,
    /// Skips the seeds of other ways
    #[arg(long)]
    way: Option<Way>,
    /// Saves to SeaweedFS, `weed` on the path, instead of a folder
    #[arg(long)]
    s3: bool,
    /// Prints every step, and what the commands have said
    #[arg(long)]
    verbose: bool,
}

fn duration(text: &str) -> Result<Duration, jiff::Error> {
    text.parse::<jiff::SignedDuration>()?.try_into()
}

fn say(line: &str) {
    // A closed pipe must not hide the exit status.
    drop(writeln!(std::io::stdout(), "{line}"));
}

fn main() -> Outcome<ExitCode> {
    let arguments = Arguments::parse();
    let weed = arguments.s3.then(Seaweed::start).transpose()?;
    let default_time = Duration::from_secs(if arguments.seed.is_some() { 0 } else { 60 });
    let end = Instant::now() + arguments.time.unwrap_or(default_time);
    let first = arguments
        .seed
        .unwrap_or(SystemTime::UNIX_EPOCH.elapsed()?.as_secs() * 1000);
    let plans = (first..).map(Plan::of);
    // Rounds, failed commands and findings.
    let mut counts = BTreeMap::<Way, [usize; 3]>::new();
    for plan in plans.filter(|plan| arguments.way.is_none_or(|way| way == plan.way)) {
        let (started, transcript) = (Instant::now(), site::Transcript::new(arguments.verbose));
        let round = round::play(&plan, weed.as_ref(), &transcript);
        let outcome = natterjack_tests::run_within(ROUND_LIMIT, round);
        let [rounds, refusals, findings] = counts.entry(plan.way).or_default();
        *rounds += 1;
        if outcome.is_err() {
            transcript.print();
        }
        match outcome {
            Ok(failed) => {
                *refusals += failed.len();
                failed
                    .iter()
                    .for_each(|why| say(&format!("  a command has failed: {why}")));
                say(&format!("{plan}: equal, {:.0?}", started.elapsed()));
            }
            Err(error) => {
                *findings += 1;
                say(&format!("FINDING {plan}: {error}"));
            }
        }
        if Instant::now() >= end {
            break;
        }
    }
    for (way, [rounds, refusals, findings]) in &counts {
        say(&format!(
            "{way:?}: {rounds} rounds, {refusals} failed commands, {findings} findings"
        ));
    }
    let is_clean = counts.values().all(|[.., findings]| *findings == 0);
    Ok(if is_clean {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
