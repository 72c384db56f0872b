//! Connection kind by event: a reload, a revocation or an expiry closes the connections that it concerns, and no others.

use natterjack_tests::{Outcome, RawConnection, Server, eventually, run_within};
use serde_json::json;

use super::callouts::{Accounts, Callout, LIFE_S};
use super::setup::{Certificates, LIMIT, Ports, TEST_LIMIT, programs, start};
use super::wire::{Credentials, Listener, Tls, Wire};
use crate::operator::tokens::unix_s;

/// The listeners on which a client can sign for an auth callout's sentinel.
const SIGNING: [Listener; 4] = [
    Listener::Client,
    Listener::WebSocket,
    Listener::Leaf,
    Listener::LeafByWebSocket,
];

/// One connection on each of `listeners`.
async fn connect(
    server: &Server,
    ports: Ports,
    listeners: &[Listener],
    tls: Option<Tls<'_>>,
    credentials: impl Fn() -> Outcome<Credentials>,
) -> Outcome<Vec<Wire>> {
    let mut wires = Vec::new();
    for listener in listeners {
        let wire = Wire::log_in(
            ports.dial(server, *listener).await?,
            *listener,
            tls,
            &credentials()?,
        )
        .await?;
        wires.push(wire.ok_or_else(|| format!("{listener:?} refused"))?);
    }
    Ok(wires)
}

async fn expect(closed: Vec<Wire>, open: Vec<Wire>) -> Outcome {
    for mut wire in closed {
        wire.closed().await?;
    }
    for (at, mut wire) in open.into_iter().enumerate() {
        assert!(wire.answers().await, "connection {at} was closed too");
    }
    Ok(())
}

#[test]
fn a_reload_removes_a_user_or_changes_its_password() -> Outcome {
    run_within(TEST_LIMIT, async {
        for after in ["", "{user: anna, password: other}"] {
            let ports = Ports::new()?;
            let config = |anna: &str| {
                let users = format!(
                    "authorization {{ timeout: 20, users: [ {{user: bert, password: bert}}\n{anna} ] }}"
                );
                ports.for_users(|_| None) + &users
            };
            let mut server = start(&None, &config("{user: anna, password: anna}")).await?;
            let anna = connect(&server, ports, &Listener::OF_USERS, None, || {
                Ok(Credentials::user("anna"))
            })
            .await?;
            let bert = connect(&server, ports, &Listener::OF_USERS, None, || {
                Ok(Credentials::user("bert"))
            })
            .await?;
            server.reload(&config(after)).await?;
            expect(anna, bert).await?;
        }
        Ok(())
    })
}

#[test]
fn a_reload_closes_an_open_server() -> Outcome {
    run_within(TEST_LIMIT, async {
        for (closing, clients) in [("authorization { token: secret }", 6), ("max_connections: -1", 4)] {
            let ports = Ports::new()?;
            let mut server = start(&None, &ports.for_users(|_| None)).await?;
            let mut wires = connect(&server, ports, &Listener::OF_USERS, None, || {
                Ok(Credentials::default())
            })
            .await?;
            server.reload(&(ports.for_users(|_| None) + closing)).await?;
            let leaf_nodes = wires.split_off(clients);
            expect(wires, leaf_nodes).await?;
        }
        Ok(())
    })
}

#[test]
fn a_reload_closes_a_subscriber_that_never_logged_in() -> Outcome {
    run_within(TEST_LIMIT, async {
        let mut server = start(&None, "max_payload: 1024").await?;
        let mut subscriber = RawConnection::open(server.address()).await?;
        subscriber.send(b"SUB secret 1\r\n").await?;
        assert_eq!(subscriber.line().await?, "+OK");
        server
            .reload("authorization { token: secret, timeout: 200 }")
            .await?;
        assert!(
            subscriber
                .until_closed()
                .await?
                .ends_with("-ERR 'Authorization Violation'\r\n")
        );
        Ok(())
    })
}

