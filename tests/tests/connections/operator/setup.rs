//! Operator mode before all accounts are known, and tokens as other tools write them.

use async_nats::{Client, ConnectOptions};
use natterjack_tests::{Options, Outcome, Server, api, eventually, free_ports, run};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::operator::tokens::{Operator, credentials, token, unix_s};

fn empty_resolver(operator: &Operator, folder: &std::path::Path) -> Outcome<String> {
    let (token, folder) = (operator.token()?, folder.display());
    Ok(format!(
        "operator: \"{token}\"\nresolver {{ type: full, dir: \"{folder}\" }}\n"
    ))
}

async fn connect(server: &Server, credentials: &str) -> Outcome<Client> {
    Ok(ConnectOptions::with_credentials(credentials)?
        .connect(server.url())
        .await?)
}

#[test]
fn an_empty_resolver_takes_the_first_push() -> Outcome {
    run(async {
        let (operator, account, folder) = (Operator::default(), KeyPair::new_account(), tempfile::tempdir()?);
        let domain = format!("default_js_domain {{ {}: hub }}", account.public_key());
        let server = Server::with_config(&(empty_resolver(&operator, folder.path())? + &domain)).await?;
        let user = credentials(&account, json!({}))?;
        assert!(connect(&server, &user).await.is_err());
        let admin = connect(&server, &operator.administrator()?).await?;
        let pushed = operator.account(&account, json!({}))?;
        let answer = admin.request("$SYS.REQ.CLAIMS.UPDATE", pushed.into()).await?;
        assert_eq!(
            serde_json::from_slice::<Value>(&answer.payload)?["data"]["code"],
            200
        );
        connect(&server, &user).await.map(drop)
    })
}

#[test]
fn tiers_replace_flat_limits() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let limits = json!({"streams": -1, "tiered_limits": {"R1": {"disk_storage": 4096}}});
        let claims = operator.account(&account, json!({"limits": limits}))?;
        let server = Server::with_config(&operator.config(&[(&account, &claims)])?).await?;
        let user = connect(&server, &credentials(&account, json!({}))?).await?;
        assert_eq!(
            api(&user, "INFO", "").await?["tiers"]["R1"]["limits"]["max_storage"],
            4096
        );
        Ok(())
    })
}

#[test]
fn a_sentinel_may_be_a_bearer_by_its_scope() -> Outcome {
    run(async {
        let (operator, account, signer) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let template = json!({"bearer_token": true, "subs": -1, "data": -1, "payload": -1});
        let scope =
            json!({"kind": "user_scope", "key": signer.public_key(), "role": "any", "template": template});
        let claims = operator.account(&account, json!({"signing_keys": [scope]}))?;
        let (key, nats) = (
            KeyPair::new_user().public_key(),
            json!({"issuer_account": account.public_key()}),
        );
        let sentinel = token(&signer, &key, "user", nats, json!({}))?;
        let config = operator.config(&[(&account, &claims)])?;
        let server = Server::with_config(&format!("{config}default_sentinel: \"{sentinel}\"")).await?;
        let opaque = ConnectOptions::with_jwt("no JWT".into(), |_| async { Ok(Vec::new()) });
        opaque.connect(server.url()).await?;
        natterjack_tests::settled(&server.client().await?).await
    })
}

#[test]
fn a_leaf_node_fetches_the_account_of_a_remote_from_its_hub() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let folders = [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
        let at = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let (mut preload, mut remotes) = (Vec::new(), Vec::new());
        for key in [&operator.system, &account] {
            let name = key.public_key();
            let file = folders[2].path().join(&name);
            std::fs::write(&file, credentials(key, json!({}))?)?;
            preload.push(format!("{name}: \"{}\"", operator.account(key, json!({}))?));
            remotes.push(format!(
                "{{url: \"nats://{at}\", account: {name}, credentials: \"{}\"}}",
                file.display()
            ));
        }
        let hub = format!(
            "resolver_preload {{ {} }}\nleafnodes {{ listen: \"{at}\" }}",
            preload.join(", ")
        );
        let _hub = Server::with_config(&(empty_resolver(&operator, folders[0].path())? + &hub)).await?;
        let leaf = format!(
            "resolver_preload {{ {} }}\nleafnodes {{ remotes: [{}] }}",
            preload[0],
            remotes.join(", ")
        );
        let leaf = Server::with_config(&(empty_resolver(&operator, folders[1].path())? + &leaf)).await?;
        let line = format!(
            "Leafnode connection created for account: {}",
            account.public_key()
        );
        eventually("the second link", std::time::Duration::from_secs(20), || async {
            Ok(leaf.log()?.contains(&line).then_some(()))
        })
        .await
    })
}

async fn ask(client: &Client, subject: &'static str, body: String) -> Outcome<Value> {
    Ok(serde_json::from_slice(
        &client.request(subject, body.into()).await?.payload,
    )?)
}

#[test]
fn an_account_imports_only_its_own_pages_from_the_system_account() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let (own, system) = (account.public_key(), operator.system.public_key());
        let imports = [
            ("who", &own, "CONNZ"),
            ("traffic", &own, "STATZ"),
            ("others", &system, "CONNZ"),
        ];
        let imports = imports.map(|(local, key, page)| {
            let subject = format!("$SYS.REQ.ACCOUNT.{key}.{page}");
            json!({"type": "service", "account": system, "subject": subject, "local_subject": local})
        });
        let claims = operator.account(&account, json!({"imports": imports}))?;
        let server = Server::with_config(&operator.config(&[(&account, &claims)])?).await?;
        let user = connect(&server, &credentials(&account, json!({}))?).await?;
        assert_eq!(
            ask(&user, "who", String::new()).await?["data"]["num_connections"],
            1
        );
        assert_eq!(
            ask(&user, "traffic", String::new()).await?["data"]["account_statz"][0]["acc"],
            own
        );
        assert!(ask(&user, "others", String::new()).await.is_err());
        Ok(())
    })
}

