//! Creates, updates, lists and deletes streams in clustered mode, on the meta leader. Waiting for the streams' servers
//! happens in spawned tasks, so that it does not delay the account's next request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use natterjack_cluster::assignment::{moves, placement, servers_of};
use natterjack_cluster::rpc::await_leader;
use natterjack_jetstream::meta::{Assigned, Entry};
use natterjack_jetstream::stream::{Create, check_create, check_update};
use natterjack_jsapi::request::StreamList;
use natterjack_jsapi::response::{self, Page};
use natterjack_jsapi::stream::{StreamConfig, StreamRequest};
use natterjack_jsapi::{ApiCall, ApiError, errors};
use natterjack_raft::member::ServerId;
use natterjack_subject::collides;
use tokio::time::timeout;

use super::list::{STREAMS_MAX, page};
use super::{ApiTask, Request, audit, consumer, encode_error};
use crate::clock;
use crate::jetstream::account::JsAccount;
use crate::jetstream::meta::{Changed, MetaGroup, requests};
use crate::jetstream::stream::Stream;
use crate::router::sub::Target;
use crate::spawn::aside;

/// Timeout for another server's stream infos.
const GATHER: Duration = Duration::from_secs(4);
/// Timeout for a created or updated stream to have a leader.
pub(super) const LEADER_MAX: Duration = Duration::from_secs(4);

/// An API request that is answered outside the API task, usually after waiting for other servers.
pub(super) struct Later {
    account: Arc<JsAccount>,
    group: Arc<MetaGroup>,
    request: Request,
    kind: &'static str,
}

impl Later {
    pub(super) fn new(
        account: &Arc<JsAccount>,
        group: &Arc<MetaGroup>,
        request: &Request,
        kind: &'static str,
    ) -> Self {
        Self {
            account: Arc::clone(account),
            group: Arc::clone(group),
            request: request.clone(),
            kind,
        }
    }

    pub(super) fn answer(&self, out: &[u8]) {
        let mut wire = self.account.wire();
        wire.answer(&self.request.reply, out);
        audit::answered(&mut wire, &self.account, &self.request, out);
        wire.lane.flush();
    }

    pub(super) fn refuse(&self, error: &ApiError) {
        audit::refused(&self.account);
        let mut out = Vec::new();
        encode_error(&mut out, self.kind, error);
        self.answer(&out);
    }

    /// The server of this cluster on which the requester subscribes to the response.
    fn requesters_server(&self) -> Option<ServerId> {
        if self.request.from.is_some() {
            return Some(self.group.peers.me());
        }
        let found = self.account.account.sublist.read().matches(&self.request.reply);
        found.plain.iter().find_map(|sub| match &sub.0.target {
            Target::Route(remote) => self.group.server(&remote.route.remote_name),
            _ => None,
        })
    }

    /// Responds with the consumers of the offline stream `group`, using the names that its leader last reported.
    pub(super) fn offline_consumers(&self, group: u64) {
        let mut all = self.group.consumer_names.of(group).ok_or(errors::STREAM_OFFLINE);
        if let Ok(all) = &mut all {
            all.retain(|name| !self.group.is_doomed(group, name));
        }
        let strict = self.account.strict();
        match all.and_then(|all| consumer::unserved(&self.request, self.kind, &all, strict)) {
            Ok(out) => self.answer(&out),
            Err(error) => self.refuse(&error),
        }
    }

    /// Deletes the consumer `name` of the leaderless stream `group` by adding a tombstone. Only a local `replica` can
    /// tell that the consumer does not exist: the cached names of an offline stream may be stale.
    pub(super) async fn doom(self, group: u64, name: String, replica: Option<Arc<Stream>>) {
        let (is_known, unknown) = match replica {
            Some(stream) => {
                let seen = stream.seen_consumers().await;
                (
                    seen.iter().any(|seen| seen.info.name == name),
                    errors::CONSUMER_NOT_FOUND,
                )
            }
            None => {
                let names = self.group.consumer_names.of(group);
                (
                    names.is_some_and(|names| names.contains(&name)),
                    errors::CONSUMER_OFFLINE,
                )
            }
        };
        let done = if !self.request.is_empty() {
            Err(errors::NOT_EMPTY_REQUEST)
        } else if is_known {
            self.group.doom(group, name).await
        } else {
            Err(unknown)
        };
        self.finish(done);
    }

    /// Responds with success or with the error.
    pub(super) fn finish(&self, done: Result<(), ApiError>) {
        match done {
            Ok(()) => self.succeed(),
            Err(error) => self.refuse(&error),
        }
    }

