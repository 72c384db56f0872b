//! One server's replica of a stream, in place of the server's stream task: it calls the same drivers in the same order.

use std::collections::BTreeSet;
use std::future::ready;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use natterjack_cluster::LocalReplica;
use natterjack_cluster::driver::{Absence, MemberEvent, RaftDriver, ReplicaDriver, Sink};
use natterjack_cluster::reconcile::{Loaded, Opening, Source};
use natterjack_jetstream::{Now, StreamGroup};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_raft::member::{Event, Lack, LogStorage as _, Position, ServerId, What, epoch_of};
use natterjack_store::{EntryBody, Seq};
use openraft_rt_sim::SimRuntime;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::Member;
use super::consumers::Groups;
use super::links::Links;
use super::output::{Out, text};
use crate::checks::deliveries::Progress;
use crate::checks::messages::Content;
use crate::disk::{Identity, stream_options};
use crate::faults::has_absences;
use crate::streams::{ACCOUNT, id_of, names};
use crate::time::{self, chance, ms, random};

/// Interval of the store's maintenance.
const UPKEEP: Duration = ms(250);
/// Maximum number of deliveries in one round.
const ROUND_MESSAGES: usize = 1024;
/// States are compared at each entry whose index is a multiple of this.
const COMPARED: u64 = 16;

type Call = Box<dyn FnOnce(&mut Site, Now) + Send>;

/// Queues work for a replica.
#[derive(Clone)]
pub(super) struct Inbox(UnboundedSender<Call>);

impl Inbox {
    pub(super) fn call(&self, call: impl FnOnce(&mut Site, Now) + Send + 'static) {
        let _closed = self.0.send(Box::new(call));
    }
}

pub(crate) struct Site {
    pub(super) links: Arc<Links>,
    pub(super) identity: Identity,
    pub(super) inbox: Inbox,
    pub(crate) group: StreamGroup,
    pub(crate) driver: ReplicaDriver<SimRuntime>,
    pub(super) groups: Groups,
    pub(crate) out: Out,
    pub(super) repair_at: Duration,
    upkeep_at: Duration,
    is_closed: bool,
}

#[derive(Clone)]
pub(crate) struct Handle {
    pub(super) stream: u64,
    created: GoTime,
    site: Arc<Mutex<Site>>,
}

/// Runs `work` on a replica, and sends its output.
fn with<T>(site: &Mutex<Site>, work: impl FnOnce(&mut Site, Now) -> T) -> T {
    let site = &mut *site.lock();
    let done = work(site, site.links.world.clock(site.links.me));
    site.links
        .world
        .post(site.links.me, std::mem::take(&mut site.out.letters));
    done
}

fn load(links: &Links, opening: &Opening, identity: Identity) -> io::Result<Loaded> {
    let (world, assigned, Identity { group, key, stream }) = (&links.world, &opening.assigned, identity);
    let (disk, checks) = (world.disk(links.me), world.checks());
    let import = disk
        .imports()
        .into_iter()
        .find(|(import, _)| import.created == assigned.created && import.config.name == assigned.config.name);
    let source = opening.source(
        disk.lookup(group).map(|(local, ..)| local),
        import.map(|(import, _)| import.group),
    );
    let source = source.unwrap_or_else(|| Source::New(disk.next_id()));
    disk.record(group, source.id(), stream, assigned.created);
    let (log, messages) = opening.open_files(&disk.store()?, source, &stream_options())?;
    disk.check_health();
    let loaded = opening.load(
        source,
        log,
        messages,
        names(&assigned.config),
        world.clock(links.me),
    )?;
    let (extent, doubts) = (loaded.log.extent(), loaded.log.doubts());
    checks.note(format_args!(
        "{}/{group} opens {source:?}: {extent:?}, recovering: {doubts}",
        links.me
    ));
    disk.set_durable(
        group,
        extent
            .last
            .or_else(|| disk.durable(group).map(|_| Position::default())),
    );
    if !doubts {
        let found = checks.votes.lock().found((key, links.me), extent.vote);
        checks.hold_for(stream, found);
    }
    if let (Source::Import(_), Some(at)) = (source, loaded.mark.at) {
        checks.copies.lock().commit(stream, group, at);
    }
    Ok(loaded)
}

