//! The command tree, read from `commands.txt` and `flags.txt`: names, aliases, arguments and flags. The parser, help,
//! completions, man pages and reference are all generated from it.
//!
//! A line of `commands.txt` is `path (aliases) <argument> [argument=default] | help`. Indented lines below it list its
//! flags as `-s/name`, followed by `^` if `--no-name` exists, `?` if the flag is hidden, `!` if it is required,
//! `$VARIABLE` for its environment variable, and `=default`.
//!
//! A line of `flags.txt` is `name kind help`. `name@group` defines a variant of a flag with a different meaning.

mod parser;
mod zsh;

use std::collections::HashMap;
use std::sync::OnceLock;

use crate::input::values;
pub(crate) use parser::{command_for, full_command, resolve};
pub(crate) use zsh::zsh_completions;

const COMMANDS: &str = include_str!("commands.txt");
const FLAGS: &str = include_str!("flags.txt");

/// The value type of a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A boolean flag that takes no value.
    Switch,
    Text,
    /// An integer.
    Number,
    Float,
    /// A size in bytes, such as `1.5GB`.
    Size,
    /// A duration, such as `1h30m` or `1y`.
    Duration,
    /// A timestamp, or a duration before now.
    Time,
    File,
    Dir,
    /// A repeatable string.
    List,
    /// A repeatable `Key=Value` pair.
    Map,
    /// One of several keywords, separated by `|`.
    Choice(&'static str),
}

impl Kind {
    fn parse(text: &'static str) -> Self {
        match text {
            "-" => Self::Switch,
            "NUMBER" => Self::Number,
            "FLOAT" => Self::Float,
            "SIZE" => Self::Size,
            "DURATION" => Self::Duration,
            "DURATION_OR_TIME" => Self::Time,
            "FILE" => Self::File,
            "DIR" => Self::Dir,
            "LIST" => Self::List,
            "MAP" => Self::Map,
            choices if choices.contains('|') => Self::Choice(choices),
            _ => Self::Text,
        }
    }

    /// Whether the flag is repeatable.
    pub(crate) const fn repeats(self) -> bool {
        matches!(self, Self::List | Self::Map)
    }

    /// Placeholder for the value in the help.
    const fn placeholder(self) -> &'static str {
        match self {
            Self::Switch => "",
            Self::Text | Self::List => "TEXT",
            Self::Number | Self::Float => "NUMBER",
            Self::Size => "SIZE",
            Self::Duration => "DURATION",
            Self::Time => "TIME",
            Self::File => "FILE",
            Self::Dir => "DIR",
            Self::Map => "KEY=VALUE",
            Self::Choice(choices) => choices,
        }
    }

    /// Validates `value` for this type.
    fn check(self, value: &str) -> Result<(), String> {
        match self {
            Self::Number => values::number(value).map(drop),
            Self::Float => values::float(value).map(drop),
            Self::Size => values::size(value).map(drop),
            Self::Duration => values::duration(value).map(drop),
            Self::Time => values::time(value, 0).map(drop),
            Self::Map => values::pair(value).map(drop),
            Self::Choice(choices) if choices.split('|').all(|c| !c.eq_ignore_ascii_case(value)) => {
                Err(format!("expected one of {}", choices.replace('|', ", ")))
            }
            Self::Switch | Self::Text | Self::File | Self::Dir | Self::List | Self::Choice(_) => Ok(()),
        }
    }
}

/// A flag of one command.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    pub(crate) short: Option<char>,
    pub(crate) kind: Kind,
    pub(crate) help: &'static str,
    pub(crate) default: Option<&'static str>,
    pub(crate) variable: Option<&'static str>,
    marks: &'static str,
}

impl Flag {
    fn has(&self, mark: char) -> bool {
        self.marks.contains(mark)
    }
}

/// A positional argument.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Argument {
    pub(crate) name: &'static str,
    pub(crate) default: Option<&'static str>,
    required: bool,
    variadic: bool,
}

/// A command, or a group of commands.
#[derive(Debug)]
pub(crate) struct Command {
    /// Names from the outermost group to the command, separated by spaces.
    pub(crate) path: &'static str,
    pub(crate) aliases: Vec<&'static str>,
    pub(crate) arguments: Vec<Argument>,
    pub(crate) about: &'static str,
    pub(crate) flags: Vec<Flag>,
}

impl Command {
    pub(crate) fn name(&self) -> &'static str {
        self.path.rsplit(' ').next().unwrap_or_default()
    }

    fn has_name(&self, name: &str) -> bool {
        self.name() == name || self.aliases.contains(&name)
    }
}

/// All commands, starting with the root.
pub(crate) fn commands() -> &'static [Command] {
    static ALL: OnceLock<Vec<Command>> = OnceLock::new();
    ALL.get_or_init(|| read(COMMANDS, &dictionary(FLAGS)))
}

/// The command with this path.
pub(crate) fn find(path: &str) -> Option<&'static Command> {
    commands().iter().find(|command| command.path == path)
}

/// The flags that a command accepts: its own, then those inherited from its parent groups and the root.
pub(crate) fn flags_of(path: &str) -> Vec<Flag> {
    let mut flags: Vec<Flag> = Vec::new();
    for ancestor in ancestors(path) {
        for flag in find(ancestor).map(|c| c.flags.as_slice()).unwrap_or_default() {
            if flags.iter().all(|known| known.name != flag.name) {
                flags.push(*flag);
            }
        }
    }
    flags
}

/// Yields `path`, then its parent groups, and finally the root.
pub(crate) fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    let groups = std::iter::successors(Some(path), |path| path.rsplit_once(' ').map(|(group, _)| group));
    groups.filter(|group| *group != ROOT).chain(std::iter::once(ROOT))
}

