//! Questions between servers about streams: only a stream's leader knows its content.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use natterjack_jetstream::meta::{Assigned, Entry};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, json};
use natterjack_raft::member::ServerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::super::JetStream;
use super::comparing::Content;
use super::consumer_names::Cursor;
use super::founding::seen;
use super::group::MetaGroup;
use super::handover::HandoverRequest;
use super::held::Replica;
use super::infos;
use crate::clock;
use crate::peers::{Ask, Topic};

/// Longest wait for the effect of a request; the requester gives up a little later.
const PATIENCE: Duration = Duration::from_secs(4);
/// Interval of checks for the effect.
const LOOK: Duration = Duration::from_millis(2);
/// Interval of questions to the servers of a stream without a leader.
const AGAIN: Duration = Duration::from_millis(50);
/// Interval of checks whether a server that was asked is still there.
const STILL_THERE: Duration = Duration::from_millis(100);
/// Longest wait for an entry of the list that is on its way.
const NEWS: Duration = Duration::from_millis(250);

/// A question to one server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Question {
    /// Does it belong to a group of these servers that is about to be made? A `bool`.
    Found {
        /// The servers.
        servers: BTreeSet<ServerId>,
    },
    /// Asks again after all servers have agreed to [`Self::Found`]; a server that agrees trusts its empty store. A `bool`.
    Begin {
        /// The servers.
        servers: BTreeSet<ServerId>,
    },
    /// Which servers has its group? `BTreeSet<ServerId>`, empty before there is one.
    Members,
    /// Tells whoever made or changed a stream all about it, as its leader, once the stream is as the list has it: what was told, an
    /// `Option<String>`.
    Served {
        /// Its account.
        account: String,
        /// Where the answer goes.
        reply: String,
        /// Its group.
        group: u64,
        /// The last entry of the list that concerns it.
        index: u64,
        /// Kind of the request that is answered.
        change: Changed,
    },
    /// Does its store have a replica of a stream? A `bool`.
    Stores {
        /// Its group.
        group: u64,
    },
    /// Has it removed its replica of a stream that was deleted? A `bool`.
    Gone {
        /// Its group.
        group: u64,
        /// The entry that deleted it.
        index: u64,
    },
    /// How far has the list come? The last entry that is applied, `Option<u64>`, from its leader only.
    Current,
    /// Is a stream still listed with this configuration and these servers? `Option<bool>`, from the list's leader only.
    Listed {
        /// Its group.
        group: u64,
        /// The entry that gave it its configuration.
        version: u64,
        /// The entry that chose its servers.
        placed: u64,
    },
    /// Has a stream's group gone on without the server that asks? A `bool`, true from its leader only.
    Left {
        /// The group.
        group: u64,
    },
    /// Which servers decide in a stream's group? `Option<BTreeSet<ServerId>>`, from its leader only.
    Voters {
        /// The group.
        group: u64,
    },
    /// Will it put a stream on the list that the asking server had alone? Why not, `Option<String>`, from the leader.
    Bring {
        /// Its account.
        account: String,
        /// When it was made, nanoseconds.
        created: i64,
        /// The configuration, as JSON.
        config: String,
    },
    /// May a stream have this configuration? From its leader, `Option<String>`: what is wrong with it, as JSON, or nothing.
    Check {
        /// Its group.
        group: u64,
        /// The configuration, as JSON.
        config: String,
    },
    /// All about these streams, as far as it leads them or speaks for those without a quorum: `Vec<(u64, String)>`.
    Infos {
        /// Their groups.
        groups: Vec<u64>,
    },
    /// Use of an account's streams that the server leads: [`Uses`].
    Uses {
        /// The account.
        account: String,
    },
    /// Answers a request on a consumer that it serves for the leader of the stream: `Option<String>`.
    Consumer(ConsumerRequest),
    /// A step in the handover of a stream's consumers: `Option<bool>`.
    Handover {
        /// The group of the stream.
        group: u64,
        /// The step.
        request: HandoverRequest,
    },
    /// Has it hand a consumer's own group over, if it leads that: `()`.
    Yield {
        /// The group of the stream.
        group: u64,
        /// The consumer's id.
        consumer: u32,
        /// The next leader.
        to: ServerId,
    },
    /// Has the list note a consumer as deleted. Was it not yet? `Option<bool>`, from the list's leader only.
    Doom {
        /// The group of the stream.
        group: u64,
        /// Its name.
        consumer: String,
    },
    /// Which consumers of a stream are so noted? Names and entries, `Option<BTreeMap<String, u64>>`, from the list's leader only.
    Doomed {
        /// The group of the stream.
        group: u64,
    },
    /// Has the list drop these notes: `Option<bool>`, from its leader only.
    Bury {
        /// The group of the stream.
        group: u64,
        /// The last entry that the stream has carried out.
        upto: u64,
    },
    /// All about these consumers, as far as it serves them: names and infos, `Vec<(String, String)>`.
    Consumers {
        /// The group of the stream.
        group: u64,
        /// Their names.
        names: Vec<String>,
        /// As in a [`ConsumerRequest`].
        #[serde(default)]
        applied: u64,
    },
    /// Names of the consumers of streams that it leads, as far as they have changed: `News`.
    ConsumerNames {
        /// The last news that the asking server has.
        since: Cursor,
    },
    /// Content of its replica of a stream: `Option<Content>`.
    Content {
        /// The group.
        group: u64,
    },
    /// Bytes it has for streams on disk and in memory: `(u64, u64)`.
    Room,
    /// Sizes of the streams that it leads for accounts with storage limits: groups and bytes, `Vec<(u64, u64)>`.
    Sizes,
    /// Has it applied this entry of the list? A `bool`.
    Applied {
        /// The entry.
        index: u64,
    },
    /// Has it fetch an account that a client of the asking server has logged in to: `()`.
    Fetch {
        /// The account.
        account: String,
    },
    /// Which accounts with JetStream has it? `Vec<String>`.
    Accounts,
    /// Tells it that it was removed from the cluster: `()`.
    Removed,
    /// Tells it that its streams are being moved away: a `bool`, whether it knew.
    Evacuated,
    /// May streams with too few replicas get one there? A `bool`.
    TakesReplicas,
    /// Last sequence of a stream that it had before it joined, and has not brought yet: `Option<u64>`.
    OwnLastSeq {
        /// Its account.
        account: String,
        /// Its name.
        name: String,
    },
}

