//! What the cutover must know about mirrors and sources: which of them come to rest, and where they continue.

use std::collections::BTreeSet;
use std::time::Duration;

use natterjack_jsapi::stream::{Discard, SourceInfo, StreamConfig, StreamSource};

use super::original::{Original, Originals};

pub(super) fn origins(config: &StreamConfig) -> impl Iterator<Item = &StreamSource> {
    config.mirror.iter().chain(&config.sources)
}

/// The streams that keep growing after the close, since they copy, perhaps through others, from one that does not move.
pub(super) fn fed_from_outside(originals: &Originals) -> BTreeSet<&str> {
    let mut fed = BTreeSet::new();
    loop {
        let is_outside = |origin: &StreamSource| {
            origin.external.is_some()
                || !originals.contains_key(&origin.name)
                || fed.contains(origin.name.as_str())
        };
        let next = originals
            .values()
            .filter(|original| origins(original.config()).any(is_outside));
        let next: BTreeSet<&str> = next.map(Original::name).collect();
        if next == fed {
            return fed;
        }
        fed = next;
    }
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
    let is_fed = !config.sources.is_empty() && fed_from_outside(originals).contains(original.name());
    // A full stream may have refused the last message that it was sent.
    let may_refuse = config.discard == Discard::New
        && (u64::try_from(config.max_msgs).is_ok_and(|max| max > 0 && state.messages >= max)
            || u64::try_from(config.max_bytes).is_ok_and(|max| max > 0 && state.bytes >= max / 2));
    config.sources.iter().map(move |source| {
        let is_source = |info: &&SourceInfo| {
            (&info.name, &info.filter_subject) == (&source.name, &source.filter_subject)
                && info.external.is_none()
                && info.subject_transforms == source.subject_transforms
        };
        if is_fed || may_refuse {
            return Some(0);
        }
        let info = original.info.sources.iter().find(is_source)?;
        let is_heard = u64::try_from(info.active.0).is_ok_and(|ns| Duration::from_nanos(ns) < quiet_for);
        let is_caught_up = info.lag == 0 && info.error.is_none() && is_heard;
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
