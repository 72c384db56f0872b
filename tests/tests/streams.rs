//! JetStream through its API and clients.

mod advisories;
mod backup;
mod backup_consistency;
mod chunks;
mod consumer_create_races;
mod consumer_kill;
mod consumer_state;
mod direct_batches;
mod error_codes;
mod jetstream_acks;
mod jetstream_config;
mod jetstream_consumers;
mod jetstream_delivery;
mod jetstream_limits;
mod jetstream_origins;
mod jetstream_pages;
mod jetstream_publish;
mod jetstream_pull;
mod jetstream_queues;
mod jetstream_redelivery;
mod jetstream_streams;
mod kv;
mod object_store;
#[cfg(target_os = "linux")]
mod stalled_disk;
