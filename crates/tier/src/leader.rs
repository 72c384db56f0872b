//! The leader's loop: it applies the stream's tier settings to the manifest, and decides when to save, delete garbage and
//! look for orphaned objects.

mod losses;
mod plan;
mod recovery;
pub(crate) mod restore;
mod round;
mod session;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_jsapi::extensions::tier::{TIER, TierSettings, restore_origin};
use natterjack_store::seeded;

use self::losses::Losses;
use self::session::Session;
use crate::deletion::Remains;
use crate::host::{Applied, Host, Progress, Stream, Tier, commit};
use crate::manifest::{Change, Entry, Limits, Manifest, Phase};
use crate::{Error, IDLE, Steps, names};

/// Unsaved bytes that start a round before `upload_interval` has passed.
const ROUND_BYTES: u64 = 16 << 20;
/// Every head repeats the message ids of the duplicate window, so such a round also waits for this multiple of their size.
const ROUND_ID_FACTOR: u64 = 8;
/// Interval of the checks whether all replicas have downloaded their messages.
const LEAVING_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct Leader {
    session: Option<Session>,
    losses: Losses,
    /// When the pieces of a retired manifest may be deleted, monotonic.
    retire_at_ns: Option<u64>,
    /// The manifest's `inherited_writer` and `limits` at the last step.
    seen: (u64, Limits),
}

/// The leader's stream at the start of a step.
struct View {
    name: String,
    manifest: Option<Arc<Manifest>>,
    wanted: TierSettings,
    /// For a stream that is being restored, its [marker](restore::marker): the id and the tier to restore from.
    restoring: Option<String>,
    is_incoming: bool,
    applied: Applied,
    pinned_id_bytes: u64,
    /// The latest request to save now from before this view, and whether a forced one is open.
    save_request: (u64, bool),
    is_short_of_room: bool,
    /// Whether the stream has offloaded messages, but no manifest.
    has_lost_manifest: bool,
}

async fn view(host: &impl Host) -> Result<Option<View>, Error> {
    let (account, policies) = (host.account().to_owned(), host.policies());
    let save_request = {
        let saves = &host.shared().0.lock().saves;
        (saves.requested, saves.forced > saves.done)
    };
    let view = move |stream: &mut dyn Stream, _| {
        let (config, manifest) = (stream.config(), stream.manifest().cloned());
        let current = manifest.as_ref().map(|manifest| manifest.settings());
        let current = current.unwrap_or_default();
        let mut wanted = TierSettings::effective(config, &account, &policies, &current);
        // Changing tiers deletes the backup before there is a new one, so no policy may do that.
        if current.tier.is_some()
            && !config.metadata.contains_key(TIER)
            && !seeded::has("tier-policy-followed")
        {
            wanted.tier = current.tier;
        }
        let has_lost_manifest = manifest.is_none() && recovery::has_usable_stubs(stream);
        let config = stream.config();
        stream.leads().then(|| View {
            has_lost_manifest,
            name: config.name.clone(),
            wanted,
            restoring: restore_origin(config).map(str::to_owned),
            is_incoming: is_incoming(config),
            applied: stream.applied(),
            pinned_id_bytes: stream.pinned_id_bytes(),
            save_request,
            is_short_of_room: !stream.has_room(crate::ROOM_BYTES_MIN),
            manifest,
        })
    };
    host.with(view).await.ok_or(Error::Interrupted)
}

/// The change that brings the manifest closer to the stream's settings, if any.
fn adjustment(host: &impl Host, view: &View) -> Result<Option<Change>, Error> {
    let limits = Limits::from(&view.wanted);
    let Some(manifest) = &view.manifest else {
        let Some(tier) = view.wanted.tier.clone() else {
            return Ok(None);
        };
        host.tier(&tier)?;
        let id = format!("{:016x}", host.random());
        let folder = names::folder(host.account(), &view.name, &id);
        return Ok(Some(Change::Begin(Box::new(Manifest {
            tier,
            folder,
            limits,
            ..Manifest::default()
        }))));
    };
    let stays = view.wanted.tier.as_ref() == Some(&manifest.tier);
    Ok(match manifest.phase() {
        Phase::Saving if !stays => Some(Change::Phase(Phase::Leaving.into())),
        Phase::Saving | Phase::Leaving if stays && manifest.limits != limits => Some(Change::Limits(limits)),
        Phase::Leaving if stays => Some(Change::Phase(Phase::Saving.into())),
        // An update has opened the stream before its restore ended. Saving it would replace the complete copy.
        Phase::Restoring if manifest.fenced.is_empty() => {
            Some(Change::Fenced("the stream's restore was interrupted".into()))
        }
        Phase::Restoring => Some(Change::Phase(Phase::Saving.into())),
        _ => None,
    })
}

