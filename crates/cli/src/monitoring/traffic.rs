//! `traffic`: messages per second, classified by subject. Counts only messages that its user may subscribe to.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::bail;
use serde_json::{Map, Value};
use tokio::time::{MissedTickBehavior, interval};

use crate::session::{Session, take_server_error};
use crate::view::output::clear;
use crate::view::{Cell, Table};

/// Number of seconds shown, one per row.
const SECONDS: usize = 11;

/// A traffic category: its column header and subject prefixes.
type Category = (&'static str, &'static [&'static str]);

/// One table of the view.
struct Section {
    title: &'static str,
    categories: &'static [Category],
}

/// Sections in display order. The last one also counts unclassified messages.
static SECTIONS: [Section; 3] = [
    Section {
        title: "Raft Traffic",
        categories: &[
            ("Proposal", &["$NRG.P."]),
            ("Vote", &["$NRG.V."]),
            ("Append", &["$NRG.AE."]),
            ("Remove Peer", &["$NRG.RP."]),
            ("Reply", &["$NRG.R."]),
        ],
    },
    Section {
        title: "Cluster Traffic",
        categories: &[
            ("JSA Update", &["$JSC.ARU."]),
            ("Stream Info", &["$JSC.SI."]),
            ("Consumer Info", &["$JSC.CI."]),
            ("Stream Sync", &["$JSC.SYNC"]),
            ("Reply", &["$JSC.R.", "$JSC.ACK."]),
        ],
    },
    Section {
        title: "General Traffic",
        categories: &[
            ("Requests", &[]),
            ("JS API", &["$JS.API."]),
            ("JS ACK", &["$JS.ACK."]),
            ("System", &["$SYS."]),
            ("Rest", &[]),
        ],
    },
];
/// Number of categories per section.
const COLUMNS: usize = 5;
const GENERAL: usize = 2;
const REQUESTS: usize = 0;
const REST: usize = 4;

/// Message counts for one second, by section and column, and their total payload size.
#[derive(Debug, Clone, Copy, Default)]
struct Second {
    counts: [[u64; COLUMNS]; 3],
    bytes: u64,
}

impl Second {
    fn add(&mut self, subject: &str, is_request: bool, bytes: usize) {
        let mut categories = SECTIONS.iter().enumerate().flat_map(|(section, definition)| {
            let columns = definition.categories.iter().enumerate();
            columns.map(move |(column, category)| (section, column, category.1))
        });
        let known =
            categories.find(|(.., prefixes)| prefixes.iter().any(|prefix| subject.starts_with(prefix)));
        let (section, column) = match known {
            Some((section, column, _)) => (section, column),
            None => (GENERAL, if is_request { REQUESTS } else { REST }),
        };
        self.counts[section][column] += 1;
        self.bytes += bytes as u64;
    }

    fn cells(&self, section: usize) -> Vec<Cell> {
        let counts = self.counts[section];
        let mut cells: Vec<Cell> = counts.into_iter().map(Cell::from).collect();
        cells.extend((section == GENERAL).then(|| Cell::bytes(self.bytes)));
        cells.push(counts.iter().sum::<u64>().into());
        cells
    }
}

/// The table of a section, with one row per second. `None` for a raft or cluster section without traffic.
fn table<'a>(section: usize, seconds: impl Iterator<Item = &'a Second> + Clone) -> Option<Table> {
    let has_any = seconds
        .clone()
        .any(|second| second.counts[section] != [0; COLUMNS]);
    if section != GENERAL && !has_any {
        return None;
    }
    let Section { title, categories } = &SECTIONS[section];
    let mut headers: Vec<&str> = categories.iter().map(|category| category.0).collect();
    headers.extend((section == GENERAL).then_some("Total Bytes"));
    headers.push("Total Messages");
    let mut table = Table::new(*title, &headers);
    for second in seconds {
        table.row(second.cells(section));
    }
    Some(table)
}

/// Shows the recent seconds as tables, or only the latest one as a line of JSON.
fn show(session: &Session, seconds: &VecDeque<Second>) -> anyhow::Result<()> {
    let sections = 0..SECTIONS.len();
    if session.out.json {
        let last = sections.filter_map(|section| {
            let table = table(section, seconds.iter().rev().take(1))?;
            Some((SECTIONS[section].title.to_owned(), table.to_json()[0].take()))
        });
        session
            .out
            .json_line(&Value::Object(last.collect::<Map<_, _>>()))?;
    } else {
        clear(&session.out)?;
        for table in sections.filter_map(|section| table(section, seconds.iter())) {
            session.out.table(&table)?;
        }
    }
    Ok(session.out.flush()?)
}

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let client = session.client().await?;
    let mut events = client.events();
    let mut messages = client.subscribe(session.args.require("subjects")?).await?;
    client.flush().await?;
    if let Some(error) = take_server_error(&mut events) {
        bail!("the server rejected the subscription: {error}");
    }
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut seconds = VecDeque::new();
    let mut second = Second::default();
    loop {
        tokio::select! {
            message = messages.next() => {
                let Some(message) = message else { bail!("the connection was lost") };
                let is_request = message.reply().is_some();
                second.add(&message.subject(), is_request, message.payload().len());
            }
            _ = ticks.tick() => {
                if seconds.len() == SECONDS {
                    seconds.pop_front();
                }
                seconds.push_back(std::mem::take(&mut second));
                show(session, &seconds)?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_by_category() {
        let mut second = Second::default();
        for (subject, is_request) in [
            ("orders.eu", false),
            ("orders.eu", true),
            ("$JS.API.INFO", true),
            ("$NRG.AE.x", true),
            ("$NRG.R.x", false),
        ] {
            second.add(subject, is_request, 10);
        }
        assert_eq!(second.counts, [[0, 0, 1, 0, 1], [0; COLUMNS], [1, 1, 0, 0, 1]]);
        assert_eq!(second.bytes, 50);
        let seconds = [second];
        assert!(table(1, seconds.iter()).is_none());
        assert_eq!(
            table(0, seconds.iter()).unwrap().to_json()[0]["total_messages"],
            2
        );
    }
}
