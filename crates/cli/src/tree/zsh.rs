//! Completions for zsh: a table with each command once, and a function that walks it. The script of `clap_complete`
//! repeats every command for each alias of its groups, and zsh takes minutes to load those 7 MB.

use super::{Command, children, commands};

/// Start of the table. Flags accumulate along the path to a command, which inherits the flags of its groups.
const HEAD: &str = "\
#compdef natterjack

_natterjack_enter() {
  subcommands=() targets=()
  helps+=(--help 'Print help')
  case $1 in
";

/// End of the table.
const TAIL: &str = "  esac\n}\n\n";

/// Returns the complete script.
pub(crate) fn zsh_completions() -> String {
    let table: String = commands().iter().map(entry).collect();
    [HEAD, table.as_str(), TAIL, include_str!("completion.zsh")].concat()
}

/// The `case` branch for `command`.
fn entry(command: &Command) -> String {
    let (mut subcommands, mut targets) = (Vec::new(), Vec::new());
    for child in children(command.path) {
        subcommands.push(quoted(&format!("{}:{}", child.name(), child.about)));
        for name in std::iter::once(child.name()).chain(child.aliases.iter().copied()) {
            targets.push(pair(name, child.path));
        }
    }
    // In zsh the last pair for a key wins, but a shared alias belongs to the first command.
    targets.reverse();
    let (mut helps, mut kinds) = (Vec::new(), Vec::new());
    for flag in command.flags.iter().filter(|flag| !flag.has('?')) {
        let short = flag.short.map(|letter| format!("-{letter}"));
        for name in std::iter::once(format!("--{}", flag.name)).chain(short) {
            helps.push(pair(&name, flag.help));
            kinds.push(pair(&name, flag.kind.placeholder()));
        }
    }
    format!(
        "  ({})\n    subcommands=({})\n    targets=({})\n    helps+=({})\n    kinds+=({}) ;;\n",
        quoted(command.path),
        subcommands.join(" "),
        targets.join(" "),
        helps.join(" "),
        kinds.join(" "),
    )
}

fn pair(key: &str, value: &str) -> String {
    format!("{} {}", quoted(key), quoted(value))
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_listed_once() {
        let script = zsh_completions();
        assert_eq!(script.matches("\n  ('stream add')\n").count(), 1);
        assert!(script.contains("'new' 'stream add'"));
        assert!(script.len() < 500_000, "{} bytes", script.len());
    }

    #[test]
    fn apostrophes_are_quoted() {
        assert_eq!(quoted("a stream's"), r"'a stream'\''s'");
    }
}
