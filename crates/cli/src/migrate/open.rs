//! `--open`: puts the copies to use when the old side is lost, as far as the last run has brought them.

use anyhow::{Context as _, ensure};
use natterjack_jsapi::extensions::incoming::{INCOMING, SOURCE_POSITIONS, is_incoming};

use super::copy::update;
use super::original::Original;
use super::side::{Side, retry};
use crate::session::Session;
use crate::view::human::{self, plural};
use crate::view::{Cell, Table};

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let (mut sides, mut copies) = (Vec::new(), Vec::new());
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
            copies.push((sides.len(), copy.info.config));
        }
        sides.push(new);
    }
    ensure!(!copies.is_empty(), "the new side has no copies in progress");
    session.out.table(&table)?;
    session.out.flush()?;
    session.confirm("open these copies without what the old side has stored since")?;
    let count = plural(copies.len(), "stream");
    for (side, mut config) in copies {
        config
            .metadata
            .retain(|key, _| key != INCOMING && key != SOURCE_POSITIONS);
        let opened = retry(async || update(&sides[side], &config).await).await;
        opened.context("run the command again to open the rest")?;
    }
    Ok(session.out.status(format_args!(
        "Opened {count}, without a comparison. Consumers continue where the last run saw them."
    ))?)
}
