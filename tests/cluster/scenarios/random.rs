//! Random faults and operator actions under load, for as long as `--minutes` says.

use std::time::{Duration, Instant};

use natterjack_tests::{Noise, Outcome};

use crate::damage as harm;
use crate::environment::network::can_cut;
use crate::faults::{Fault, inject};
use crate::load::Load;
use crate::operator::{self, await_all};
use crate::registers::Registers;
use crate::scenarios::{fill, finish};
use crate::servers::Cluster;
use crate::workloads::Workloads;

/// Injects one fault after another until the time is up.
pub(crate) async fn run(cluster: &mut Cluster) -> Outcome<String> {
    let mut kinds = vec![Fault::Kill, Fault::Stop, Fault::Pause, Fault::Clock(60)];
    cluster.shift_clocks()?;
    if can_cut() {
        cluster.power_disks()?;
        kinds.extend([Fault::Cut, Fault::Deaf, Fault::Mute, Fault::Slow, Fault::Power]);
    }
    kinds.extend(harm::ALL.iter().map(|(how, files)| Fault::Damage(*how, *files)));
    cluster.start_all().await?;
    if !cluster.can_shift_clocks().await? {
        crate::say("No clock jumps: this server does not take its time from the C library");
        kinds.retain(|kind| !matches!(kind, Fault::Clock(_)));
    }
    let mut load = Load::begin(cluster, 3).await?;
    load.add_residents(cluster).await?;
    fill(cluster).await?;
    cluster.keep_old().await?;
    let registers = Registers::begin(cluster).await?;
    let workloads = Workloads::begin(cluster).await?;
    let end = Instant::now() + Duration::from_secs_f64(cluster.given.minutes * 60.0);
    let mut noise = Noise::new(cluster.given.seed);
    let (mut faults, mut actions, mut worst) = (0, 0, 0.0f64);
    while Instant::now() < end {
        let fault = kinds[noise.below(kinds.len())];
        let n = noise.below(cluster.nodes.len());
        if noise.below(5) == 0 {
            let action = operator::ALL[noise.below(operator::ALL.len())];
            crate::say(&format!("{action:?} with {}", cluster.nodes[n].name));
            action.run(cluster, n, &mut noise).await?;
            // Replicas have other folders now.
            cluster.keep_old().await?;
            actions += 1;
            continue;
        }
        crate::say(&format!("{fault:?} of {}", cluster.nodes[n].name));
        if matches!(fault, Fault::Damage(..)) {
            // With two of three replicas damaged, repair may be impossible.
            await_all(cluster, 3, "").await?;
        }
        match inject(cluster, &load, fault, n).await {
            Ok(gap) => {
                if gap > worst {
                    crate::say(&format!("The longest pause so far: {gap:.1} s"));
                }
                (faults, worst) = (faults + 1, worst.max(gap));
            }
            // The chosen files may be unchanged since their copy. Such a fault is not counted.
            Err(error) if error.is::<harm::Unchanged>() => fault.end(cluster, n).await?,
            Err(error) => return Err(error),
        }
    }
    let registers = registers.end().await?;
    let workloads = workloads.end(cluster).await?;
    let told = finish(cluster, load, 3).await?;
    Ok(format!(
        "{faults} faults, longest pause {worst:.1} s; {actions} operator actions; {workloads}; {registers}; {told}"
    ))
}