/// Name of the program, and the path of the root command.
pub(crate) const ROOT: &str = "natterjack";

/// Commands directly below `path`.
pub(crate) fn children(path: &str) -> impl Iterator<Item = &'static Command> {
    commands().iter().filter(move |command| {
        command.path != ROOT
            && match command.path.rsplit_once(' ') {
                Some((group, _)) => group == path,
                None => path == ROOT,
            }
    })
}

/// The siblings of `command` that are listed before it.
fn siblings(command: &Command) -> impl Iterator<Item = &'static Command> {
    let group = command.path.rsplit_once(' ').map_or(ROOT, |(group, _)| group);
    let path = command.path;
    children(group).take_while(move |other| other.path != path)
}

type Dictionary = HashMap<&'static str, (Kind, &'static str)>;

fn dictionary(text: &'static str) -> Dictionary {
    let entry = |line: &'static str| {
        let (name, rest) = line.split_once(' ')?;
        let (kind, help) = rest.split_once(' ')?;
        Some((name, (Kind::parse(kind), help)))
    };
    text.lines().filter_map(entry).collect()
}

fn read(text: &'static str, dictionary: &Dictionary) -> Vec<Command> {
    let mut commands: Vec<Command> = Vec::new();
    for line in text.lines() {
        if let Some(flags) = line.strip_prefix("    ") {
            let flags = flags.split_whitespace().filter_map(|f| flag(f, dictionary));
            if let Some(last) = commands.last_mut() {
                last.flags.extend(flags);
            }
        } else if let Some((head, about)) = line.split_once(" | ") {
            commands.push(command(head, about));
        }
    }
    commands
}

fn command(head: &'static str, about: &'static str) -> Command {
    let end = head.find(['(', '<', '[']).unwrap_or(head.len());
    let (path, rest) = head.split_at(end);
    let (aliases, arguments) = match rest.strip_prefix('(').and_then(|r| r.split_once(')')) {
        Some((aliases, arguments)) => (aliases, arguments),
        None => ("", rest),
    };
    Command {
        path: path.trim_end(),
        aliases: aliases.split_whitespace().collect(),
        arguments: arguments.split_whitespace().map(argument).collect(),
        about,
        flags: Vec::new(),
    }
}

fn argument(text: &'static str) -> Argument {
    let inner = text.get(1..text.len() - 1).unwrap_or_default();
    let (name, default) = match inner.split_once('=') {
        Some((name, default)) => (name, Some(default)),
        None => (inner, None),
    };
    Argument {
        name: name.trim_end_matches("..."),
        default,
        required: text.starts_with('<'),
        variadic: name.ends_with("..."),
    }
}

fn flag(text: &'static str, dictionary: &Dictionary) -> Option<Flag> {
    let (short, text) = match text.strip_prefix('-').and_then(|t| t.split_once('/')) {
        Some((short, text)) => (short.chars().next(), text),
        None => (None, text),
    };
    let (text, default) = match text.split_once('=') {
        Some((text, default)) => (text, Some(default)),
        None => (text, None),
    };
    let (text, variable) = match text.split_once('$') {
        Some((text, variable)) => (text, Some(variable)),
        None => (text, None),
    };
    let entry = text.trim_end_matches(['^', '?', '!']);
    let (kind, help) = *dictionary.get(entry)?;
    Some(Flag {
        name: entry.split('@').next().unwrap_or(entry),
        short,
        kind,
        help,
        default,
        variable,
        marks: &text[entry.len()..],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_has_help_and_every_help_is_used() {
        let dictionary = dictionary(FLAGS);
        let mut used = std::collections::HashSet::new();
        for line in COMMANDS.lines().filter(|line| line.starts_with("    ")) {
            for text in line.split_whitespace() {
                let entry = text.split(['=', '$']).next().unwrap();
                let entry = entry
                    .rsplit('/')
                    .next()
                    .unwrap()
                    .trim_end_matches(['^', '?', '!']);
                assert!(dictionary.contains_key(entry), "{entry} is not in flags.txt");
                used.insert(entry);
            }
        }
        for name in dictionary.keys() {
            assert!(used.contains(name), "{name} of flags.txt belongs to no command");
        }
    }

    #[test]
    fn commands_have_names_and_groups() {
        let add = find("stream add").unwrap();
        assert_eq!(
            (add.name(), add.aliases.as_slice()),
            ("add", &["create", "new"][..])
        );
        assert!(children(ROOT).any(|command| command.path == "stream"));
        assert_eq!(
            ancestors("a b c").collect::<Vec<_>>(),
            ["a b c", "a b", "a", ROOT]
        );
        for command in commands() {
            for group in ancestors(command.path) {
                assert!(find(group).is_some(), "{group} is missing");
            }
        }
        let pub_flags = flags_of("publish");
        assert!(
            pub_flags
                .iter()
                .any(|f| f.name == "server" && f.variable == Some("NATS_URL"))
        );
    }

    fn sources(dir: &std::path::Path, text: &mut String) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                sources(&path, text);
            } else if path.extension().is_some_and(|e| e == "rs") {
                *text += &std::fs::read_to_string(path).unwrap();
            }
        }
    }

    #[test]
    fn every_command_is_implemented() {
        let mut text = String::new();
        sources(
            std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src")),
            &mut text,
        );
        for command in commands()
            .iter()
            .filter(|c| c.path != ROOT && children(c.path).next().is_none())
        {
            // Some groups dispatch on the path without its leading group names.
            let names: Vec<&str> = command.path.split(' ').collect();
            let mut tails = (0..names.len()).map(|from| format!("\"{}\"", names[from..].join(" ")));
            assert!(
                tails.any(|tail| text.contains(&tail)),
                "{} is not implemented",
                command.path
            );
        }
    }
}