impl Handle {
    pub(super) async fn open(links: &Arc<Links>, opening: &Opening) -> io::Result<Self> {
        let stream = id_of(&opening.assigned.config);
        let network = Arc::new(links.group(opening.assigned.group, stream, Duration::ZERO));
        let identity = network.identity;
        let Loaded {
            mut group,
            log,
            mark,
            forms,
            ..
        } = load(links, opening, identity)?;
        // unbounded: a member pauses while its driver has much to apply.
        let (sender, mut calls) = unbounded_channel();
        let (inbox, events) = (Inbox(sender.clone()), Inbox(sender));
        let sink: Sink = Arc::new(move |event| events.call(|site, now| site.on_event(event, now)));
        let driver = ReplicaDriver::new(
            RaftDriver::start(network, log, mark, sink).await?,
            &mut group,
            links.me,
        );
        let member = Arc::clone(driver.member());
        let site = Arc::new(Mutex::new(Site {
            links: Arc::clone(links),
            identity,
            inbox,
            group,
            groups: Groups::new(&driver),
            driver,
            out: Out {
                stream,
                progress: Progress::default(),
                checks: Arc::clone(links.world.checks()),
                letters: Vec::new(),
            },
            repair_at: Duration::ZERO,
            upkeep_at: Duration::ZERO,
            is_closed: false,
        }));
        let weak = Arc::downgrade(&site);
        links.spawn(async move {
            while let Some(call) = calls.recv().await
                && let Some(site) = Weak::upgrade(&weak).filter(|site| !site.lock().is_closed)
            {
                with(&site, |site, now| {
                    call(site, now);
                    site.round(now);
                });
            }
        });
        if let Some(members) = forms {
            member.form(&members).await?;
        }
        Ok(Self {
            stream,
            created: opening.assigned.created,
            site,
        })
    }

    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Site, Now) -> T) -> T {
        with(&self.site, work)
    }
}

impl LocalReplica<SimRuntime> for Handle {
    fn name(&self) -> (String, String) {
        (ACCOUNT.into(), format!("S{}", self.stream))
    }

    fn created(&self) -> GoTime {
        self.created
    }

    fn config(&self) -> Arc<StreamConfig> {
        Arc::new(self.site.lock().group.stream().config().clone())
    }

    fn refused_version(&self) -> u64 {
        0
    }

    fn messages(&self) -> u64 {
        self.site.lock().group.store().state().msgs
    }

    fn is_leader(&self) -> bool {
        self.site.lock().term().is_some()
    }

    fn member(&self) -> Option<Member> {
        let driver = &self.site.lock().driver;
        (!driver.is_suspended()).then(|| Arc::clone(driver.member()))
    }

    fn lack(&self) -> Option<Lack> {
        self.member()
            .map_or_else(|| self.site.lock().driver.lack(), |member| member.lacks())
    }

    fn needs_repair(&self) -> bool {
        let mut site = self.site.lock();
        site.group.store().state().lost_msgs > 0
            && site.repair_at <= time::now()
            && site.driver.member().status().members.all().len() > 1
    }

    fn has_diverged(&self) -> bool {
        false
    }

    fn consumer_servers(&self) -> BTreeSet<ServerId> {
        self.site
            .lock()
            .group
            .consumer_groups()
            .flat_map(|grouped| grouped.group.servers.clone())
            .collect()
    }

    fn drive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut ReplicaDriver<SimRuntime>, &mut StreamGroup, Now) -> T + Send + 'static,
    ) -> BoxFuture<'_, Option<T>> {
        Box::pin(ready(self.with(|site, now| {
            (!site.is_closed).then(|| {
                site.upkeep(now);
                work(&mut site.driver, &mut site.group, now)
            })
        })))
    }

    fn suspend(&self, lack: Option<Lack>) -> BoxFuture<'_, Option<Member>> {
        Box::pin(ready(self.with(|site, _| {
            let member = site.driver.suspend(lack)?;
            site.driver.replica.step_down(&mut site.group, &mut site.out);
            site.group.forsake(&mut site.out);
            Some(member)
        })))
    }

    fn resume(&self) {
        let mut site = self.site.lock();
        let (inbox, Some(restart)) = (site.inbox.clone(), site.driver.resume()) else {
            return;
        };
        site.links.spawn(async move {
            let started = restart.await;
            inbox.call(|site, _| drop(site.driver.install(started)));
        });
    }
}

impl Site {
    /// The term in which this replica is the leader.
    pub(crate) const fn term(&self) -> Option<u64> {
        self.driver.replica.leads()
    }

    fn note(&self, what: std::fmt::Arguments<'_>) {
        let world = &self.links.world;
        world
            .checks()
            .note(format_args!("{}/{} {what}", self.links.me, self.identity.group));
    }

