//! Creates, updates, lists and deletes streams in clustered mode, on the meta leader. Waiting for the streams' servers
//! happens in spawned tasks, so that it does not delay the account's next request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use natterjack_broker::preempt::watched_task;
use natterjack_broker::router::sub::Target;
use natterjack_cluster::LEVEL_INCOMING;
use natterjack_cluster::assignment::{moves, placement, servers_of};
use natterjack_cluster::rpc::await_leader;
use natterjack_jetstream::meta::{Assigned, Entry};
use natterjack_jetstream::stream::{Create, check_create, check_update};
use natterjack_jsapi::extensions::incoming;
use natterjack_jsapi::request::StreamList;
use natterjack_jsapi::response;
use natterjack_jsapi::stream::{StreamConfig, StreamRequest};
use natterjack_jsapi::{ApiCall, ApiError, errors};
use natterjack_net::clock;
use natterjack_net::spawn::run_blocking;
use natterjack_raft::member::ServerId;
use natterjack_subject::collides;
use tokio::time::timeout;

use crate::account::JsAccount;
use crate::api::list::{STREAMS_MAX, page};
use crate::api::stream::settings;
use crate::api::{ApiTask, Request, audit, consumer, encode_error};
use crate::consumer_settings::check_notation;
use crate::meta::{StreamChange, requests};
use crate::reconcile::node::ClusterNode;
use crate::stream::Stream;
use crate::tier::admission::check_bucket;

/// Timeout for another server's stream infos.
const GATHER_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a leaf node's list of accounts. The account's next request waits for it.
const ACCOUNTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a created or updated stream to have a leader.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

/// An API request that is answered outside the API task, usually after waiting for other servers.
pub(crate) struct PendingResponse {
    account: Arc<JsAccount>,
    node: Arc<ClusterNode>,
    request: Request,
    kind: &'static str,
}

impl PendingResponse {
    pub(super) fn new(
        account: &Arc<JsAccount>,
        node: &Arc<ClusterNode>,
        request: &Request,
        kind: &'static str,
    ) -> Self {
        Self {
            account: Arc::clone(account),
            node: Arc::clone(node),
            request: request.clone(),
            kind,
        }
    }

    pub(super) fn respond(&self, out: &[u8]) {
        let mut outbox = self.account.outbox();
        outbox.send_response(&self.request.reply, out);
        audit::record_response(&mut outbox, &self.account, &self.request, out);
        outbox.dispatcher.flush();
    }

    pub(super) fn respond_error(&self, error: &ApiError) {
        audit::count_error(&self.account);
        let mut out = Vec::new();
        encode_error(&mut out, self.kind, error);
        self.respond(&out);
    }

    /// The server of this cluster on which the requester subscribes to the response.
    fn requester_server(&self) -> Option<ServerId> {
        if self.request.conn().is_some() {
            return Some(self.node.peers.me());
        }
        let found = self.account.account.sublist.read().matches(&self.request.reply);
        found.plain.iter().find_map(|sub| match &sub.0.target {
            Target::Route(remote) => self.node.meta.find_server(&remote.route.remote_name),
            _ => None,
        })
    }

    /// The requester's cluster, unless that is a leaf node which lacks the account, since it knows it by another name.
    async fn requester_cluster(&self) -> Option<&str> {
        let cluster = self.request.origin_cluster.as_deref()?;
        let mut peers = self.node.peers.all().into_iter();
        let Some(leaf) = peers.find(|peer| peer.is_observer && peer.is_online && peer.cluster == cluster)
        else {
            return Some(cluster);
        };
        let accounts = timeout(
            ACCOUNTS_TIMEOUT,
            self.node.send_request(leaf.id, &requests::Accounts),
        )
        .await;
        let has_account =
            |accounts: Vec<String>| accounts.iter().any(|name| **name == *self.account.account.name);
        accounts.ok().flatten().is_none_or(has_account).then_some(cluster)
    }

    /// Responds with the consumers of the offline stream `group`, using the names that its leader last reported.
    pub(super) fn list_offline_consumers(&self, group: u64) {
        let mut all = self.node.consumer_names.get(group).ok_or(errors::STREAM_OFFLINE);
        if let Ok(all) = &mut all {
            all.retain(|name| !self.node.meta.has_tombstone(group, name));
        }
        let strict = self.account.is_strict();
        match all.and_then(|all| consumer::list_without_leader(&self.request, self.kind, &all, strict)) {
            Ok(out) => self.respond(&out),
            Err(error) => self.respond_error(&error),
        }
    }

