//! Tests of divergence detection: the majority rule, and an in-process cluster in which one replica silently loses a
//! message.

use std::path::Path;
use std::sync::Arc;

use natterjack_broker::link::route;
use natterjack_store::{IgnoreRemoved, Seq};
use tokio::net::TcpSocket;

use super::*;
use crate::Host;
use crate::replicas::tests::{request, wait_until};

#[test]
fn a_replica_that_differs_from_a_majority_has_diverged() {
    let content = |applied, digest| ReplicaDigest { applied, digest };
    let (a, b, c) = (content(7, 1), content(7, 2), content(7, 3));
    assert!(!is_diverged(a, &[a, a], 3));
    assert!(!is_diverged(a, &[a, b], 3), "the peer has diverged");
    assert!(is_diverged(a, &[b, b], 3));
    assert!(!is_diverged(a, &[b, c], 3), "no majority");
    assert!(!is_diverged(a, &[b], 3), "a peer is offline");
    assert!(
        !is_diverged(content(6, 1), &[b, b], 3),
        "the peers are at a later index"
    );
    assert!(!is_diverged(a, &[b], 2), "no majority");
}

/// Starts a cluster of `count` servers.
pub(crate) async fn start_cluster(folder: &Path, count: usize) -> Vec<Arc<Host>> {
    // Linux does not hand out a bound port again, but lets a server listen on it, since this socket does not listen.
    let reserve = |_| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    };
    let reserved: Vec<TcpSocket> = (0..count).map(reserve).collect();
    let ports: Vec<u16> = reserved.iter().map(|s| s.local_addr().unwrap().port()).collect();
    let mut servers = Vec::new();
    for n in 0..count {
        servers.push(start(folder, n, &ports).await);
    }
    servers
}

/// Starts server `n` of a cluster, without a client port.
async fn start(folder: &Path, n: usize, ports: &[u16]) -> Arc<Host> {
    let routes: Vec<String> = ports
        .iter()
        .map(|port| format!("\"nats://127.0.0.1:{port}\""))
        .collect();
    let text = format!(
        "server_name: n{n}\njetstream {{ store_dir: {:?} }}\n\
         cluster {{ name: C, listen: \"127.0.0.1:{}\", routes: [{}] }}",
        folder.join(n.to_string()),
        ports[n],
        routes.join(", ")
    );
    let loaded = natterjack_config::load(&text, "test.conf", &mut NoIncludes, Default::default());
    let options = loaded.unwrap().options;
    natterjack_config::check(&options).unwrap();
    let mut cluster = options.cluster.clone().unwrap();
    let host = Host::new(natterjack_broker::broker::Broker::new(options, "test").unwrap());
    cluster.raft_port = -1;
    route::init(&host.broker, cluster, None);
    host.start_peers().unwrap();
    let starting = Arc::clone(&host);
    let started = tokio::task::spawn_blocking(move || starting.start()).await;
    started.unwrap().unwrap();
    route::start(&host.broker).unwrap();
    host
}

/// A server's only replica, with its group id.
fn replica(host: &Host) -> Option<(u64, OpenReplica)> {
    host.jetstream()?.cluster_node()?.local_replicas.all().pop()
}

async fn digests(servers: &[Arc<Host>]) -> Option<Vec<ReplicaDigest>> {
    let mut all = Vec::new();
    for server in servers {
        all.push(replica(server)?.1.digest().await?);
    }
    Some(all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_replica_is_replaced_by_a_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(folder.path(), 3).await;
    // Send the request through the meta leader, which may not know the other servers' subscriptions yet.
    let meta_leader = wait_until("a leader of the cluster", || async {
        let leads = |host: &&Arc<Host>| {
            let jetstream = host.jetstream();
            jetstream
                .is_some_and(|jetstream| jetstream.cluster_node().is_some_and(|node| node.meta.is_leader()))
        };
        servers.iter().find(leads)
    })
    .await;
    let create = r#"{"name":"S","subjects":["s"],"num_replicas":3}"#;
    let created = request(meta_leader, "$JS.API.STREAM.CREATE.S", create, 1).await;
    assert!(created[0].1.contains(r#""created""#), "{created:?}");
    let leader = wait_until("a leader of the stream", || async {
        let leads = |server: &&Arc<Host>| replica(server).is_some_and(|(_, replica)| replica.leads());
        servers.iter().find(leads)
    })
    .await;
    for n in 0..5 {
        request(leader, "s", &n.to_string(), 1).await;
    }
    let all_equal = || async {
        let all = digests(&servers).await?;
        all.iter().all(|one| *one == all[0]).then_some(())
    };
    wait_until("digests match", all_equal).await;

    let diverged = servers
        .iter()
        .find(|server| !Arc::ptr_eq(server, leader))
        .unwrap();
    let (group_id, replica) = replica(diverged).unwrap();
    let removed = replica
        .stream
        .drive(|_, group, _| group.store().remove(Seq(3), false, &mut IgnoreRemoved));
    assert_eq!(removed.await, Some(true));
    for host in &servers {
        let node = Arc::clone(host.jetstream().unwrap().cluster_node().unwrap());
        let (group_id, replica) = self::replica(host).unwrap();
        compare(&node, group_id, &replica).await;
        if Arc::ptr_eq(host, diverged) {
            assert!(
                !node.local_replicas.mark_diverged(group_id),
                "it is marked already"
            );
        } else {
            assert!(!node.local_replicas.get(group_id).unwrap().is_diverged());
        }
    }
    wait_until("digests match again", all_equal).await;
    let node = Arc::clone(diverged.jetstream().unwrap().cluster_node().unwrap());
    wait_until("the replica counts as repaired", || async {
        (!node.local_replicas.get(group_id)?.is_diverged()).then_some(())
    })
    .await;
}

struct NoIncludes;

impl natterjack_conf::Source for NoIncludes {
    fn include(&mut self, _from: &str, path: &str) -> Result<(String, String), String> {
        Err(format!("no file {path}"))
    }

    fn env(&self, _name: &str) -> Option<String> {
        None
    }
}
