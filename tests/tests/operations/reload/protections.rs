//! An empty variable or an emptied file never opens the server.

use natterjack_tests::{Options, Outcome, RawConnection, Server, eventually, finish, run, server_binary};
use rustix::process::Signal;

use super::{SOON, connect, user, users};

#[test]
fn an_emptied_file_does_not_open_the_server() -> Outcome {
    run(async {
        let logins = users(&[user("a", "publish: \"a\"")]);
        let mut server = Server::with_config(&logins).await?;
        let [main, included] = ["server.conf", "users.conf"].map(|name| server.dir().join(name));
        std::fs::write(&included, &logins)?;
        server.reload("include users.conf\n").await?;
        let refusal = "removing the last login of the client port: restart the server if that is meant";
        for (before, file) in [&included, &main].into_iter().enumerate() {
            std::fs::write(file, "")?;
            server.signal(Signal::HUP)?;
            eventually("the refusal", SOON, || async {
                Ok((server.log()?.matches(refusal).count() > before).then_some(()))
            })
            .await?;
            let mut stranger = RawConnection::connect(server.address(), "{}").await?;
            assert_eq!(stranger.line().await?, "-ERR 'Authorization Violation'");
            connect(&server, "a").await?;
        }

        std::fs::write(&included, &logins)?;
        let [old, new] = [&included, &main].map(|file| file.to_string_lossy());
        let done = finish(&server_binary()?, &["-t", "-c", &old, "--test_reload", &new]).await?;
        assert_eq!(done.status.code(), Some(3));
        assert!(done.stderr.contains(refusal), "{}", done.stderr);
        Ok(())
    })
}

#[test]
fn an_empty_variable_is_refused_by_a_reload_and_a_start() -> Outcome {
    run(async {
        let options = Options {
            config: Some("authorization { token: t }\n".into()),
            prelude: Some("export TOKEN=".into()),
            ..Options::default()
        };
        let mut server = Server::launch(options.clone()).await?;
        let config = "authorization { token: $TOKEN }\n";
        std::fs::write(server.dir().join("server.conf"), config)?;
        server.signal(Signal::HUP)?;
        eventually("the refusal", SOON, || async {
            let refusal = "variable $TOKEN for \"authorization.token\" is empty";
            Ok(server.log()?.contains(refusal).then_some(()))
        })
        .await?;
        server.terminate().await?;
        let config = Some(config.to_owned());
        assert!(Server::launch(Options { config, ..options }).await.is_err());
        Ok(())
    })
}
