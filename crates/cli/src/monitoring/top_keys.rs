//! The settings of `top`, and the keys that change them, which are those of the official `nats` CLI.

use std::collections::BTreeSet;

use crate::input::args::Args;
use crate::input::keyboard::Key;
use crate::input::values;

/// The orders that servers offer for open connections.
const SORT_KEYS: [&str; 12] = [
    "cid",
    "start",
    "subs",
    "pending",
    "msgs_to",
    "msgs_from",
    "bytes_to",
    "bytes_from",
    "last",
    "idle",
    "uptime",
    "rtt",
];
const HELP: &str = "q quit, o sort, n limit, s subscriptions, d DNS, b raw bytes, space totals";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Toggle {
    Subscriptions,
    Lookup,
    RawBytes,
    /// Totals instead of rates.
    Totals,
}

/// What a key requires of the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Only the status line changed.
    Redraw,
    Refresh,
    Quit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Sort,
    Limit,
}

#[derive(Debug, Default)]
pub(super) struct Settings {
    pub(super) sort: String,
    pub(super) limit: u64,
    toggles: BTreeSet<Toggle>,
    /// The field that is being edited, and the text typed so far.
    input: Option<(Field, String)>,
    /// Why the last input was refused.
    error: Option<String>,
}

impl Settings {
    pub(super) fn new(args: &Args) -> anyhow::Result<Self> {
        let flags = [
            ("subs", Toggle::Subscriptions),
            ("lookup", Toggle::Lookup),
            ("raw", Toggle::RawBytes),
        ];
        let given = flags.into_iter().filter(|(flag, _)| args.is_on(flag));
        Ok(Self {
            sort: args.text("sort").unwrap_or("cid").to_owned(),
            limit: args.count("conns")?.unwrap_or(1024),
            toggles: given.map(|(_, toggle)| toggle).collect(),
            ..Self::default()
        })
    }

    pub(super) fn is_on(&self, toggle: Toggle) -> bool {
        self.toggles.contains(&toggle)
    }

    pub(super) fn press(&mut self, key: Key) -> Action {
        self.error = None;
        match (&mut self.input, key) {
            (_, Key::Interrupt) | (None, Key::Char('q')) => return Action::Quit,
            (Some(_), Key::Enter) => return self.submit(),
            (Some((_, text)), Key::Char(c)) => text.push(c),
            (Some((_, text)), Key::Backspace) => drop(text.pop()),
            (None, Key::Char('o')) => self.input = Some((Field::Sort, String::new())),
            (None, Key::Char('n')) => self.input = Some((Field::Limit, String::new())),
            (None, Key::Char('s')) => return self.toggle(Toggle::Subscriptions),
            (None, Key::Char('d')) => return self.toggle(Toggle::Lookup),
            (None, Key::Char('b')) => return self.toggle(Toggle::RawBytes),
            (None, Key::Char(' ')) => return self.toggle(Toggle::Totals),
            _ => {}
        }
        Action::Redraw
    }

    fn toggle(&mut self, toggle: Toggle) -> Action {
        if !self.toggles.remove(&toggle) {
            self.toggles.insert(toggle);
        }
        Action::Refresh
    }

    /// Applies the typed text. Empty text keeps the setting.
    fn submit(&mut self) -> Action {
        match self.input.take().filter(|(_, text)| !text.is_empty()) {
            Some((Field::Sort, text)) if SORT_KEYS.contains(&text.as_str()) => self.sort = text,
            Some((Field::Sort, _)) => self.error = Some(format!("Sort by one of: {}", SORT_KEYS.join(" "))),
            Some((Field::Limit, text)) => match values::number(&text).map(TryInto::try_into) {
                Ok(Ok(limit @ 1..=1_000_000)) => self.limit = limit,
                _ => self.error = Some("The limit is a number from 1 to 1000000".to_owned()),
            },
            None => {}
        }
        Action::Refresh
    }

    /// The last line of the screen.
    pub(super) fn status_line(&self) -> String {
        match (&self.input, &self.error) {
            (Some((Field::Sort, text)), _) => format!("Sort by [{}]: {text}", self.sort),
            (Some((Field::Limit, text)), _) => format!("Limit [{}]: {text}", self.limit),
            (None, Some(error)) => error.clone(),
            (None, None) => HELP.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn type_keys(settings: &mut Settings, keys: &str) -> Option<Action> {
        let key = |c| if c == '\n' { Key::Enter } else { Key::Char(c) };
        keys.chars().fold(None, |_, c| Some(settings.press(key(c))))
    }

    #[test]
    fn keys_change_the_settings() {
        let mut settings = Settings::default();
        assert_eq!(type_keys(&mut settings, "osubs\nn5\nbss"), Some(Action::Refresh));
        assert_eq!((settings.sort.as_str(), settings.limit), ("subs", 5));
        assert!(settings.is_on(Toggle::RawBytes) && !settings.is_on(Toggle::Subscriptions));
        // In an input, `q` is text.
        assert_eq!(type_keys(&mut settings, "oq\n"), Some(Action::Refresh));
        assert!(settings.sort == "subs" && settings.status_line().contains("msgs_to"));
        assert_eq!(type_keys(&mut settings, "q"), Some(Action::Quit));
    }
}
