//! Routes, gateways and leaf nodes connect by a name that resolves slowly, to the addresses of all servers.

use std::process::Command;
use std::time::Duration;

use natterjack_tests::patient::retry;
use natterjack_tests::{Options, Outcome, Server, free_ports, joined, run_within};

#[test]
fn one_slow_name_stands_for_all_servers() -> Outcome {
    run_within(Duration::from_secs(120), async {
        let folder = tempfile::tempdir()?;
        let library = folder.path().join("resolver.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/network/host_names.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-ldl", "-o"]);
        assert!(compiler.arg(&library).status()?.success());
        let start = |config: String, has_jetstream: bool| {
            Server::launch(Options {
                config: Some(config),
                prelude: Some(format!("export LD_PRELOAD='{}'", library.display())),
                bare: !has_jetstream,
                ..Options::default()
            })
        };
        let ports = free_ports(3)?;
        let (route, gateway, leaf) = (ports[0], ports[1], ports[2]);
        let gateways = format!("gateways: [{{name: C, url: \"nats://all.test:{gateway}\"}}]");
        let mut servers = Vec::new();
        for n in 2..=4 {
            let config = format!(
                "server_name: n{n}, http_port: -1, system_account: \"$SYS\"\n\
                 cluster {{ name: C, listen: \"127.0.0.{n}:{route}\", routes: [\"nats://all.test:{route}\"] }}\n\
                 gateway {{ name: C, listen: \"127.0.0.{n}:{gateway}\" }}, leafnodes {{ listen: \"127.0.0.{n}:{leaf}\" }}"
            );
            servers.push(start(config, true).await?);
        }
        joined(&servers).await?;
        let client = servers[0].client().await?;
        natterjack_tests::patient::api(&client, "STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#)
            .await?;
        for config in [
            format!("gateway {{ name: D, listen: \"127.0.0.1:-1\", {gateways} }}"),
            format!("leafnodes {{ remotes: [{{url: \"nats://all.test:{leaf}\"}}] }}"),
        ] {
            let server = start(config.clone(), false).await?;
            let client = server.client().await?;
            retry(&config, || client.request("S", "".into())).await?;
        }
        Ok(())
    })
}
