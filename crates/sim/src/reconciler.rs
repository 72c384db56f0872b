//! Has a server hold the streams that are placed on it, and heals its replicas: as the server's reconciler does, one job at a
//! time for each stream.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use natterjack_raft::copy::{self, Head, Piece, Pinned};
use natterjack_raft::member::{Lack, Members, ServerId};
use natterjack_store::{LogIndex, Seq};
use parking_lot::Mutex;

use crate::mutants::has;
use crate::site::{Copied, Site};
use crate::time::{ms, pass, random, within};
use crate::world::{SERVERS, World};

/// Something to do with one replica.
enum Job {
    Host,
    End,
    Place,
    CatchUp(Lack),
    Mend,
    Replace,
}

/// Looks after one server's replica of a stream for as long as the server runs.
pub(crate) async fn reconcile(world: World, me: ServerId, group: u64) {
    let incarnation = world.incarnation(me);
    loop {
        pass(ms(200 + random(100))).await;
        if world.incarnation(me) != incarnation || incarnation.is_none() {
            return;
        }
        let Some(job) = job(&world, me, group) else {
            continue;
        };
        if let Err(why) = run(&world, me, group, job).await {
            world
                .checks()
                .note(format_args!("{me}/{group} tries again: {why}"));
            pass(ms(500)).await;
        }
    }
}

fn job(world: &World, me: ServerId, group: u64) -> Option<Job> {
    let placed = world.placed(group).servers;
    let Some(site) = world.site(me, group) else {
        return placed.contains(&me).then_some(Job::Host);
    };
    let mut site = site.lock();
    let status = site
        .member
        .as_ref()
        .map(|member| member.status())
        .unwrap_or_default();
    let leads = site.replica.leads().is_some();
    if !placed.contains(&me) && !leads {
        return Some(Job::End);
    }
    if let Some(lack) = site.lacks.or(status.lacks) {
        return Some(Job::CatchUp(lack));
    }
    if status.failure.is_some() || site.member.is_none() {
        return Some(Job::Replace);
    }
    if site.group.store().state().lost_msgs > 0 && status.members.all().len() > 1 {
        return Some(Job::Mend);
    }
    let members = status.members;
    (leads && !members.voters.is_empty() && !members.are_voting(&placed)).then_some(Job::Place)
}

async fn run(world: &World, me: ServerId, group: u64, job: Job) -> Result<(), String> {
    match job {
        Job::Host => {
            world.host(me, group).await;
            Ok(())
        }
        Job::End => {
            if is_free(world, me, group) {
                world.unhost(me, group).await;
            }
            Ok(())
        }
        Job::Place => place(world, me, group).await,
        Job::CatchUp(lack) => catch_up(world, me, group, lack).await,
        Job::Mend => mend(world, me, group).await,
        Job::Replace => replace(world, me, group).await,
    }
}

/// Whether the group's leader goes on without this server.
fn is_free(world: &World, me: ServerId, group: u64) -> bool {
    let placed = world.placed(group).servers;
    placed
        .iter()
        .filter(|id| world.network().connects(me, **id))
        .any(|id| {
            let members = |site: &mut Site| {
                let member = site.member.as_ref().filter(|_| site.replica.leads().is_some());
                member.map(|member| member.status().members)
            };
            let members = world.with(*id, group, |site, _| members(site)).flatten();
            members.is_some_and(|members| !members.all().contains(&me))
        })
}

/// Has another of `servers` lead.
async fn hand_over(
    world: &World,
    me: ServerId,
    group: u64,
    servers: BTreeSet<ServerId>,
) -> Result<(), String> {
    let member = world.member(me, group).ok_or("it has no member")?;
    let others = servers.into_iter().filter(|id| *id != me);
    for other in others {
        if world.network().connects(me, other) && member.transfer(other).await.is_ok() {
            return Ok(());
        }
    }
    Err("no other server can lead".into())
}

async fn place(world: &World, me: ServerId, group: u64) -> Result<(), String> {
    let mut wanted = world.placed(group).servers;
    let member = world.member(me, group).ok_or("it has no member")?;
    if !wanted.contains(&me) {
        // A member that stays takes this server out of the group.
        let members = member.status().members;
        if wanted.iter().any(|id| members.is_voter(*id)) {
            return hand_over(world, me, group, wanted).await;
        }
        wanted.insert(me);
    }
    world
        .checks()
        .note(format_args!("{me}/{group} changes its members to {wanted:?}"));
    let changed = member.change(&Members::voting(wanted)).await;
    changed.map_err(|e| e.to_string())
}

async fn replace(world: &World, me: ServerId, group: u64) -> Result<(), String> {
    let site = world.site(me, group).ok_or("it is gone")?;
    let old = site.lock().dismiss();
    let Some(old) = old else {
        return Err("it never had a member".into());
    };
    let mark = old.mark();
    world.checks().note(format_args!(
        "{me}/{group} replaces its member: {:?}",
        old.status().failure
    ));
    old.stop().await;
    world.begin(me, &site, mark).await.map_err(|e| e.to_string())
}

/// Takes damaged messages, and all behind them, from another server. A leader hands its role over first.
async fn mend(world: &World, me: ServerId, group: u64) -> Result<(), String> {
    let leads = world.with(me, group, |site, _| site.replica.leads().is_some());
    if leads == Some(true) {
        return hand_over(world, me, group, SERVERS.into()).await;
    }
    let Some(member) = world.member(me, group) else {
        return Ok(());
    };
    let (Some(leader), Some(at)) = (member.status().leader, member.mark().at) else {
        return Ok(());
    };
    catch_up(world, me, group, Lack { leader, at: at.index }).await
}