#[test]
fn a_second_connect_keeps_no_subscription_of_the_first_user() -> Outcome {
    let users = r#"authorization { users: [ {user: anna, password: anna}
        {user: bert, password: bert, permissions: {subscribe: "end"}} ] }"#;
    run_within(TEST_LIMIT, async {
        let (server, anna) = (start(&None, users).await?, || Ok(Credentials::user("anna")));
        let mut client = connect(&server, Ports::new()?, &[Listener::Client], None, anna)
            .await?
            .remove(0);
        for subject in ["secret", "end"] {
            client.subscribe(subject, None).await;
        }
        client
            .send(b"CONNECT {\"user\":\"bert\",\"pass\":\"bert\"}\r\n")
            .await;
        for subject in ["secret", "end"] {
            client.publish(subject, None).await;
        }
        assert_eq!(client.until("end").await?, [""; 0]);
        Ok(())
    })
}

/// A reload of the gateways' password is refused.
#[test]
fn a_reload_changes_the_password_of_routes() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = Ports::new()?;
        let config = |password: &str| {
            let login = format!("authorization {{ user: anna, password: {password}, timeout: 200 }}");
            format!(
                "cluster {{ name: HERE, listen: \"127.0.0.1:{}\", {login} }}",
                ports.route
            )
        };
        let mut server = start(&None, &config("anna")).await?;
        let mut routes = connect(&server, ports, &[Listener::Route], None, || {
            Ok(Credentials::user("anna"))
        })
        .await?;
        server.reload(&config("anna")).await?;
        assert!(routes[0].answers().await);
        server.reload(&config("other")).await?;
        expect(routes, Vec::new()).await
    })
}

#[test]
fn a_reload_unpins_a_certificate_that_was_accepted() -> Outcome {
    let certificates = Certificates::new(&["stolen", "spare"])?;
    run_within(TEST_LIMIT, async {
        for listeners in [&Listener::OF_USERS[..], &Listener::OF_SERVERS] {
            let ports = Ports::new()?;
            let config = |pinned: &[&str]| {
                let tls = format!("verify: true\n{}", certificates.pinned(pinned)?);
                Outcome::Ok(if listeners.contains(&Listener::Route) {
                    ports.for_servers(
                        &(certificates.block("server", &tls) + "\nauthorization { timeout: 200 }"),
                    )
                } else {
                    let block = certificates.block("server", &format!("{tls}, handshake_first: true"));
                    ports.for_users(|_| Some(block.clone()))
                })
            };
            let mut server = start(&None, &config(&["stolen", "spare"])?).await?;
            let (tls, nothing) = (
                |name| Some((certificates.folder(), Some(name))),
                || Ok(Credentials::default()),
            );
            let stolen = connect(&server, ports, listeners, tls("stolen"), nothing).await?;
            let spare = connect(&server, ports, listeners, tls("spare"), nothing).await?;
            server.reload(&config(&["spare"])?).await?;
            expect(stolen, spare).await?;
        }
        Ok(())
    })
}

#[test]
fn a_reload_unpins_a_server_that_was_dialled() -> Outcome {
    let (certificates, ports) = (Certificates::new(&["stolen", "spare"])?, Ports::new()?);
    // The other server's block, the dialling server's, and the page and field that count its connections.
    let kinds = [
        (
            "leafnodes { listen: THERE, TLS }",
            "leafnodes { remotes: [ {url: URL, TLS} ] }",
            "/leafz",
            "\"rtt\"",
        ),
        (
            "cluster { name: C, listen: THERE, TLS }",
            "cluster { name: C, listen: HERE, routes: [URL], TLS }",
            "/routez",
            "\"rid\"",
        ),
        (
            "gateway { name: A, listen: THERE, TLS }",
            "gateway { name: B, listen: HERE, gateways: [ {name: A, url: URL} ], TLS }",
            "/gatewayz",
            "\"configured\": true",
        ),
    ];
    let config = |block: &str, tls: String| {
        let address = |port| format!("\"127.0.0.1:{port}\"");
        let block = block
            .replace("THERE", &address(ports.leaf))
            .replace("HERE", &address(ports.route));
        let block = block.replace("URL", &format!("\"tls://127.0.0.1:{}\"", ports.leaf));
        format!("http_port: -1\n{}", block.replace("TLS", &tls))
    };
    run_within(TEST_LIMIT, async {
        for (there, here, page, field) in kinds {
            let _other = start(&None, &config(there, certificates.block("stolen", ""))).await?;
            let pinning = |names| {
                Outcome::Ok(config(
                    here,
                    certificates.block("server", &certificates.pinned(names)?),
                ))
            };
            let mut server = start(&None, &pinning(&["stolen", "spare"])?).await?;
            eventually(page, LIMIT, || async {
                Ok(server.page(page).await?.contains(field).then_some(()))
            })
            .await?;
            server.reload(&pinning(&["spare"])?).await?;
            eventually("a refused handshake, and no connection", LIMIT, || async {
                let is_refused = server.log()?.contains("certificate not pinned");
                Ok((is_refused && !server.page(page).await?.contains(field)).then_some(()))
            })
            .await?;
        }
        Ok(())
    })
}

