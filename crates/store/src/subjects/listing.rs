//! Lists subjects in order, and counts messages of subjects with a common prefix, over all layers.

use std::borrow::Cow;
use std::ops::ControlFlow;
use std::sync::Arc;

use natterjack_subject::Filter;

use super::merged::{Layer, Merged};
use super::run::Cursor;
use super::{Damaged, SubjectState, Subjects, live};
use crate::sorted::skip_scan::{self, Next};

impl Subjects {
    /// Calls `each` for every subject after `after` that matches `filter`, in order.
    pub(crate) fn for_each(
        &mut self,
        filter: &Filter,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], SubjectState) -> ControlFlow<()>,
    ) -> Result<(), Damaged> {
        if filter.is_literal() {
            if after < filter.as_bytes()
                && let Some(state) = self.get(filter.as_bytes())?
            {
                let _done = each(filter.as_bytes(), state);
            }
            return Ok(());
        }
        self.table.sort();
        let prefix = filter.literal_prefix();
        let from = prefix.max(after);
        if self.frozen.is_none() && self.runs.is_empty() {
            self.for_each_in_table(filter, after, each);
            return Ok(());
        }
        let mut merged = Merged::new(self.layers(from)?);
        let (mut text, mut history, mut skip_to) = (Vec::new(), Vec::new(), Vec::new());
        while let Some(known) = merged.next(&mut text, &mut history)? {
            if !text.starts_with(prefix) {
                break;
            }
            match skip_scan::next(filter, &text, &mut skip_to) {
                Next::Match => {}
                Next::SkipTo => {
                    merged.seek(&skip_to)?;
                    continue;
                }
                Next::End => break,
            }
            if let Some(state) = live(known)
                && text.as_slice() > after
                && each(&text, state).is_break()
            {
                break;
            }
        }
        Ok(())
    }

    fn for_each_in_table(
        &self,
        filter: &Filter,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], SubjectState) -> ControlFlow<()>,
    ) {
        let prefix = filter.literal_prefix();
        let (ordered, mut skip_to) = (self.table.ordered_from(prefix.max(after)), Vec::new());
        let mut at = 0;
        while let Some(n) = ordered.get(at).copied() {
            let text = self.table.text(n);
            at += 1;
            if !text.starts_with(prefix) {
                break;
            }
            match skip_scan::next(filter, text, &mut skip_to) {
                Next::Match => {}
                Next::SkipTo => {
                    let is_before = |at: usize| self.table.text(ordered[at]) < skip_to.as_slice();
                    at = skip_scan::seek(at..ordered.len(), is_before);
                    continue;
                }
                Next::End => break,
            }
            if !self.table.rows().is_dead(n)
                && let Some(state) = live(self.table.layer_entry(n))
                && text > after
                && each(text, state).is_break()
            {
                break;
            }
        }
    }

    /// All layers from the first subject at or after `from`, the newest layer first.
    fn layers(&self, from: &[u8]) -> Result<Vec<Layer<'_>>, Damaged> {
        let mut layers = vec![Layer::table(
            self.table.rows(),
            Cow::Borrowed(self.table.ordered_from(from)),
        )];
        if let Some(frozen) = &self.frozen {
            let ordered = frozen.rows().ordered_from(from);
            layers.push(Layer::table(frozen.rows(), Cow::Owned(ordered)));
        }
        for run in self.runs.iter().rev() {
            layers.push(Layer::Run(Cursor::new(Arc::clone(run), from)?));
        }
        Ok(layers)
    }

    /// Number of messages on subjects that start with `prefix`.
    pub(crate) fn count_prefix(&mut self, prefix: &[u8]) -> Result<u64, Damaged> {
        self.table.sort();
        let in_table = self.table.sorted_from(prefix);
        let matching = in_table.take_while(|n| self.table.text(*n).starts_with(prefix));
        let mut count: i64 = matching.map(|n| self.table.layer_entry(n).delta()).sum();
        count += self.frozen.as_ref().map_or(0, |f| f.rows().delta(prefix));
        for run in &self.runs {
            count += run.delta(prefix)?;
        }
        Ok(u64::try_from(count).unwrap_or(0))
    }
}
