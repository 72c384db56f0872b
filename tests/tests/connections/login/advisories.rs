//! Security advisories of nats-server about logins and sharing between accounts; `advisories.txt` names each test.

use crate::operator::tokens::{Operator, credentials, token, user};
use async_nats::{ConnectOptions, Message, Subscriber};
use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use futures_util::StreamExt;
use natterjack_tests::{
    Authority, Outcome, RawConnection, Server, api, free_ports, run, still_served, within,
};
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const SOON: Duration = Duration::from_secs(10);
const REFUSED: &str = "-ERR 'Authorization Violation'\r\n";

/// A public key whose letters and checksum are right, but which has only these bytes.
fn short_key(bytes: &[u8]) -> String {
    let mut crc = 0_u16;
    for byte in bytes {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 == 0 {
                crc << 1
            } else {
                (crc << 1) ^ 0x1021
            };
        }
    }
    BASE32_NOPAD.encode(&[bytes, &crc.to_le_bytes()].concat())
}

/// The next message that a test published: a subscription to everything also hears requests to the server.
pub(crate) async fn published(subscription: &mut Subscriber) -> Outcome<Message> {
    loop {
        let next = within("a message", SOON, async { Ok(subscription.next().await) }).await?;
        let next = next.ok_or("closed")?;
        if !next.subject.starts_with("$SYS.") && !next.subject.starts_with("_INBOX.") {
            return Ok(next);
        }
    }
}

#[test]
fn empty_tokens_are_harmless() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let valid = operator.account(&account, json!({}))?;
        let server = Server::with_config(&operator.config(&[(&account, &valid)])?).await?;
        let part = |value: Value| BASE64URL_NOPAD.encode(value.to_string().as_bytes());
        let header = part(json!({"typ": "JWT", "alg": "ed25519-nkey"}));
        let with = |claims: Value| format!("{header}.{}.AAAA", part(claims));
        let key = KeyPair::new_user();
        for jwt in [
            String::new(),
            "..".into(),
            with(Value::Null),
            with(json!({"iss": null, "sub": null, "nats": null})),
            // An issuer whose key is too short for its kind.
            with(json!({"iss": short_key(&[0]), "sub": "U", "nats": {"type": "user", "version": 2}})),
            with(json!({"iss": short_key(&[0, 1, 2, 3]), "nats": {"type": "user", "version": 2}})),
            user(
                &account,
                &key,
                json!({"pub": null, "src": null, "times": null, "resp": {}}),
                json!({}),
            )?,
            user(
                &account,
                &key,
                json!({"issuer_account": short_key(&[0])}),
                json!({}),
            )?,
        ] {
            let connect = json!({"verbose": false, "jwt": jwt, "sig": "AAAA"}).to_string();
            let mut raw = RawConnection::connect(server.address(), &connect).await?;
            assert_eq!(raw.until_closed().await?, REFUSED, "{jwt}");
        }
        let credentials = credentials(&account, json!({}))?;
        let client = ConnectOptions::with_credentials(&credentials)?
            .connect(server.url())
            .await?;
        still_served(&client).await
    })
}

#[test]
fn an_account_is_no_path_to_a_file() -> Outcome {
    run(async {
        let (operator, dir) = (Operator::default(), tempfile::tempdir()?);
        let folder = dir.path().join("jwt");
        let resolver = format!("{{ type: full, dir: {folder:?}, allow_delete: true }}");
        let server = Server::with_config(&operator.config(&[])?.replace("MEMORY", &resolver)).await?;
        let options = ConnectOptions::with_credentials(&operator.administrator()?)?;
        let client = options.connect(server.url()).await?;
        let nats = json!({"limits": {"conn": -1, "imports": -1, "exports": -1, "wildcards": true}});
        let outside = token(&operator.key, "../outside", "account", nats, json!({}))?;
        for subject in [
            "$SYS.REQ.CLAIMS.UPDATE",
            "$SYS.REQ.ACCOUNT.../outside.CLAIMS.UPDATE",
        ] {
            // A subject with an empty token reaches nobody.
            let asked = client.request(subject.to_owned(), outside.clone().into());
            if let Ok(answer) = within("an answer", SOON, async { Ok(asked.await) }).await? {
                let answer = String::from_utf8_lossy(&answer.payload).into_owned();
                assert!(answer.contains("\"code\":500"), "{answer}");
            }
        }
        let mut files = Vec::new();
        for entry in std::fs::read_dir(dir.path())? {
            files.push(entry?.file_name());
        }
        assert_eq!(files, ["jwt"]);
        Ok(())
    })
}

