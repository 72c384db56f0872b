//! The JetStream API: limits on requests, paging, errors and advisories.

mod advisories;
mod config;
mod error_codes;
mod pages;
mod queues;
mod tiers;
