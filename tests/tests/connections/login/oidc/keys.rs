//! Fetching and rotating a provider's keys.

use natterjack_tests::{Authority, Outcome, RawConnection, Server, eventually, finish, server_binary};
use serde_json::json;

use super::issuer::{Issuer, Key};
use super::{ANYBODY, LIMIT, VIOLATION, answer, claims, config, log_in, logged, send, start};

const UNAVAILABLE: &str = "HTTP/1.0 503 Service Unavailable\r\n\r\n";

#[tokio::test]
async fn a_new_key_is_fetched_at_once_and_unknown_keys_cause_no_flood() -> Outcome {
    let (issuer, _, server, token) = start(ANYBODY).await?;
    let mut old = log_in(&server, &token).await?;
    let (next, stranger) = (Key::new("next", "ES256")?, Key::new("stranger", "ES256")?);
    issuer.state().keys.push(next.jwk());
    let (claims, began) = (claims(&issuer.url, &json!({})), std::time::Instant::now());
    let token = next.token(&claims)?;
    futures_util::future::try_join_all((0..20).map(|_| log_in(&server, &token))).await?;
    assert_eq!(issuer.fetches(), 2);
    for _ in 0..50 {
        assert_eq!(answer(&server, &stranger.token(&claims)?).await?, VIOLATION);
    }
    assert!(issuer.fetches() <= 2 + usize::try_from(began.elapsed().as_secs() / 5)?);
    assert_eq!(send(&mut old, "PING").await?, "PONG");
    Ok(())
}

