//! The flags that protect the server: refuses values that an unset shell variable leaves, and hides their secrets.

use super::{FLAGS, Flag, Id};
use crate::redact::redact_url;

const REDACTED: &str = "[REDACTED]";

/// The flag that `arg` names, and the value after its `=`.
fn split(arg: &str) -> Option<(&'static Flag, Option<&str>)> {
    let body = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-'))?;
    let (name, value) = body
        .split_once('=')
        .map_or((body, None), |(name, value)| (name, Some(value)));
    Some((FLAGS.iter().find(|flag| flag.names.contains(&name))?, value))
}

/// Refuses a missing `value` for a flag whose default is less safe. An unset variable gives an empty argument in
/// quotes. Without them it gives none, so that the next flag becomes the value, unless the two are joined by `=`.
pub(super) fn check_present(id: Id, name: &str, value: &str, is_joined: bool) -> Result<(), String> {
    let needs_value = matches!(
        id,
        Id::Addr
            | Id::Config
            | Id::TestReload
            | Id::StoreDir
            | Id::User
            | Id::Pass
            | Id::Auth
            | Id::TlsCaCert
    );
    let problem = if needs_value && value.trim().is_empty() {
        "is empty"
    } else if needs_value && !is_joined && split(value).is_some() {
        "is followed by another flag"
    } else if id == Id::Signal && value.trim_end().ends_with('=') {
        "has an empty process id"
    } else {
        return Ok(());
    };
    Err(format!(
        "nats-server: flag -{name} {problem}: give it a value, or leave it out if that is meant"
    ))
}

/// Returns `args` without users, passwords and tokens, also those in URLs.
#[must_use]
pub fn redacted(args: &[String]) -> Vec<String> {
    let mut pending = None;
    let redact = |arg: &String| match (pending.take(), split(arg)) {
        (Some(id), _) => redact_value(id, arg),
        (None, Some((flag, Some(value)))) => {
            let name = arg.strip_suffix(value).unwrap_or_default();
            format!("{name}{}", redact_value(flag.id, value))
        }
        (None, flag) => {
            pending = flag.filter(|(flag, _)| !flag.switch).map(|(flag, _)| flag.id);
            arg.clone()
        }
    };
    args.iter().map(redact).collect()
}

fn redact_value(id: Id, value: &str) -> String {
    match id {
        Id::User | Id::Pass | Id::Auth => REDACTED.to_owned(),
        Id::Cluster | Id::RemoteSyslog => redact_url(value, REDACTED),
        // A comma that no scheme follows may be part of a password.
        Id::Routes if value.split(',').all(|url| url.contains("://")) => {
            let urls: Vec<_> = value.split(',').map(|url| redact_url(url, REDACTED)).collect();
            urls.join(",")
        }
        Id::Routes => redact_url(value, REDACTED),
        _ => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{Command, parse};

    fn args(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn an_unset_variable_gives_no_value() {
        for name in ["auth", "user", "pass", "sd", "c", "a", "tlscacert", "test_reload"] {
            for line in [format!("--{name} "), format!("-{name}="), format!("-{name} -js")] {
                let Command::Refused { text, status: 1, .. } = parse(&args(&line)) else {
                    panic!("{line} is accepted");
                };
                assert!(text.contains(&format!("flag -{name} is")), "{text}");
            }
        }
        assert!(matches!(parse(&args("--signal stop=")), Command::Refused { .. }));
        assert!(matches!(
            parse(&args("--auth=-js -n= -l= --routes=")),
            Command::Run(_)
        ));
    }

    #[test]
    fn secrets_are_redacted() {
        let given = "server -js --user bob -pass=s3cret --auth t0ken -sd /a@b --cluster nats://u:p,w@h:1 \
                     --routes=nats://u:p@h:2,nats://h:3 --routes u:p@h:4,h:5";
        let expected = "server -js --user * -pass=* --auth * -sd /a@b --cluster nats://*@h:1 \
                        --routes=nats://*@h:2,nats://h:3 --routes *@h:4,h:5";
        assert_eq!(redacted(&args(given)), args(&expected.replace('*', REDACTED)));
    }

    #[test]
    fn no_form_of_a_url_keeps_its_secret() {
        for (url, expected) in [
            ("nats://u:se,cret@h:1", "nats://[REDACTED]@h:1"),
            ("nats://u:se@cr=et@h:1", "nats://[REDACTED]@h:1"),
            ("u:secret@h:1", "[REDACTED]@h:1"),
            ("u:se,cret@h:1", "[REDACTED]@h:1"),
            ("nats://h:1/?token=se,cret", "nats://h:1/?[REDACTED]"),
            ("nats://u:se?cret@h:1", "nats://[REDACTED]"),
            ("nats://h:1", "nats://h:1"),
        ] {
            for flag in ["-cluster", "--cluster_listen", "--routes", "-r"] {
                assert_eq!(redacted(&[flag.into(), url.into()]), [flag, expected]);
                assert_eq!(
                    redacted(&[format!("{flag}={url}")]),
                    [format!("{flag}={expected}")]
                );
            }
        }
    }
}