    fn succeed(&self) {
        let mut out = Vec::new();
        response::success(&mut out, self.kind);
        self.answer(&out);
    }

    /// Asks the stream's leader to send the response once it has applied meta log entry `index`. As in nats-server,
    /// there is no response without a leader.
    async fn served(self, assigned: Arc<Assigned>, index: u64, change: Changed) {
        let question = requests::SendInfo {
            account: self.account.account.name.to_string(),
            reply: String::from_utf8_lossy(&self.request.reply).into_owned(),
            group: assigned.group,
            index,
            change,
        };
        let told = await_leader(&*self.group, &assigned, &question, LEADER_MAX);
        let Some(text) = told.await else {
            let name = &assigned.config.name;
            return tracing::warn!("Stream {name:?} has no leader yet: the request gets no response");
        };
        let mut wire = self.account.wire();
        audit::answered(&mut wire, &self.account, &self.request, text.as_bytes());
        wire.lane.flush();
    }

    /// Cancels a move, which returns the stream to its previous servers.
    async fn cancel_move(self, name: &str) -> Result<(), ApiError> {
        let assigned = listed(&self.account, &self.group, name)?;
        let index = moves::cancel(&*self.group, &assigned).await?;
        let assigned = listed(&self.account, &self.group, name)?;
        tokio::spawn(self.served(assigned, index, Changed::Returned));
        Ok(())
    }

    /// Responds once all reachable servers have removed their replicas.
    async fn gone(self, assigned: Arc<Assigned>, index: u64) {
        let question = requests::AwaitDeleted {
            group: assigned.group,
            index,
        };
        let asked = assigned
            .members
            .iter()
            .map(|server| self.group.ask(*server, &question));
        let _gone = join_all(asked).await;
        self.succeed();
    }

    /// Responds with a page of stream infos, gathered from the streams' leaders.
    async fn list(self, at: Page, streams: Vec<Arc<Assigned>>) {
        let mut by_server: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for assigned in &streams {
            for server in servers_of(&*self.group, assigned) {
                by_server.entry(server).or_default().push(assigned.group);
            }
        }
        let group = &self.group;
        let asked = by_server.into_iter().map(|(server, groups)| async move {
            let question = requests::StreamInfos { groups };
            let infos = group.ask(server, &question);
            timeout(GATHER, infos).await.ok().flatten().unwrap_or_default()
        });
        let mut infos: BTreeMap<u64, String> = join_all(asked).await.into_iter().flatten().collect();
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for assigned in &streams {
            match infos.remove(&assigned.group) {
                Some(info) => found.push(info.into_bytes()),
                None => {
                    missing.push(assigned.config.name.clone());
                    found.extend(group.is_away(assigned).then(|| group.offline(assigned)));
                }
            }
        }
        let found: Vec<&[u8]> = found.iter().map(Vec::as_slice).collect();
        let mut out = Vec::new();
        response::gathered(&mut out, self.kind, &at, "streams", &found, &missing);
        self.answer(&out);
    }

    /// Responds with the account's usage, summed over all servers.
    async fn info(self) {
        let info = self.group.account_info(&self.account).await;
        let mut out = Vec::new();
        response::record(&mut out, self.kind, &info);
        self.answer(&out);
    }
}

/// Looks up the assignment of one of the account's streams.
pub(super) fn listed(account: &JsAccount, group: &MetaGroup, name: &str) -> Result<Arc<Assigned>, ApiError> {
    let found = group.read(|registry| registry.stream(&account.account.name, name).cloned());
    found.ok_or(errors::STREAM_NOT_FOUND)
}

impl ApiTask {
    /// Handles the calls that belong to the meta leader. Returns `false` for other calls.
    pub(super) async fn decide(
        &mut self,
        group: &Arc<MetaGroup>,
        request: &Request,
        call: &ApiCall<'_>,
    ) -> bool {
        let later = Later::new(&self.account, group, request, call.response());
        let done = match *call {
            ApiCall::Info => {
                tokio::spawn(later.info());
                Ok(())
            }
            ApiCall::StreamNames => return self.names(group, request, call.response()),
            ApiCall::StreamList => self.gather(later),
            ApiCall::StreamCreate { stream } => self.make(later, stream).await,
            ApiCall::StreamUpdate { stream } => self.change(later, stream).await,
            ApiCall::StreamDelete { stream } => self.remove(later, stream).await,
            ApiCall::StreamCancelMove { stream } => later.cancel_move(stream).await,
            _ => return false,
        };
        if let Err(error) = done {
            self.refuse(request, call.response(), &error);
        }
        true
    }

