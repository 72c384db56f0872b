//! Holds a restore to the limits of its account and server: the staging file while it arrives, then the stream's
//! configuration and content. The rules for the content are in `natterjack_jetstream::restore`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use natterjack_broker::login::limits::max_payload;
use natterjack_cluster::rpc::{Capacity, ask_all};
use natterjack_formats::archive::{CONSUMERS, Entry, STATE};
use natterjack_jetstream::restore::{ArchiveAdmission, no_room};
use natterjack_jetstream::stream::check_restore;
use natterjack_jsapi::stream::{Storage, StreamConfig};
use natterjack_jsapi::{ApiError, errors};
use natterjack_store::{Disk as _, OsDisk};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::account::JsAccount;
use crate::backup::restore::Rest;
use crate::backup::staging::StagingKey;
use crate::consumer_settings::check_restored;
use crate::directory::StreamDirectory;
use crate::rights::Rights;
use crate::time;

/// Most restores of one account at a time. Each has an open file.
const RESTORES_MAX: usize = 128;
/// How many of them are unpacked at a time, which bounds their memory.
const UNPACKING_MAX: usize = 4;
/// What a backup may hold beyond its messages, for its consumers, bytes.
const OVERHEAD_BYTES: u64 = 4 * 1024 * 1024;
/// How long a restore waits for the other servers' storage limits.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);

/// The restores in progress on a server.
#[derive(Debug, Default)]
pub(crate) struct Restores {
    accounts: Mutex<HashMap<Arc<str>, Weak<AccountRestores>>>,
    /// Size of all staging files, bytes.
    staged: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct AccountRestores {
    /// Size of the staging files of file streams, then of memory streams, bytes.
    staged: [AtomicU64; 2],
    pub(crate) unpacking: Semaphore,
    /// Held while a restore checks and reserves its configuration.
    pub(crate) reserving: Mutex<()>,
}

/// Storage for a stream, bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    /// What is not in use.
    pub(crate) free: u64,
    /// The limit for all streams of its kind.
    capacity: u64,
}

/// The largest backup whose messages may fit into `room` bytes. A legacy backup also has deleted messages.
pub(super) const fn backup_bytes_max(room: u64) -> u64 {
    room.saturating_add(room / 4).saturating_add(OVERHEAD_BYTES)
}

/// Checks the configuration of a stream to restore against the account's other streams and limits.
pub(crate) fn check_config(account: &JsAccount, config: &StreamConfig) -> Result<StreamConfig, ApiError> {
    let configs = account.configs();
    check_restore(&config.name, config, &configs.context(false), |config| {
        crate::tier::admission::check_tier(account, None, config)?;
        account.check_resources(config)
    })
}

/// One restore in progress.
#[derive(Debug)]
pub(crate) struct Restore {
    pub(crate) account: Arc<JsAccount>,
    pub(crate) config: StreamConfig,
    rights: Rights,
    pub(crate) shared: Arc<AccountRestores>,
    pub(super) staging_key: StagingKey,
    /// Size of its staging file, bytes.
    staged: AtomicU64,
}

impl Restore {
    /// Registers the restore of a stream with a validated `config`.
    pub(crate) fn begin(
        account: &Arc<JsAccount>,
        config: StreamConfig,
        rights: Rights,
    ) -> Result<Self, ApiError> {
        let mut accounts = account.jetstream.host.restores.accounts.lock();
        accounts.retain(|_, restores| restores.strong_count() > 0);
        let entry = accounts.entry(Arc::clone(&account.account.name)).or_default();
        if entry.strong_count() >= RESTORES_MAX {
            return Err(errors::stream_restore("too many restores are in progress"));
        }
        let shared = entry.upgrade().unwrap_or_else(|| {
            Arc::new(AccountRestores {
                staged: Default::default(),
                unpacking: Semaphore::new(UNPACKING_MAX),
                reserving: Mutex::default(),
            })
        });
        *entry = Arc::downgrade(&shared);
        Ok(Self {
            account: Arc::clone(account),
            config,
            rights,
            shared,
            staging_key: StagingKey::random(),
            staged: AtomicU64::new(0),
        })
    }

