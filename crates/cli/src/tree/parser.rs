//! Builds clap commands from the command tree. Only the invoked command is built in full and its siblings are stubs, so
//! that startup time does not grow with the number of commands.

use clap::builder::{NonEmptyStringValueParser, StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, Command as Clap};

use super::{Argument, Command, Flag, Kind, ROOT, ancestors, children, find, flags_of, siblings};

/// Returns the path of the command that `line` invokes, without validating the rest of the line.
pub(crate) fn resolve(line: &[String]) -> &'static str {
    let mut path = ROOT;
    let mut flags = flags_of(path);
    let mut words = line.iter();
    while let Some(word) = words.next() {
        if word == "--" {
            break;
        }
        if word.starts_with('-') && word.len() > 1 {
            if takes_next(word, &flags) {
                words.next();
            }
            continue;
        }
        let Some(child) = children(path).find(|child| child.has_name(word)) else {
            break;
        };
        path = child.path;
        flags = flags_of(path);
    }
    path
}

/// Whether the value of the flag in `word` is the next word.
fn takes_next(word: &str, flags: &[Flag]) -> bool {
    let valued = |flag: &Flag| flag.kind != Kind::Switch;
    if let Some(long) = word.strip_prefix("--") {
        return !long.contains('=') && flags.iter().any(|flag| flag.name == long && valued(flag));
    }
    // In `-rs host` the last letter takes the next word; in `-shost` the value is attached.
    let mut chars = word.chars().skip(1).peekable();
    while let Some(letter) = chars.next() {
        if flags
            .iter()
            .any(|flag| flag.short == Some(letter) && valued(flag))
        {
            return chars.peek().is_none();
        }
    }
    false
}

/// Builds the root command, with `path` and its ancestors in full. Other commands are stubs with a name and a summary.
pub(crate) fn command_for(path: &str) -> Clap {
    let ancestors_of_path: Vec<&str> = ancestors(path).collect();
    build(ROOT, &|child| ancestors_of_path.contains(&child.path))
}

/// Builds the full command tree, for completions and man pages.
pub(crate) fn full_command() -> Clap {
    build(ROOT, &|_| true)
}

fn build(path: &str, is_expanded: &dyn Fn(&Command) -> bool) -> Clap {
    let Some(command) = find(path) else {
        return Clap::new(ROOT);
    };
    let mut clap = stub(command);
    for flag in &command.flags {
        clap = add_flag(clap, flag, command.path == ROOT);
    }
    for (index, argument) in command.arguments.iter().enumerate() {
        clap = clap.arg(positional(argument, index + 1));
    }
    let own: Vec<&str> = command.flags.iter().map(|flag| flag.name).collect();
    for flag in flags_of(path).iter().filter(|flag| !own.contains(&flag.name)) {
        clap = inherit(clap, flag, command);
    }
    let mut has_children = false;
    for child in children(path) {
        has_children = true;
        clap = clap.subcommand(if is_expanded(child) {
            build(child.path, is_expanded)
        } else {
            stub(child)
        });
    }
    if path == ROOT {
        clap = clap
            .version(env!("CARGO_PKG_VERSION"))
            .disable_help_subcommand(false);
    }
    if has_children {
        clap.subcommand_required(true).arg_required_else_help(true)
    } else {
        clap
    }
}

fn stub(command: &Command) -> Clap {
    // If two commands share an alias, the first one gets it.
    let is_free = |alias: &str| !siblings(command).any(|other| other.has_name(alias));
    let aliases = command.aliases.iter().copied().filter(|alias| is_free(alias));
    Clap::new(command.name())
        .about(command.about)
        .visible_aliases(aliases)
}

/// Adds an inherited flag. Drops its short form if the command uses that letter itself.
fn inherit(clap: Clap, flag: &Flag, command: &Command) -> Clap {
    let taken = flag.short.is_some() && command.flags.iter().any(|own| own.short == flag.short);
    let flag = Flag {
        short: flag.short.filter(|_| !taken),
        ..*flag
    };
    add_flag(clap, &flag, true)
}

