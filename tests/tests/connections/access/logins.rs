//! Authentication method by listener: the right credentials get in, and no wrong or missing ones do.

use natterjack_tests::{Outcome, RawConnection, Server, run_within};
use nkeys::KeyPair;
use serde_json::{Value, json};

use super::callouts::{Accounts, Callout};
use super::setup::{Certificates, Ports, Program, TEST_LIMIT, programs, start};
use super::wire::{Credentials, Listener, Tls, Wire};
use crate::operator::tokens::{self, unix_s};

/// The password `right`, hashed with the lowest cost.
const HASH: &str = "$2a$04$1wPbip5L/0xdFhlgQdBc8.JJJZxqhQiI9b5vcYFniRXWP9wE.qv/i";

/// Credentials, and whether they are right.
type Attempts = Vec<(Credentials, bool)>;

fn wrong(attempts: &[Value]) -> Attempts {
    let others = [
        json!({}),
        json!({"user": "", "pass": "", "auth_token": ""}),
        json!({"jwt": "a.b.c"}),
    ];
    let all = attempts.iter().cloned().chain(others);
    all.map(|fields| (Credentials::of(fields), false)).collect()
}

/// A running server with its ports.
struct Target {
    program: Program,
    server: Server,
    ports: Ports,
}

impl Target {
    async fn start(program: Program, config: impl FnOnce(Ports) -> String) -> Outcome<Self> {
        let ports = Ports::new()?;
        let server = start(&program, &config(ports)).await?;
        Ok(Self {
            program,
            server,
            ports,
        })
    }

    async fn expect(
        &self,
        listener: Listener,
        tls: Option<Tls<'_>>,
        credentials: &Credentials,
        is_right: bool,
    ) -> Outcome {
        let stream = self.ports.dial(&self.server, listener).await?;
        let is_admitted = Wire::log_in(stream, listener, tls, credentials).await?.is_some();
        let (program, fields) = (&self.program, &credentials.fields);
        assert_eq!(is_admitted, is_right, "{program:?} {listener:?} {fields} {tls:?}");
        Ok(())
    }

    /// Tries all `attempts` on all `listeners`. MQTT cannot sign, so credentials that must are wrong there.
    async fn check(&self, listeners: &[Listener], attempts: &Attempts) -> Outcome {
        for listener in listeners {
            for (credentials, is_right) in attempts {
                let signs = credentials.key.is_some() || credentials.proxy.is_some();
                self.expect(
                    *listener,
                    None,
                    credentials,
                    *is_right && !(listener.is_mqtt() && signs),
                )
                .await?;
            }
        }
        Ok(())
    }
}

/// Tries `attempts` on every listener for users of servers with `config`.
fn check_users(config: &str, attempts: &Attempts) -> Outcome {
    run_within(TEST_LIMIT, async {
        for program in programs() {
            let target = Target::start(program, |ports| ports.for_users(|_| None) + config).await?;
            target.check(&Listener::OF_USERS, attempts).await?;
        }
        Ok(())
    })
}

fn by_password() -> Attempts {
    let mut attempts = wrong(&[
        json!({"user": "anna"}),
        json!({"user": "anna", "pass": ""}),
        json!({"user": "anna", "pass": "righ"}),
        json!({"user": "anna", "pass": HASH}),
        json!({"user": "bert", "pass": "right"}),
        json!({"pass": "right"}),
        json!({"auth_token": "right"}),
    ]);
    attempts.push((Credentials::of(json!({"user": "anna", "pass": "right"})), true));
    attempts
}

#[test]
fn password() -> Outcome {
    for secret in ["right", HASH] {
        let user = format!("user: anna, password: \"{secret}\"");
        check_users(
            &format!("authorization {{ {user}, timeout: 20 }}"),
            &by_password(),
        )?;
        check_users(
            &format!("authorization {{ users: [ {{ {user} }} ], timeout: 20 }}"),
            &by_password(),
        )?;
    }
    Ok(())
}

#[test]
fn token() -> Outcome {
    let mut attempts = wrong(&[
        json!({"auth_token": "righ"}),
        json!({"auth_token": HASH}),
        json!({"user": "right"}),
    ]);
    attempts.push((Credentials::of(json!({"auth_token": "right"})), true));
    for secret in ["right", HASH] {
        check_users(
            &format!("authorization {{ token: \"{secret}\", timeout: 20 }}"),
            &attempts,
        )?;
    }
    Ok(())
}