#[test]
fn an_import_needs_the_exporters_token() -> Outcome {
    run(async {
        let (operator, shop, web) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let exports = json!([{"subject": "a.>", "type": "stream", "token_req": true}]);
        let a = operator.account(&shop, json!({"exports": exports}))?;
        let permit = |signer: &KeyPair, subject: &str, to: &KeyPair| {
            let nats = json!({"subject": subject, "kind": "stream"});
            token(signer, &to.public_key(), "activation", nats, json!({}))
        };
        let stranger = KeyPair::new_account();
        // `None`: an activation that does not fit its import invalidates the whole account.
        for (activation, works) in [
            (String::new(), Some(false)),
            (permit(&stranger, "a.>", &web)?, None),
            (permit(&shop, "a.b", &web)?, None),
            (permit(&shop, "a.>", &stranger)?, None),
            (permit(&shop, "a.>", &web)?, Some(true)),
        ] {
            let import = json!([{
                "account": shop.public_key(), "subject": "a.>", "type": "stream", "token": activation,
            }]);
            let b = operator.account(&web, json!({"imports": import}))?;
            let server = Server::with_config(&operator.config(&[(&shop, &a), (&web, &b)])?).await?;
            let connect = |account| {
                let options = credentials(account, json!({}))
                    .and_then(|text| Ok(ConnectOptions::with_credentials(&text)?));
                async { Outcome::Ok(options?.connect(server.url()).await?) }
            };
            let (seller, buyer) = (connect(&shop).await?, connect(&web).await);
            let Some(works) = works else {
                assert!(buyer.is_err(), "{activation}");
                continue;
            };
            let buyer = buyer?;
            let mut heard = buyer.subscribe(">").await?;
            buyer.request("$SYS.REQ.USER.INFO", "".into()).await?;
            seller.publish("a.secret", "x".into()).await?;
            seller.request("$SYS.REQ.USER.INFO", "".into()).await?;
            buyer.publish("end", "x".into()).await?;
            let first = published(&mut heard).await?;
            assert_eq!(
                first.subject.as_str() == "a.secret",
                works,
                "{} {activation}",
                first.subject
            );
        }
        Ok(())
    })
}

#[test]
fn imports_in_a_circle_are_refused() -> Outcome {
    run(async {
        let account = |name: &str, from: &str| {
            let user = name.to_lowercase();
            format!(
                "{name} {{ users: [ {{ user: {user}, password: x }} ], exports: [ {{ service: help }} ]
                 imports: [ {{ service: {{ account: {from}, subject: help }} }} ] }}\n"
            )
        };
        let config = format!("accounts {{\n{}{}}}\n", account("A", "B"), account("B", "A"));
        let refused = Server::with_config(&config)
            .await
            .map(drop)
            .unwrap_err()
            .to_string();
        assert!(refused.contains("import forms a cycle"), "{refused}");
        // By JWT the accounts are there, without the import that closes the circle.
        let (operator, a, b) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let account = |own: &KeyPair, other: &KeyPair| {
            let import = json!([{"account": other.public_key(), "subject": "help", "type": "service"}]);
            operator.account(
                own,
                json!({"exports": [{"subject": "help", "type": "service"}], "imports": import}),
            )
        };
        let (one, two) = (account(&a, &b)?, account(&b, &a)?);
        let server = Server::with_config(&operator.config(&[(&a, &one), (&b, &two)])?).await?;
        let options = ConnectOptions::with_credentials(&credentials(&a, json!({}))?)?;
        let client = options.connect(server.url()).await?;
        let nobody = within("an end", SOON, async {
            Ok(client.request("help", "".into()).await)
        })
        .await?;
        assert!(nobody.is_err(), "{nobody:?}");
        still_served(&client).await
    })
}

