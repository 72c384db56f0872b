//! A replica's tier task, and the server's implementation of the `Host` trait of `natterjack-tier`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_jsapi::extensions::tier::StreamPolicy;
use natterjack_net::spawn::run_blocking;
use natterjack_tier::{Entry, Error, Host, Manifest, Now, Piece, Remains, Shared, Tier};
use tokio::sync::{Mutex, oneshot};
use tokio::time::sleep;

use super::{TierLink, deletion, peers};
use crate::stream::Stream;
use crate::stream::tiering::TierRequest;
use crate::{JetStream, time};

/// Delay before a failed write of the stream's [deletion record](super::deletion) is retried.
const RECORD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Minimum time between two checks of that record.
const RECORD_INTERVAL: Duration = Duration::from_millis(100);

/// The inputs of the deletion record: the objects to delete, and whether the stream may write to its tier.
type Recorded = (Option<Remains>, bool);

pub(crate) struct TierHost {
    jetstream: Weak<JetStream>,
    stream: Arc<Stream>,
    link: Arc<TierLink>,
    recorded: Mutex<Option<Recorded>>,
}

pub(crate) fn now() -> Now {
    let now = time::now();
    Now {
        wall_ns: now.wall_ns,
        mono_ns: now.mono_ns,
    }
}

impl TierHost {
    pub(crate) fn new(jetstream: &Arc<JetStream>, stream: &Arc<Stream>, link: &Arc<TierLink>) -> Self {
        Self {
            jetstream: Arc::downgrade(jetstream),
            stream: Arc::clone(stream),
            link: Arc::clone(link),
            recorded: Mutex::default(),
        }
    }

    /// Runs until the stream's task aborts it.
    pub(crate) async fn run(self) {
        let keep_record = async {
            loop {
                let changed = self.changed();
                if self.update_record().await.is_err() {
                    sleep(RECORD_RETRY_DELAY).await;
                    continue;
                }
                sleep(RECORD_INTERVAL).await;
                changed.await;
            }
        };
        join(Box::pin(natterjack_tier::run(&self)), keep_record).await;
    }

    fn jetstream(&self) -> Result<Arc<JetStream>, Error> {
        self.jetstream.upgrade().ok_or(Error::Interrupted)
    }

    fn lookup(&self, name: &str) -> Result<Arc<natterjack_bucket::Tier>, Error> {
        super::lookup(&*self.jetstream()?, self.account(), name).map_err(Error::Other)
    }

    /// Records what to delete from the bucket with the stream. Followers do it too, since the leader may be gone by then.
    async fn update_record(&self) -> Result<(), Error> {
        let mut recorded = self.recorded.lock().await;
        let manifest = self
            .with(|stream, _| stream.manifest().cloned())
            .await
            .ok_or(Error::Interrupted)?;
        let tier = manifest
            .as_ref()
            .and_then(|manifest| self.lookup(&manifest.tier).ok());
        let may_write =
            tier.is_some_and(|tier| !tier.options().read_only) && !is_incoming(&self.stream.config());
        let current = Some((manifest.as_deref().and_then(Remains::of), may_write));
        if *recorded != current {
            let written = deletion::record(&*self.jetstream()?, &self.stream, manifest.as_deref()).await;
            written.map_err(|error| {
                Error::Other(format!(
                    "cannot record the stream's folder in the bucket: {}",
                    error.kind()
                ))
            })?;
            *recorded = current;
        }
        Ok(())
    }
}

impl Host for TierHost {
    type Bucket = natterjack_bucket::Tier;

    fn account(&self) -> &str {
        &self.stream.account
    }

    fn shared(&self) -> &Shared {
        &self.link.shared
    }

    fn now(&self) -> Now {
        now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn policies(&self) -> Vec<StreamPolicy> {
        self.jetstream()
            .map(|jetstream| super::policies(&jetstream, self.account()))
            .unwrap_or_default()
    }

    fn tier(&self, name: &str) -> Result<Tier<Self::Bucket>, Error> {
        let bucket = self.lookup(name)?;
        let options = bucket.options();
        Ok(Tier {
            keys: bucket.keys(),
            upload_interval: options.upload_interval,
            delete_delay: options.delete_delay,
            is_read_only: options.read_only,
            bucket,
        })
    }

    async fn check_bucket(&self, tier: &str) -> Result<(), Error> {
        let has_objects =
            super::is_saved_to(&self.stream, tier) || super::has_objects(&*self.jetstream()?, tier);
        Ok(self.lookup(tier)?.check(has_objects).await?)
    }

    async fn check_quota(&self, tier: &str, bytes: u64) -> Result<(), Error> {
        let Some(max) = self.lookup(tier)?.options().max_account_bytes else {
            return Ok(());
        };
        let used = peers::account_bytes(&*self.jetstream()?, self.account(), tier).await;
        if used.saturating_add(bytes) > max {
            return Err(Error::Quota(max));
        }
        Ok(())
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send {
        sleep(duration)
    }

    fn changed(&self) -> impl Future<Output = ()> + Send {
        let mut changes = self.link.changes.subscribe();
        // This cannot fail, since this task keeps the channel's sender alive.
        async move { drop(changes.changed().await) }
    }

    async fn turn(&self, tier: Option<&str>) -> impl Send {
        self.jetstream().ok()?.tier_turns.take(tier, &self.stream).await
    }

    async fn retry_turn(&self) {
        let tier = self
            .stream
            .manifest()
            .and_then(|manifest| self.lookup(&manifest.tier).ok());
        if let Some(tier) = tier {
            tier.retry_turn(self.account()).await;
        }
    }

    fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        run_blocking(true, work)
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn natterjack_tier::Stream, Now) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.stream.send(TierRequest::Step(Box::new(move |stream, now| {
            drop(sender.send(work(stream, now)))
        })));
        result.await.ok()
    }

    async fn commit(&self, entry: Entry) -> bool {
        self.stream
            .ask(|reply| TierRequest::Commit(Box::new(entry), reply))
            .await
            == Some(true)
    }

    async fn are_peers_local(&self) -> bool {
        let Ok(jetstream) = self.jetstream() else {
            return false;
        };
        peers::are_local(&jetstream, &self.stream).await
    }

    async fn record_writer(&self, _manifest: &Arc<Manifest>) -> Result<(), Error> {
        self.update_record().await
    }

    fn keep_table(&self, piece: &Piece, table: Bytes) {
        // Without offloading there are no cold reads.
        let offloads = self.stream.manifest().is_some_and(|manifest| manifest.offloads());
        if let Some(reader) = self.link.reader().filter(|_| offloads) {
            reader.remember(piece, table);
        }
    }

    fn take_suspects(&self) -> Vec<String> {
        self.link
            .reader()
            .map(|reader| reader.take_suspects())
            .unwrap_or_default()
    }

    fn has_earlier_peers(&self) -> bool {
        (self.jetstream()).is_ok_and(|jetstream| jetstream.host.restores_partly(&self.stream))
    }

    fn log_failure(&self, error: Option<&Error>) {
        let (account, name) = (self.account(), &self.stream.name);
        match error {
            Some(error) => tracing::warn!("The tier of stream '{account} > {name}' is failing: {error}"),
            // A fenced stream has stopped trying, and has logged that.
            None if self
                .stream
                .manifest()
                .is_some_and(|manifest| !manifest.fenced.is_empty()) => {}
            None => tracing::info!("The tier of stream '{account} > {name}' works again"),
        }
    }
}