/// Gives a replica the messages that it lacks. Its member takes no part meanwhile; when no server has a copy, it goes on as it
/// was.
async fn catch_up(world: &World, me: ServerId, group: u64, lack: Lack) -> Result<(), String> {
    let incarnation = world.incarnation(me);
    let site = world.site(me, group).ok_or("it is gone")?;
    let (old, have, is_damaged) = {
        let mut site = site.lock();
        let is_damaged = site.group.store().state().lost_msgs > 0;
        let have = copy::whole(site.group.store());
        if site.copied.is_none() {
            site.copied = Some(Copied::default());
        }
        site.lacks = Some(lack);
        (site.dismiss(), have, is_damaged)
    };
    let mark = old.as_ref().map(|old| old.mark());
    if let Some(old) = old {
        old.stop().await;
    }
    world.checks().note(format_args!(
        "{me}/{group} takes over what is behind {have}: {lack:?}"
    ));
    let wanted = Wanted {
        lack,
        have,
        is_whole: is_damaged,
    };
    let copied = copy_from_others(world, me, group, &site, wanted).await;
    if world.incarnation(me) != incarnation {
        return Ok(());
    }
    if let Err(why) = copied {
        let is_begun = site.lock().copied.as_ref().is_some_and(|copied| copied.is_begun);
        if let Some(mark) = mark.filter(|_| !is_begun) {
            {
                let mut site = site.lock();
                (site.copied, site.lacks) = (None, None);
            }
            world.begin(me, &site, mark).await.map_err(|e| e.to_string())?;
        }
        return Err(why);
    }
    let mark = {
        let mut site = site.lock();
        site.lacks = None;
        site.copied.take().and_then(|copied| copied.mark)
    };
    match mark {
        Some(mark) => world.begin(me, &site, mark).await.map_err(|e| e.to_string()),
        None => Err("the copy has no mark".into()),
    }
}

/// Messages that a replica lacks and takes from another server.
#[derive(Clone, Copy)]
struct Wanted {
    lack: Lack,
    /// Last sequence it has.
    have: Seq,
    /// Whether the other server must have lost no message.
    is_whole: bool,
}

async fn copy_from_others(
    world: &World,
    me: ServerId,
    group: u64,
    site: &Arc<Mutex<Site>>,
    Wanted { lack, have, is_whole }: Wanted,
) -> Result<(), String> {
    let mut lenders = vec![lack.leader];
    lenders.extend(SERVERS.into_iter().filter(|id| *id != lack.leader));
    let mut found = None;
    for lender in lenders.into_iter().filter(|id| *id != me) {
        let pinned = pin(world, lender, group, have, is_whole).filter(|pinned| pinned.at >= lack.at);
        if let Some(pinned) = pinned
            && crossed(world, me, lender).await.is_ok()
        {
            found = Some((lender, pinned));
            break;
        }
    }
    let (lender, Pinned { head, messages, .. }) = found.ok_or("no other server has it")?;
    trim(site, &head, have);
    let mut from = have.0 + 1;
    while from != 0 {
        crossed(world, me, lender).await.map_err(|e| e.to_string())?;
        let piece: Piece = messages
            .as_ref()
            .map(|all| copy::read(all, Seq(from)))
            .unwrap_or_default();
        from = piece.next;
        let mut site = site.lock();
        let at = site.lacks.map_or(LogIndex(0), |lack| lack.at);
        copy::add(site.group.store(), piece.runs, at)?;
    }
    let now = world.clock(me);
    {
        let mut site = site.lock();
        let mark = copy::take_over(&mut site.group, &head, now)?;
        if let Some(copied) = &mut site.copied {
            copied.mark = Some(mark);
        }
        site.checkpoint();
    }
    if has("copy-unsaved") {
        return Ok(());
    }
    let saved = async {
        while !is_saved(site, world, me) {
            pass(ms(20)).await;
        }
    };
    within(ms(60_000), saved)
        .await
        .ok_or_else(|| "its state cannot be written down".to_owned())
}

/// Whether the copied state would survive a crash.
fn is_saved(site: &Mutex<Site>, world: &World, me: ServerId) -> bool {
    let mut site = site.lock();
    let mark = site.copied.as_ref().and_then(|copied| copied.mark.as_ref());
    let Some(at) = mark.and_then(|mark| mark.at) else {
        return true;
    };
    site.upkeep(world.clock(me));
    let is_saved = site.group.store().checkpointed() >= at.index;
    if !is_saved {
        site.checkpoint();
    }
    is_saved
}

async fn crossed(world: &World, me: ServerId, lender: ServerId) -> io::Result<()> {
    world.network().cross(me, lender).await?;
    world.network().cross(lender, me).await
}

fn pin(world: &World, lender: ServerId, group: u64, have: Seq, is_whole: bool) -> Option<Pinned> {
    let pinned = world.with(lender, group, |site, _| {
        if site.copied.is_some() || is_whole && site.group.store().state().lost_msgs > 0 {
            return None;
        }
        let mark = site.member.as_ref()?.mark();
        copy::pin(&mut site.group, &mark, have)
    });
    pinned.flatten()
}

fn trim(site: &Mutex<Site>, head: &Head, have: Seq) {
    let mut site = site.lock();
    if let Some(copied) = &mut site.copied {
        copied.is_begun = true;
        copied.mark = None;
    }
    if let (Some(lack), Ok((.., at))) = (site.lacks.as_mut(), head.read()) {
        lack.at = lack.at.max(at);
    }
    copy::trim(site.group.store(), head, have);
}