#[test]
fn a_push_revokes_a_user() -> Outcome {
    run_within(TEST_LIMIT, async {
        for program in programs() {
            let (accounts, ports) = (Accounts::new()?, Ports::new()?);
            let server = start(&program, &(ports.for_users(|_| None) + &accounts.config()?)).await?;
            let ((fired, key), (kept, _)) = (accounts.bearer(json!({}))?, accounts.bearer(json!({}))?);
            let fired = connect(&server, ports, &Listener::OF_USERS, None, || Ok(fired.clone())).await?;
            let kept = connect(&server, ports, &Listener::OF_USERS, None, || Ok(kept.clone())).await?;
            // A JWT replaces another one only if it is younger.
            let issued = unix_s();
            eventually("the next second", LIMIT, || async {
                Ok((unix_s() > issued).then_some(()))
            })
            .await?;
            accounts.revoke(&server, &[key]).await?;
            expect(fired, kept).await?;
        }
        Ok(())
    })
}

#[test]
fn a_push_revokes_a_user_of_the_auth_callout_without_asking_again() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (accounts, ports) = (Accounts::new()?, Ports::new()?);
        let server = start(&None, &(ports.for_users(|_| None) + &accounts.config()?)).await?;
        let issued = accounts.serve_callout(&server).await?;
        let issued = || Outcome::Ok(issued.lock().map_err(|_| "poisoned")?.clone());
        let mut fired = connect(&server, ports, &SIGNING, None, || {
            accounts.sentinel("right, for now")
        })
        .await?;
        let kept = connect(&server, ports, &SIGNING, None, || accounts.sentinel("right")).await?;
        let keys = issued()?.into_iter().filter(|(password, _)| password != "right");
        accounts
            .revoke(&server, &keys.map(|(_, key)| key).collect::<Vec<_>>())
            .await?;
        for wire in &mut fired {
            assert_eq!(
                wire.closed().await?.as_deref(),
                Some("'User Authentication Revoked'")
            );
        }
        expect(Vec::new(), kept).await?;
        assert_eq!(issued()?.len(), 2 * SIGNING.len());
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_jwt_expires() -> Outcome {
    run_within(TEST_LIMIT, async {
        for program in programs() {
            let (accounts, ports) = (Accounts::new()?, Ports::new()?);
            let server = start(&program, &(ports.for_users(|_| None) + &accounts.config()?)).await?;
            let kept = connect(&server, ports, &Listener::OF_USERS, None, || {
                Ok(accounts.bearer(json!({}))?.0)
            })
            .await?;
            let brief = || Ok(accounts.bearer(json!({"exp": unix_s() + LIFE_S}))?.0);
            expect(
                connect(&server, ports, &Listener::OF_USERS, None, brief).await?,
                kept,
            )
            .await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_user_of_the_auth_callout_expires() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = Ports::new()?;
        let callout = Callout::configured();
        let server = start(&None, &(ports.for_users(|_| None) + &callout.config())).await?;
        callout.serve_configured(&server).await?;
        let kept = connect(&server, ports, &Listener::OF_USERS, None, || {
            Ok(Credentials::user("right"))
        })
        .await?;
        let brief = connect(&server, ports, &Listener::OF_USERS, None, || {
            Ok(Credentials::user("brief"))
        })
        .await?;
        expect(brief, kept).await
    })
}
