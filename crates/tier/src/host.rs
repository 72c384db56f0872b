//! What the rules need from a stream replica and from its server. The simulation implements the same traits.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use natterjack_jsapi::extensions::tier::StreamPolicy;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_store::{Message, MsgStore, Seq, Snapshot};
use parking_lot::Mutex;

use crate::Error;
use crate::bucket::Bucket;
use crate::head::StreamState;
use crate::keys::Keys;
use crate::manifest::{Change, Entry, Manifest};
use crate::piece::Piece;

#[derive(Debug, Clone, Copy)]
pub struct Now {
    pub wall_ns: i64,
    pub mono_ns: u64,
}

impl Now {
    /// The monotonic time after `delay`.
    pub(crate) fn after(self, delay: Duration) -> u64 {
        self.mono_ns
            .saturating_add(u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX))
    }
}

/// A tier of the server's configuration.
#[derive(Debug)]
pub struct Tier<B> {
    pub bucket: Arc<B>,
    pub keys: Keys,
    pub upload_interval: Duration,
    pub delete_delay: Duration,
    pub is_read_only: bool,
}

/// Counts the log entries that a replica has applied, except changes of the manifest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Applied {
    pub entries: u64,
    /// Bytes of messages.
    pub bytes: u64,
}

/// Number of requests to save that a replica remembers.
const SAVE_REQUESTS_MAX: usize = 64;

/// A snapshot of a stream's messages and state at one log index.
#[derive(Debug)]
pub struct Pinned {
    pub messages: Snapshot,
    pub state: StreamState,
    pub manifest: Arc<Manifest>,
    pub applied: Applied,
    pub time_ns: i64,
    /// The `Nats-Msg-Id` of the last message.
    pub last_id: Vec<u8>,
    pub compresses: bool,
    /// Whether other replicas may repair a damaged message.
    pub has_peers: bool,
}

/// A replica's state machine.
pub trait Stream {
    fn store(&mut self) -> &mut dyn MsgStore;
    fn config(&self) -> &StreamConfig;
    fn created_ns(&self) -> i64;
    fn manifest(&self) -> Option<&Arc<Manifest>>;
    fn applied(&self) -> Applied;
    /// Size of the message ids in the last [pinned](Self::pin) state.
    fn pinned_id_bytes(&self) -> u64;
    fn leads(&self) -> bool;
    /// Whether the server's and the account's limits allow `bytes` more on disk.
    fn has_room(&self, bytes: u64) -> bool;
    /// The damaged messages that the bucket may have, ascending. Consumers wait for them without a time limit.
    fn awaiting_repair(&self) -> Vec<Seq>;
    /// Records that the intact piece for these damaged messages cannot repair them.
    fn give_up_repair(&mut self, seqs: &[Seq]);
    /// Takes a snapshot of the stream. Returns `None` without a manifest, or on a follower.
    fn pin(&mut self, now: Now) -> Option<Pinned>;
    /// Proposes the removal of messages.
    fn remove(&mut self, runs: &[Range<Seq>]);
    /// The last sequence, if this replica leads and has nothing in flight.
    fn settled_seq(&self) -> Option<Seq>;
    /// Proposes a prefix of the restored `messages`, which follow sequence `after`. Returns its length, which is 0 while
    /// the log is busy.
    ///
    /// # Errors
    /// An earlier message was not stored, or there is no room.
    fn append(&mut self, after: Seq, messages: &[Message]) -> Result<usize, Error>;
    /// Proposes the last sequence and the consumers of `state`, once all messages are restored. Returns whether they are
    /// applied.
    ///
    /// # Errors
    /// The state is invalid.
    fn complete(&mut self, state: &StreamState, now: Now) -> Result<bool, Error>;
}

/// The server of one replica.
pub trait Host: Send + Sync {
    type Bucket: Bucket;

    fn account(&self) -> &str;
    fn shared(&self) -> &Shared;
    fn now(&self) -> Now;
    /// A cryptographically secure random number.
    fn random(&self) -> u64;
    /// The policies that may apply to this account.
    fn policies(&self) -> Vec<StreamPolicy>;
    /// Looks up a tier.
    ///
    /// # Errors
    /// The tier is not configured on this server, or the account may not use it.
    fn tier(&self, name: &str) -> Result<Tier<Self::Bucket>, Error>;
    /// Checks that the tier's bucket has conditional writes.
    fn check_bucket(&self, tier: &str) -> impl Future<Output = Result<(), Error>> + Send;
    /// Checks that the account may store `bytes` more in the tier.
    fn check_quota(&self, tier: &str, bytes: u64) -> impl Future<Output = Result<(), Error>> + Send;

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;
    /// Resolves once the replica's state or the server's settings have changed since this call, even if it is polled later.
    fn changed(&self) -> impl Future<Output = ()> + Send;
    /// Waits for a permit to hold one piece in memory. Each tier has its own queue, so that an outage delays no other tier.
    /// Restores hold their permits for long, so they pass `None` for a separate queue.
    fn turn(&self, tier: Option<&str>) -> impl Future<Output = impl Send> + Send;
    /// Waits for the stream's turn to try again after its bucket has failed, so that many streams do not flood that.
    fn retry_turn(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
    /// Runs `work`, which takes long, without delaying other tasks.
    fn compute<T>(&self, work: impl FnOnce() -> T) -> T;

    /// Runs `work` in the replica's task. Returns `None` if the replica is stopped, or is installing a snapshot.
    fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn Stream, Now) -> T + Send + 'static,
    ) -> impl Future<Output = Option<T>> + Send;
    /// Proposes an entry. Returns `true` once it has taken effect, and `false` if it is void or its outcome is unknown.
    fn commit(&self, entry: Entry) -> impl Future<Output = bool> + Send;
    /// Whether [`Shared::is_local`] holds on all other replicas.
    fn are_peers_local(&self) -> impl Future<Output = bool> + Send;
    /// Durably records which objects to delete with the stream. Called before the manifest's current writer first writes to
    /// the bucket.
    fn record_writer(&self, manifest: &Arc<Manifest>) -> impl Future<Output = Result<(), Error>> + Send;
    /// Caches the verified table of a piece for cold reads.
    fn keep_table(&self, piece: &Piece, table: Bytes);
    /// Takes the names of pieces that cold reads have found missing or corrupt.
    fn take_suspects(&self) -> Vec<String>;
    /// Whether a server of the cluster is of a version that applies only a part of a restored state.
    fn has_earlier_peers(&self) -> bool {
        false
    }
    /// Logs the first failure of a series, or with `None` the recovery.
    fn log_failure(&self, _error: Option<&Error>) {}
}

