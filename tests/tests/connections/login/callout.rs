//! Auth callout: a service written with the official client decides who connects. All of it holds for nats-server 2.15.3 as well.

use crate::operator::tokens::{Operator, credentials, token, unix_s, user};
use async_nats::{Client, ConnectOptions, HeaderMap};
use futures_util::StreamExt;
use natterjack_tests::{
    Options, Outcome, RawConnection, Server, eventually, free_ports, run, settled, within,
};
use nkeys::{KeyPair, XKey};
use serde_json::{Value, json};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(10);
const REFUSED: &str = "-ERR 'Authorization Violation'\r\n";
/// Requests that a test may leave unread.
const REQUESTS_MAX: usize = 100;

/// Reads the claims of a token; the service trusts whoever may publish to it.
fn claims(token: &str) -> Outcome<Value> {
    let part = token.split('.').nth(1).ok_or("no token")?;
    let json = data_encoding::BASE64URL_NOPAD.decode(part.as_bytes())?;
    Ok(serde_json::from_slice(&json)?)
}

/// The words of a service: about a client called `bob` that he may come in, about others something else.
struct Service {
    /// Signs the answers.
    issuer: KeyPair,
    /// Signs the users: another account's key, or the same.
    users: KeyPair,
    /// Opens and seals, if requests are sealed.
    xkey: Option<XKey>,
    /// Rights of users, beside their names.
    rights: Value,
    /// The account of users in the configuration.
    account: &'static str,
}

impl Service {
    fn new(account: &'static str) -> Self {
        Self {
            issuer: KeyPair::new_account(),
            users: KeyPair::new_account(),
            xkey: None,
            rights: json!({}),
            account,
        }
    }

    fn answer(&self, request: &Value) -> Outcome<Option<String>> {
        let about = &request["nats"];
        let key = about["user_nkey"].as_str().ok_or("no key")?;
        let name = about["connect_opts"]["user"].as_str().unwrap_or_default();
        let response = match name {
            "silence" => return Ok(None),
            "stranger" => json!({"error": "not today"}),
            _ => {
                let mut claims = json!({"name": format!("the {name}"), "aud": self.account});
                if name == "guest" {
                    claims["exp"] = (unix_s() + 2).into();
                }
                let mut rights = json!({"subs": -1, "data": -1, "payload": -1});
                let more = self.rights.as_object().ok_or("no rights")?.clone();
                rights.as_object_mut().ok_or("no rights")?.extend(more);
                json!({"jwt": token(&self.users, key, "user", rights, claims)?})
            }
        };
        let server = about["server_id"]["id"].clone();
        Ok(Some(token(
            &self.issuer,
            key,
            "authorization_response",
            response,
            json!({"aud": server}),
        )?))
    }

    /// Answers until the client closes. Gives the requests.
    async fn serve(self, client: Client) -> Outcome<tokio::sync::mpsc::Receiver<Value>> {
        let mut requests = client.subscribe("$SYS.REQ.USER.AUTH").await?;
        settled(&client).await?;
        let (heard, told) = tokio::sync::mpsc::channel(REQUESTS_MAX);
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                let sender = request
                    .headers
                    .as_ref()
                    .and_then(|h: &HeaderMap| h.get("Nats-Server-Xkey"));
                let sender = sender
                    .map(|key| XKey::from_public_key(key.as_str()))
                    .transpose()?;
                let text = match (&self.xkey, &sender) {
                    (Some(own), Some(sender)) => own.open(&request.payload, sender)?,
                    _ => request.payload.to_vec(),
                };
                let request_claims = claims(&String::from_utf8(text)?)?;
                let answer = self.answer(&request_claims)?;
                heard.send(request_claims).await?;
                let (Some(answer), Some(reply)) = (answer, request.reply) else {
                    continue;
                };
                let answer = match (&self.xkey, &sender) {
                    (Some(own), Some(sender)) => own.seal(answer.as_bytes(), sender)?,
                    _ => answer.into_bytes(),
                };
                client.publish(reply, answer.into()).await?;
            }
            Outcome::Ok(())
        });
        Ok(told)
    }
}

async fn connect(server: &Server, name: &str, password: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(name.into(), password.into());
    Ok(options.connect(server.url()).await?)
}