impl Leader {
    /// Deletes the objects of a retired manifest, and then drops the manifest. With `gives_up`, the objects stay in the
    /// bucket.
    async fn retire(
        &mut self,
        host: &impl Host,
        manifest: &Manifest,
        gives_up: bool,
    ) -> Result<Duration, Error> {
        let session = self.session.take().filter(|session| session.is_current(manifest));
        self.losses = Losses::default();
        if let Some(remains) = Remains::of(manifest).filter(|_| !gives_up) {
            let tier = host.tier(&manifest.tier)?;
            let known = session.map(|session| session.quiet_at_ns).or(self.retire_at_ns);
            let at_ns = *self
                .retire_at_ns
                .insert(known.unwrap_or_else(|| session::quiet_at_ns(host, &tier)));
            // Wait for uploads with an unknown outcome: the folder is listed only once, so a later piece would never be
            // deleted.
            let wait = Duration::from_nanos(at_ns.saturating_sub(host.now().mono_ns));
            if !wait.is_zero() && !seeded::has("tier-retired-early") {
                return Ok(wait);
            }
            if !host.shared().held_pieces().is_empty() {
                return Ok(IDLE);
            }
            // If the tier's URL is wrong, dropping the manifest would orphan the objects in the real bucket.
            if !tier.is_read_only && session::is_wrong_folder(&tier, manifest).await? {
                return Err(Error::WrongFolder);
            }
            if !tier.is_read_only && remains.mark(&*tier.bucket).await? {
                remains.delete(&*tier.bucket).await?;
            }
        }
        let change = Some(Change::End(true));
        host.commit(Entry { token: 0, change })
            .await
            .then_some(Duration::ZERO)
            .ok_or(Error::Interrupted)
    }

    /// Runs one step on the leader. `gives_up` is set if the operator has just asked to drop the lost messages.
    async fn lead(&mut self, host: &impl Host, view: &View, gives_up: bool) -> Result<Duration, Error> {
        let phase = view.manifest.as_ref().map(|manifest| manifest.phase());
        if view.is_incoming {
            return match &view.restoring {
                Some(marker) if phase.is_none_or(|phase| phase == Phase::Restoring) => {
                    restore::run(host, &view.name, marker, gives_up)
                        .await
                        .map(|()| Duration::ZERO)
                }
                _ => Ok(IDLE),
            };
        }
        if let Some(tier) = view.wanted.tier.as_ref().filter(|_| view.has_lost_manifest) {
            return recovery::run(host, tier, &view.name, gives_up)
                .await
                .map(|()| Duration::ZERO);
        }
        if let Some(change) = adjustment(host, view)? {
            return commit(host, 0, change).await.map(|_| Duration::ZERO);
        }
        let Some(manifest) = &view.manifest else {
            return Ok(IDLE);
        };
        let is_leaving = manifest.phase() == Phase::Leaving;
        if manifest.phase() == Phase::Retired {
            return self.retire(host, manifest, gives_up).await;
        } else if is_leaving
            && host.shared().is_local()
            && host.are_peers_local().await
            && host.shared().is_local()
        {
            return commit(host, 0, Change::Phase(Phase::Retired.into()))
                .await
                .map(|_| Duration::ZERO);
        }
        let (inherited_writer, limits) =
            std::mem::replace(&mut self.seen, (manifest.inherited_writer, manifest.limits));
        if inherited_writer > manifest.inherited_writer {
            // A new writer sweeps the folder soon, and finds the inherited pieces that are no longer needed.
            self.session = None;
        } else if let Some(session) = self.session.as_mut().filter(|_| limits != manifest.limits) {
            // A restore elsewhere learns from the head that this cluster needs its pieces.
            session.saved = None;
        }
        let tier = host.tier(&manifest.tier)?;
        let may_write = manifest.fenced.is_empty() && !tier.is_read_only;
        // If the last round skipped a broken piece that has since been restored, another round is due even on an idle
        // stream.
        let is_complete = |session: &&Session| !session.has_skipped || self.losses.error().is_some();
        let saved = self
            .session
            .as_ref()
            .filter(is_complete)
            .and_then(|session| session.saved);
        {
            let since = &mut host.shared().0.lock().unsaved_since;
            *since = (saved != Some(view.applied) && !tier.is_read_only)
                .then(|| since.unwrap_or_else(|| host.now().mono_ns));
        }
        let recheck = self.losses.check(host, &tier, manifest, gives_up).await?;
        self.session
            .iter_mut()
            .for_each(|session| session.may_start_over |= gives_up);
        let saving = if may_write {
            self.save(host, &tier, view, manifest).await
        } else {
            Ok(IDLE)
        };
        let wait = saving.and_then(|wait| self.losses.error().map_or(Ok(wait), Err))?;
        Ok(wait
            .min(recheck)
            .min(if is_leaving { LEAVING_POLL_INTERVAL } else { IDLE }))
    }

