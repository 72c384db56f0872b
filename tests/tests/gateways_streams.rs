//! Clusters that keep one list of streams over gateways: their start, the placement of streams, and requests without a target.

use std::time::Duration;

use natterjack_tests::{Outcome, eventually, run_within};

use super::gateways::clusters;

const LIMIT: Duration = Duration::from_secs(180);
const SOON: Duration = Duration::from_secs(60);

#[test]
fn the_gateway_port_is_bound_before_a_route_announces_it() -> Outcome {
    run_within(LIMIT, async {
        let servers = clusters(&[(None, "a1", "A")], "", "").await?;
        let (gateways, routes) = eventually("both listeners", SOON, || async {
            let log = servers[0].log()?;
            Ok(log
                .find("Listening for gateways")
                .zip(log.find("Listening for route")))
        })
        .await?;
        assert!(gateways < routes);
        Ok(())
    })
}