    /// Deletes the consumer `name` of the leaderless stream `group` by adding a tombstone. Only a local `replica` can
    /// tell that the consumer does not exist: the cached names of an offline stream may be stale.
    pub(super) async fn tombstone_consumer(self, group: u64, name: String, replica: Option<Arc<Stream>>) {
        let (is_known, not_found_error) = match replica {
            Some(stream) => {
                let known = stream.known_consumers().await;
                (
                    known.iter().any(|known| known.info.name == name),
                    errors::CONSUMER_NOT_FOUND,
                )
            }
            None => {
                let names = self.node.consumer_names.get(group);
                (
                    names.is_some_and(|names| names.contains(&name)),
                    errors::CONSUMER_OFFLINE,
                )
            }
        };
        let result = if !self.request.is_empty() {
            Err(errors::NOT_EMPTY_REQUEST)
        } else if is_known {
            self.node.tombstones().add(group, name).await
        } else {
            Err(not_found_error)
        };
        self.finish(result);
    }

    /// Responds with success or with the error.
    pub(super) fn finish(&self, result: Result<(), ApiError>) {
        match result {
            Ok(()) => self.respond_success(),
            Err(error) => self.respond_error(&error),
        }
    }

    fn respond_success(&self) {
        let mut out = Vec::new();
        response::success(&mut out, self.kind);
        self.respond(&out);
    }

    /// Asks the stream's leader to send the response once it has applied meta log entry `index`. As in nats-server,
    /// there is no response without a leader.
    async fn respond_from_leader(self, assigned: Arc<Assigned>, index: u64, change: StreamChange) {
        let request = requests::SendInfo {
            account: self.account.account.name.to_string(),
            reply: String::from_utf8_lossy(&self.request.reply).into_owned(),
            group: assigned.group,
            index,
            change,
        };
        let reply = await_leader(&*self.node, &assigned, &request, LEADER_TIMEOUT);
        let Some(text) = reply.await else {
            if matches!(change, StreamChange::MoveCancelled) {
                return self.respond(self.node.view().offline_cancellation(&assigned).as_bytes());
            }
            let (account, name) = (&assigned.account, &assigned.config.name);
            return tracing::warn!(
                "Stream '{account} > {name}' has no leader yet: the request gets no response"
            );
        };
        let mut outbox = self.account.outbox();
        audit::record_response(&mut outbox, &self.account, &self.request, text.as_bytes());
        outbox.dispatcher.flush();
    }

    /// Cancels a move, which returns the stream to its previous servers.
    async fn cancel_move(self, name: &str) -> Result<(), ApiError> {
        let assigned = find_assignment(&self.account, &self.node, name)?;
        let index = moves::cancel(&*self.node, &assigned).await?;
        let assigned = find_assignment(&self.account, &self.node, name)?;
        tokio::spawn(self.respond_from_leader(assigned, index, StreamChange::MoveCancelled));
        Ok(())
    }

    /// Responds once all reachable servers have removed their replicas.
    async fn respond_when_deleted(self, assigned: Arc<Assigned>, index: u64) {
        let request = requests::AwaitDeleted {
            group: assigned.group,
            index,
        };
        let calls = assigned
            .members
            .iter()
            .map(|server| self.node.send_request(*server, &request));
        let _replies = join_all(calls).await;
        self.respond_success();
    }