#[test]
fn an_export_of_the_system_account_may_open_the_pages_of_all_accounts() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let system = operator.system.public_key();
        let imports = ["CONNZ", "STATZ"].map(|page| {
            let (subject, local) = (format!("$SYS.REQ.ACCOUNT.*.{page}"), format!("{page}.*"));
            json!({"type": "service", "account": system, "subject": subject, "local_subject": local})
        });
        let exports = json!({"exports": [{"type": "service", "subject": "$SYS.REQ.ACCOUNT.*.>"}]});
        let config = format!(
            "operator: \"{}\"\nresolver: MEMORY\nresolver_preload {{ {system}: \"{}\", {}: \"{}\" }}",
            operator.token()?,
            operator.account(&operator.system, exports)?,
            account.public_key(),
            operator.account(&account, json!({"imports": imports}))?,
        );
        let server = Server::with_config(&config).await?;
        let user = connect(&server, &credentials(&account, json!({}))?).await?;
        let _administrator = connect(&server, &operator.administrator()?).await?;
        for page in ["CONNZ", "STATZ"] {
            let answer = user.request(format!("{page}.{system}"), "".into()).await?;
            let answer: Value = serde_json::from_slice(&answer.payload)?;
            assert!(answer["data"].is_object(), "{answer}");
        }
        Ok(())
    })
}

#[test]
fn an_unusable_push_leaves_the_account_as_it_is() -> Outcome {
    run(async {
        let (operator, account, folder) = (Operator::default(), KeyPair::new_account(), tempfile::tempdir()?);
        let server = Server::with_config(&empty_resolver(&operator, folder.path())?).await?;
        // A file that appears in the folder counts without a push.
        let file = folder.path().join(format!("{}.jwt", account.public_key()));
        std::fs::write(file, operator.account(&account, json!({}))?)?;
        let user = credentials(&account, json!({}))?;
        connect(&server, &user).await?;

        let admin = connect(&server, &operator.administrator()?).await?;
        let mapped = operator.account(&account, json!({"mappings": {"a.*": [{"subject": "b.$2"}]}}))?;
        let answer = ask(&admin, "$SYS.REQ.CLAIMS.UPDATE", mapped).await?;
        let text = answer["error"]["description"].as_str().unwrap_or_default();
        assert!(
            text.starts_with(r#"jwt validation failed - mapping "a.*" -> "b.$2": "#),
            "{answer}"
        );
        let early = json!({"nbf": unix_s() + 3600});
        let early = token(&operator.key, &account.public_key(), "account", json!({}), early)?;
        assert_eq!(
            ask(&admin, "$SYS.REQ.CLAIMS.UPDATE", early).await?["data"]["code"],
            200
        );
        connect(&server, &user).await.map(drop)
    })
}

#[test]
fn a_cache_fetches_an_account_from_another_cluster() -> Outcome {
    run(async {
        let (operator, account, folder) = (Operator::default(), KeyPair::new_account(), tempfile::tempdir()?);
        let (ports, claims) = (free_ports(2)?, operator.account(&account, json!({}))?);
        let remotes = format!(
            "[{{name: full, url: \"nats://127.0.0.1:{}\"}}, {{name: cache, url: \"nats://127.0.0.1:{}\"}}]",
            ports[0], ports[1]
        );
        let launch = async |kind: &str, port: u16, accounts: &[(&KeyPair, &str)]| {
            let resolver = format!("{{ type: {kind}, dir: {:?} }}", folder.path().join(kind));
            let config = operator.config(accounts)?.replace("MEMORY", &resolver);
            let gateway =
                format!("gateway {{ name: {kind}, listen: \"127.0.0.1:{port}\", gateways: {remotes} }}");
            Server::launch(Options {
                config: Some(config + &gateway),
                bare: true,
                ..Options::default()
            })
            .await
        };
        let _full = launch("full", ports[0], &[(&account, &claims)]).await?;
        let cache = launch("cache", ports[1], &[]).await?;
        let user = credentials(&account, json!({}))?;
        eventually("the login", std::time::Duration::from_secs(20), || async {
            Ok(connect(&cache, &user).await.ok().map(drop))
        })
        .await
    })
}

#[test]
fn a_cache_asks_a_local_account_service() -> Outcome {
    run(async {
        let (operator, account, folder) = (Operator::default(), KeyPair::new_account(), tempfile::tempdir()?);
        let resolver = format!("{{ type: cache, dir: {:?} }}", folder.path());
        let server = Server::with_config(&operator.config(&[])?.replace("MEMORY", &resolver)).await?;
        let service = connect(&server, &operator.administrator()?).await?;
        let mut lookups = service
            .queue_subscribe("$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP", "q".into())
            .await?;
        natterjack_tests::settled(&service).await?;
        let (claims, user) = (
            operator.account(&account, json!({}))?,
            credentials(&account, json!({}))?,
        );
        let answer = async {
            let lookup = futures_util::StreamExt::next(&mut lookups)
                .await
                .ok_or("closed")?;
            Ok(service
                .publish(lookup.reply.ok_or("no reply subject")?, claims.into())
                .await?)
        };
        tokio::try_join!(connect(&server, &user), answer).map(drop)
    })
}
