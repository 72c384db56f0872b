//! The rules for a stream with a tier.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::extensions::tier::{FAILING, FENCED, TierStatus};
use natterjack_text::plural;

use crate::{Problem, collect, rules};

/// Time allowed for one round of saving. A stream is overdue after twice its `upload_interval`, plus this.
const ROUND: Nanos = Nanos::from_secs(15);

fn failing(status: &TierStatus) -> Option<String> {
    let TierStatus { tier, error, .. } = status;
    if status.lost > 0 {
        let lost = plural(status.lost, "message");
        return Some(format!("it has lost {lost} in the tier {tier}"));
    }
    (status.state == FAILING).then(|| format!("the tier {tier} fails: {error}"))
}

fn unsaved(status: &TierStatus) -> Option<String> {
    let limit = Nanos(status.upload_interval.0.saturating_mul(2).saturating_add(ROUND.0));
    (status.unsaved_age > limit && status.state != FENCED).then(|| {
        format!(
            "changes have been waiting for the tier {} for over {limit}",
            status.tier
        )
    })
}

fn inherited(status: &TierStatus) -> Option<String> {
    (status.inherited && status.state != FENCED && status.activity.is_empty()).then(|| {
        format!(
            "deleted and erased messages from before its restore stay in the tier {}",
            status.tier
        )
    })
}

/// The problems of a stream's tier, as its leader reports it.
pub fn examine(status: &TierStatus) -> Vec<Problem> {
    collect([
        (rules::TIER_FAILING, failing(status)),
        (
            rules::TIER_FENCED,
            (status.state == FENCED).then(|| status.error.clone()),
        ),
        (rules::TIER_UNSAVED, unsaved(status)),
        (rules::TIER_INHERITED, inherited(status)),
    ])
}