fn add_flag(clap: Clap, flag: &Flag, is_inherited: bool) -> Clap {
    let mut arg = Arg::new(flag.name)
        .long(flag.name)
        .help(help(flag))
        .hide(flag.has('?'));
    if let Some(short) = flag.short {
        arg = arg.short(short);
    }
    if is_inherited {
        arg = arg.help_heading("Global options").hide_short_help(true);
    }
    arg = match flag.kind {
        Kind::Switch => arg.action(ArgAction::SetTrue),
        kind => {
            let action = if kind.repeats() {
                ArgAction::Append
            } else {
                ArgAction::Set
            };
            arg.action(action)
                .value_name(kind.placeholder())
                .allow_hyphen_values(matches!(
                    kind,
                    Kind::Number | Kind::Float | Kind::Size | Kind::Duration
                ))
                .value_parser(
                    StringValueParser::new().try_map(move |value| kind.check(&value).map(|()| value)),
                )
                .required(flag.has('!'))
        }
    };
    let clap = clap.arg(arg);
    if flag.kind != Kind::Switch || !flag.has('^') {
        return clap;
    }
    let opposite = format!("no-{}", flag.name);
    clap.arg(
        Arg::new(opposite.clone())
            .long(opposite)
            .action(ArgAction::SetTrue)
            .hide(true)
            .overrides_with(flag.name),
    )
}

fn help(flag: &Flag) -> String {
    let mut help = flag.help.to_owned();
    if flag.kind == Kind::Switch && flag.default == Some("true") {
        help += &format!("; --no-{} turns it off", flag.name);
    } else if let Some(default) = flag.default {
        help += &format!(" [default: {default}]");
    }
    if let Some(variable) = flag.variable {
        help += &format!(" [${variable}]");
    }
    help
}

fn positional(argument: &Argument, index: usize) -> Arg {
    let arg = Arg::new(argument.name)
        .index(index)
        .required(argument.required)
        .allow_negative_numbers(true);
    let arg = match argument.default {
        Some(default) if !default.is_empty() => arg.help(format!("[default: {default}]")),
        _ => arg,
    };
    if argument.variadic {
        return arg.num_args(1..).value_parser(NonEmptyStringValueParser::new());
    }
    arg
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(line: &str) -> &'static str {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        resolve(&words)
    }

    #[test]
    fn the_command_line_is_consistent() {
        full_command().debug_assert();
    }

    #[test]
    fn resolves_past_aliases_and_flags() {
        assert_eq!(resolved("s ls"), "stream ls");
        assert_eq!(resolved("-s stream str add add"), "stream add");
        assert_eq!(resolved("--user stream con next A B"), "consumer next");
        assert_eq!(resolved("bench js --clients 5 pub async x"), "bench js pub async");
        assert_eq!(resolved("sub -r stream"), "subscribe");
        assert_eq!(resolved("nonsense"), ROOT);
        assert_eq!(resolved("--help"), ROOT);
    }

    /// The help of every command, each under a heading.
    fn reference() -> String {
        let mut text = String::new();
        for command in super::super::commands() {
            let mut clap = command_for(command.path);
            clap.build();
            let mut current = &mut clap;
            for name in command.path.split(' ').filter(|name| *name != ROOT) {
                current = current.find_subcommand_mut(name).unwrap();
            }
            text += &format!("## {}\n\n{}\n", command.path, current.render_help());
        }
        text
    }

    /// Makes changes to the CLI visible in review. Run with `UPDATE=1` to regenerate the file.
    #[test]
    fn the_reference_is_up_to_date() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/reference.txt");
        let now = reference();
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(file, &now).unwrap();
        }
        let before = std::fs::read_to_string(file).unwrap_or_default();
        let changed = now
            .lines()
            .zip(before.lines())
            .find(|(now, before)| now != before);
        assert!(
            now == before,
            "{changed:?}: review the change, then run this test with UPDATE=1"
        );
    }
}
