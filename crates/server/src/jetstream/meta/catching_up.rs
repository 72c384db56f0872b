//! Has this server take from others the state that its logs do not bring any more: of the list of streams, and of single
//! streams.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use natterjack_raft::copy::{Head, Piece};
use natterjack_raft::member::{Lack, ServerId};
use natterjack_store::{LogIndex, Seq};
use prost::Message;
use tokio::time::timeout;

use super::super::stream_task::StreamTask;
use super::copies::{Begun, Want};
use super::group::MetaGroup;
use super::held::Replica;
use crate::clock;
use crate::peers::{Ask, Topic};

/// Interval of checks whether a state is on disk.
const LOOK: Duration = Duration::from_millis(20);
/// A disk that takes longer has failed.
const SAVED_MAX: Duration = Duration::from_secs(60);

/// State that is asked for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Wanted {
    /// It is as of this entry or a later one.
    pub(super) at_least: LogIndex,
    /// The last message that is there already.
    pub(super) have: Seq,
    /// Whether none of its messages may be damaged.
    pub(super) is_whole: bool,
}

/// A copy on another server.
pub(super) struct RemoteCopy<'a> {
    group: &'a MetaGroup,
    from: ServerId,
    copy: u64,
}

async fn ask(group: &MetaGroup, server: ServerId, want: &Want) -> io::Result<Bytes> {
    let ask = Ask {
        topic: Topic::Copy,
        body: want.encode_to_vec().into(),
    };
    group.peers.ask(server, ask).await
}

impl<'a> RemoteCopy<'a> {
    /// Begins a copy of `number` on the first of `servers` that can give it. Gives the whole state except its messages.
    pub(super) async fn begin(
        group: &'a MetaGroup,
        number: u64,
        servers: &[ServerId],
        wanted: Wanted,
    ) -> io::Result<(Self, Head)> {
        let want = Want {
            group: number,
            at_least: wanted.at_least.0,
            have: wanted.have.0,
            is_whole: wanted.is_whole,
            ..Want::default()
        };
        let mut failed = io::Error::other("no other server has it");
        for from in servers.iter().copied().filter(|id| *id != group.peers.me()) {
            let begun = match ask(group, from, &want).await {
                Ok(answer) => Begun::decode(answer).map_err(io::Error::other)?,
                Err(error) => {
                    failed = error;
                    continue;
                }
            };
            let copy = begun.copy;
            let loan = Self { group, from, copy };
            let head = loan.head(begun.head_bytes).await?;
            return Ok((loan, head));
        }
        Err(failed)
    }

    async fn head(&self, bytes: u64) -> io::Result<Head> {
        let mut head = BytesMut::new();
        while (head.len() as u64) < bytes {
            let piece = self.piece(head.len() as u64, false).await?;
            if piece.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            head.extend_from_slice(&piece);
        }
        Head::decode(head.freeze()).map_err(io::Error::other)
    }

    async fn piece(&self, from: u64, of_messages: bool) -> io::Result<Bytes> {
        let want = Want {
            copy: self.copy,
            from,
            of_messages,
            ..Want::default()
        };
        ask(self.group, self.from, &want).await
    }

    /// Messages from `from` on.
    async fn messages(&self, from: u64) -> io::Result<Piece> {
        Piece::decode(self.piece(from, true).await?).map_err(io::Error::other)
    }
}

/// Waits until `is_saved`.
pub(in crate::jetstream) async fn saved<F>(mut is_saved: impl FnMut() -> F) -> Result<(), String>
where
    F: Future<Output = Option<bool>>,
{
    let waiting = async {
        while !is_saved().await.ok_or("the stream has ended")? {
            clock::pause(LOOK).await;
        }
        Ok(())
    };
    let late = |_| "its state cannot be saved".to_owned();
    timeout(SAVED_MAX, waiting).await.map_err(late)?
}

/// Replaces damaged messages, and all behind them, by those of another server; all messages if the replica differs from the
/// others. A leader hands its role over first.
pub(super) async fn mend(group: &MetaGroup, number: u64, replica: &Replica) -> Result<(), String> {
    let stream = &replica.stream;
    let (Some(member), status) = (stream.member(), stream.replicas()) else {
        return Ok(());
    };
    if replica.leads() {
        let handed = group.hand_over(&member, None).await;
        return handed.map_err(|_| "it has damaged messages, and no other server can lead it".into());
    }
    let (Some(leader), Some(at)) = (status.leader, member.mark().at) else {
        return Ok(());
    };
    let lack = Lack { leader, at: at.index };
    tracing::warn!(
        "Damaged messages of stream {:?} are copied from another server",
        stream.name
    );
    catch_up(group, number, replica, lack).await
}

/// Brings a replica up to date from another server. Its member takes no part meanwhile; when no server has a copy, it goes on
/// as it was.
pub(super) async fn catch_up(
    group: &MetaGroup,
    number: u64,
    replica: &Replica,
    lack: Lack,
) -> Result<(), String> {
    let stream = &replica.stream;
    let ended = "the stream has ended";
    let begun = stream.ask(move |task| task.begin_copy(lack)).await;
    let Some((old, whole)) = begun.ok_or(ended)? else {
        return Ok(());
    };
    if let Some(old) = old {
        old.stop().await;
    }
    let have = if replica.is_odd() { Seq(0) } else { whole };
    let servers = group.read(|registry| {
        let assigned = registry.group(number);
        lenders(lack, assigned.into_iter().flat_map(|a| a.members.iter().copied()))
    });
    let wanted = Wanted {
        at_least: lack.at,
        have,
        is_whole: replica.is_damaged(),
    };
    let begun = RemoteCopy::begin(group, number, &servers, wanted).await;
    let (loan, head) = match begun {
        Ok(begun) => begun,
        Err(error) => {
            stream.call(StreamTask::give_up_copy);
            return Err(format!("its missing messages cannot be copied: {error}"));
        }
    };
    tracing::info!(
        "The replica of stream {:?} is too far behind for the log: it copies messages {} to {} from another server",
        stream.name,
        have.next(),
        head.last_seq
    );
    let trimmed = head.clone();
    stream
        .ask(move |task| task.trim(&trimmed, have))
        .await
        .ok_or(ended)?;
    let mut from = have.0 + 1;
    while from != 0 {
        let piece = loan.messages(from).await.map_err(|e| e.to_string())?;
        from = piece.next;
        stream
            .ask(move |task| task.add(piece.runs))
            .await
            .ok_or(ended)??;
    }
    stream
        .ask(move |task| task.take_over(&head))
        .await
        .ok_or(ended)??;
    saved(|| stream.ask(StreamTask::is_copy_saved)).await?;
    stream.call(StreamTask::end_copy);
    group.held.note_copied(number);
    Ok(())
}

/// Lists servers that may have the missing messages: the leader that noticed the lack, then the `others`.
pub(super) fn lenders(lack: Lack, others: impl Iterator<Item = ServerId>) -> Vec<ServerId> {
    let mut servers = vec![lack.leader];
    servers.extend(others.filter(|id| *id != lack.leader));
    servers
}