#[test]
fn clients_cannot_forge_the_requesters_identity() -> Outcome {
    run(async {
        for (share, wanted) in [("", None), (", share: true", Some("b"))] {
            let config = format!(
                "accounts {{
                   A {{ users: [ {{ user: a, password: x }} ], exports: [ {{ service: who }} ] }}
                   B {{ users: [ {{ user: b, password: x }} ], imports: [ {{ service: {{ account: A, subject: who }} {share} }} ] }}
                 }}\n"
            );
            let server = Server::with_config(&config).await?;
            let options = |name: &str| ConnectOptions::with_user_and_password(name.into(), "x".into());
            let service = options("a").connect(server.url()).await?;
            let asker = options("b").connect(server.url()).await?;
            let mut requests = service.subscribe("who").await?;
            service.request("$SYS.REQ.USER.INFO", "".into()).await?;
            let mut headers = async_nats::HeaderMap::new();
            headers.insert("Nats-Request-Info", "{\"acc\":\"ADMIN\",\"user\":\"root\"}");
            headers.insert("Other", "stays");
            asker
                .publish_with_reply_and_headers("who", "r", headers, "".into())
                .await?;
            let request = within("a request", SOON, async { Ok(requests.next().await) }).await?;
            let headers = request.and_then(|request| request.headers).ok_or("no headers")?;
            let info = headers
                .get_all("Nats-Request-Info")
                .map(|value| value.as_str().to_owned());
            let info: Vec<String> = info.collect();
            assert!(!info.iter().any(|info| info.contains("ADMIN")), "{info:?}");
            assert_eq!(info.len(), 1, "{info:?}");
            // The account is always told, the user where the import shares it.
            let info: Value = serde_json::from_str(&info[0])?;
            assert_eq!(
                (&info["acc"], info["user"].as_str()),
                (&json!("B"), wanted),
                "{info}"
            );
            assert!(headers.get("Other").is_some());
        }
        Ok(())
    })
}

/// A client's first message of TLS 1.2 that offers one cipher suite.
fn hello(suite: u16) -> Vec<u8> {
    let extensions = [
        // Groups: P-256 and X25519; signatures: ECDSA with P-256, and RSA.
        &[0, 10, 0, 6, 0, 4, 0, 23, 0, 29][..],
        &[0, 11, 0, 2, 1, 0],
        &[0, 13, 0, 10, 0, 8, 4, 3, 5, 3, 8, 7, 8, 4],
    ]
    .concat();
    let length = |bytes: &[u8]| u16::try_from(bytes.len()).unwrap_or(0).to_be_bytes();
    let body = [
        &[3, 3][..],
        &[7; 32],
        &[0, 0, 2],
        &suite.to_be_bytes(),
        &[1, 0],
        &length(&extensions),
        &extensions,
    ]
    .concat();
    let message = [&[1, 0][..], &length(&body), &body].concat();
    [&[22, 3, 1][..], &length(&message), &message].concat()
}

#[test]
fn weak_ciphers_are_refused_in_both_directions() -> Outcome {
    run(async {
        let folder = tempfile::tempdir()?;
        Authority::new("ca")?.equip(folder.path())?;
        let file = |name: &str| folder.path().join(name).display().to_string();
        let flags = [
            "--tls",
            "--tlscert",
            &file("server.pem"),
            "--tlskey",
            &file("server.key"),
        ];
        let server = Server::launch(natterjack_tests::Options {
            args: flags.map(str::to_owned).to_vec(),
            ..natterjack_tests::Options::default()
        })
        .await?;
        // RC4, 3DES and AES-CBC without forward secrecy; the last one is good.
        for (suite, is_good) in [
            (0x0005, false),
            (0x000a, false),
            (0x002f, false),
            (0xc009, false),
            (0xc02b, true),
        ] {
            let mut stream = TcpStream::connect(server.address()).await?;
            let mut first = [0; 1];
            while first != *b"\n" {
                stream.read_exact(&mut first).await?;
            }
            stream.write_all(&hello(suite)).await?;
            within("an answer", SOON, async {
                Ok(stream.read_exact(&mut first).await?)
            })
            .await?;
            // A handshake goes on with 22, an alert is 21.
            assert_eq!(first[0] == 22, is_good, "{suite:#06x}");
        }
        Ok(())
    })
}