/// A request about a consumer that its stream's leader passes on.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ConsumerRequest {
    /// The group of the stream.
    pub(crate) group: u64,
    /// Its name.
    pub(crate) consumer: String,
    /// The request: its subject behind the prefix, and its body.
    pub(crate) request: (String, String),
    /// Last entry that the stream's leader has applied, which the answer has to include.
    #[serde(default)]
    pub(crate) applied: u64,
}

/// A request that a stream's leader answers with the stream's info.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Changed {
    /// The stream was created.
    Created,
    /// It exists without having been created by this request: the request was repeated, or restored it.
    Existing,
    /// It got another configuration or other servers.
    Updated,
    /// Its move was cancelled.
    Returned,
}

/// Usage of an account on one server.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Uses {
    /// Groups, their bytes and how many consumers they have.
    pub(crate) streams: Vec<(u64, u64, u64)>,
    /// Requests it answered, and of those how many it refused.
    pub(crate) api: (u64, u64),
}

/// Repeats a question, at short intervals first, until there is an answer or the time is over.
async fn until<T>(mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let since = Instant::now();
    while since.elapsed() < PATIENCE {
        if let Some(found) = look() {
            return Some(found);
        }
        let wait = LOOK.max(since.elapsed() / 8);
        clock::pause(wait).await;
    }
    None
}

/// Answers a client on the way that the stream's interest went, so that it may publish at once.
fn tell(jetstream: &JetStream, account: &str, reply: &str, answer: &str) {
    if let Some(account) = jetstream.account(account) {
        let mut wire = account.wire();
        wire.answer(reply.as_bytes(), answer.as_bytes());
        wire.lane.flush();
    }
}

