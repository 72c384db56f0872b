//! Traffic from another server fills the leader's slow link. The leader stays in touch with its followers, and has to hand over.

use natterjack_tests::{Outcome, eventually};

use crate::check::{leader, placement, settled};
use crate::environment::network::can_cut;
use crate::faults::{Fault, RESUME_TIMEOUT};
use crate::load::Load;
use crate::scenarios::{ROOT, finish};
use crate::servers::{Cluster, context};

pub(crate) async fn run(cluster: &mut Cluster) -> Outcome<String> {
    if !can_cut() {
        return Ok(ROOT.into());
    }
    cluster.start_all().await?;
    let mut load = Load::begin(cluster, 3).await?;
    load.add_residents(cluster).await?;
    settled(cluster, 3).await?;
    let slow = leader(cluster).await?;
    let client = cluster.client_of((slow + 1) % cluster.nodes.len()).await?;
    let (js, begin) = (context(client.clone()), std::time::Instant::now());
    Fault::Slow.begin(cluster, slow).await?;
    // Every server receives each API request.
    let flood = eventually("another leader", RESUME_TIMEOUT, || async {
        let body = vec![b' '; 2000];
        client.publish("$JS.API.STREAM.NAMES", body.into()).await?;
        Ok(None::<()>)
    });
    let moved = eventually("another leader", RESUME_TIMEOUT, || async {
        let section = placement(&js).await.unwrap_or_default();
        let leader = section["leader"].as_str();
        Ok(leader.filter(|name| *name != cluster.nodes[slow].name).map(drop))
    });
    tokio::select! {
        late = flood => late?,
        moved = moved => moved?,
    }
    let seconds = begin.elapsed().as_secs_f64();
    load.makes_progress(RESUME_TIMEOUT).await?;
    Fault::Slow.end(cluster, slow).await?;
    let told = finish(cluster, load, 3).await?;
    Ok(format!("another leader after {seconds:.1} s; {told}"))
}
