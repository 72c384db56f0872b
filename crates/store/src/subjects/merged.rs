//! Reads several layers as one, in order. The newest layer with a subject has its state.

use std::borrow::Cow;

use super::Damaged;
use super::block::LayerEntry;
use super::rows::Rows;
use super::run::Cursor;
use crate::sorted::skip_scan::seek;

/// A layer being read.
#[derive(Debug)]
pub(super) enum Layer<'a> {
    Table {
        table: &'a Rows,
        ordered: Cow<'a, [u32]>,
        /// Index of the next row, which is never dead.
        position: usize,
    },
    Run(Cursor),
}

impl<'a> Layer<'a> {
    /// Reads `table` in the order of `ordered`.
    pub(super) fn table(table: &'a Rows, ordered: Cow<'a, [u32]>) -> Self {
        let position = next_live(table, &ordered, 0);
        Self::Table {
            table,
            ordered,
            position,
        }
    }

    /// Skips to the first entry at or after `from`, which must be ahead.
    fn seek(&mut self, from: &[u8]) -> Result<(), Damaged> {
        match self {
            Self::Table {
                table,
                ordered,
                position,
            } => {
                let found = seek(*position..ordered.len(), |n| table.text(ordered[n]) < from);
                *position = next_live(table, ordered, found);
                Ok(())
            }
            Self::Run(cursor) => cursor.seek(from),
        }
    }

    fn history(&self) -> &[u8] {
        match self {
            Self::Table {
                table,
                ordered,
                position,
            } => ordered.get(*position).map_or(&[], |n| table.history(*n)),
            Self::Run(cursor) => cursor.history(),
        }
    }

    fn at(&self) -> Option<(&[u8], LayerEntry)> {
        match self {
            Self::Table {
                table,
                ordered,
                position,
            } => ordered
                .get(*position)
                .map(|n| (table.text(*n), table.layer_entry(*n))),
            Self::Run(cursor) => cursor.entry.map(|entry| (cursor.text.as_slice(), entry)),
        }
    }

    fn advance(&mut self) -> Result<(), Damaged> {
        match self {
            Self::Table {
                table,
                ordered,
                position,
            } => {
                *position = next_live(table, ordered, *position + 1);
                Ok(())
            }
            Self::Run(cursor) => cursor.advance(),
        }
    }
}

/// Index of the first live row from `position` on.
fn next_live(table: &Rows, ordered: &[u32], position: usize) -> usize {
    let rest = ordered.get(position..).unwrap_or_default();
    let dead = rest.iter().take_while(|n| table.is_dead(**n)).count();
    position + dead
}

/// Layers read together.
#[derive(Debug)]
pub(super) struct Merged<'a> {
    /// Layers, the newest first.
    layers: Vec<Layer<'a>>,
}

impl<'a> Merged<'a> {
    pub(super) const fn new(newest_first: Vec<Layer<'a>>) -> Self {
        Self { layers: newest_first }
    }

    /// Skips to the first subject at or after `from`, which must be ahead.
    pub(super) fn seek(&mut self, from: &[u8]) -> Result<(), Damaged> {
        self.layers.iter_mut().try_for_each(|layer| layer.seek(from))
    }

    /// Reads the next subject: its text into `text`, its history into `history`. The state comes from the newest layer
    /// that has the subject, and [`LayerEntry::below`] from the oldest.
    pub(super) fn next(
        &mut self,
        text: &mut Vec<u8>,
        history: &mut Vec<u8>,
    ) -> Result<Option<LayerEntry>, Damaged> {
        text.clear();
        history.clear();
        let mut first: Option<&[u8]> = None;
        for (found, _) in self.layers.iter().filter_map(Layer::at) {
            if first.is_none_or(|first| found < first) {
                first = Some(found);
            }
        }
        let Some(first) = first else { return Ok(None) };
        text.extend_from_slice(first);
        let mut merged: Option<LayerEntry> = None;
        for layer in &mut self.layers {
            let Some(entry) = layer.at().filter(|(t, _)| *t == text.as_slice()).map(|at| at.1) else {
                continue;
            };
            if merged.is_none() {
                history.extend_from_slice(layer.history());
            }
            merged = Some(LayerEntry {
                below: entry.below,
                state: merged.map_or(entry.state, |m| m.state),
            });
            layer.advance()?;
        }
        Ok(merged)
    }
}
