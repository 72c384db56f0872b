//! Finds the intact records in the body of a damaged entry.

use crate::batch::Batch;
use crate::ids::Seq;
use crate::record::{self, NewRecord, RecordView, flags};

/// Returns the intact records of a damaged body, with a placeholder for each lost one.
pub(crate) fn salvage(body: &[u8], base: Seq, count: u32) -> Batch {
    let mut out = Vec::with_capacity(body.len());
    let (mut at, mut next) = (0, base);
    let end = Seq(base.0.saturating_add(u64::from(count)));
    while next < end {
        let found = find_record(body, at, next, end);
        let until = found.map_or(end, |(_, view)| view.seq());
        while next < until {
            let lost = NewRecord {
                seq: next,
                flags: flags::SKIP | flags::LOST,
                ..NewRecord::default()
            };
            let _stride = record::encode(&lost, &mut out);
            next = next.next();
        }
        if let Some((offset, view)) = found {
            out.extend_from_slice(&body[offset..offset + view.stride()]);
            at = offset + view.stride();
            next = next.next();
        }
    }
    Batch::from_disk(out.into(), base, count)
}

/// Finds the next intact record at or after `at` whose sequence is in `next..end`.
fn find_record(body: &[u8], mut at: usize, next: Seq, end: Seq) -> Option<(usize, RecordView<'_>)> {
    while at < body.len() {
        if let Some(view) = RecordView::check(&body[at..])
            && (next..end).contains(&view.seq())
            && at + view.stride() <= body.len()
        {
            return Some((at, view));
        }
        at += record::ALIGN;
    }
    None
}