    /// Responds with a page of stream infos, gathered from the streams' leaders.
    async fn respond_with_list(self, params: StreamList) {
        let _permit = match self.request.wait_to_gather(&self.account).await {
            Ok(permit) => permit,
            Err(error) => return self.respond_error(&error),
        };
        let (paging, streams) = page(
            &matching_assignments(&self.account, &self.node, &self.request, &params),
            params.offset,
            STREAMS_MAX,
        );
        let mut by_server: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for assigned in &streams {
            for server in servers_of(&*self.node, assigned) {
                by_server.entry(server).or_default().push(assigned.group);
            }
        }
        let node = &self.node;
        let calls = by_server.into_iter().map(|(server, groups)| async move {
            let request = requests::StreamInfos { groups };
            let infos = node.send_request(server, &request);
            timeout(GATHER_TIMEOUT, infos)
                .await
                .ok()
                .flatten()
                .unwrap_or_default()
        });
        let mut infos: BTreeMap<u64, String> = join_all(calls).await.into_iter().flatten().collect();
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for assigned in &streams {
            match infos.remove(&assigned.group) {
                Some(info) => found.push(info.into_bytes()),
                None => {
                    missing.push(assigned.config.name.clone());
                    found.extend(
                        node.is_offline(assigned)
                            .then(|| node.view().offline_stream_info(assigned)),
                    );
                }
            }
        }
        let found: Vec<&[u8]> = found.iter().map(Vec::as_slice).collect();
        let mut out = Vec::new();
        response::gathered(&mut out, self.kind, &paging, "streams", &found, &missing);
        self.respond(&out);
    }

    /// Responds with the account's usage, summed over all servers.
    async fn respond_with_account_info(self) {
        let _permit = match self.request.wait_to_gather(&self.account).await {
            Ok(permit) => permit,
            Err(error) => return self.respond_error(&error),
        };
        let info = self.node.usage().account_info(&self.account).await;
        let mut out = Vec::new();
        response::record(&mut out, self.kind, &info);
        self.respond(&out);
    }
}

/// Looks up the assignment of one of the account's streams.
pub(super) fn find_assignment(
    account: &JsAccount,
    node: &ClusterNode,
    name: &str,
) -> Result<Arc<Assigned>, ApiError> {
    let found = node
        .meta
        .read(|registry| registry.stream(&account.account.name, name).cloned());
    found.ok_or(errors::STREAM_NOT_FOUND)
}

fn matching_assignments(
    account: &JsAccount,
    node: &ClusterNode,
    request: &Request,
    params: &StreamList,
) -> Vec<Arc<Assigned>> {
    let subject = params.subject.as_bytes();
    let is_match = |config: &StreamConfig| {
        let mut candidates = config.subjects.iter();
        subject.is_empty() || candidates.any(|candidates| collides(candidates.as_bytes(), subject))
    };
    let account = &account.account.name;
    // The subjects are searched outside the meta state's lock, which all accounts share.
    let mut streams: Vec<_> = node
        .meta
        .read(|registry| registry.of_account(account).cloned().collect());
    streams
        .retain(|assigned| request.rights.sees_stream(&assigned.config.name) && is_match(&assigned.config));
    streams
}

impl ApiTask {
    /// Handles the calls that belong to the meta leader. Returns `false` for other calls.
    pub(crate) async fn handle_as_meta_leader(
        &mut self,
        node: &Arc<ClusterNode>,
        request: &Request,
        call: &ApiCall<'_>,
    ) -> bool {
        let pending = PendingResponse::new(&self.account, node, request, call.response());
        let result = match *call {
            ApiCall::Info => {
                tokio::spawn(pending.respond_with_account_info());
                Ok(())
            }
            ApiCall::StreamNames => return self.names_clustered(node, request, call.response()),
            ApiCall::StreamList => self.list_clustered(pending),
            ApiCall::StreamCreate { stream } => self.create_clustered(pending, stream).await,
            ApiCall::StreamUpdate { stream } => self.update_clustered(pending, stream).await,
            ApiCall::StreamDelete { stream } => self.delete_clustered(pending, stream).await,
            ApiCall::StreamCancelMove { stream } => pending.cancel_move(stream).await,
            _ => return false,
        };
        if let Err(error) = result {
            self.respond_error(request, call.response(), &error);
        }
        true
    }

    pub(super) fn assignment(&self, node: &ClusterNode, name: &str) -> Result<Arc<Assigned>, ApiError> {
        find_assignment(&self.account, node, name)
    }