    /// The storage that the stream can get now. In a cluster it may be placed on the largest server.
    pub(crate) async fn room(&self) -> Room {
        let (jetstream, config) = (&self.account.jetstream, &self.config);
        let (charge, largest) = match jetstream.cluster_node() {
            None => (self.account.charge(config), u64::MAX),
            Some(node) => {
                let online = natterjack_cluster::Node::online(&**node);
                let asked = timeout(CAPACITY_TIMEOUT, ask_all(&**node, &online, &Capacity)).await;
                let largest = asked.map_or(u64::MAX, |capacities| {
                    let own = (jetstream.store_max(), jetstream.memory_max());
                    let all = capacities.into_values().chain([own]);
                    let is_file = config.storage == Storage::File;
                    all.map(|(file, memory)| if is_file { file } else { memory })
                        .fold(0, u64::max)
                });
                (self.account.charge_with(Vec::new(), config), largest)
            }
        };
        Room {
            free: charge.room().min(largest),
            capacity: charge.capacity().min(largest),
        }
    }

    /// The counters that the staging file is part of: the account's, then the server's.
    fn shared_counters(&self) -> [&AtomicU64; 2] {
        [
            &self.shared.staged[usize::from(self.config.storage == Storage::Memory)],
            &self.account.jetstream.host.restores.staged,
        ]
    }

    /// Counts `bytes` more in the staging file, and checks that they may be written. All staging files together take
    /// at most half of the free disk space.
    pub(super) fn stage(&self, bytes: u64, room: Room) -> Result<(), ApiError> {
        let add = |counter: &AtomicU64| counter.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let (own, [of_account, of_server]) = (add(&self.staged), self.shared_counters().map(add));
        if own > backup_bytes_max(room.free) || of_account > backup_bytes_max(room.capacity) {
            return Err(no_room(self.config.storage));
        }
        match OsDisk.free_bytes(&self.account.jetstream.folder) {
            Some(free) if of_server > free => Err(no_room(Storage::File)),
            _ => Ok(()),
        }
    }

    /// Checks that `bytes` fit beside the reservations of the other streams.
    pub(super) fn check_reservation(&self, bytes: u64) -> Result<(), ApiError> {
        let config = StreamConfig {
            max_bytes: self
                .config
                .max_bytes
                .max(i64::try_from(bytes).unwrap_or(i64::MAX)),
            ..self.config.clone()
        };
        StreamDirectory::of(&self.account).check_room(&config)
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        let staged = self.staged.load(Ordering::Relaxed);
        for counter in self.shared_counters() {
            counter.fetch_sub(staged, Ordering::Relaxed);
        }
    }
}

/// The fields of an archive's state that a restore uses. Others are skipped without being held in memory.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct ArchivedState {
    bytes: u64,
    last_seq: u64,
    natterjack_state: String,
}

/// Admits the entries of an archive, and collects those that are stored after the messages.
pub(super) struct Content {
    restore: Arc<Restore>,
    admission: ArchiveAdmission,
    pub(super) rest: Rest,
}

impl Content {
    pub(super) fn new(restore: &Arc<Restore>, room: Room) -> Self {
        let account = &restore.account;
        let of_server = account
            .jetstream
            .host
            .broker
            .config
            .load()
            .options
            .limits
            .max_payload_bytes;
        let max_payload = max_payload(of_server, &account.account, None);
        let environment = (**account.environment.load()).clone();
        Self {
            restore: Arc::clone(restore),
            admission: ArchiveAdmission::new(environment, restore.config.clone(), max_payload, room.free),
            rest: Rest::default(),
        }
    }

    /// Checks `entry`, and returns it if it is a message.
    pub(super) fn admit(&mut self, mut entry: Entry) -> Result<Option<Entry>, ApiError> {
        self.admission.admit_size(&entry)?;
        if entry.seq > 0 {
            return Ok(Some(entry));
        }
        let (name, restore) = (String::from_utf8_lossy(&entry.name), &self.restore);
        if name == STATE {
            let state: ArchivedState = serde_json::from_slice(&entry.payload)
                .map_err(|error| errors::stream_restore(format_args!("error in state.json: {error}")))?;
            self.admission.admit_total(state.bytes)?;
            restore.check_reservation(state.bytes)?;
            self.rest.last_seq = state.last_seq;
            self.rest.state = (STANDARD.decode(state.natterjack_state))
                .map_err(|error| errors::stream_restore(format_args!("error in state.json: {error}")))?;
        } else if let Some(name) = name.strip_prefix(CONSUMERS) {
            let (name, config) = self
                .admission
                .admit_consumer(name, &mut entry.payload, time::now())?;
            check_restored(&restore.account, &restore.rights, &restore.config, &name, &config)?;
            self.rest.consumers.push((name, entry.payload));
        }
        Ok(None)
    }
}
