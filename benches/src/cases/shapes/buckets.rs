//! Key-value buckets and the object store, with the requests that client libraries send for them.

use std::iter::repeat_n;

use anyhow::{Result, ensure};
use serde_json::json;

use super::client::Client;
use super::{
    FILL_DEPTH, STORED_BYTES_MAX, closed_loop, create_stream, noise, scramble, settled, spread, together,
    when_ready,
};
use crate::cases::{Clock, Load};
use crate::meter::Sample;
use crate::server::Server;

/// Keys in the bucket, unless `--subjects` is lower.
const KEYS: usize = 50_000;
const VALUE_SIZE: usize = 100;
const KV_CLIENTS: usize = 32;
const WATCHERS: usize = 8;
const OBJECT_SIZE: usize = 32 << 20;
const CHUNK_SIZE: usize = 128 * 1024;
const CHUNKS: usize = OBJECT_SIZE / CHUNK_SIZE;
/// Chunks in flight during a put.
const CHUNK_DEPTH: u64 = 32;

/// A filled bucket.
struct Bucket {
    keys: u64,
    value: Vec<u8>,
}

impl Bucket {
    fn fill(server: &Server, load: &Load, client: &mut Client) -> Result<Self> {
        let config = json!({
            "subjects": ["$KV.B.>"],
            "max_msgs_per_subject": 1,
            "discard": "new",
            "deny_delete": true,
            "allow_rollup_hdrs": true,
            "allow_direct": true,
        });
        create_stream(server, client, "KV_B", &config)?;
        let (keys, value) = (load.subjects.clamp(1, KEYS) as u64, noise(VALUE_SIZE));
        when_ready(server, || client.request(&Self::subject(0), "", &value))?;
        client.publish_all((1..keys).map(Self::subject), &value, FILL_DEPTH)?;
        Ok(Self { keys, value })
    }

    fn subject(key: u64) -> String {
        format!("$KV.B.k.{key}")
    }

    /// The subject of a random key for step `n` of `client`.
    fn pick(&self, client: &Client, n: usize) -> String {
        Self::subject(scramble(((client.id as u64) << 32) + n as u64) % self.keys)
    }
}

/// Nine gets to one put, of random keys.
pub(super) fn gets_and_puts(server: &Server, load: &Load) -> Result<Sample> {
    let mut clients = spread(server, KV_CLIENTS)?;
    let bucket = Bucket::fill(server, load, &mut clients[0])?;
    closed_loop(server, load, clients, usize::MAX, |client, n| {
        let key = bucket.pick(client, n);
        if (client.id + n).is_multiple_of(10) {
            client.request(&key, "", &bucket.value)
        } else {
            client.api(&format!("DIRECT.GET.KV_B.{key}"), "")
        }
    })
}

/// Opens a watcher of one key, receives its value, and stops the watcher.
pub(super) fn watch(server: &Server, load: &Load) -> Result<Sample> {
    let mut clients = together(server, WATCHERS)?;
    let bucket = Bucket::fill(server, load, &mut clients[0])?;
    closed_loop(server, load, clients, usize::MAX, |client, n| {
        let key = bucket.pick(client, n);
        client.read_ordered("KV_B", &key, "last_per_subject", 1).map(drop)
    })
}

/// Puts objects and reads each back, without computing digests. One MiB in both directions counts as one operation.
pub(super) fn objects(server: &Server, load: &Load) -> Result<Sample> {
    let (mut client, chunk) = (Client::connect(server, 0, 0)?, noise(CHUNK_SIZE));
    let config = json!({
        "subjects": ["$O.O.C.>", "$O.O.M.>"],
        "discard": "new",
        "allow_rollup_hdrs": true,
        "allow_direct": true,
    });
    create_stream(server, &mut client, "OBJ_O", &config)?;
    when_ready(server, || client.request("$O.O.M.ready", "", b"{}"))?;
    let (meter, clock, mut mib) = (settled(server, load), Clock::new(load), 0);
    for n in (0..STORED_BYTES_MAX / OBJECT_SIZE).take_while(|_| !clock.is_over()) {
        let (chunks, meta) = (format!("$O.O.C.{n}"), format!("$O.O.M.{n}"));
        client.publish_all(repeat_n(&chunks, CHUNKS), &chunk, CHUNK_DEPTH)?;
        let info = json!({"name": n.to_string(), "bucket": "O", "size": OBJECT_SIZE, "chunks": CHUNKS});
        client.request(&meta, "Nats-Rollup: sub", info.to_string().as_bytes())?;
        // Ask the leader: a direct get may reach a replica that has not applied the put yet.
        client.api("STREAM.MSG.GET.OBJ_O", &json!({"last_by_subj": meta}).to_string())?;
        let size = client.read_ordered("OBJ_O", &chunks, "all", CHUNKS)?;
        ensure!(size == OBJECT_SIZE, "read {size} of {OBJECT_SIZE} bytes");
        mib += (OBJECT_SIZE >> 20) as u64;
    }
    Ok(meter.stop(mib))
}
