//! Puts names into the shell commands that `doctor` suggests. Other users choose the names, so none may act as shell
//! syntax or as a flag.

/// Replaces the `{}` in `template` with the quoted `names`. In the template, positional arguments after `{}` must
/// precede flags.
pub(super) fn suggest(template: &str, names: &[&str]) -> String {
    let Some((before, after)) = template.split_once(" {}") else {
        return template.to_owned();
    };
    let quoted = names.iter().map(|name| quote(name)).collect::<Vec<_>>().join(" ");
    let is_comment = before.contains('#');
    if is_comment || !names.iter().any(|name| name.starts_with('-')) {
        return format!("{before} {quoted}{after}");
    }
    // Quoting does not stop an argument from being parsed as a flag; only `--` does.
    let (arguments, flags) = after.split_at(after.find(" --").unwrap_or(after.len()));
    format!("{before}{flags} -- {quoted}{arguments}")
}

/// Quotes `word` for a POSIX shell, if needed.
fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    if word.chars().all(is_plain) && !word.is_empty() && !word.starts_with('-') {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;
    use crate::input::args::Args;

    /// The arguments that the CLI receives when a shell runs `command`.
    fn run_in_shell(command: &str) -> Args {
        let script = format!("natterjack() {{ printf '%s\\0' \"$@\"; }}; {command}");
        let output = std::process::Command::new("sh")
            .args(["-c", &script])
            .output()
            .unwrap();
        let words = output
            .stdout
            .strip_suffix(b"\0")
            .unwrap()
            .split(|byte| *byte == 0);
        Args::parse(
            words
                .map(|word| std::ffi::OsString::from_vec(word.to_vec()))
                .collect(),
        )
        .unwrap()
    }

    #[test]
    fn names_survive_shell_quoting() {
        for name in [
            "ORDERS", "a;echo", "$(echo)", "`echo`", "it's", "\"", "~", "#", "-f", "--force", "--",
        ] {
            let args = run_in_shell(&suggest("natterjack consumer edit {} --wait 2m", &["S", name]));
            let read = ["stream", "consumer", "wait"].map(|key| args.text(key));
            assert_eq!(read, [Some("S"), Some(name), Some("2m")]);
            let args = run_in_shell(&suggest("natterjack consumer add {} NAME --pull", &[name]));
            assert_eq!(
                [args.text("stream"), args.text("consumer")],
                [Some(name), Some("NAME")]
            );
            assert!(args.is_on("pull"));
        }
    }

    #[test]
    fn plain_names_are_not_quoted() {
        assert_eq!(
            suggest("natterjack stream info {}", &["A_b-1"]),
            "natterjack stream info A_b-1"
        );
        assert_eq!(
            suggest("natterjack server list", &["A"]),
            "natterjack server list"
        );
        assert_eq!(
            suggest("restore BACKUP   # of {}", &["-a"]),
            "restore BACKUP   # of '-a'"
        );
    }
}
