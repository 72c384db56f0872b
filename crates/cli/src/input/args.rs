//! Looks up arguments by name in the command line, the environment and the defaults. Command-line values are validated
//! during parsing; errors from the typed getters name the argument.

use std::collections::HashMap;
use std::ffi::OsString;

use anyhow::{Context, anyhow, ensure};
use clap::ArgMatches;
use clap::parser::ValueSource;
use natterjack_client::HeaderBlock;
use natterjack_jsapi::{GoTime, Nanos};
use serde_json::{Map, Value};

use crate::input::values;
use crate::tree;

/// The arguments and flags of the running command.
#[derive(Debug, Clone)]
pub(crate) struct Args {
    /// Full name of the command, e.g. `stream add`.
    pub(crate) path: &'static str,
    given: HashMap<String, Vec<String>>,
    fallbacks: HashMap<&'static str, String>,
}

impl Args {
    /// Parses the command line, excluding the program name.
    ///
    /// # Errors
    /// clap's usage error, which also carries the output of `--help`.
    pub(crate) fn parse(line: Vec<OsString>) -> Result<Self, clap::Error> {
        let words: Vec<String> = line.iter().map(|w| w.to_string_lossy().into_owned()).collect();
        let path = tree::resolve(&words);
        let program = OsString::from(tree::ROOT);
        let matches = tree::command_for(path).try_get_matches_from(std::iter::once(program).chain(line))?;
        let mut given = HashMap::new();
        let mut level = Some(&matches);
        while let Some(matches) = level {
            collect(matches, &mut given);
            level = matches.subcommand().map(|(_, matches)| matches);
        }
        Ok(Self {
            path,
            given,
            fallbacks: fallbacks(path),
        })
    }

    /// Whether `name` was given on the command line.
    pub(crate) fn given(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    /// The value of `name` from the command line, else the environment, else the default.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        let given = self.given.get(name).and_then(|values| values.last());
        given.or_else(|| self.fallbacks.get(name)).map(String::as_str)
    }

    /// The value of `name` from the environment, else the default.
    pub(crate) fn fallback(&self, name: &str) -> Option<&str> {
        self.fallbacks.get(name).map(String::as_str)
    }

    /// The environment variable of the flag `name`, if it is set but empty.
    pub(crate) fn empty_variable(&self, name: &str) -> Option<&'static str> {
        let variable = tree::flags_of(self.path)
            .into_iter()
            .find(|flag| flag.name == name)?
            .variable?;
        std::env::var_os(variable)?.is_empty().then_some(variable)
    }

    /// Fails if the flag `name` was given with an empty value, where its absence would mean something else.
    pub(crate) fn refuse_empty(&self, name: &str) -> anyhow::Result<()> {
        ensure!(
            self.all(name).iter().all(|value| !value.trim().is_empty()),
            "--{name} is empty"
        );
        Ok(())
    }

    /// Like `text`, but an empty value counts as absent.
    pub(crate) fn non_empty(&self, name: &str) -> Option<&str> {
        self.text(name).filter(|text| !text.is_empty())
    }

    /// The value as a `String`, empty if absent.
    pub(crate) fn string(&self, name: &str) -> String {
        self.text(name).unwrap_or_default().to_owned()
    }

    /// The value of a required argument. Fails if it is absent or empty.
    pub(crate) fn require(&self, name: &str) -> anyhow::Result<&str> {
        self.non_empty(name).ok_or_else(|| anyhow!("{name} is missing"))
    }

    /// All values given on the command line for `name`.
    pub(crate) fn all(&self, name: &str) -> &[String] {
        self.given.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Like `all`, but also splits each value at commas and whitespace.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        self.all(name)
            .iter()
            .flat_map(|text| values::split(text))
            .collect()
    }

    /// Whether a boolean flag is on.
    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.switch(name).unwrap_or(false)
    }

    /// The value of a boolean flag, honoring `--no-NAME`. `None` if it is unset and has no default.
    pub(crate) fn switch(&self, name: &str) -> Option<bool> {
        if self.given(&format!("no-{name}")) {
            return Some(false);
        }
        self.text(name).map(|text| text != "false")
    }

    /// The value as an integer.
    pub(crate) fn number(&self, name: &str) -> anyhow::Result<Option<i64>> {
        self.parsed(name, values::number)
    }

    /// The value as an unsigned integer. Negative values become 0.
    pub(crate) fn count(&self, name: &str) -> anyhow::Result<Option<u64>> {
        Ok(self.number(name)?.map(|n| u64::try_from(n).unwrap_or(0)))
    }

    /// Like `count`, but fails for a negative value, where 0 would delete more than was meant.
    pub(crate) fn non_negative(&self, name: &str) -> anyhow::Result<Option<u64>> {
        let checked = |number| u64::try_from(number).map_err(|_| anyhow!("--{name} cannot be negative"));
        self.number(name)?.map(checked).transpose()
    }

    pub(crate) fn float(&self, name: &str) -> anyhow::Result<Option<f64>> {
        self.parsed(name, values::float)
    }

    /// The value as a size in bytes.
    pub(crate) fn size(&self, name: &str) -> anyhow::Result<Option<i64>> {
        self.parsed(name, values::size)
    }

    pub(crate) fn duration(&self, name: &str) -> anyhow::Result<Option<Nanos>> {
        self.parsed(name, values::duration)
    }

    /// The value as a timestamp. A duration means that long ago.
    pub(crate) fn time(&self, name: &str) -> anyhow::Result<Option<GoTime>> {
        self.parsed(name, |text| values::time(text, -1))
    }

    /// The `Key=Value` values as a JSON object.
    pub(crate) fn pairs(&self, name: &str) -> anyhow::Result<Map<String, Value>> {
        let pair = |text: &String| values::pair(text).map(|(k, v)| (k.to_owned(), Value::from(v)));
        let pairs: Result<_, _> = self.all(name).iter().map(pair).collect();
        pairs.map_err(|error| anyhow!("--{name}: {error}"))
    }

    /// The headers given with `--header`.
    pub(crate) fn headers(&self) -> anyhow::Result<HeaderBlock> {
        self.headers_with(str::to_owned)
    }

    /// The headers given with `--header`, each passed through `expand` before it is parsed.
    pub(crate) fn headers_with(&self, expand: impl Fn(&str) -> String) -> anyhow::Result<HeaderBlock> {
        let mut block = HeaderBlock::new();
        for header in self.all("header").iter().map(|header| expand(header)) {
            let (name, value) = header
                .split_once(':')
                .or_else(|| header.split_once('='))
                .with_context(|| format!("header {header:?} is not Name:Value"))?;
            block.push(name.trim(), value.trim())?;
        }
        Ok(block)
    }

    fn parsed<T>(&self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> anyhow::Result<Option<T>> {
        let parsed = self.non_empty(name).map(parse).transpose();
        parsed.map_err(|error| anyhow!("{name}: {error}"))
    }
}