async fn ask(client: &Client, subject: &str) -> Outcome<Value> {
    let answer = within("an answer", SOON, async {
        Ok(client.request(subject.to_owned(), "".into()).await?)
    });
    Ok(serde_json::from_slice(&answer.await?.payload)?)
}

async fn refused(server: &Server, name: &str) -> Outcome {
    let connect = json!({"verbose": false, "user": name, "pass": "x"}).to_string();
    let mut raw = RawConnection::connect(server.address(), &connect).await?;
    assert_eq!(raw.until_closed().await?, REFUSED);
    Ok(())
}

fn config(service: &Service, more: &str) -> String {
    let issuer = service.issuer.public_key();
    format!(
        "accounts {{
            AUTH {{ users: [ {{ user: auth, password: auth }} ] }}
            APP {{ users: [ {{ user: app, password: app }} ] }}
            OTHER {{ users: [ {{ user: other, password: other }} ] }}
            SYS {{}}
        }}
        system_account: SYS
        authorization {{ timeout: 1, auth_callout {{ issuer: {issuer}, account: AUTH, auth_users: [ auth ] {more} }} }}\n"
    )
}

#[test]
fn a_user_in_the_account_of_the_service_cannot_overhear_logins() -> Outcome {
    run(async {
        let mut service = Service::new("AUTH");
        service.users = KeyPair::from_seed(&service.issuer.seed()?)?;
        let server = Server::with_config(&config(&service, "")).await?;
        let _requests = service.serve(connect(&server, "auth", "auth").await?).await?;
        let login = json!({"verbose": false, "user": "bob", "pass": "x"}).to_string();
        let mut bob = RawConnection::connect(server.address(), &login).await?;
        for line in [
            "SUB $SYS.REQ.USER.AUTH 1\r\n",
            "SUB $SYS._INBOX.> 2\r\n",
            "PUB $SYS._INBOX.a.b 0\r\n\r\n",
        ] {
            bob.send(line.as_bytes()).await?;
            while !bob.line().await?.starts_with("-ERR 'Permissions Violation") {}
        }
        Ok(())
    })
}

#[test]
fn a_service_decides_about_logins() -> Outcome {
    run(async {
        let mut service = Service::new("APP");
        service.users = KeyPair::from_seed(&service.issuer.seed()?)?;
        service.rights = json!({"pub": {"deny": ["secret"]}});
        let config = config(&service, ", allowed_accounts: [ APP ]");
        let server = Server::with_config(&(config + "http_port: -1, debug: true\n")).await?;
        let auth = connect(&server, "auth", "auth").await?;
        let mut errors = auth.subscribe("$SYS.ACCOUNT.CLIENT.AUTH.ERR").await?;
        let mut requests = service.serve(auth.clone()).await?;

        let bob = connect(&server, "bob", "any").await?;
        let request = requests.recv().await.ok_or("no request")?;
        assert_eq!(request["aud"], "nats-authorization-request");
        let about = &request["nats"];
        assert_eq!(about["connect_opts"]["pass"], "any", "{about}");
        assert_eq!(about["client_info"]["user"], "bob", "{about}");
        assert_eq!(about["client_info"]["kind"], "Client", "{about}");
        assert_eq!(about["server_id"]["version"], "2.15.1", "{about}");
        let who = ask(&bob, "$SYS.REQ.USER.INFO").await?;
        assert_eq!(who["data"]["account"], "APP", "{who}");
        assert_eq!(who["data"]["user"], "the bob", "{who}");
        assert_eq!(
            who["data"]["permissions"]["publish"]["deny"],
            json!(["secret"]),
            "{who}"
        );
        let page = server.page("/connz?auth=1").await?;
        assert!(page.contains("the bob") && !page.contains("any"), "{page}");

        // A configured user with the right password is asked about too, unless its account is not the service's business.
        let app = connect(&server, "app", "app").await?;
        assert_eq!(ask(&app, "$SYS.REQ.USER.INFO").await?["data"]["user"], "the app");
        let other = connect(&server, "other", "other").await?;
        assert_eq!(ask(&other, "$SYS.REQ.USER.INFO").await?["data"]["user"], "other");
        // Without credentials nobody is known to the service, which lets it in under a name of its own.
        let nobody = server.client().await?;
        assert_eq!(ask(&nobody, "$SYS.REQ.USER.INFO").await?["data"]["user"], "the ");

        refused(&server, "stranger").await?;
        let error = within("the event", SOON, async { Ok(errors.next().await) })
            .await?
            .ok_or("no event")?;
        let error: Value = serde_json::from_slice(&error.payload)?;
        assert_eq!(
            error["reason"], "Auth callout service returned an error: not today",
            "{error}"
        );
        assert_eq!(error["client"]["acc"], "AUTH", "{error}");
        refused(&server, "silence").await?;
        let log = server.log()?;
        assert!(
            log.contains("[WRN] Auth callout service returned an error: not today"),
            "{log}"
        );
        assert!(
            log.contains("Authorization callout response not received in time on account \"AUTH\""),
            "{log}"
        );

        // A token that ends takes its client along.
        let guest = json!({"verbose": false, "user": "guest", "pass": "x"}).to_string();
        let mut guest = RawConnection::connect(server.address(), &guest).await?;
        let said = guest.until_closed().await?;
        assert!(said.ends_with("-ERR 'User Authentication Expired'\r\n"), "{said}");
        Ok(())
    })
}

