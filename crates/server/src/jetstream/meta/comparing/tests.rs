//! Tests of divergence detection: the majority rule, and an in-process cluster in which one replica silently loses a
//! message.

use std::path::Path;
use std::sync::Arc;

use natterjack_config::Flags;
use natterjack_store::{Seq, Unheard};
use tokio::net::TcpSocket;

use super::*;
use crate::configuration::settings;
use crate::host::start_jetstream;
use crate::jetstream::replicas::tests::{ask, until};
use crate::jetstream::stream_task::StreamTask;
use crate::server::Server;
use crate::{peers, route};

#[test]
fn a_replica_that_differs_from_most_is_odd() {
    let content = |applied, digest| Content { applied, digest };
    let (a, b, c) = (content(7, 1), content(7, 2), content(7, 3));
    assert!(!is_odd(a, &[a, a], 3));
    assert!(!is_odd(a, &[a, b], 3), "the peer has diverged");
    assert!(is_odd(a, &[b, b], 3));
    assert!(!is_odd(a, &[b, c], 3), "no majority");
    assert!(!is_odd(a, &[b], 3), "a peer is offline");
    assert!(!is_odd(content(6, 1), &[b, b], 3), "the peers are at a later index");
    assert!(!is_odd(a, &[b], 2), "no majority");
}

/// Starts a cluster of `count` servers.
pub(in crate::jetstream) async fn cluster(folder: &Path, count: usize) -> Vec<Arc<Server>> {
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
async fn start(folder: &Path, n: usize, ports: &[u16]) -> Arc<Server> {
    let file = folder.join(format!("{n}.conf"));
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
    std::fs::write(&file, text).unwrap();
    let flags = Flags::with_config(Some(file.to_string_lossy().into_owned()));
    let mut settings = settings(&flags, false).unwrap();
    let server = Server::new(settings.options).unwrap();
    let mut cluster = settings.cluster.take().unwrap();
    cluster.raft_port = -1;
    route::join(&server, cluster, None);
    peers::start(&server).unwrap();
    let starting = Arc::clone(&server);
    let started = tokio::task::spawn_blocking(move || start_jetstream(&starting)).await;
    started.unwrap().unwrap();
    route::start(&server).unwrap();
    server
}

/// A server's only replica, with its group id.
fn replica(server: &Server) -> Option<(u64, Replica)> {
    server.jetstream()?.group()?.held.all().pop()
}

async fn contents(servers: &[Arc<Server>]) -> Option<Vec<Content>> {
    let mut all = Vec::new();
    for server in servers {
        all.push(replica(server)?.1.content().await?);
    }
    Some(all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_differs_takes_everything_from_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let servers = cluster(folder.path(), 3).await;
    // Send the request through the meta leader, which may not know the other servers' subscriptions yet.
    let chief = until("a leader of the cluster", || async {
        let leads = |server: &&Arc<Server>| {
            let jetstream = server.jetstream();
            jetstream.is_some_and(|jetstream| jetstream.group().is_some_and(|group| group.leads()))
        };
        servers.iter().find(leads)
    })
    .await;
    let create = r#"{"name":"S","subjects":["s"],"num_replicas":3}"#;
    let made = ask(chief, "$JS.API.STREAM.CREATE.S", create, 1).await;
    assert!(made[0].1.contains(r#""created""#), "{made:?}");
    let leader = until("a leader of the stream", || async {
        let leads = |server: &&Arc<Server>| replica(server).is_some_and(|(_, replica)| replica.leads());
        servers.iter().find(leads)
    })
    .await;
    for n in 0..5 {
        ask(leader, "s", &n.to_string(), 1).await;
    }
    let alike = || async {
        let all = contents(&servers).await?;
        all.iter().all(|one| *one == all[0]).then_some(())
    };
    until("digests match", alike).await;

    let odd = servers
        .iter()
        .find(|server| !Arc::ptr_eq(server, leader))
        .unwrap();
    let (number, replica) = replica(odd).unwrap();
    let lose = |task: &mut StreamTask| task.group.store().remove(Seq(3), false, &mut Unheard);
    assert_eq!(replica.stream.ask(lose).await, Some(true));
    for server in &servers {
        let group = Arc::clone(server.jetstream().unwrap().group().unwrap());
        let (number, replica) = self::replica(server).unwrap();
        compare(&group, number, &replica).await;
        if Arc::ptr_eq(server, odd) {
            assert!(!group.held.note_odd(number), "it is marked already");
        } else {
            assert!(!group.held.get(number).unwrap().is_odd());
        }
    }
    until("digests match again", alike).await;
    let group = Arc::clone(odd.jetstream().unwrap().group().unwrap());
    until("the replica counts as repaired", || async {
        (!group.held.get(number)?.is_odd()).then_some(())
    })
    .await;
}