#[tokio::test]
async fn a_withdrawn_key_closes_only_its_connections() -> Outcome {
    let (issuer, _, server, token) = start(&format!("keys_refresh: \"1s\", {ANYBODY}")).await?;
    let mut old = log_in(&server, &token).await?;
    let next = Key::new("next", "EdDSA")?;
    issuer.state().keys.push(next.jwk());
    logged(&server, "loaded 2 signing key(s)", 1).await?;
    let mut new = log_in(&server, &next.token(&claims(&issuer.url, &json!({})))?).await?;
    issuer.state().keys.remove(0);
    assert!(old.until_closed().await?.contains(VIOLATION));
    assert_eq!(send(&mut new, "PING").await?, "PONG");
    assert_eq!(answer(&server, &token).await?, VIOLATION);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn the_server_starts_without_the_provider() -> Outcome {
    let key = Key::new("first", "ES256")?;
    let issuer = Issuer::start(vec![key.jwk()]).await?;
    issuer.state().failure = Some(UNAVAILABLE.into());
    let server = Server::with_config(&config(&issuer.url, ANYBODY)).await?;
    let token = key.token(&claims(&issuer.url, &json!({})))?;
    // After an error, the official clients would stop reconnecting.
    let options = json!({"verbose": true, "auth_token": token}).to_string();
    let mut early = RawConnection::connect(server.address(), &options).await?;
    assert_eq!(early.until_closed().await?, "");
    logged(&server, "has no keys of the provider", 1).await?;
    issuer.state().failure = None;
    logged(&server, "fetch succeeded again", 1).await?;
    log_in(&server, &token).await?;
    assert_eq!(server.log()?.matches("fetch failed").count(), 1);
    Ok(())
}

#[tokio::test]
async fn a_provider_that_hangs_causes_no_error() -> Outcome {
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", silent.local_addr()?);
    let server = Server::with_config(&config(&url, ANYBODY).replace("timeout: 20", "timeout: 2")).await?;
    let token = Key::new("first", "ES256")?.token(&claims(&url, &json!({})))?;
    let options = json!({"verbose": true, "auth_token": token}).to_string();
    let mut connection = RawConnection::connect(server.address(), &options).await?;
    assert_eq!(connection.until_closed().await?, "");
    Ok(())
}

#[tokio::test]
async fn an_unknown_key_causes_no_error_while_the_provider_is_down() -> Outcome {
    let (issuer, _, mut server, token) = start(ANYBODY).await?;
    log_in(&server, &token).await?;
    issuer.state().failure = Some(UNAVAILABLE.into());
    let token = Key::new("next", "ES256")?.token(&claims(&issuer.url, &json!({})))?;
    let options = json!({"verbose": true, "auth_token": token}).to_string();
    let mut connection = RawConnection::connect(server.address(), &options).await?;
    assert_eq!(connection.until_closed().await?, "");
    issuer.state().failure = None;
    server.reload(&config(&issuer.url, ANYBODY)).await?;
    logged(&server, "fetch succeeded again", 1).await?;
    assert_eq!(answer(&server, &token).await?, VIOLATION);
    Ok(())
}

/// Each reload causes a fetch.
#[tokio::test]
async fn a_failed_fetch_keeps_the_keys() -> Outcome {
    let (issuer, _, mut server, token) = start(ANYBODY).await?;
    let mut connection = log_in(&server, &token).await?;
    let elsewhere = Issuer::start(Vec::new()).await?;
    let ok = |body: &str| format!("HTTP/1.0 200 OK\r\n\r\n{body}");
    let other = json!({"issuer": elsewhere.url, "jwks_uri": format!("{}/keys", elsewhere.url)});
    for (response, reason) in [
        (UNAVAILABLE.to_owned(), "503 Service Unavailable"),
        (ok("<html>"), "not a discovery document"),
        (ok(&" ".repeat(2 << 20)), "response too long"),
        (ok(&other.to_string()), "which is not the configured one"),
        (
            ok(&json!({"issuer": issuer.url, "jwks_uri": issuer.url}).to_string()),
            "not a JSON Web Key Set",
        ),
        (
            format!("HTTP/1.0 302 Found\r\nLocation: {}/keys\r\n\r\n", elsewhere.url),
            "redirected to a URL without https",
        ),
    ] {
        issuer.state().failure = Some(response);
        server.reload(&config(&issuer.url, ANYBODY)).await?;
        logged(&server, reason, 1).await?;
        log_in(&server, &token).await?;
        assert_eq!(send(&mut connection, "PING").await?, "PONG");
    }
    assert!(elsewhere.state().requests.is_empty());
    Ok(())
}

#[tokio::test]
async fn keys_of_another_source_replace_the_old_ones() -> Outcome {
    let (issuer, key, mut server, token) = start(ANYBODY).await?;
    let mut connection = log_in(&server, &token).await?;
    let file = server.dir().join("keys.json");
    std::fs::write(&file, json!({"keys": [key.jwk()]}).to_string())?;
    let from_file = config(&issuer.url, &format!("jwks_file: {file:?}, {ANYBODY}"));
    server.reload(&from_file).await?;
    assert_eq!(send(&mut connection, "PING").await?, "PONG");
    std::fs::write(
        &file,
        json!({"keys": [Key::new("first", "ES256")?.jwk()]}).to_string(),
    )?;
    server.reload(&from_file).await?;
    assert!(connection.until_closed().await?.contains(VIOLATION));
    Ok(())
}

/// As in Kubernetes, the issuer itself is not contacted.
#[tokio::test]
async fn keys_are_fetched_with_a_private_ca_and_a_bearer_token() -> Outcome {
    let (key, folder) = (Key::new("first", "ES256")?, tempfile::tempdir()?);
    Authority::new("cluster")?.equip(folder.path())?;
    let (ca, bearer) = (folder.path().join("ca.pem"), folder.path().join("bearer"));
    std::fs::write(&bearer, "outdated\n")?;
    let issuer = Issuer::start_tls(vec![key.jwk()], folder.path()).await?;
    issuer.state().bearer = Some("current");
    let keys = format!(
        "jwks_url: \"{}/keys?p=hidden\", bearer_file: {bearer:?}, {ANYBODY}",
        issuer.url
    );
    let mut server = Server::with_config(&config("cluster", &keys)).await?;
    logged(&server, "fetch failed", 1).await?;
    assert_eq!(issuer.fetches(), 0, "the certificate is not trusted");
    server
        .reload(&config("cluster", &format!("tls {{ ca_file: {ca:?} }}, {keys}")))
        .await?;
    logged(&server, "401 Unauthorized", 1).await?;
    std::fs::write(&bearer, "current\n")?;
    let token = key.token(&claims("cluster", &json!({})))?;
    eventually("the login", LIMIT, || async {
        Ok((answer(&server, &token).await? == "+OK").then_some(()))
    })
    .await?;
    let log = server.log()?;
    assert!(!log.contains("hidden") && !log.contains("outdated"));
    Ok(())
}

#[tokio::test]
async fn unusable_files_fail_the_check_of_the_configuration() -> Outcome {
    let folder = tempfile::tempdir()?;
    let (file, empty) = (folder.path().join("server.conf"), folder.path().join("empty"));
    std::fs::write(&empty, "{\"keys\": []}")?;
    for (keys, expected) in [
        (format!("jwks_file: {empty:?}"), "empty has no usable key"),
        (
            format!("jwks_file: {file:?}"),
            "server.conf: not a JSON Web Key Set",
        ),
        (
            format!("bearer_file: {file:?}"),
            "server.conf does not contain a token",
        ),
        (
            format!("tls {{ ca_file: {:?} }}", folder.path().join("none")),
            "no such file",
        ),
    ] {
        std::fs::write(&file, config("http://127.0.0.1:1", &format!("{keys}, {ANYBODY}")))?;
        let checked = finish(&server_binary()?, &["-t", "-c", &file.to_string_lossy()]).await?;
        assert!(
            !checked.status.success() && checked.stderr.contains(expected),
            "{}",
            checked.stderr
        );
    }
    Ok(())
}

#[tokio::test]
async fn five_thousand_logins_need_one_fetch() -> Outcome {
    let key = Key::new("first", "RS256")?;
    let issuer = Issuer::start(vec![key.jwk()]).await?;
    let server = Server::with_config(&config(&issuer.url, ANYBODY)).await?;
    let logins = (0..50).map(async |user| {
        let token = key.token(&claims(&issuer.url, &json!({"sub": format!("user{user}")})))?;
        for _ in 0..100 {
            log_in(&server, &token).await?;
        }
        Outcome::Ok(())
    });
    futures_util::future::try_join_all(logins).await?;
    assert_eq!(
        issuer.state().requests,
        ["/.well-known/openid-configuration", "/keys"]
    );
    Ok(())
}
