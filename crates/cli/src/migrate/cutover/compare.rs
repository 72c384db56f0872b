//! The comparison that precedes the opening of the new side. It asks both sides again, and shares no state with the copying
//! but the positions that consumers were given.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::stream::StreamState;

use crate::migrate::account::Account;
use crate::migrate::consumers;
use crate::migrate::copy::{Sides, StreamCopy};
use crate::migrate::generated::writes_itself;
use crate::migrate::original::{Original, Originals, stream_info};
use crate::migrate::origins::still_growing;
use crate::migrate::reader::next_message;
use crate::migrate::side::REQUESTS_MAX;
use crate::stream::restored::removes_messages;
use crate::view::human::first_few;

/// Describes how the copies of `account` differ from the `latest` state of their originals.
pub(super) async fn differences(account: &mut Account, latest: &Originals) -> anyhow::Result<Vec<String>> {
    let growing: BTreeSet<&str> = still_growing(latest);
    let found = account.each(REQUESTS_MAX, async |sides, settled, copy| {
        let name = settled.name();
        let Some((moved, _)) = stream_info(&sides.new, name, "").await? else {
            return Ok(vec![format!("stream {name} is missing on the new side")]);
        };
        let mut found = Vec::new();
        if let Some(original) = latest.get(name).filter(|_| !copy.is_open) {
            if growing.contains(name) {
                let (copied, last) = (moved.state.last_seq, settled.info.state.last_seq);
                found.extend(
                    (copied < last).then(|| format!("its copy ends at sequence {copied}, before {last}")),
                );
            } else {
                found.extend(compare_messages(sides, original, &moved.state).await?);
            }
            if original.info.state.consumer_count > 0 {
                found.extend(compare_consumers(sides, name, copy, &moved.state).await?);
            }
        }
        if found.is_empty() {
            copy.set_state(moved.state);
        } else {
            copy.forget();
        }
        Ok(found
            .iter()
            .map(|what| format!("stream {name}: {what}"))
            .collect())
    });
    Ok(found.await?.concat())
}

async fn compare_messages(
    sides: &Sides,
    original: &Original,
    copy: &StreamState,
) -> anyhow::Result<Option<String>> {
    let (config, state) = (original.config(), &original.info.state);
    // Limits and acks go on removing from the original, and a restored stream applies its limits and schedules at once.
    let is_active = sides.new.is_nats_server;
    let is_equal = match (removes_messages(config), is_active) {
        _ if is_active && writes_itself(config) => copy.last_seq >= state.last_seq,
        (true, true) => copy.last_seq == state.last_seq,
        (true, false) => copy.last_seq == state.last_seq && copy.messages >= state.messages,
        (false, _) => (copy.last_seq, copy.messages) == (state.last_seq, state.messages),
    };
    if !is_equal {
        return Ok(Some(format!(
            "it has {} messages up to sequence {}, and its copy {} up to {}",
            state.messages, state.last_seq, copy.messages, copy.last_seq
        )));
    }
    // A restore has compared all messages.
    if is_active || state.messages == 0 {
        return Ok(None);
    }
    for seq in [state.first_seq, state.last_seq] {
        let message = next_message(&sides.old, original.name(), seq, ">").await?;
        if let Some(message) = message.filter(|message| message.seq <= state.last_seq)
            && next_message(&sides.new, original.name(), message.seq, ">")
                .await?
                .as_ref()
                != Some(&message)
        {
            return Ok(Some(format!("message {} differs from its copy", message.seq)));
        }
    }
    Ok(None)
}

async fn compare_consumers(
    sides: &Sides,
    stream: &str,
    copy: &StreamCopy,
    state: &StreamState,
) -> anyhow::Result<Vec<String>> {
    let originals = consumers::list(&sides.old, stream).await?;
    let copies = consumers::list(&sides.new, stream).await?;
    let copies: BTreeMap<&str, &ConsumerInfo> = copies.iter().map(|info| (&*info.name, info)).collect();
    let (mut missing, mut misplaced) = (Vec::new(), Vec::new());
    for original in &originals {
        match copies.get(&*original.name) {
            None => missing.push(&*original.name),
            Some(moved) => {
                let given = copy.positions.get(&original.name);
                if !is_in_place(
                    original,
                    moved,
                    given.and_then(|given| given.delivered),
                    state.first_seq,
                ) {
                    misplaced.push(&*original.name);
                }
            }
        }
    }
    let describe = |(what, names): (_, Vec<&str>)| {
        (!names.is_empty()).then(|| {
            format!(
                "consumers {what} on the new side: {}",
                first_few(names.into_iter())
            )
        })
    };
    let lists = [("missing", missing), ("at another position", misplaced)];
    Ok(lists.into_iter().filter_map(describe).collect())
}

/// Whether the consumer `moved` has passed the sequence that it was `given`, and no message that `original` has yet to deliver.
fn is_in_place(original: &ConsumerInfo, moved: &ConsumerInfo, given: Option<u64>, first_seq: u64) -> bool {
    let (at, before_first) = (moved.delivered.stream_seq, first_seq.saturating_sub(1));
    given.is_none_or(|given| at >= given && at <= original.delivered.stream_seq.max(before_first))
}