    async fn save<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        view: &View,
        manifest: &Arc<Manifest>,
    ) -> Result<Duration, Error> {
        let Some(session) = self
            .session
            .as_mut()
            .filter(|session| session.is_current(manifest))
        else {
            self.session = Some(Session::begin(host, tier, &view.name, manifest).await?.0);
            return Ok(Duration::ZERO);
        };
        if let Some(key) = tier.keys.rewrap(&manifest.key, || host.random())? {
            session.saved = None;
            return session
                .commit(host, Change::Key(key))
                .await
                .map(|_| Duration::ZERO);
        }
        session.take_head(host, tier, manifest).await?;
        session.may_start_over = false;
        let now = host.now();
        let since = host.shared().0.lock().unsaved_since;
        let due_ns = since.map_or(u64::MAX, |mono_ns| {
            crate::Now { mono_ns, ..now }.after(tier.upload_interval)
        });
        let unsaved = session
            .saved
            .map_or(u64::MAX, |saved| view.applied.bytes.saturating_sub(saved.bytes));
        let needs_room = view.is_short_of_room && manifest.offloads() && unsaved > 0;
        let has_news =
            self.losses.has_repairs() || manifest.garbage.iter().any(|garbage| garbage.unlisted_ns == 0);
        let is_large = unsaved >= ROUND_BYTES.max(view.pinned_id_bytes * ROUND_ID_FACTOR);
        let (request, is_forced) = view.save_request;
        let is_asked = is_forced || since.is_some() && request > host.shared().0.lock().saves.done;
        let is_due = due_ns <= now.mono_ns || is_large || needs_room || has_news || is_asked;
        if is_due {
            round::run(host, tier, session, &self.losses).await?;
        }
        host.shared().0.lock().saves.done = request;
        if is_due {
            return Ok(Duration::ZERO);
        }
        let tidy = session.tidy(host, tier, manifest).await?;
        Ok(tidy.min(Duration::from_nanos(due_ns - now.mono_ns)))
    }
}

impl<H: Host> Steps<H> for Leader {
    async fn step(&mut self, host: &H) -> Result<Duration, Error> {
        let (requests, handled) = host.shared().0.lock().drops;
        let view = view(host).await?;
        if view.as_ref().is_none_or(|view| view.manifest.is_none()) {
            *self = Self::default();
            let mut progress = host.shared().0.lock();
            (progress.unsaved_since, progress.lost, progress.verified_seq) = (None, 0, None);
            progress.suspects.clear();
        }
        let outcome = match view {
            Some(view) => self.lead(host, &view, requests > handled).await,
            None => Ok(IDLE),
        };
        if outcome == Err(Error::Interrupted) {
            // The outcome of a proposal is unknown. Committing a new writer settles it: the proposal is applied before
            // that, or is void.
            self.session = None;
        }
        let mut progress = host.shared().0.lock();
        progress.drops.1 = requests;
        if requests > handled {
            progress.saving_error = None;
        }
        outcome
    }

    fn error(progress: &mut Progress) -> &mut Option<String> {
        &mut progress.saving_error
    }

    fn poll_work(progress: &mut Progress, cx: &Context<'_>) -> Poll<()> {
        if std::mem::take(&mut progress.has_new_suspects) {
            return Poll::Ready(());
        }
        progress.leader = Some(cx.waker().clone());
        Poll::Pending
    }
}