/// Adds the values given on the command line at one subcommand level.
fn collect(matches: &ArgMatches, given: &mut HashMap<String, Vec<String>>) {
    for id in matches.ids() {
        if matches.value_source(id.as_str()) != Some(ValueSource::CommandLine) {
            continue;
        }
        let values = match matches.try_get_many::<String>(id.as_str()) {
            Ok(values) => values.into_iter().flatten().cloned().collect(),
            Err(_) => vec!["true".to_owned()],
        };
        given.insert(id.to_string(), values);
    }
}

/// Fallback values for the command's flags and arguments: environment variables, then defaults.
fn fallbacks(path: &str) -> HashMap<&'static str, String> {
    let mut values = HashMap::new();
    for flag in tree::flags_of(path) {
        let variable = flag
            .variable
            .and_then(std::env::var_os)
            .map(|value| value.to_string_lossy().into_owned())
            .filter(|v| !v.is_empty());
        if let Some(value) = variable.or_else(|| flag.default.map(str::to_owned)) {
            values.insert(flag.name, value);
        }
    }
    let arguments = tree::find(path)
        .map(|c| c.arguments.as_slice())
        .unwrap_or_default();
    for argument in arguments {
        if let Some(default) = argument.default {
            values.insert(argument.name, default.to_owned());
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Args {
        Args::parse(line.split(' ').map(OsString::from).collect()).unwrap()
    }

    #[test]
    fn values_of_all_kinds() {
        let args = read(
            "str add ORDERS --subjects a,b --subjects c --max-age 1y --max-bytes=1.5GB --max-msgs -1 --no-ack -j \
             --metadata k=v",
        );
        assert_eq!(args.path, "stream add");
        assert_eq!(args.text("stream"), Some("ORDERS"));
        assert_eq!(args.list("subjects"), ["a", "b", "c"]);
        assert_eq!(
            args.duration("max-age").unwrap(),
            Some(Nanos::from_secs(365 * 86_400))
        );
        assert_eq!(args.size("max-bytes").unwrap(), Some(3 << 29));
        assert_eq!(args.number("max-msgs").unwrap(), Some(-1));
        assert_eq!(
            (args.switch("ack"), args.switch("deny-purge")),
            (Some(false), None)
        );
        assert!(args.is_on("json") && !args.is_on("defaults") && args.is_on("allow-direct"));
        assert_eq!(args.pairs("metadata").unwrap()["k"], "v");
    }

    #[test]
    fn inherited_flags_are_accepted_anywhere() {
        let args = read("--timeout 2s bench js --clients 5 pub async x --msgs 1_000");
        assert_eq!(args.path, "bench js pub async");
        assert_eq!(args.duration("timeout").unwrap(), Some(Nanos::from_secs(2)));
        assert_eq!(
            (args.count("clients").unwrap(), args.count("msgs").unwrap()),
            (Some(5), Some(1000))
        );
        assert_eq!(read("sub a b").all("subjects"), ["a", "b"]);
    }

    #[test]
    fn errors_name_the_invalid_value() {
        let error = |line: &str| {
            Args::parse(line.split(' ').map(OsString::from).collect())
                .unwrap_err()
                .to_string()
        };
        assert!(error("str add S --max-age soon").contains("'soon'"));
        assert!(error("str add S --storage tape").contains("file, f, memory, m"));
        assert!(error("nonsense").contains("unrecognized"));
    }
}
