//! Logins that take their time: hashed passwords hold up nobody else, and nothing that is sent meanwhile is lost.

use natterjack_tests::{Options, Outcome, RawConnection, Server, eventually, run, run_within, within};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(60);
/// bcrypt of "password": a tenth of a second of work, or several in a debug build.
const HASHED: &str = "$2a$11$o4jiCKviV3xvbBORiVad3.AhLdy1NvwVe7vUDbaxizPqjUM971cAy";
/// As if it were a hash that takes sixteen times as long.
const ENDLESS: &str = "$2a$15$o4jiCKviV3xvbBORiVad3.AhLdy1NvwVe7vUDbaxizPqjUM971cAy";
const LOGINS: usize = 6;

fn users(hash: &str, timeout: &str) -> String {
    format!(
        "authorization {{ timeout: {timeout}, users: [ {{user: plain, password: p}}, {{user: hash, password: \"{hash}\"}} ] }}\n"
    )
}

fn login(user: &str, password: &str) -> String {
    format!(r#"{{"verbose":false,"user":"{user}","pass":"{password}"}}"#)
}

/// The next line that is no PING of the server.
async fn line(connection: &mut RawConnection) -> Outcome<String> {
    loop {
        let line = connection.line().await?;
        if line != "PING" {
            return Ok(line);
        }
    }
}

/// Waits for the PONG to a PING, whatever else comes before.
async fn ping(connection: &mut RawConnection) -> Outcome {
    connection.send(b"PING\r\n").await?;
    while connection.line().await? != "PONG" {}
    Ok(())
}

#[test]
fn hashed_logins_delay_no_other_client() -> Outcome {
    run_within(LONG, async {
        let server = Server::launch(Options {
            config: Some(users(HASHED, "60")),
            one_thread: true,
            ..Options::default()
        })
        .await?;
        let mut connected = RawConnection::connect(server.address(), &login("plain", "p")).await?;
        ping(&mut connected).await?;
        let mut waiting = Vec::new();
        for _ in 0..LOGINS {
            let mut connection = RawConnection::connect(server.address(), &login("hash", "password")).await?;
            connection.send(b"PING\r\n").await?;
            waiting.push(connection);
        }
        // The newest is checked first, so the oldest comes last.
        let logins = async {
            for connection in &mut waiting {
                // However long it takes, the client hears nothing else before.
                within("a hashed login", SOON, async {
                    assert_eq!(connection.line().await?, "PONG");
                    Ok(())
                })
                .await?;
            }
            Outcome::Ok(())
        };
        let mut answered = 0;
        let others = async {
            loop {
                ping(&mut connected).await?;
                let mut fresh = RawConnection::connect(server.address(), &login("plain", "p")).await?;
                ping(&mut fresh).await?;
                answered += 1;
            }
        };
        tokio::select! {
            done = logins => done?,
            failed = others => return failed,
        }
        assert!(
            answered > 3 * LOGINS,
            "only {answered} plain logins and pings beside {LOGINS} hashed logins"
        );
        Ok(())
    })
}

#[test]
fn nothing_sent_behind_a_hashed_login_is_lost() -> Outcome {
    run_within(LONG, async {
        let server = Server::with_config(&users(HASHED, "60")).await?;
        let mut witness = RawConnection::connect(server.address(), &login("plain", "p")).await?;
        witness.send(b"SUB last 1\r\n").await?;
        ping(&mut witness).await?;
        let mut eager = RawConnection::connect(server.address(), &login("hash", "password")).await?;
        eager.send(b"SUB own 7\r\nPUB own 2\r\nhi\r\nPI").await?;
        eager.send(b"NG\r\nPUB last 3\r\nend\r\n").await?;
        // Whoever has said everything may close its side before it is known.
        let said = within("the end of the session", SOON, eager.finish()).await?;
        assert_eq!(said, "MSG own 7 2\r\nhi\r\nPONG\r\n");
        assert_eq!(line(&mut witness).await?, "MSG last 1 3");
        // Neither does a client get in that sends the same with another password.
        let mut wrong = RawConnection::connect(server.address(), &login("hash", "passwort")).await?;
        wrong.send(b"PUB last 3\r\nbad\r\n").await?;
        let said = within("the refusal", SOON, wrong.until_closed()).await?;
        assert_eq!(said, "-ERR 'Authorization Violation'\r\n");
        assert_eq!(line(&mut witness).await?, "end");
        ping(&mut witness).await
    })
}

#[test]
fn the_authentication_timeout_counts_while_a_login_waits() -> Outcome {
    run(async {
        let server = Server::with_config(&users(ENDLESS, "0.3")).await?;
        let mut late = RawConnection::connect(server.address(), &login("hash", "password")).await?;
        assert_eq!(late.until_closed().await?, "-ERR 'Authentication Timeout'\r\n");
        Ok(())
    })
}

#[test]
fn a_reload_checks_changed_passwords_only() -> Outcome {
    run_within(LONG, async {
        let mut server = Server::with_config(&users(HASHED, "60")).await?;
        let mut known = RawConnection::connect(server.address(), &login("hash", "password")).await?;
        ping(&mut known).await?;
        server
            .reload(&format!("max_payload: 2000\n{}", users(HASHED, "60")))
            .await?;
        ping(&mut known).await?;
        let other = HASHED.replace("o4ji", "o4jj");
        server.reload(&users(&other, "60")).await?;
        let said = within("the refusal", SOON, known.until_closed()).await?;
        assert!(said.ends_with("-ERR 'Authorization Violation'\r\n"), "{said}");
        eventually("the refusal in the log", SOON, || async {
            let log = server.log()?;
            Ok(log.contains("authentication error").then_some(()))
        })
        .await
    })
}
