//! `migrate`: moves the streams and consumers of a running nats-server to Natterjack, through one client connection to each.
//!
//! The old side is read with STREAM.MSG.GET, which consumes nothing. Each copy is an
//! [incoming stream](natterjack_jsapi::extensions::incoming) until the cutover opens it. All progress is in the streams of
//! the two sides, so the command can be killed and repeated at any point.

mod account;
mod consumers;
mod copy;
mod cutover;
mod inventory;
mod original;
mod origins;
mod plan;
mod reader;
mod rollback;
mod side;
mod tally;
mod transfer;
mod writer;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

use self::account::Account;
use self::side::{Side, ensure_distinct};
use self::tally::Tally;
use self::transfer::Pass;
use crate::session::{Session, sleep};

/// A round that takes less than this has caught up. It is also the interval between the rounds of `--follow`.
const SHORT_ROUND: Duration = Duration::from_secs(1);

pub(crate) async fn run(session: &Session) -> anyhow::Result<ExitCode> {
    let args = &session.args;
    let modes = ["plan", "follow", "cutover", "rollback"];
    let chosen = modes.into_iter().filter(|mode| args.is_on(mode));
    ensure!(
        chosen.count() <= 1,
        "give only one of --plan, --follow, --cutover and --rollback"
    );
    if args.is_on("rollback") {
        return rollback::run(session).await.map(|()| ExitCode::SUCCESS);
    }
    let mut accounts = connect(session).await?;
    if !plan::check(session, &accounts).await? {
        return Ok(ExitCode::FAILURE);
    }
    if args.is_on("plan") {
        return Ok(ExitCode::SUCCESS);
    }
    if args.is_on("cutover") {
        session.confirm("close the old side to publishers")?;
    }
    let tally = Tally::default();
    tally
        .report_during(Box::pin(migrate(session, &mut accounts, &tally)))
        .await?;
    Ok(ExitCode::SUCCESS)
}

async fn connect(session: &Session) -> anyhow::Result<Vec<Account>> {
    let (from, to) = (session.args.all("from"), session.args.all("to"));
    if from.len() != to.len() {
        bail!("each --from needs one --to, for the same account on the new side");
    }
    let mut accounts = Vec::new();
    for (from, to) in from.iter().zip(to) {
        let old = Side::open(session, "old", from).await?;
        let new = Side::open(session, "new", to).await?;
        accounts.push(Account::new(old, new, session.args.list("exclude")));
    }
    let sides = accounts
        .iter()
        .flat_map(|account| [&account.sides.old, &account.sides.new]);
    ensure_distinct(&sides.collect::<Vec<_>>()).await?;
    Ok(accounts)
}

async fn migrate(session: &Session, accounts: &mut [Account], tally: &Tally) -> anyhow::Result<()> {
    if session.args.is_on("verify") {
        round(accounts, Pass::Verify, tally).await?;
    }
    catch_up(accounts, tally).await?;
    if session.args.is_on("cutover") {
        let limit = session
            .args
            .duration("max-pause")?
            .context("--max-pause is empty")?;
        return cutover::run(session, accounts, Duration::from_nanos(limit.as_u64()), tally).await;
    }
    let totals = account::totals(accounts);
    session.out.status(format_args!(
        "Copied {totals}. The old side is unchanged; --cutover completes the move."
    ))?;
    session.out.flush()?;
    while session.args.is_on("follow") {
        sleep(SHORT_ROUND).await;
        round(accounts, Pass::Live, tally).await?;
    }
    Ok(())
}

/// Copies until a round is short, or until rounds have stopped becoming shorter.
async fn catch_up(accounts: &mut [Account], tally: &Tally) -> anyhow::Result<()> {
    let mut previous = Duration::MAX;
    loop {
        let started = Instant::now();
        round(accounts, Pass::Live, tally).await?;
        let took = started.elapsed();
        if took < SHORT_ROUND || took >= previous {
            return Ok(());
        }
        previous = took;
    }
}

/// Brings every copy up to the state that its original has now.
async fn round(accounts: &mut [Account], pass: Pass, tally: &Tally) -> anyhow::Result<()> {
    let mut behind = 0;
    for account in accounts.iter_mut() {
        let originals = account.originals().await?;
        behind += account.prepare(originals).await?;
    }
    tally.set_behind(behind);
    for account in accounts {
        account.copy(pass, tally).await?;
    }
    Ok(())
}