impl MetaGroup {
    /// Asks a server, which may be this one. `None` when there is no answer. Gives up once the server counts as offline: one that
    /// is paused or cut off keeps its connections open, and must not hold up requests of clients.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, server: ServerId, question: &Question) -> Option<T> {
        let body = serde_json::to_vec(question).ok()?;
        let ask = Ask {
            topic: Topic::Meta,
            body: body.into(),
        };
        let is_offline = async {
            while self.peers.is_online(server) {
                clock::pause(STILL_THERE).await;
            }
        };
        let answer = tokio::select! {
            biased;
            () = is_offline => return None,
            answer = self.peers.ask(server, ask) => answer.ok()?,
        };
        serde_json::from_slice(&answer).ok()
    }

    /// Servers that may lead a stream: during a move, the previous ones too.
    pub(crate) fn servers_of(&self, assigned: &Assigned) -> BTreeSet<ServerId> {
        self.read(|registry| match registry.origin(assigned.group) {
            Some(origin) => &origin.members | &assigned.members,
            None => assigned.members.clone(),
        })
    }

    /// Asks all servers of a stream a question that only its leader answers, and gives the first answer.
    pub(crate) async fn ask_leader<T: DeserializeOwned>(
        &self,
        assigned: &Assigned,
        question: &Question,
    ) -> Option<T> {
        let servers = self.servers_of(assigned).into_iter();
        let mut answers: FuturesUnordered<_> =
            servers.map(|id| self.ask::<Option<T>>(id, question)).collect();
        while let Some(answer) = answers.next().await {
            if let Some(answer) = answer.flatten() {
                return Some(answer);
            }
        }
        None
    }

    /// The same, repeated for at most `limit`: an election may be under way, and a new server does not answer yet.
    pub(crate) async fn await_leader<T: DeserializeOwned>(
        &self,
        assigned: &Assigned,
        question: &Question,
        limit: Duration,
    ) -> Option<T> {
        let asking = async {
            loop {
                if let Some(answer) = self.ask_leader(assigned, question).await {
                    return answer;
                }
                clock::pause(AGAIN).await;
            }
        };
        // A new group syncs and exchanges messages about eight times before its leader serves.
        timeout(limit + self.member().answer_delay() * 4, asking)
            .await
            .ok()
    }

    /// Answers what other servers ask, for as long as JetStream runs.
    pub(super) fn listen(self: &Arc<Self>, jetstream: &Arc<JetStream>) {
        let (group, jetstream) = (Arc::downgrade(self), Arc::downgrade(jetstream));
        let handler =
            move |from, body: Bytes| -> futures_util::future::BoxFuture<'static, io::Result<Bytes>> {
                let (group, jetstream) = (Weak::clone(&group), Weak::clone(&jetstream));
                Box::pin(async move {
                    let question: Question = serde_json::from_slice(&body)?;
                    let stopped = || io::Error::other("JetStream is not running");
                    let group = group.upgrade().ok_or_else(stopped)?;
                    let jetstream = jetstream.upgrade().ok_or_else(stopped)?;
                    Ok(group.answer(&jetstream, from, question).await?.into())
                })
            };
        self.peers.answering(Topic::Meta, Box::new(handler));
    }

    async fn answer(
        &self,
        jetstream: &JetStream,
        from: ServerId,
        question: Question,
    ) -> serde_json::Result<Vec<u8>> {
        use serde_json::to_vec;
        match question {
            Question::Found { servers } => to_vec(&self.joins(from, &servers)),
            Question::Begin { servers } => to_vec(&self.begins_with(from, &servers)),
            Question::Members => to_vec(&self.status().members.all()),
            Question::Served {
                account,
                reply,
                group,
                index,
                change,
            } => {
                let out = self.served(group, index, change).await;
                to_vec(&out.inspect(|out| tell(jetstream, &account, &reply, out)))
            }
            Question::Gone { group, index } => to_vec(&self.has_removed(group, index).await),
            Question::Stores { group } => to_vec(&jetstream.stored_replicas().contains(&group)),
            Question::Current => to_vec(&self.leads().then(|| *self.changes().borrow())),
            Question::Listed {
                group,
                version,
                placed,
            } => to_vec(&self.lists(group, version, placed).await),
            Question::Left { group } => to_vec(&self.goes_on_without(group, from)),
            Question::Voters { group } => to_vec(&self.members_of(group)),
            Question::Bring {
                account,
                created,
                config,
            } => to_vec(&self.take_up(from, &account, created, &config).await),
            Question::Check { group, config } => to_vec(&self.check(group, &config).await),
            Question::Infos { groups } => to_vec(&self.infos(groups).await),
            Question::Uses { account } => {
                let uses = jetstream.account(&account).map(|account| self.uses(&account));
                to_vec(&uses.unwrap_or_default())
            }
            Question::Consumer(asked) => to_vec(&self.answer_on_consumer(asked).await),
            Question::Consumers {
                group,
                names,
                applied,
            } => to_vec(&self.consumers_here(group, names, applied).await),
            Question::Handover { group, request } => to_vec(&self.on_handover(from, group, request).await),
            Question::Yield { group, consumer, to } => to_vec(&self.yield_consumer(group, consumer, to)),
            Question::Doom { group, consumer } => {
                to_vec(&self.commit_doom(&Entry::Doom { group, consumer }).await)
            }
            Question::Doomed { group } => to_vec(&self.doomed(group)),
            Question::Bury { group, upto } => to_vec(&self.commit_doom(&Entry::Bury { group, upto }).await),
            Question::ConsumerNames { since } => to_vec(&self.news_of_consumers(since)),
            Question::Content { group } => to_vec(&self.content(group).await),
            Question::Room => to_vec(&(jetstream.store_max(), jetstream.memory_max())),
            Question::Sizes => to_vec(&self.sizes()),
            Question::Applied { index } => to_vec(&timeout(PATIENCE, self.has_applied(index)).await.is_ok()),
            Question::Fetch { account } => to_vec(&Arc::clone(&self.host).fetch_account(account).await),
            Question::Accounts => to_vec(&jetstream.enabled_accounts()),
            Question::Removed => to_vec(&self.note_removed()),
            Question::Evacuated => to_vec(&self.is_evacuated.swap(true, Ordering::Relaxed)),
            Question::OwnLastSeq { account, name } => to_vec(&jetstream.own_last_seq(&account, &name)),
            Question::TakesReplicas => to_vec(&self.takes_replicas()),
        }
    }

    /// Whether the list's leader has the stream as `assigned` says. This server's list may be old, above all after a restart:
    /// acting on it would undo later changes. Waits a moment for news before it says no.
    pub(super) async fn confirm(&self, assigned: &Assigned) -> bool {
        let mut changes = self.changes();
        let question = Question::Listed {
            group: assigned.group,
            version: assigned.version,
            placed: assigned.placed,
        };
        // A server that was removed from the cluster hears of no new leader.
        let mut servers: Vec<ServerId> = self.status().leader.into_iter().collect();
        servers.extend(self.peers.all().iter().map(|peer| peer.id));
        for server in servers {
            match self.ask::<Option<bool>>(server, &question).await.flatten() {
                Some(true) => return true,
                Some(false) => break,
                None => {}
            }
        }
        let _no_news = timeout(NEWS, changes.changed()).await;
        false
    }

    /// The leader's answer to [`Question::Listed`].
    async fn lists(&self, group: u64, version: u64, placed: u64) -> Option<bool> {
        if !self.leads() {
            return None;
        }
        // A follower may apply an entry before its leader does.
        timeout(NEWS, self.has_applied(version.max(placed))).await.ok()?;
        let is_same = |assigned: &Arc<Assigned>| (assigned.version, assigned.placed) == (version, placed);
        Some(self.read(|registry| registry.group(group).is_some_and(is_same)))
    }

    /// Whether this server belongs to a group of `servers` that is about to be made.
    fn joins(&self, from: ServerId, servers: &BTreeSet<ServerId>) -> bool {
        let is_new = self.status().members.voters.iter().all(BTreeSet::is_empty);
        is_new && self.memory.joins(from, servers, &seen(&self.peers.all()))
    }

    /// Joins the group once all of `servers` have agreed. Only then is an empty store known to be new: a server that has lost its
    /// disk agrees too, and may even be the one that asks.
    fn begins_with(&self, from: ServerId, servers: &BTreeSet<ServerId>) -> bool {
        let joins = self.joins(from, servers);
        if joins {
            self.begins();
        }
        joins
    }

    fn takes_replicas(&self) -> bool {
        !self.is_evacuated.load(Ordering::Relaxed) && !self.peers.cannot_write()
    }

    /// Whether this server leads a stream whose group does not have `server`.
    fn goes_on_without(&self, group: u64, server: ServerId) -> bool {
        let led = self.held.get(group).filter(Replica::leads);
        led.is_some_and(|replica| !replica.stream.replicas().members.all().contains(&server))
    }

    /// Waits until the replica of `group`, which entry `index` deleted, is gone.
    async fn has_removed(&self, group: u64, index: u64) -> bool {
        self.has_applied(index).await;
        let gone = until(|| self.held.get(group).is_none().then_some(())).await;
        gone.is_some()
    }

    async fn infos(&self, groups: Vec<u64>) -> Vec<(u64, String)> {
        let mut infos = Vec::new();
        for group in groups {
            let speaks = |replica: &Replica| replica.leads() || replica.speaks_without_quorum();
            if let Some(replica) = self.held.get(group).filter(speaks)
                && let Some(info) = infos::listed(self, group, &replica.stream).await
            {
                infos.push((group, String::from_utf8_lossy(&info).into_owned()));
            }
        }
        infos
    }

    async fn content(&self, group: u64) -> Option<Content> {
        self.held.get(group)?.content().await
    }

    /// The stream of `group` once this server leads it and has what entry `index` says.
    async fn served(&self, group: u64, index: u64, change: Changed) -> Option<String> {
        let look = || match self.held.get(group)? {
            replica if self.is_as_listed(group, &replica) => Some(Some(replica)),
            replica if replica.is_led_elsewhere(self.peers.me()) => Some(None),
            _ => None,
        };
        let ready = async {
            self.has_applied(index).await;
            until(look).await
        };
        let replica = timeout(PATIENCE, ready).await.ok()???;
        let out = infos::answer(self, group, &replica.stream, change).await?;
        String::from_utf8(out).ok()
    }

    async fn check(&self, group: u64, config: &str) -> Option<String> {
        let replica = self.held.get(group).filter(Replica::leads)?;
        let config: StreamConfig = json::from_slice(config.as_bytes()).ok()?;
        let checked = replica
            .stream
            .ask(move |task| task.group.check_consumers(&config))
            .await?;
        let told = |error: ApiError| {
            let mut out = Vec::new();
            error.encode(&mut out);
            String::from_utf8_lossy(&out).into_owned()
        };
        Some(checked.err().map_or_else(String::new, told))
    }
}
