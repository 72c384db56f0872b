//! What the cutover must know about streams that feed others: in which order to close them, which mirrors and sources
//! come to rest, and where these continue.

use std::collections::BTreeSet;
use std::time::Duration;

use natterjack_jsapi::stream::{Discard, SourceInfo, StreamConfig, StreamInfo, StreamSource};
use natterjack_subject::collides;

use super::original::{Original, Originals};

pub(super) fn origins(config: &StreamConfig) -> impl Iterator<Item = &StreamSource> {
    config.mirror.iter().chain(&config.sources)
}

/// Whether `from` may republish its messages to a subject of `to`.
fn republishes_into(from: &StreamConfig, to: &StreamConfig) -> bool {
    let Some(republish) = from.republish.as_ref().filter(|_| from.name != to.name) else {
        return false;
    };
    // A function or a reference such as `$1` may yield any tokens.
    let is_computed = |token: &str| {
        token.contains("{{") || token.strip_prefix('$').is_some_and(|n| n.parse::<u32>().is_ok())
    };
    let mut tokens: Vec<&str> = republish.dest.split('.').collect();
    if let Some(at) = tokens.iter().position(|token| is_computed(token)) {
        tokens.splice(at.., [">"]);
    }
    let filter = tokens.join(".");
    to.subjects
        .iter()
        .any(|subject| collides(subject.as_bytes(), filter.as_bytes()))
}

/// The writable streams to close next. A stream that stores what others republish is closed after them.
pub(super) fn next_to_close(originals: &Originals) -> Vec<&Original> {
    let mut rest: Vec<&Original> = originals.values().collect();
    loop {
        let republishing: Vec<_> = rest
            .iter()
            .map(|original| original.config())
            .filter(|config| config.republish.is_some())
            .collect();
        let is_fed = |original: &&Original| {
            republishing
                .iter()
                .any(|from| republishes_into(from, original.config()))
        };
        let (fed, mut first): (Vec<_>, Vec<_>) = rest.into_iter().partition(is_fed);
        // The rest is a cycle, or empty.
        let is_last = first.is_empty();
        if is_last {
            first.clone_from(&fed);
        }
        first.retain(|original| original.is_writable());
        if is_last || !first.is_empty() {
            return first;
        }
        rest = fed;
    }
}

/// The streams in groups, each before the groups with its origins. In this order no copy gets ahead of its origin's copy.
pub(super) fn copies_first(originals: &Originals) -> Vec<Vec<&Original>> {
    let (mut levels, mut rest) = (Vec::new(), originals.values().collect::<Vec<_>>());
    while !rest.is_empty() {
        let all = rest.iter().flat_map(|original| origins(original.config()));
        let local = all.filter(|origin| origin.external.is_none());
        let copied: BTreeSet<&str> = local.map(|origin| origin.name.as_str()).collect();
        let (mut later, mut level): (Vec<_>, Vec<_>) = rest
            .into_iter()
            .partition(|original| copied.contains(original.name()));
        // The rest is a cycle.
        if level.is_empty() {
            level = std::mem::take(&mut later);
        }
        levels.push(level);
        rest = later;
    }
    levels
}

/// The streams that keep growing after the close: the restless ones, and those that copy, perhaps through others, from
/// one of them or from one that does not move.
pub(super) fn still_growing(originals: &Originals) -> BTreeSet<&str> {
    fed_streams(originals, |original| original.is_restless)
}

/// The streams that are `chosen`, or copy from one that is or that does not move.
fn fed_streams(originals: &Originals, chosen: impl Fn(&Original) -> bool) -> BTreeSet<&str> {
    let mut fed = BTreeSet::new();
    loop {
        let is_outside = |origin: &StreamSource| {
            origin.external.is_some()
                || !originals.contains_key(&origin.name)
                || fed.contains(origin.name.as_str())
        };
        let next = originals
            .values()
            .filter(|original| chosen(original) || origins(original.config()).any(is_outside));
        let next: BTreeSet<&str> = next.map(Original::name).collect();
        if next == fed {
            return fed;
        }
        fed = next;
    }
}

/// What `stream` reports of its `source`, unless that is external.
pub(super) fn source_info<'a>(stream: &'a StreamInfo, source: &StreamSource) -> Option<&'a SourceInfo> {
    stream.sources.iter().find(|info| {
        (&info.name, &info.filter_subject) == (&source.name, &source.filter_subject)
            && info.external.is_none()
            && source.external.is_none()
            && info.subject_transforms == source.subject_transforms
    })
}

/// For each source of `original`: the last sequence that it has copied, 0 if that cannot be known, or `None` if it may
/// become known. nats-server reports only the lag, which counts if the origin has been heard from since it
/// became quiet.
pub(super) fn source_positions<'a>(
    original: &'a Original,
    originals: &'a Originals,
    quiet_for: Duration,
) -> impl Iterator<Item = Option<u64>> + 'a {
    let (config, state) = (original.config(), &original.info.state);
    let is_fed = !config.sources.is_empty() && fed_streams(originals, |_| false).contains(original.name());
    let growing = match config.sources.is_empty() {
        true => BTreeSet::new(),
        false => still_growing(originals),
    };
    // A full stream may have refused the last message that it was sent.
    let may_refuse = config.discard == Discard::New
        && (u64::try_from(config.max_msgs).is_ok_and(|max| max > 0 && state.messages >= max)
            || u64::try_from(config.max_bytes).is_ok_and(|max| max > 0 && state.bytes >= max / 2));
    config.sources.iter().map(move |source| {
        if is_fed || may_refuse {
            return Some(0);
        }
        let info = source_info(&original.info, source)?;
        let is_heard = u64::try_from(info.active.0).is_ok_and(|ns| Duration::from_nanos(ns) < quiet_for);
        let is_caught_up =
            info.lag == 0 && info.error.is_none() && is_heard && !growing.contains(&*source.name);
        is_caught_up.then_some(originals.get(&source.name)?.info.state.last_seq)
    })
}

/// The streams and origins whose position is not known yet.
pub(super) fn unconfirmed_sources(
    originals: &Originals,
    quiet_for: Duration,
) -> impl Iterator<Item = (&str, &str)> {
    originals.values().flat_map(move |original| {
        let positions = source_positions(original, originals, quiet_for).zip(&original.config().sources);
        let unconfirmed = positions.filter(|(position, _)| position.is_none());
        unconfirmed.map(|(_, source)| (original.name(), source.name.as_str()))
    })
}