#[test]
fn nkey() -> Outcome {
    let (key, other) = (KeyPair::new_user(), KeyPair::new_user());
    let named = json!({"nkey": key.public_key()});
    let mut attempts = wrong(&[named.clone(), json!({"user": key.public_key()})]);
    attempts.extend([
        (Credentials::signed(named.clone(), &other), false),
        (
            Credentials::signed(json!({"nkey": other.public_key()}), &other),
            false,
        ),
        (Credentials::signed(named, &key), true),
    ]);
    let config = format!(
        "authorization {{ users: [ {{ nkey: {} }} ], timeout: 20 }}",
        key.public_key()
    );
    check_users(&config, &attempts)
}

#[test]
fn trusted_proxy() -> Outcome {
    let (proxy, other) = (KeyPair::new_server(), KeyPair::new_server());
    let through = |proxy: Option<&KeyPair>, user| Credentials {
        proxy: proxy.cloned(),
        ..Credentials::user(user)
    };
    let attempts = vec![
        (through(None, "anna"), false),
        (through(Some(&other), "anna"), false),
        (through(Some(&proxy), "bert"), false),
        (through(Some(&proxy), "anna"), true),
    ];
    let trusted = format!("proxies {{ trusted: [ {{ key: {} }} ] }}\n", proxy.public_key());
    let users =
        "authorization { users: [ {user: anna, password: anna, proxy_required: true} ], timeout: 20 }";
    check_users(&format!("{trusted}{users}"), &attempts)?;
    run_within(TEST_LIMIT, async {
        let single = "authorization { user: anna, password: anna, proxy_required: true }";
        for (program, own) in programs()
            .iter()
            .flat_map(|program| [(program, users), (program, single)])
        {
            let config = |ports: Ports| {
                format!(
                    "{trusted}leafnodes {{ listen: \"127.0.0.1:{}\", compression: off\n{own} }}",
                    ports.leaf
                )
            };
            let target = Target::start(program.clone(), config).await?;
            target.check(&[Listener::Leaf], &attempts).await?;
        }
        Ok(())
    })
}

#[test]
fn jwt() -> Outcome {
    let (accounts, key, other) = (Accounts::new()?, KeyPair::new_user(), KeyPair::new_user());
    let user = |account, claims| Outcome::Ok(json!({"jwt": tokens::user(account, &key, json!({}), claims)?}));
    let (valid, stranger) = (user(&accounts.app, json!({}))?, KeyPair::new_account());
    let past = json!({"exp": unix_s() - 60});
    let mut attempts = wrong(&[valid.clone(), json!({"user": key.public_key()})]);
    attempts.extend([
        (Credentials::signed(valid.clone(), &other), false),
        (Credentials::signed(user(&stranger, json!({}))?, &key), false),
        (
            Credentials::signed(user(&accounts.app, past.clone())?, &key),
            false,
        ),
        (
            Credentials::signed(json!({"nkey": key.public_key()}), &key),
            false,
        ),
        (accounts.bearer(past)?.0, false),
        (accounts.bearer(json!({}))?.0, true),
        (Credentials::signed(valid, &key), true),
    ]);
    check_users(&accounts.config()?, &attempts)
}

#[test]
fn auth_callout() -> Outcome {
    let mut attempts = wrong(&[
        json!({"user": "anna", "pass": "wrong"}),
        json!({"user": "anna", "pass": "stale"}),
        json!({"user": "auth", "pass": "right"}),
    ]);
    attempts.push((Credentials::of(json!({"user": "anna", "pass": "right"})), true));
    run_within(TEST_LIMIT, async {
        for program in programs() {
            let callout = Callout::configured();
            let target =
                Target::start(program, |ports| ports.for_users(|_| None) + &callout.config()).await?;
            callout.serve_configured(&target.server).await?;
            target.check(&Listener::OF_USERS, &attempts).await?;
        }
        Ok(())
    })
}

#[test]
fn the_auth_callout_learns_that_a_user_needs_a_proxy() -> Outcome {
    run_within(TEST_LIMIT, async {
        for program in programs() {
            let callout = Callout::configured();
            let user = "APP { users: [ {user: right, password: right, proxy_required: true} ],";
            let target = Target::start(program, |_| callout.config().replace("APP {", user)).await?;
            let stream = target.ports.dial(&target.server, Listener::Client).await?;
            let watcher = Wire::log_in(stream, Listener::Client, None, &Credentials::user("auth")).await?;
            let mut watcher = watcher.ok_or("refused")?;
            watcher.subscribe("$SYS.ACCOUNT.CLIENT.AUTH.ERR", None).await;
            assert!(watcher.answers().await);
            callout.serve_configured(&target.server).await?;
            target
                .expect(Listener::Client, None, &Credentials::user("right"), false)
                .await?;
            watcher.until("$SYS.ACCOUNT.CLIENT.AUTH.ERR").await?;
        }
        Ok(())
    })
}