#[test]
fn only_servers_ask_the_service() -> Outcome {
    run(async {
        let mut service = Service::new("AUTH");
        service.users = KeyPair::from_seed(&service.issuer.seed()?)?;
        let server = Server::with_config(&config(&service, "")).await?;
        let auth = connect(&server, "auth", "auth").await?;
        let mut requests = service.serve(auth.clone()).await?;
        connect(&server, "bob", "any").await?;
        requests.recv().await.ok_or("no request")?;
        for name in ["auth", "bob"] {
            let connect = json!({"verbose": false, "user": name, "pass": "auth"}).to_string();
            let mut raw = RawConnection::connect(server.address(), &connect).await?;
            raw.send(b"PUB $SYS.REQ.USER.AUTH r 0\r\n\r\n").await?;
            let said = raw.line().await?;
            assert_eq!(
                said, "-ERR 'Permissions Violation for Publish to \"$SYS.REQ.USER.AUTH\"'",
                "{name}"
            );
        }
        Ok(())
    })
}

#[test]
fn requests_and_answers_are_sealed() -> Outcome {
    run(async {
        let (mut service, xkey) = (Service::new("APP"), XKey::new());
        service.users = KeyPair::from_seed(&service.issuer.seed()?)?;
        let server =
            Server::with_config(&config(&service, &format!(", xkey: {}", xkey.public_key()))).await?;
        service.xkey = Some(xkey);
        let auth = connect(&server, "auth", "auth").await?;
        let mut seen = auth.subscribe("$SYS.REQ.USER.AUTH").await?;
        let mut requests = service.serve(auth.clone()).await?;
        let bob = connect(&server, "bob", "hidden").await?;
        let request = requests.recv().await.ok_or("no request")?;
        assert_eq!(request["nats"]["connect_opts"]["pass"], "hidden");
        assert_eq!(ask(&bob, "$SYS.REQ.USER.INFO").await?["data"]["account"], "APP");
        let sealed = seen.next().await.ok_or("no request")?;
        assert!(!sealed.payload.starts_with(b"eyJ"), "{:?}", sealed.payload);
        // Another key opens nothing, and neither does one of zeros.
        let server = sealed
            .headers
            .as_ref()
            .and_then(|headers| headers.get("Nats-Server-Xkey"));
        let server = XKey::from_public_key(server.ok_or("no key")?.as_str())?;
        for other in [XKey::new(), XKey::new_from_raw([0; 32])] {
            assert!(other.open(&sealed.payload, &server).is_err());
        }
        Ok(())
    })
}

