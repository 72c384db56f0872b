//! Commands for streams, consumers and buckets.

mod backups;
mod buckets;
mod consumers;
mod moving;
mod ordering;
mod previews;
mod streams;
mod tiers;
