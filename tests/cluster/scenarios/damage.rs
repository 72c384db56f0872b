//! Damage to the files of one server at a time, which the others have to heal.

use natterjack_tests::{Outcome, eventually};

use crate::check::{RECOVERY_TIMEOUT, leader, settled};
use crate::damage as harm;
use crate::faults::{Fault, RESUME_TIMEOUT, inject};
use crate::load::{Load, create};
use crate::scenarios::{fill, finish};
use crate::servers::{Cluster, timed};

/// Log texts that report damage.
const REPORTS: &[&str] = &[
    "damage",
    "Damage",
    "not whole",
    "everything again",
    "lacks",
    "lost",
    "corrupt",
];

const REPORTS_SHOWN: usize = 8;

pub(crate) async fn at_restart(cluster: &mut Cluster, kinds: usize) -> Outcome<String> {
    cluster.start_all().await?;
    create(&cluster.jetstream().await?, 3).await?;
    fill(cluster).await?;
    let load = Load::begin(cluster, 3).await?;
    settled(cluster, 3).await?;
    cluster.keep_old().await?;
    load.makes_progress(RESUME_TIMEOUT).await?;
    finish(cluster, load, 3).await?;
    let (mut done, mut failed) = (0, Vec::new());
    for (n, (how, files)) in harm::ALL.iter().take(kinds).enumerate() {
        let load = Load::begin(cluster, 3).await?;
        settled(cluster, 3).await?;
        let n = (leader(cluster).await? + n) % cluster.nodes.len();
        let since = cluster.log_len(n)?;
        let outcome = match inject(cluster, &load, Fault::Damage(*how, *files), n).await {
            Ok(_) => finish(cluster, load, 3).await,
            // The server may be down, so that later kinds would only hide this error.
            Err(error) => return Err(format!("{how:?} of {files:?}: {error}").into()),
        };
        let said = cluster.log_since(n, since)?;
        let told = said
            .lines()
            .filter(|line| !line.contains("Healthcheck") && REPORTS.iter().any(|r| line.contains(r)));
        // Each damaged message has a line.
        let told: Vec<&str> = told.take(REPORTS_SHOWN).collect();
        crate::say(&format!("  {}", told.join("\n  ")));
        match outcome {
            Ok(_) => done += 1,
            Err(error) => failed.push(format!("{how:?} of {files:?}: {error}")),
        }
    }
    if failed.is_empty() {
        return Ok(format!(
            "{done} kinds of damage healed, all replicas alike each time"
        ));
    }
    Err(failed.join("; ").into())
}

/// Servers verify all messages only once a day.
pub(crate) async fn silent(cluster: &mut Cluster) -> Outcome<String> {
    const DAY: i64 = 25 * 3600;
    cluster.shift_clocks()?;
    cluster.start_all().await?;
    create(&cluster.jetstream().await?, 3).await?;
    fill(cluster).await?;
    let load = Load::begin(cluster, 3).await?;
    settled(cluster, 3).await?;
    let first = leader(cluster).await?;
    let mut times = Vec::new();
    for (days, n) in (1..).zip([first + 1, first]) {
        let n = n % cluster.nodes.len();
        let since = cluster.log_len(n)?;
        cluster.flip_while_running(n)?;
        // The others would overrule a single clock.
        (0..cluster.nodes.len()).try_for_each(|n| cluster.set_clock(n, days * DAY))?;
        let (_, found) = timed(eventually("the damage is found", RECOVERY_TIMEOUT, || async {
            Ok(cluster
                .log_since(n, since)?
                .contains("found damage")
                .then_some(()))
        }))
        .await?;
        let (_, healed) = timed(eventually("the damage is healed", RECOVERY_TIMEOUT, || async {
            let said = cluster.log_since(n, since)?;
            Ok(said.contains("JetStream finished repair").then_some(()))
        }))
        .await?;
        times.push(format!("{found:.1} s, healed {healed:.1} s later"));
    }
    let told = finish(cluster, load, 3).await?;
    Ok(format!("found within {}; {told}", times.join(" and ")))
}
