//! The state of a choice from a list: typing filters it, and the cursor keys select.

use super::keyboard::Key;

/// Choices shown at a time.
const WINDOW: usize = 10;

#[derive(Debug)]
pub(super) struct Picker<'a> {
    choices: &'a [String],
    filter: String,
    matches: Vec<&'a str>,
    selected: usize,
}

impl<'a> Picker<'a> {
    pub(super) fn new(choices: &'a [String]) -> Self {
        Self {
            choices,
            filter: String::new(),
            matches: choices.iter().map(String::as_str).collect(),
            selected: 0,
        }
    }

    /// Applies a key. Returns the choice once it is made.
    pub(super) fn press(&mut self, key: Key) -> Option<&'a str> {
        let last = self.matches.len().saturating_sub(1);
        match key {
            Key::Enter => return self.matches.get(self.selected).copied(),
            Key::Up => self.selected = self.selected.saturating_sub(1),
            Key::Down => self.selected = last.min(self.selected + 1),
            Key::PageUp => self.selected = self.selected.saturating_sub(WINDOW),
            Key::PageDown => self.selected = last.min(self.selected + WINDOW),
            Key::Char(c) => {
                self.filter.push(c);
                self.apply_filter();
            }
            Key::Backspace => {
                self.filter.pop();
                self.apply_filter();
            }
            Key::Interrupt => {}
        }
        None
    }

    fn apply_filter(&mut self) {
        let wanted = self.filter.to_lowercase();
        let all = self.choices.iter().map(String::as_str);
        self.matches = all.filter(|name| name.to_lowercase().contains(&wanted)).collect();
        // A name that is typed in full must select itself, not a longer name that contains it.
        self.matches
            .sort_by_key(|name| (*name != self.filter, name.to_lowercase() != wanted));
        self.selected = 0;
    }

    /// The lines to draw, the question last.
    pub(super) fn lines(&self, question: &str) -> Vec<String> {
        let page = self
            .matches
            .iter()
            .enumerate()
            .skip(self.selected / WINDOW * WINDOW)
            .take(WINDOW);
        let line = |(index, name): (usize, &&str)| {
            let cursor = if index == self.selected { '>' } else { ' ' };
            format!("{cursor} {name}")
        };
        let mut lines: Vec<String> = page.map(line).collect();
        let (matching, all) = (self.matches.len(), self.choices.len());
        lines.push(format!(
            "  ({matching} of {all}; type to filter, arrows to move, Enter to select)"
        ));
        lines.push(format!("? {question}: {}", self.filter));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_paged_and_filtered() {
        let names: Vec<String> = (1..=1008).rev().map(|n| format!("S{n}")).collect();
        let mut picker = Picker::new(&names);
        assert_eq!(picker.lines("Which").len(), WINDOW + 2);
        for key in [Key::Up, Key::PageDown, Key::Down] {
            picker.press(key);
        }
        assert_eq!(picker.lines("Which")[1], "> S997");
        for c in "s10x".chars() {
            picker.press(Key::Char(c));
        }
        assert_eq!(picker.press(Key::Enter), None);
        picker.press(Key::Backspace);
        assert_eq!(picker.press(Key::Enter), Some("S10"));
    }
}
