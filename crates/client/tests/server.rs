//! `natterjack_client::Server`, the helper with which users of this crate start a server in their own tests.

use natterjack_client::server::{Server, StartError};

#[tokio::test]
async fn a_server_restarts_on_its_port_and_removes_its_files() {
    let mut server = Server::builder()
        .config("http: \"127.0.0.1:-1\"")
        .start()
        .unwrap();
    let (url, dir) = (server.url(), server.dir().to_owned());
    assert!(server.url_of("monitoring").unwrap().starts_with("http://"));
    server.stop();
    assert_eq!(server.pid(), None);
    server.restart().unwrap();
    assert_eq!(server.url(), url);
    natterjack_client::connect(url)
        .await
        .unwrap()
        .flush()
        .await
        .unwrap();
    drop(server);
    assert!(!dir.exists());
}

#[test]
fn a_server_that_exits_is_reported_with_its_log() {
    let error = Server::builder().config("no_such_key: 1").start().unwrap_err();
    assert!(
        matches!(&error, StartError::Ended { log, .. } if log.contains("no_such_key")),
        "{error}"
    );
}
