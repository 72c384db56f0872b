//! Finds the last message of a subject, or of each subject that matches a filter, in bounded memory.

use std::borrow::Cow;
use std::ops::ControlFlow;

use natterjack_subject::{Filter, FilterSet};

use crate::ids::Seq;
use crate::log::StreamLog;
use crate::subjects::SubjectState;
use crate::traits::TooMany;

/// Maximum number of subjects per page whose last message needs a search.
const UNRESOLVED_MAX: usize = 256;
/// From this many matching subjects on, a backward scan is faster than a lookup per subject.
const SUBJECT_LOOKUPS_MAX: usize = 1024;

/// One page of a walk over last messages.
#[derive(Default)]
struct Page {
    /// Subjects whose last message needs a search.
    unresolved: Vec<Vec<u8>>,
    /// Subject after which the next page starts; `None` after the last page.
    after: Option<Vec<u8>>,
    /// Whether the callback stopped the walk.
    is_stopped: bool,
}

impl StreamLog {
    /// The oldest message of a literal subject.
    pub(crate) fn first_of_subject(&self, subject: &[u8]) -> Option<Seq> {
        if let Some(oldest) = self.subjects.oldest(subject) {
            return Some(oldest);
        }
        let state = self.subject(subject)?;
        let filter = FilterSet::new(vec![Filter::parse(subject).ok()?]);
        self.find_next(&filter, state.first_bound).map(|m| m.seq())
    }

    pub(crate) fn last_of_subject(&mut self, subject: &[u8]) -> Option<Seq> {
        let state = self.subject(subject)?;
        if !state.last_stale {
            return Some(state.last);
        }
        let filter = FilterSet::new(vec![Filter::parse(subject).ok()?]);
        let last = self.find_last(&filter, state.last)?;
        self.set_last_of_subject(subject, last);
        Some(last)
    }

    /// Returns the last message at or before `up_to` that matches `filter`. Looks up each matching subject if there are
    /// few. Otherwise scans backwards, which soon finds a match.
    pub(crate) fn last_by_subjects(&mut self, filter: &FilterSet, up_to: Seq) -> Option<Seq> {
        if filter.is_all() || up_to < self.last() {
            return self.find_last(filter, up_to);
        }
        let (mut last, mut subjects) = (None, 0);
        self.each_last(filter, up_to, &mut |seq| {
            last = last.max(Some(seq));
            subjects += 1;
            if subjects == SUBJECT_LOOKUPS_MAX {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        if subjects == SUBJECT_LOOKUPS_MAX {
            return self.find_last(filter, up_to);
        }
        last
    }

    pub(crate) fn last_of_each(
        &mut self,
        filter: &FilterSet,
        up_to: Seq,
        max: usize,
    ) -> Result<Vec<Seq>, TooMany> {
        let mut found = Vec::new();
        self.each_last(filter, up_to, &mut |last| {
            found.push(last);
            if found.len() > max {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        if found.len() > max {
            return Err(TooMany);
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Calls `each` with the last message at or before `up_to` of every subject that matches `filter`. Holds one page
    /// of subjects at a time.
    pub(super) fn each_last(
        &mut self,
        filter: &FilterSet,
        up_to: Seq,
        each: &mut dyn FnMut(Seq) -> ControlFlow<()>,
    ) {
        for n in 0..scans_of(filter).len() {
            let mut after = Some(Vec::new());
            while let Some(start_after) = after {
                let page = self.page_of_lasts(filter, n, &start_after, up_to, each);
                let mut lasts = page.unresolved.iter().filter_map(|s| self.last_before(s, up_to));
                if page.is_stopped || lasts.any(|last| each(last).is_break()) {
                    return;
                }
                after = page.after;
            }
        }
    }

    /// Calls `each` for one page of the subjects after `start_after` that belong to the n-th scan.
    fn page_of_lasts(
        &mut self,
        filter: &FilterSet,
        n: usize,
        start_after: &[u8],
        up_to: Seq,
        each: &mut dyn FnMut(Seq) -> ControlFlow<()>,
    ) -> Page {
        let mut page = Page::default();
        self.each_subject_once(filter, n, start_after, &mut |text, state| {
            if !state.last_stale && state.last <= up_to {
                page.is_stopped = each(state.last).is_break();
            } else {
                page.unresolved.push(text.to_vec());
                page.after = (page.unresolved.len() == UNRESOLVED_MAX).then(|| text.to_vec());
            }
            if page.is_stopped || page.after.is_some() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        page
    }

    /// The last message of `subject` at or before `up_to`.
    fn last_before(&mut self, subject: &[u8], up_to: Seq) -> Option<Seq> {
        if up_to >= self.last() {
            return self.last_of_subject(subject);
        }
        self.find_last(&FilterSet::new(vec![Filter::parse(subject).ok()?]), up_to)
    }

    /// Calls `each`, in order, for the subjects after `after` that belong to the n-th of [`FilterSet::scans`]. Over
    /// all scans, this visits every matching subject once.
    pub(super) fn each_subject_once(
        &mut self,
        filter: &FilterSet,
        n: usize,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], SubjectState) -> ControlFlow<()>,
    ) {
        let scans = scans_of(filter);
        self.each_subject_after(&scans[n], after, &mut |text, state| {
            if !filter.belongs_to_scan(n, text) {
                return ControlFlow::Continue(());
            }
            each(text, state)
        });
    }
}

/// The scans of a set; an empty set becomes `>`.
fn scans_of(filter: &FilterSet) -> Cow<'_, [Filter]> {
    if filter.is_all() {
        return Cow::Owned(vec![Filter::all()]);
    }
    Cow::Borrowed(filter.scans())
}
