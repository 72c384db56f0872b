//! Closes replicas, and deletes or quarantines their files.

use std::future::ready;

use natterjack_cluster::Disposal;
use natterjack_cluster::runtime::{TokioRuntime, await_saved};
use natterjack_jetstream::consumer::Names;
use natterjack_jetstream::meta::LocalEntry;
use natterjack_jetstream::{Silent, StreamGroup};
use natterjack_jsapi::GoTime;
use natterjack_raft::member::Mark;
use natterjack_store::{Committed, GroupId, MemberLog, StreamOptions};
use tokio::sync::oneshot;

use crate::clock;
use crate::jetstream::account::JsAccount;
use crate::jetstream::stored_replicas::read_behind;
use crate::jetstream::stream_task::{Ended, Log};
use crate::jetstream::{JetStream, services, strays, upstream};
use crate::spawn::aside;

impl JsAccount {
    /// Stops the local replica of stream `name`, and disposes of its files.
    pub(in crate::jetstream) async fn unhost(&self, number: u64, name: &str, disposal: Disposal) {
        let Some(stream) = self.streams.write().remove(name) else {
            return;
        };
        services::silence(&stream, &self.account);
        if stream.serves() && disposal == Disposal::Delete {
            upstream::forget(&stream, self);
        }
        let (sender, receiver) = oneshot::channel();
        stream.call(move |task| {
            match disposal {
                Disposal::Delete => task.group.end("409 Consumer Deleted", &mut task.wire),
                Disposal::SetAside => drop(task.suspend(None)),
            }
            task.end(sender);
        });
        let Ok(Ended {
            group,
            log: Log::Member(part),
        }) = receiver.await
        else {
            return;
        };
        part.driver.member().stop().await;
        for member in stream.all_members() {
            member.stop().await;
        }
        let log = part.driver.raft.log().log();
        if let Err(why) = self
            .jetstream
            .dispose(number, stream.group, group, log, disposal)
            .await
        {
            tracing::warn!(
                "The files of the closed replica of stream '{} > {name}' could not be removed: {why}",
                self.account.name
            );
        }
    }
}

impl JetStream {
    /// Disposes of a stored replica that is not open. `decide` gets the stream's creation time, if that is known.
    pub(in crate::jetstream) async fn dispose_stored(
        &self,
        number: u64,
        decide: impl FnOnce(Option<GoTime>) -> Disposal,
    ) -> Result<(), String> {
        let Some(local) = self.meta.read(|local| local.replica(number)) else {
            return Ok(());
        };
        let opened = aside(true, || {
            self.store.open_member_stream(local, &StreamOptions::default())
        });
        let (log, messages) = opened.map_err(|e| e.to_string())?;
        let checkpoint = log
            .checkpoint()
            .and_then(|(at, state)| Some((*at, Mark::decode(state).ok()?.0)));
        let label = strays::read_label(messages.label()).map(|(_, stream)| stream);
        let saved = checkpoint
            .as_ref()
            .and_then(|(_, state)| StreamGroup::kept_config(state));
        let known = saved.or_else(|| {
            label
                .as_ref()
                .map(|stream| (stream.config.clone(), stream.created))
        });
        let disposal = decide(known.as_ref().map(|(_, created)| *created));
        let (config, created) = known.unwrap_or_default();
        let name = label.map_or_else(
            || format!("group {number}"),
            |stream| format!("stream '{} > {}'", stream.account, stream.config.name),
        );
        let (count, from) = (
            messages.state().msgs,
            checkpoint.as_ref().map(|(at, state)| (*at, state.as_ref())),
        );
        let group =
            StreamGroup::restore_replica(config, created, messages, Names::default(), from, clock::now());
        self.dispose(number, local, group, &log, disposal).await?;
        if disposal == Disposal::Delete {
            tracing::info!(
                "Removed the replica of {name} with {count} messages at its last checkpoint: its stream was deleted"
            );
        }
        Ok(())
    }

    async fn dispose(
        &self,
        number: u64,
        local: GroupId,
        mut group: StreamGroup,
        log: &MemberLog,
        disposal: Disposal,
    ) -> Result<(), String> {
        for number in self.group_logs(number) {
            self.remove_group_log(number).await;
        }
        // Both branches order their steps so that a restart in between never takes the remaining files for a standalone
        // stream.
        if disposal == Disposal::SetAside {
            save_log(&mut group, log).await?;
            drop(group);
            aside(true, || {
                self.store.flush();
                let stray = self.store.stray(local).map_err(|e| e.to_string())?;
                self.leave_aside(&stray, "the cluster has continued without this copy")
            })?;
            return self.change(LocalEntry::Unhost(number)).await;
        }
        let recorded = match self.disown(local).await {
            Ok(()) => self.change(LocalEntry::Unhost(number)).await,
            failed => failed,
        };
        // Delete the data even if recording failed, since the cause may be a full disk.
        log.release();
        group.into_store().destroy();
        recorded
    }
}

/// Applies the rest of `log` and writes a checkpoint, so that the stream's folder has all messages without the journal.
async fn save_log(group: &mut StreamGroup, log: &MemberLog) -> Result<(), String> {
    let applied = group.applied();
    let mut replay = |index, body| group.replay(&Committed { index, body }, clock::now(), &mut Silent);
    aside(true, || read_behind(log, applied, &mut replay)).map_err(|e| e.to_string())?;
    let (applied, state) = (group.applied(), bytes::Bytes::from(group.checkpoint()));
    await_saved::<TokioRuntime, _>(|| {
        let store = group.store();
        let _busy = store.upkeep(clock::now().wall_ns);
        let is_saved = store.checkpointed() >= applied;
        if !is_saved {
            store.checkpoint(applied, state.clone());
        }
        ready(Some(is_saved))
    })
    .await
}