/// Commits `change` for the writer with this `token`, or for no writer if it is 0. Returns the new manifest.
pub(crate) async fn commit(host: &impl Host, token: u64, change: Change) -> Result<Arc<Manifest>, Error> {
    let change = Some(change);
    if !host.commit(Entry { token, change }).await {
        return Err(Error::Interrupted);
    }
    // This replica may have become a follower since, and applied the entries of another writer.
    let is_own = |manifest: &Arc<Manifest>| {
        token == 0 || manifest.writers.last().is_some_and(|last| last.token == token)
    };
    let manifest = host.with(|stream, _| stream.manifest().cloned()).await;
    manifest.flatten().filter(is_own).ok_or(Error::Interrupted)
}

/// The state that a replica's two loops share with each other and with the server.
#[derive(Debug, Default)]
pub struct Shared(pub(crate) Mutex<Progress>);

#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) saving_error: Option<String>,
    pub(crate) local_error: Option<String>,
    /// When the oldest unsaved change was noticed, monotonic.
    pub(crate) unsaved_since: Option<u64>,
    /// Number of messages that are neither in the bucket nor on this disk.
    pub(crate) lost: u64,
    /// Once [`Shared::verify`] was called, the sequence up to which the leader has read the restored pieces.
    pub(crate) verified_seq: Option<u64>,
    /// Numbers of requests to drop lost messages: received, and handled.
    pub(crate) drops: (u64, u64),
    /// Names of pieces that may be missing or corrupt.
    pub(crate) suspects: BTreeSet<String>,
    pub(crate) has_new_suspects: bool,
    /// Wakes the leader's loop when there are new suspects.
    pub(crate) leader: Option<Waker>,
    /// This server's latest uploads: each piece's [`Piece::random`], and the monotonic time of its upload.
    pub(crate) uploads: VecDeque<(u64, u64)>,
    pub(crate) is_local: bool,
    pub(crate) saves: Saves,
    /// The manifests that backups in progress read from.
    held: Vec<Weak<Manifest>>,
}

/// The requests to save now, numbered from 1.
#[derive(Debug, Default)]
pub(crate) struct Saves {
    /// The tokens of the latest requests, the newest first.
    tokens: VecDeque<u64>,
    pub(crate) requested: u64,
    /// The latest request that needs a new head even without a change.
    pub(crate) forced: u64,
    pub(crate) done: u64,
}

impl Shared {
    /// Whether the stream is leaving its tier, and this replica has all messages durably on its disk.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.0.lock().is_local
    }

    /// Asks the leader's loop to save now, unless it has had this `token` before. Returns whether the bucket has everything
    /// that was applied at the first call. With `is_forced` it writes a head in any case, which proves that the stream still
    /// owns its folder. The caller must wake the loop.
    #[must_use]
    pub fn save(&self, token: u64, is_forced: bool) -> bool {
        let saves = &mut self.0.lock().saves;
        if let Some(age) = saves.tokens.iter().position(|known| *known == token) {
            return saves.done >= saves.requested - age as u64;
        }
        saves.tokens.truncate(SAVE_REQUESTS_MAX - 1);
        saves.tokens.push_front(token);
        saves.requested += 1;
        if is_forced {
            saves.forced = saves.requested;
        }
        false
    }

    /// Keeps this replica from deleting the pieces of `manifest` until the result is dropped. The caller must then wake the
    /// leader's loop.
    #[must_use]
    pub fn hold(&self, manifest: &Manifest) -> Arc<Manifest> {
        let (hold, held) = (Arc::new(manifest.clone()), &mut self.0.lock().held);
        held.retain(|hold| hold.strong_count() > 0);
        held.push(Arc::downgrade(&hold));
        hold
    }

    /// The names of the [held](Self::hold) pieces.
    pub(crate) fn held_pieces(&self) -> BTreeSet<String> {
        let held: Vec<_> = self.0.lock().held.iter().filter_map(Weak::upgrade).collect();
        let pieces = held.iter().flat_map(|manifest| &manifest.pieces);
        pieces.map(Piece::name).collect()
    }

    /// Asks the leader's loop to drop the lost messages, and returns the request's number for [`Self::has_dropped`]. The
    /// caller must wake the loop.
    #[must_use]
    pub fn drop_lost(&self) -> u64 {
        let drops = &mut self.0.lock().drops;
        drops.0 += 1;
        drops.0
    }

    /// Asks the leader's loop to read the pieces that the stream was restored from. Returns whether it has, and has counted
    /// their lost messages. The caller must wake the loop.
    #[must_use]
    pub fn verify(&self) -> bool {
        *self.0.lock().verified_seq.get_or_insert(0) == u64::MAX
    }

    /// Whether the [`Self::drop_lost`] request with this number is handled.
    #[must_use]
    pub fn has_dropped(&self, request: u64) -> bool {
        self.0.lock().drops.1 >= request
    }
}