    fn on_event(&mut self, event: MemberEvent, now: Now) {
        let Some(event) = self.driver.raft.accept(event) else {
            return;
        };
        let mut committed = None;
        if let Event::Committed { at, what } = &event {
            (self.out.progress.stream, committed) = (at.0, Some(what.clone()));
        }
        let before = self.term();
        self.driver.on_event(&mut self.group, event, now, &mut self.out);
        if let Some((at, what)) = self.driver.member().mark().at.zip(committed) {
            self.check_entry(at, &what);
        }
        if self.term() != before {
            self.note(format_args!("leads: {:?}", self.term()));
            if let Some(term) = self.term() {
                self.group.propose_first_config();
                let is_only = self
                    .out
                    .checks
                    .leaders
                    .lock()
                    .leads(self.identity.key, term, self.links.me);
                self.out.checks.hold_for(self.identity.stream, is_only);
            }
        }
    }

    fn check_entry(&mut self, at: Position, what: &What) {
        let (checks, Identity { group, key, stream }) = (Arc::clone(&self.out.checks), self.identity);
        // A promotion may replace committed entries without content.
        let key = key ^ (epoch_of(at.term) << 40);
        let is_same = checks.logs.lock().committed(key, at.index, what);
        checks.hold_for(stream, is_same);
        match what {
            What::Own(_, body) | What::Body(body) => {
                checks.copies.lock().commit(stream, group, at);
                if let EntryBody::Messages(batch) = body {
                    batch
                        .records()
                        .take(1)
                        .for_each(|(_, record)| self.check_subject(record.subject()));
                }
            }
            What::Blank { .. } | What::Members(_) => {
                checks.copies.lock().commit_without_content(group, key, at);
                self.note(format_args!("applies {at} {what:?}"));
            }
        }
        if at.index.0.is_multiple_of(COMPARED) && self.group.store().state().last_seq > Seq::ZERO {
            let is_same = checks
                .digests
                .lock()
                .applied(key, at.index, self.group.digest(), self.links.me);
            checks.hold_for(stream, is_same);
        }
    }

    /// Checks that the stream has no message of another stream.
    fn check_subject(&self, subject: &[u8]) {
        let stream = self.identity.stream;
        if !subject.starts_with(format!("s{stream}.").as_bytes()) {
            self.out
                .checks
                .hold(Err(format!("stream {stream} has a message on {}", text(subject))));
        }
    }

    /// Ends a round of the stream's task.
    pub(crate) fn round(&mut self, now: Now) {
        if self
            .group
            .next_deadline_ns(now)
            .is_some_and(|at| at <= now.mono_ns)
        {
            self.group.on_tick(now, &mut self.out);
        }
        self.match_groups();
        self.run_groups(now);
        while self.group.run(now, &mut self.out, ROUND_MESSAGES) {}
        self.run_groups(now);
        if !self.group.store().is_behind() {
            self.driver
                .replica
                .propose(&mut self.group, self.driver.raft.member(), now);
        }
        self.report(now);
        if time::now() >= self.upkeep_at {
            self.upkeep(now);
        }
    }

    /// Runs the store's maintenance, and makes a checkpoint if the store asks for one.
    fn upkeep(&mut self, now: Now) {
        self.upkeep_at = time::now() + UPKEEP;
        let upkeep = self.group.store().upkeep(now.wall_ns);
        self.driver.purge_log(&mut self.group);
        // Frequent checkpoints make a server that is down for seconds need entries which its peers have purged.
        if upkeep.wants_checkpoint || has_absences() && chance(25) {
            self.checkpoint();
        }
    }

    /// Issues the last writes before a power cut, which may interrupt them.
    pub(crate) fn write_last(&mut self, now: Now) {
        self.upkeep(now);
        if random(2) == 0 {
            self.checkpoint();
        }
    }

    fn checkpoint(&mut self) {
        let are_online = self
            .driver
            .member()
            .status()
            .members
            .all()
            .iter()
            .all(|id| self.links.is_online(*id));
        self.driver.checkpoint(
            &mut self.group,
            if are_online {
                Absence::Nobody
            } else {
                Absence::WithSpace
            },
        );
    }

    /// Leaves all groups, and returns their members to be stopped.
    pub(super) fn close(&mut self) -> Vec<Member> {
        self.is_closed = true;
        self.driver.raft.close();
        self.groups
            .close()
            .chain([Arc::clone(self.driver.member())])
            .collect()
    }

    /// All messages that can be read.
    pub(crate) fn content(&mut self) -> Content {
        let state = self.group.store().state();
        let all = (state.first_seq.0..=state.last_seq.0).filter_map(|seq| {
            let message = self.group.store().load(Seq(seq)).ok()?;
            self.check_subject(message.subject());
            Some((seq, text(message.payload())))
        });
        Content {
            messages: all.collect(),
            last_seq: state.last_seq.0,
        }
    }
}
