//! Secrets on the command line, which other local users must not read.

use natterjack_tests::{Options, Outcome, RawConnection, Server, run, server_binary};

#[test]
fn secrets_leave_the_arguments_and_stay_in_force() -> Outcome {
    run(async {
        let folder = tempfile::tempdir()?;
        let [link, pid_file] = ["secretive", "pid"].map(|name| folder.path().join(name));
        std::os::unix::fs::symlink(server_binary()?, &link)?;
        let cluster = "nats://route:s3cret@127.0.0.1:-1";
        let args = [
            "--auth",
            "s3cret",
            "--cluster",
            cluster,
            "-P",
            &pid_file.to_string_lossy(),
        ]
        .map(String::from);
        let options = Options {
            args: args.into(),
            config: Some("debug: false\n".into()),
            executable: Some(link),
            bare: true,
            ..Options::default()
        };
        let mut server = Server::launch(options).await?;
        server.reload("debug: true\n").await?;

        let pid = std::fs::read_to_string(pid_file)?;
        let shown = std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
        assert!(
            shown.contains("--auth\0[REDACTED]") && !shown.contains("s3cret"),
            "{shown}"
        );
        assert_eq!(
            std::fs::read_to_string(format!("/proc/{pid}/comm"))?,
            "secretive\n"
        );
        for (token, answer) in [
            ("s3cret", "+OK"),
            ("[REDACTED]", "-ERR 'Authorization Violation'"),
        ] {
            let login = format!(r#"{{"auth_token":"{token}"}}"#);
            assert_eq!(
                RawConnection::connect(server.address(), &login)
                    .await?
                    .line()
                    .await?,
                answer
            );
        }
        Ok(())
    })
}
