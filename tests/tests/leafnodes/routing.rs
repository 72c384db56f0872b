//! Messages over leaf links with imports, queue groups, several remotes and clusters of leaf nodes.

use std::time::Duration;

use natterjack_tests::{Outcome, Server, api, eventually, free_ports, run_within};
use rustix::process::Signal;

use crate::{ACCOUNTS, KNOWN, answered, client, connected, known, linked, page, serve};

const LIMIT: Duration = Duration::from_secs(60);

/// Starts a hub, and returns its address for leaf nodes.
async fn start_hub(more: &str) -> Outcome<(Server, String)> {
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let config = format!("http_port: -1\n{more}\nleafnodes {{ listen: \"{address}\" }}");
    Ok((Server::with_config(&config).await?, address))
}

fn leaf_config(more: &str, remotes: &str) -> String {
    format!("http_port: -1\n{more}\nleafnodes {{ reconnect: \"100ms\", remotes: [{remotes}] }}")
}

/// The field `name` of each leaf link, sorted.
async fn links(server: &Server, name: &str) -> Outcome<Vec<String>> {
    let page = page(server, "/leafz").await?;
    let links = page["leafs"].as_array().into_iter().flatten();
    let mut values: Vec<String> = links.map(|link| link[name].to_string()).collect();
    values.sort();
    Ok(values)
}

#[test]
fn a_hubs_imports_connect_two_accounts_of_one_leaf_node() -> Outcome {
    run_within(LIMIT, async {
        let (hub, at) = start_hub(
            "accounts {
               A { users: [{user: a, password: a}], exports: [{service: rate}, {stream: alert}] }
               B { users: [{user: b, password: b}]
                   imports: [{service: {account: A, subject: rate}}, {stream: {account: A, subject: alert}}] } }",
        )
        .await?;
        let remotes =
            format!("{{url: \"nats://a:a@{at}\", account: A}}, {{url: \"nats://b:b@{at}\", account: B}}");
        let leaf = Server::with_config(&leaf_config(ACCOUNTS, &remotes)).await?;
        connected(&hub, 2).await?;
        let (a, b) = (client(&leaf, "a").await?, client(&leaf, "b").await?);
        serve(&a, "rate", "1.5").await?;
        assert_eq!(answered(&b, "rate").await?.payload, "1.5");
        known(&a, "alert", &mut b.subscribe("alert").await?).await
    })
}

#[test]
fn a_queue_group_is_shared_by_its_members_behind_each_leaf_node() -> Outcome {
    run_within(LIMIT, async {
        let (hub, at) = start_hub("").await?;
        let asker = hub.client().await?;
        let mut sites = Vec::new();
        for (name, workers) in [("small", 1), ("large", 9)] {
            let site = Server::with_config(&leaf_config("", &format!("{{url: \"nats://{at}\"}}"))).await?;
            let worker = site.client().await?;
            for _ in 0..workers {
                serve(&worker, "work", name).await?;
            }
            // Interest arrives in order, so the hub then knows all workers.
            serve(&worker, name, name).await?;
            answered(&asker, name).await?;
            sites.push(site);
        }
        let mut small = 0;
        for _ in 0..400 {
            small += u32::from(asker.request("work", "".into()).await?.payload == "small");
        }
        assert!((1..120).contains(&small), "{small} of 400");
        Ok(())
    })
}

#[test]
fn disabling_a_remote_keeps_another_login_at_the_same_hub() -> Outcome {
    run_within(LIMIT, async {
        let (hub, at) = start_hub(ACCOUNTS).await?;
        let config = |disabled: bool| {
            let remotes =
                format!("{{url: \"nats://a:a@{at}\"}}, {{url: \"nats://b:b@{at}\", disabled: {disabled}}}");
            leaf_config("", &remotes)
        };
        let mut leaf = Server::with_config(&config(false)).await?;
        connected(&hub, 2).await?;
        leaf.reload(&config(true)).await?;
        connected(&hub, 1).await?;
        serve(&client(&hub, "a").await?, "still", "here").await?;
        answered(&leaf.client().await?, "still").await?;
        assert_eq!(links(&hub, "account").await?, ["\"A\""]);
        Ok(())
    })
}

#[test]
fn a_hub_learns_the_name_that_a_leaf_cluster_agrees_on() -> Outcome {
    run_within(LIMIT, async {
        let (hub, at) = start_hub("").await?;
        let ports = free_ports(2)?;
        let mut leafs = Vec::new();
        // The second server has the name, which the first one then adopts.
        for (count, (port, name)) in (1..).zip(ports.iter().zip(["", "name: EDGE,"])) {
            let cluster = format!(
                "server_name: s{port}\ncluster {{ {name} listen: \"127.0.0.1:{port}\", routes: [\"nats://127.0.0.1:{}\"] }}",
                ports[0]
            );
            let options = natterjack_tests::Options {
                config: Some(leaf_config(&cluster, &format!("{{url: \"nats://{at}\"}}"))),
                bare: true,
                ..Default::default()
            };
            leafs.push(Server::launch(options).await?);
            connected(&hub, count).await?;
        }
        eventually("a new link of the first server", KNOWN, || async {
            let created = leafs[0].log()?.matches("Leafnode connection created").count();
            Ok((created == 2).then_some(()))
        })
        .await?;
        connected(&hub, 2).await
    })
}

#[test]
fn an_empty_default_domain_uses_the_hubs_jetstream() -> Outcome {
    run_within(LIMIT, async {
        let accounts = |own: &str| {
            format!(
                "default_js_domain {{ A: \"\" }}\naccounts {{ A {{ {own} users: [{{user: a, password: a}}] }} }}"
            )
        };
        let (hub, at) = start_hub(&accounts("jetstream: enabled,")).await?;
        let remote = format!("{{url: \"nats://a:a@{at}\", account: A}}");
        let leaf = Server::with_config(&leaf_config(&accounts(""), &remote)).await?;
        serve(&client(&hub, "a").await?, "linked", "yes").await?;
        let user = client(&leaf, "a").await?;
        answered(&user, "linked").await?;
        assert_eq!(
            api(&user, "STREAM.CREATE.S", r#"{"name":"S"}"#).await?["config"]["name"],
            "S"
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_leaf_node_keeps_its_account_listed_and_is_counted_when_stale() -> Outcome {
    run_within(LIMIT, async {
        let more = format!("ping_interval: \"1s\", ping_max: 2\n{ACCOUNTS}");
        let (hub, leaf) = linked(
            (None, None),
            &more,
            "{url: \"nats://b:b@127.0.0.1:PORT\", account: B}",
        )
        .await?;
        connected(&hub, 1).await?;
        assert_eq!(page(&hub, "/accstatz").await?["account_statz"][0]["acc"], "B");
        leaf.signal(Signal::STOP)?;
        eventually("a stale leaf node", LIMIT, || async {
            let varz = page(&hub, "/varz").await?;
            Ok((varz["stale_connection_stats"]["leafs"] == 1).then_some(()))
        })
        .await
    })
}