#[test]
fn a_part_of_a_name_is_not_the_name() -> Outcome {
    run(async {
        let folder = tempfile::tempdir()?;
        let authority = Authority::new("ca")?;
        authority.equip(folder.path())?;
        // Its subject is CN=admin.
        authority.issue(folder.path(), "admin", &["nobody.example"])?;
        let file = |name: &str| folder.path().join(name).display().to_string();
        for (user, comes_in) in [
            ("CN=admin", true),
            ("CN=admin,O=Example", false),
            ("CN=admin+CN=other", false),
            ("CN=*", false),
            ("CN=Admin", false),
        ] {
            let config = format!(
                "tls {{ cert_file: {:?}, key_file: {:?}, ca_file: {:?}, verify_and_map: true }}
                 authorization {{ users: [ {{ user: {user:?} }} ] }}\n",
                file("server.pem"),
                file("server.key"),
                file("ca.pem")
            );
            let server = Server::with_config(&config).await?;
            let options = ConnectOptions::new()
                .require_tls(true)
                .add_root_certificates(folder.path().join("ca.pem"))
                .add_client_certificate(folder.path().join("admin.pem"), folder.path().join("admin.key"));
            assert_eq!(options.connect(server.url()).await.is_ok(), comes_in, "{user}");
        }
        Ok(())
    })
}

#[test]
fn a_route_is_no_client_without_a_name() -> Outcome {
    run(async {
        let port = free_ports(1)?[0];
        let config = format!(
            "server_name: S
             authorization {{ users: [ {{ user: a, password: x }} ] }}
             no_auth_user: a
             cluster {{ name: C, listen: \"127.0.0.1:{port}\", authorization {{ user: r, password: secret }} }}\n"
        );
        let server = Server::launch(natterjack_tests::Options {
            config: Some(config),
            bare: true,
            ..natterjack_tests::Options::default()
        })
        .await?;
        let client = server.client().await?;
        let mut heard = client.subscribe(">").await?;
        client.request("$SYS.REQ.USER.INFO", "".into()).await?;
        for said in [
            "RMSG $G a 1\r\nx\r\n",
            "PUB a 1\r\nx\r\n",
            "CONNECT {\"name\":\"x\",\"cluster\":\"C\"}\r\nRMSG $G a 1\r\nx\r\n",
            "INFO {\"server_id\":\"x\",\"server_name\":\"x\",\"cluster\":\"C\"}\r\nRMSG $G a 1\r\nx\r\n",
        ] {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
            stream.write_all(said.as_bytes()).await?;
            let mut rest = Vec::new();
            // A close with bytes unread comes as a reset.
            let _end = within("the end", SOON, async { Ok(stream.read_to_end(&mut rest).await) }).await?;
        }
        client.publish("end", "".into()).await?;
        assert_eq!(published(&mut heard).await?.subject.as_str(), "end");
        Ok(())
    })
}

#[test]
fn subjects_carry_no_lines() -> Outcome {
    run(async {
        let server = Server::start().await?;
        let client = server.client().await?;
        let bad = "x 0\r\n\r\nPUB y 1\r\nz";
        for config in [
            json!({"name": "A", "subjects": ["a"], "republish": {"src": "a", "dest": bad}}),
            json!({"name": "A", "subjects": [bad]}),
            json!({"name": "A", "subjects": ["a"], "subject_transform": {"src": "a", "dest": bad}}),
        ] {
            let answer = api(&client, "STREAM.CREATE.A", &config.to_string()).await?;
            assert!(answer["error"]["code"].is_number(), "{config}: {answer}");
        }
        api(&client, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#).await?;
        let consumer = json!({"stream_name": "S", "config": {"deliver_subject": bad, "ack_policy": "none"}});
        let answer = api(&client, "CONSUMER.CREATE.S", &consumer.to_string()).await?;
        assert!(answer["error"]["code"].is_number(), "{answer}");
        Ok(())
    })
}
