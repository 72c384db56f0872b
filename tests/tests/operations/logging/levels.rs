//! Log levels that a reload turns on.

use std::time::Duration;

use natterjack_tests::{Outcome, Server, eventually, run};

#[test]
fn a_reload_enables_debug_and_trace_lines() -> Outcome {
    run(async {
        let mut server = Server::with_config("debug: false\n").await?;
        for (config, label) in [("debug: true\n", "[DBG]"), ("trace: true\n", "[TRC]")] {
            drop(server.client().await?);
            assert!(!server.log()?.contains(label));
            server.reload(config).await?;
            drop(server.client().await?);
            eventually(label, Duration::from_secs(40), || async {
                Ok(server.log()?.contains(label).then_some(()))
            })
            .await?;
        }
        Ok(())
    })
}