    pub(super) fn stream_of_list(&self, group: &MetaGroup, name: &str) -> Result<Arc<Assigned>, ApiError> {
        listed(&self.account, group, name)
    }

    async fn make(&mut self, later: Later, name: &str) -> Result<(), ApiError> {
        let request = &later.request;
        let checked = aside(request.is_long(), || {
            let wanted: StreamRequest = request.parse("StreamConfigRequest", self.account.strict())?;
            let configs = self.account.configs();
            let created = check_create(name, &wanted, &configs.context(wanted.pedantic))?;
            if let Create::New(config) = &created {
                configs
                    .environment
                    .allowances
                    .check_reserved(config, configs.streams())?;
            }
            Ok::<_, ApiError>(created)
        });
        let config = match checked? {
            Create::New(config) => config,
            Create::Existing => {
                let assigned = self.stream_of_list(&later.group, name)?;
                let version = assigned.version;
                tokio::spawn(later.served(assigned, version, Changed::Existing));
                return Ok(());
            }
        };
        let members = placement::choose_near(
            &*later.group,
            request.cluster.as_deref(),
            later.requesters_server(),
            &config,
        )
        .await?;
        let account = &self.account.account.name;
        let assigned = Assigned::new(account, clock::wall(), config, &members);
        let entry = Entry::Create(Box::new(assigned));
        let index = later.group.commit(&entry, errors::STREAM_NAME_EXIST).await?;
        let assigned = self.stream_of_list(&later.group, name)?;
        audit::stream_action(&mut self.wire, &self.account, name, "CREATED", "create");
        tokio::spawn(later.served(assigned, index, Changed::Created));
        Ok(())
    }

    async fn change(&mut self, later: Later, name: &str) -> Result<(), ApiError> {
        let request = &later.request;
        let config = aside(request.is_long(), || {
            let wanted: StreamRequest = request.parse("StreamConfigRequest", self.account.strict())?;
            let configs = self.account.configs();
            let context = configs.context(wanted.pedantic);
            let config = check_update(name, configs.get(name), &wanted, &context)?;
            configs
                .environment
                .allowances
                .check_reserved(&config, configs.streams())?;
            Ok::<_, ApiError>(config)
        })?;
        let assigned = self.stream_of_list(&later.group, name)?;
        // Validate first, since a rejected update must not move the stream.
        later.group.check_with_leader(&assigned, &config).await?;
        let index = moves::update(&*later.group, &assigned, config, request.cluster.as_deref()).await?;
        let assigned = self.stream_of_list(&later.group, name)?;
        audit::stream_action(&mut self.wire, &self.account, name, "UPDATED", "modify");
        tokio::spawn(later.served(assigned, index, Changed::Updated));
        Ok(())
    }

    async fn remove(&mut self, later: Later, name: &str) -> Result<(), ApiError> {
        if !later.request.is_empty() {
            return Err(errors::NOT_EMPTY_REQUEST);
        }
        let assigned = self.stream_of_list(&later.group, name)?;
        let entry = Entry::Delete {
            group: assigned.group,
        };
        let index = later.group.commit(&entry, errors::STREAM_NOT_FOUND).await?;
        audit::stream_action(&mut self.wire, &self.account, name, "DELETED", "delete");
        tokio::spawn(later.gone(assigned, index));
        Ok(())
    }

    fn matching_of_list(&self, group: &MetaGroup, wanted: &StreamList) -> Vec<Arc<Assigned>> {
        let subject = wanted.subject.as_bytes();
        let keeps = |config: &StreamConfig| {
            let mut own = config.subjects.iter();
            subject.is_empty() || own.any(|own| collides(own.as_bytes(), subject))
        };
        let account = &self.account.account.name;
        group.read(|registry| {
            let own = registry.of_account(account);
            own.filter(|assigned| keeps(&assigned.config)).cloned().collect()
        })
    }

    fn names(&mut self, group: &MetaGroup, request: &Request, kind: &str) -> bool {
        let Some(wanted) = self.read_list(request, kind) else {
            return true;
        };
        let all = self.matching_of_list(group, &wanted);
        let all: Vec<String> = all.iter().map(|a| a.config.name.clone()).collect();
        self.answer_names(request, kind, &all, wanted.offset);
        true
    }

    fn gather(&self, later: Later) -> Result<(), ApiError> {
        let wanted: StreamList = later
            .request
            .parse("JSApiStreamListRequest", self.account.strict())?;
        let all = self.matching_of_list(&later.group, &wanted);
        let (at, streams) = page(&all, wanted.offset, STREAMS_MAX);
        tokio::spawn(later.list(at, streams));
        Ok(())
    }
}
