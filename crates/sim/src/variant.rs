//! Features that only some seeds use, because each weakens a check, excludes another feature, or makes a run slower.

use crate::Drill;

/// Which seeds have a tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mix {
    /// Half of them; the others are the same runs as with `untiered`
    Ordinary,
    /// None
    Untiered,
    /// All, in short runs with one stream on a small cluster
    Tier,
}

impl Mix {
    pub(crate) const fn has_tier(self, seed: u64) -> bool {
        match self {
            // Unlike a remainder, this is independent of everything else that seeds take turns in.
            Self::Ordinary => seed.count_ones() % 2 == 1,
            Self::Untiered => false,
            Self::Tier => true,
        }
    }
}

/// What sets a run apart. Seeds take turns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Variant {
    #[default]
    Plain,
    Encrypted,
    /// Messages are large, so that journal files become segments.
    Linked,
    /// Messages expire.
    Expiring,
    /// Another stream and its consumers are created and deleted again and again.
    Deletions,
    /// Disks fill up, and files cannot be opened.
    FullDisks,
}

/// An odd number of turns, so that each variant meets everything that depends on a seed's low bits.
const TURNS: [Variant; 9] = [
    Variant::Plain,
    Variant::Encrypted,
    Variant::Linked,
    Variant::Plain,
    Variant::Expiring,
    Variant::Deletions,
    Variant::Plain,
    Variant::Plain,
    Variant::FullDisks,
];

impl Variant {
    pub(crate) fn of(seed: u64) -> Self {
        let turn = usize::try_from(seed % TURNS.len() as u64).ok();
        turn.filter(|_| Drill::of(seed).is_none())
            .map_or(Self::Plain, |turn| TURNS[turn])
    }
}