/// One listener maps certificates to users, and the others have no TLS.
#[test]
fn certificate() -> Outcome {
    let certificates = Certificates::new(&["billing", "stranger"])?;
    let typed = [
        json!({}),
        json!({"user": "billing"}),
        json!({"user": "billing", "pass": ""}),
    ]
    .map(Credentials::of);
    let mapping = [
        Listener::Client,
        Listener::WebSocket,
        Listener::Mqtt,
        Listener::Leaf,
    ];
    run_within(TEST_LIMIT, async {
        for (program, maps) in programs()
            .iter()
            .flat_map(|program| mapping.map(|maps| (program, maps)))
        {
            let block = certificates.block("server", "verify_and_map: true, handshake_first: true");
            let config = |ports: Ports| {
                ports.for_users(|listener| (listener == maps).then(|| block.clone()))
                    + "authorization { users: [ {user: billing} ], timeout: 20 }"
            };
            let target = Target::start(program.clone(), config).await?;
            for (listener, credentials) in Listener::OF_USERS
                .iter()
                .flat_map(|one| typed.iter().map(|typed| (*one, typed)))
            {
                if listener.port() != maps {
                    target.expect(listener, None, credentials, false).await?;
                    continue;
                }
                for own in [None, Some("stranger"), Some("forged")] {
                    target
                        .expect(listener, Some((certificates.folder(), own)), credentials, false)
                        .await?;
                }
            }
            let own = Some((certificates.folder(), Some("billing")));
            target.expect(maps, own, &typed[0], true).await?;
        }
        Ok(())
    })
}

#[test]
fn routes_and_gateways_by_password() -> Outcome {
    run_within(TEST_LIMIT, async {
        for (program, secret) in programs()
            .iter()
            .flat_map(|program| [(program, "right"), (program, HASH)])
        {
            let login = format!("authorization {{ user: anna, password: \"{secret}\", timeout: 20 }}");
            let target = Target::start(program.clone(), |ports| ports.for_servers(&login)).await?;
            target.check(&Listener::OF_SERVERS, &by_password()).await?;
        }
        Ok(())
    })
}

#[test]
fn routes_and_gateways_by_certificate() -> Outcome {
    let certificates = Certificates::new(&["peer", "stranger"])?;
    let login =
        certificates.block("server", "verify_and_map: true") + "\nauthorization { user: peer, timeout: 20 }";
    run_within(TEST_LIMIT, async {
        for program in programs() {
            let target = Target::start(program, |ports| ports.for_servers(&login)).await?;
            for listener in Listener::OF_SERVERS {
                for own in [None, Some("stranger"), Some("forged"), Some("peer")] {
                    let (tls, typed) = (
                        Some((certificates.folder(), own)),
                        Credentials::of(json!({"user": "peer"})),
                    );
                    target.expect(listener, tls, &typed, own == Some("peer")).await?;
                }
            }
        }
        Ok(())
    })
}

#[test]
fn a_connection_limit_of_zero_or_less_admits_no_client() -> Outcome {
    run_within(TEST_LIMIT, async {
        for (program, most) in programs()
            .iter()
            .flat_map(|program| [(program, 0), (program, -1)])
        {
            let config = |ports: Ports| format!("{}max_connections: {most}", ports.for_users(|_| None));
            let target = Target::start(program.clone(), config).await?;
            let clients = [Listener::Client, Listener::WebSocket, Listener::Mqtt];
            target
                .check(&clients, &vec![(Credentials::default(), false)])
                .await?;
            target
                .expect(Listener::Leaf, None, &Credentials::default(), true)
                .await?;
        }
        Ok(())
    })
}

#[test]
fn a_silent_connection_times_out_although_there_is_a_no_auth_user() -> Outcome {
    run_within(TEST_LIMIT, async {
        for program in programs() {
            let config =
                "authorization { timeout: 1, users: [ {user: guest, password: pw} ] }\nno_auth_user: guest";
            let server = start(&program, config).await?;
            let mut active = RawConnection::open(server.address()).await?;
            active.send(b"PING\r\n").await?;
            assert_eq!(active.line().await?, "PONG");
            let mut silent = RawConnection::open(server.address()).await?;
            assert_eq!(silent.until_closed().await?, "-ERR 'Authentication Timeout'\r\n");
            active.send(b"PING\r\n").await?;
            assert!(["PING", "PONG"].contains(&&*active.line().await?));
        }
        Ok(())
    })
}
