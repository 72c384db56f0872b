//! The console admits only users whose secret was verified. `tests/clients/browser` tests its pages.

use natterjack_tests::{Outcome, Server, free_ports, run};
use nkeys::KeyPair;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::operator::tokens::{Operator, user};

/// Starts a server with `config`, and checks the HTTP status of each login to `account`.
async fn check(config: &str, account: &str, logins: Vec<(Value, u16)>) -> Outcome {
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let config = format!("{config}\nhttp: \"{address}\"\nhttp_console_messages: true\n");
    let _server = Server::with_config(&config).await?;
    for (mut login, status) in logins {
        (login["op"], login["account"]) = ("login".into(), account.into());
        let body = login.to_string();
        let head = "POST /ui/messages HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length";
        let (mut stream, mut answer) = (TcpStream::connect(&address).await?, String::new());
        stream
            .write_all(format!("{head}: {}\r\n\r\n{body}", body.len()).as_bytes())
            .await?;
        stream.read_to_string(&mut answer).await?;
        assert!(
            answer.starts_with(&format!("HTTP/1.0 {status}")),
            "{body}: {answer}"
        );
    }
    Ok(())
}

#[test]
fn a_name_with_a_made_up_secret_is_refused() -> Outcome {
    let config = "no_auth_user: local
        accounts { A { users: [{user: local}, {user: open}, {user: admin, password: secret}] } }";
    let mut logins = vec![(json!({"user": "admin", "password": "secret"}), 200)];
    for name in ["local", "open"] {
        logins.extend([
            (json!({"user": name, "password": "x"}), 401),
            (json!({"user": name, "token": "x"}), 401),
            (json!({"user": name, "jwt": "x"}), 401),
            (json!({"user": name, "nkey": "x", "sig": "x"}), 401),
        ]);
    }
    run(check(config, "A", logins))
}

#[test]
fn the_default_sentinel_is_refused() -> Outcome {
    let (operator, account) = (Operator::default(), KeyPair::new_account());
    let bearer = || {
        user(
            &account,
            &KeyPair::new_user(),
            json!({"bearer_token": true}),
            json!({}),
        )
    };
    let config = operator.config(&[(&account, &operator.account(&account, json!({}))?)])?;
    let config = format!("{config}default_sentinel: \"{}\"", bearer()?);
    let logins = vec![
        (json!({"jwt": bearer()?}), 200),
        (json!({"jwt": "x"}), 401),
        (json!({"token": "x"}), 401),
    ];
    run(check(&config, &account.public_key(), logins))
}