    async fn create_clustered(&mut self, pending: PendingResponse, name: &str) -> Result<(), ApiError> {
        let request = &pending.request;
        let checked = run_blocking(request.is_large(), || {
            let params: StreamRequest = request.parse("StreamConfigRequest", self.account.is_strict())?;
            let configs = self.account.configs();
            let created = check_create(name, &params, &configs.context(params.pedantic))?;
            settings::log_omitted(&self.account, configs.get(name), &params.config);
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
                let assigned = self.assignment(&pending.node, name)?;
                let version = assigned.version;
                tokio::spawn(pending.respond_from_leader(assigned, version, StreamChange::Existing));
                return Ok(());
            }
        };
        if incoming::is_incoming(&config) {
            self.account.jetstream.host.require_level(LEVEL_INCOMING)?;
        }
        check_notation(&self.account.jetstream.host, None, &config.metadata)
            .map_err(errors::stream_invalid_config)?;
        check_bucket(&self.account, None, &config).await?;
        let members = placement::choose_near(
            &*pending.node,
            pending.requester_cluster().await,
            pending.requester_server(),
            &placement::reserving(&*pending.node, &self.account.account.name, &config),
        )
        .await?;
        let account = &self.account.account.name;
        let created = incoming::created(&config).unwrap_or_else(clock::wall);
        let assigned = Assigned::new(account, created, config, &members);
        let entry = Entry::Create(Box::new(assigned));
        let index = pending
            .node
            .meta
            .commit(&entry, errors::STREAM_NAME_EXIST)
            .await?;
        let assigned = self.assignment(&pending.node, name)?;
        audit::stream_action(&mut self.outbox, &self.account, name, "CREATED", "create");
        tokio::spawn(pending.respond_from_leader(assigned, index, StreamChange::Created));
        Ok(())
    }

    async fn update_clustered(&mut self, pending: PendingResponse, name: &str) -> Result<(), ApiError> {
        let request = &pending.request;
        let config = run_blocking(request.is_large(), || {
            let params: StreamRequest = request.parse("StreamConfigRequest", self.account.is_strict())?;
            let configs = self.account.configs();
            let context = configs.context(params.pedantic);
            let config = check_update(name, configs.get(name), &params, &context)?;
            settings::log_omitted(&self.account, configs.get(name), &params.config);
            configs
                .environment
                .allowances
                .check_reserved(&config, configs.streams())?;
            Ok::<_, ApiError>(config)
        })?;
        let assigned = self.assignment(&pending.node, name)?;
        check_notation(
            &self.account.jetstream.host,
            Some(&assigned.config.metadata),
            &config.metadata,
        )
        .map_err(errors::stream_invalid_config)?;
        check_bucket(&self.account, Some(&assigned.config), &config).await?;
        // Validate first, since a rejected update must not move the stream.
        pending
            .node
            .assignments()
            .validate_with_leader(&assigned, &config)
            .await?;
        let index = moves::update(
            &*pending.node,
            &assigned,
            config,
            pending.requester_cluster().await,
        )
        .await?;
        let assigned = self.assignment(&pending.node, name)?;
        audit::stream_action(&mut self.outbox, &self.account, name, "UPDATED", "modify");
        tokio::spawn(pending.respond_from_leader(assigned, index, StreamChange::Updated));
        Ok(())
    }

    async fn delete_clustered(&mut self, pending: PendingResponse, name: &str) -> Result<(), ApiError> {
        let assigned = self.assignment(&pending.node, name)?;
        let entry = Entry::Delete {
            group: assigned.group,
        };
        let index = pending.node.meta.commit(&entry, errors::STREAM_NOT_FOUND).await?;
        audit::stream_action(&mut self.outbox, &self.account, name, "DELETED", "delete");
        tokio::spawn(pending.respond_when_deleted(assigned, index));
        Ok(())
    }

    fn names_clustered(&mut self, node: &ClusterNode, request: &Request, kind: &str) -> bool {
        let Some(params) = self.parse_list(request, kind) else {
            return true;
        };
        let all = matching_assignments(&self.account, node, request, &params);
        let all: Vec<String> = all.iter().map(|a| a.config.name.clone()).collect();
        self.respond_names(request, kind, &all, params.offset);
        true
    }

    fn list_clustered(&self, pending: PendingResponse) -> Result<(), ApiError> {
        let params: StreamList = pending
            .request
            .parse("JSApiStreamListRequest", self.account.is_strict())?;
        tokio::spawn(watched_task(pending.respond_with_list(params)));
        Ok(())
    }
}
