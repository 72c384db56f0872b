//! `--open`: puts the copies to use when the old side is lost, as far as the last run has brought them.

use anyhow::{Context as _, ensure};
use natterjack_jsapi::extensions::incoming::{INCOMING, SOURCE_POSITIONS, is_incoming};

use super::continuity::{LAST_SEQ, SERVER};
use super::copy::update;
use super::original::Original;
use super::side::{Side, retry};
use crate::session::Session;
use crate::view::human::{self, first_few, plural};
use crate::view::output::log;
use crate::view::{Cell, Table};

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let (mut sides, mut copies, mut incomplete) = (Vec::new(), Vec::new(), Vec::new());
    ensure!(session.args.given("to"), "--open needs --to");
    let mut table = Table::new(
        "Copies",
        &["Stream", "Messages", "Last Sequence", "Last Message", "Consumers"],
    );
    for address in session.args.all("to") {
        let new = Side::open(session, "new", address).await?;
        ensure!(
            !new.is_nats_server,
            "{} is nats-server, whose copies only a cutover completes",
            new.label
        );
        let mut streams = Original::get_all(&new, &session.args.list("exclude")).await?;
        streams.retain(|_, stream| is_incoming(stream.config()) && !stream.is_tier_restore());
        for copy in streams.into_values() {
            let state = &copy.info.state;
            let cells: [Cell; 5] = [
                copy.name().into(),
                state.messages.into(),
                state.last_seq.into(),
                human::time(state.last_ts).into(),
                state.consumer_count.into(),
            ];
            table.row(cells);
            let wanted = copy
                .config()
                .metadata
                .get(LAST_SEQ)
                .and_then(|seq| seq.parse().ok());
            if let Some(wanted) = wanted.filter(|wanted| state.last_seq < *wanted) {
                let (name, last_seq) = (copy.name(), state.last_seq);
                incomplete.push(format!("{name} ends at sequence {last_seq} of at least {wanted}"));
            }
            copies.push((sides.len(), copy.info.config));
        }
        sides.push(new);
    }
    ensure!(!copies.is_empty(), "the new side has no copies in progress");
    session.out.table(&table)?;
    session.out.flush()?;
    let incomplete = first_few(incomplete.iter().map(String::as_str));
    if !incomplete.is_empty() {
        log(format_args!("The last run has not finished: {incomplete}"));
    }
    session.confirm("open these copies without what the old side has stored since")?;
    let count = plural(copies.len(), "stream");
    for (side, mut config) in copies {
        config
            .metadata
            .retain(|key, _| ![INCOMING, SOURCE_POSITIONS, LAST_SEQ, SERVER].contains(&key.as_str()));
        let opened = retry(async || update(&sides[side], &config).await).await;
        opened.context("run the command again to open the rest")?;
    }
    ensure!(
        incomplete.is_empty(),
        "opened {count}, but these lack messages, and perhaps consumers: {incomplete}"
    );
    Ok(session.out.status(format_args!(
        "Opened {count}, without a comparison. Consumers continue where the last run saw them."
    ))?)
}