#[test]
fn an_account_by_jwt_has_its_own_service() -> Outcome {
    run(async {
        let operator = Operator::default();
        let (auth, app, other) = (
            KeyPair::new_account(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let key = KeyPair::new_user();
        let callout = json!({"auth_users": [key.public_key()], "allowed_accounts": [app.public_key()]});
        let (a, b, c) = (
            operator.account(&auth, json!({"authorization": callout}))?,
            operator.account(&app, json!({}))?,
            operator.account(&other, json!({}))?,
        );
        let accounts = [(&auth, a.as_str()), (&app, b.as_str()), (&other, c.as_str())];
        let server =
            Server::with_config(&(operator.config(&accounts)? + "authorization { timeout: 1 }\n")).await?;
        let own = format!(
            "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
            user(&auth, &key, json!({}), json!({}))?,
            key.seed()?
        );
        let client = ConnectOptions::with_credentials(&own)?
            .connect(server.url())
            .await?;
        for (account, wanted) in [(&auth, true), (&app, true), (&other, false)] {
            let service = Service {
                issuer: KeyPair::from_seed(&auth.seed()?)?,
                users: KeyPair::from_seed(&account.seed()?)?,
                ..Service::new("")
            };
            let mut requests = service.serve(client.clone()).await?;
            // A sentinel: its token opens the door as far as to the service.
            let sentinel = credentials(&auth, json!({"pub": {"deny": [">"]}, "sub": {"deny": [">"]}}))?;
            let options = ConnectOptions::with_credentials(&sentinel)?;
            let joined = options
                .user_and_password("bob".into(), "x".into())
                .connect(server.url())
                .await;
            let request = requests.recv().await.ok_or("no request")?;
            assert!(request["nats"]["connect_opts"]["jwt"].is_string(), "{request}");
            assert_eq!(joined.is_ok(), wanted, "{joined:?}");
            if let Ok(bob) = joined {
                let who = ask(&bob, "$SYS.REQ.USER.INFO").await?;
                assert_eq!(who["data"]["account"], account.public_key(), "{who}");
                assert_eq!(who["data"]["user"], "the bob", "{who}");
            }
            // The next service takes its place.
            drop(requests);
        }
        Ok(())
    })
}

#[test]
fn servers_of_a_cluster_ask_one_service() -> Outcome {
    run(async {
        let mut service = Service::new("APP");
        service.users = KeyPair::from_seed(&service.issuer.seed()?)?;
        let config = config(&service, "");
        let ports = free_ports(2)?;
        let mut servers = Vec::new();
        for [own, other] in [[ports[0], ports[1]], [ports[1], ports[0]]] {
            let cluster = format!(
                "cluster {{ name: C, listen: \"127.0.0.1:{own}\", routes: [\"nats://127.0.0.1:{other}\"] }}"
            );
            let options = Options {
                config: Some(format!("server_name: n{own}\n{config}{cluster}\n")),
                bare: true,
                ..Options::default()
            };
            servers.push(Server::launch(options).await?);
        }
        let auth = connect(&servers[0], "auth", "auth").await?;
        let _requests = service.serve(auth.clone()).await?;
        let joined = eventually("the service on the other server", SOON, || async {
            Ok(connect(&servers[1], "bob", "x").await.ok())
        });
        let who = ask(&joined.await?, "$SYS.REQ.USER.INFO").await?;
        assert_eq!(who["data"]["user"], "the bob", "{who}");
        Ok(())
    })
}

#[test]
fn a_service_decides_about_leaf_nodes() -> Outcome {
    run(async {
        let mut service = Service::new("APP");
        service.users = KeyPair::from_seed(&service.issuer.seed()?)?;
        let port = free_ports(1)?[0];
        let listen = format!("http_port: -1, leafnodes {{ listen: \"127.0.0.1:{port}\" }}");
        let hub = Server::with_config(&(config(&service, "") + &listen)).await?;
        let remote = |login: &str| {
            format!(
                "leafnodes {{ reconnect: \"100ms\", remotes: [ {{ url: \"nats://{login}@127.0.0.1:{port}\" }} ] }}"
            )
        };
        // The configuration knows this user, and still does not decide.
        let early = Server::with_config(&remote("app:app")).await?;
        eventually("a refusal without a service", SOON, || async {
            Ok(early.log()?.contains("Authorization Violation").then_some(()))
        })
        .await?;
        drop(early);
        let mut requests = service.serve(connect(&hub, "auth", "auth").await?).await?;
        let _leaf = Server::with_config(&remote("bob:any")).await?;
        let request = requests.recv().await.ok_or("no request")?;
        assert_eq!(request["nats"]["client_info"]["kind"], "Leafnode", "{request}");
        eventually("the leaf node in its account", SOON, || async {
            Ok(hub
                .page("/leafz")
                .await?
                .contains("\"account\": \"APP\"")
                .then_some(()))
        })
        .await
    })
}
