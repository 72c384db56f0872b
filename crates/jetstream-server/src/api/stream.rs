//! Stream requests: create, update and delete on a standalone server, and info and purge in the stream's task.

mod fill;
pub(super) mod settings;
pub(super) mod tier;

use std::ops::ControlFlow;
use std::sync::Arc;

use natterjack_jetstream::limits::INFO_SUBJECTS_MAX;
use natterjack_jetstream::stream::config::check_create_with;
use natterjack_jetstream::stream::{Create, check_update};
use natterjack_jetstream::{Command, Outcome};
use natterjack_jsapi::cluster::{ClusterInfo, InGroup};
use natterjack_jsapi::request::{Purge, StreamInfoRequest};
use natterjack_jsapi::response::{self, Page};
use natterjack_jsapi::stream::{StreamConfig, StreamInfo, StreamRequest};
use natterjack_jsapi::{ApiError, errors};
use natterjack_net::spawn::run_blocking;
use natterjack_subject::Filter;

use super::pending::Action;
use super::{ApiTask, Request, StreamApiRequest, audit};
use crate::stream::requests::Query;
use crate::stream::task::{StreamContext, StreamTask};
use crate::tier::admission::check_bucket;
use crate::time;

/// Maximum size of the deleted sequences in a response. nats-server has no limit, but a much larger response would close
/// the route that it crosses.
const DELETED_BYTES_MAX: usize = 32 << 20;

/// Parses a STREAM.PURGE request, and runs the checks that need no stream.
pub(super) fn parse_purge(request: &Request, strict: bool) -> Result<Purge, ApiError> {
    let params: Purge = request.parse("JSApiStreamPurgeRequest", strict)?;
    if params.seq > 0 && params.keep > 0 {
        return Err(errors::BAD_REQUEST);
    }
    Ok(params)
}

/// Whether the request sets `storage` explicitly. nats-server checks for resources before it applies that field's
/// default.
fn has_storage_field(request: &Request) -> bool {
    let body = serde_json::from_slice::<serde_json::Value>(&request.body);
    body.is_ok_and(|body| body.get("storage").is_some())
}

fn created_response(info: Option<StreamInfo>) -> Result<Vec<u8>, ApiError> {
    let mut info = info.ok_or(errors::STREAM_NOT_FOUND)?;
    // nats-server omits the domain here.
    info.domain.clear();
    let mut out = Vec::new();
    response::created(&mut out, &info);
    Ok(out)
}

impl ApiTask {
    fn parse_stream_config(&self, request: &Request) -> Result<StreamRequest, ApiError> {
        request.parse("StreamConfigRequest", self.account.is_strict())
    }

    pub(super) async fn create(&mut self, request: &Request, name: &str) {
        let result = match self.validate_create(request, name).await {
            Ok(Create::New(config)) => match check_bucket(&self.account, None, &config).await {
                Ok(()) => return self.start_creation(request, config),
                Err(error) => Err(error),
            },
            Ok(Create::Existing) => match self.account.stream(name) {
                Some(stream) => created_response(stream.ask(Query::Info).await),
                None => Err(errors::STREAM_NOT_FOUND),
            },
            Err(error) => Err(error),
        };
        match result {
            Ok(out) => self.respond(request, &out),
            Err(error) => self.respond_error(request, "stream_create_response", &error),
        }
    }

    /// Validates a create request as if all earlier requests had ended.
    async fn validate_create(&mut self, request: &Request, name: &str) -> Result<Create, ApiError> {
        let params = run_blocking(request.is_large(), || self.parse_stream_config(request))?;
        let has_origins = params.config.mirror.is_some() || !params.config.sources.is_empty();
        if !has_origins {
            let checked = self.check_create(request, name, &params);
            // A pending deletion may free the subjects or the storage that are missing.
            if checked.is_ok() || self.pending.is_empty() {
                return checked;
            }
        }
        self.finish_pending().await;
        self.check_create(request, name, &params)
    }

    fn check_create(
        &self,
        request: &Request,
        name: &str,
        params: &StreamRequest,
    ) -> Result<Create, ApiError> {
        let checked = run_blocking(request.is_large(), || {
            let configs = self.account.configs();
            let has_room = |config: &_| match self.account.check_resources(config) {
                Err(error) if has_storage_field(request) => Err(error),
                _ => Ok(()),
            };
            check_create_with(name, params, &configs.context(params.pedantic), has_room)
                .inspect(|_| settings::log_omitted(&self.account, configs.get(name), &params.config))
        })?;
        if let Create::New(config) = &checked {
            self.account.check_resources(config)?;
        }
        Ok(checked)
    }

    fn start_creation(&mut self, request: &Request, config: StreamConfig) {
        let (account, name) = (Arc::clone(&self.account), config.name.clone());
        let assignment = account.reserve_stream(config, "");
        self.pending.push(request, &name, Action::Create, async move {
            let created = account.create_reserved(assignment).await;
            created_response(created.map_err(errors::stream_create)?)
        });
    }

    pub(super) async fn update(&mut self, request: &Request, name: &str) {
        match self.try_update(request, name).await {
            Ok(out) => self.respond(request, &out),
            Err(error) => self.respond_error(request, "stream_update_response", &error),
        }
    }

    async fn try_update(&mut self, request: &Request, name: &str) -> Result<Vec<u8>, ApiError> {
        let checked = run_blocking(request.is_large(), || {
            let params = self.parse_stream_config(request)?;
            let configs = self.account.configs();
            let context = configs.context(params.pedantic);
            check_update(name, configs.get(name), &params, &context)
                .inspect(|_| settings::log_omitted(&self.account, configs.get(name), &params.config))
        });
        let config = checked?;
        let is_slow = request.is_large();
        self.account.check_resources(&config)?;
        let stream = self.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
        check_bucket(&self.account, Some(&stream.config()), &config).await?;
        if stream.is_tiered() {
            let config = Box::new(config.clone());
            let checked = stream.ask(|reply| Query::CheckConfig { config, reply });
            checked.await.unwrap_or(Ok(()))?;
        }
        let info = self.account.update_stream(&stream, config, is_slow).await?;
        audit::stream_action(&mut self.outbox, &self.account, name, "UPDATED", "modify");
        let mut out = Vec::new();
        response::record(&mut out, "stream_update_response", &info);
        Ok(out)
    }

    pub(super) fn delete(&mut self, request: &Request, name: &str) {
        let kind = "stream_delete_response";
        let Some(stream) = self.stream(name) else {
            self.respond_error(request, kind, &errors::STREAM_NOT_FOUND);
            return;
        };
        let account = Arc::clone(&self.account);
        self.pending.push(request, name, Action::Delete, async move {
            account
                .delete_stream(&stream)
                .await
                .map_err(errors::stream_delete)?;
            let mut out = Vec::new();
            response::success(&mut out, kind);
            Ok(out)
        });
    }
}

impl StreamApiRequest {
    pub(super) fn explain_stream(&self, cx: &mut StreamContext) -> Result<Vec<u8>, ApiError> {
        let mut json = self.stream_info(cx)?;
        if let Some(refusals) = cx.stream.activity.refusals() {
            // Replaces the info's closing brace.
            json.pop();
            json.extend_from_slice(format!(",\"refused\":{}}}", serde_json::json!(refusals)).as_bytes());
        }
        Ok(json)
    }

    pub(super) fn stream_info(&self, cx: &mut StreamContext) -> Result<Vec<u8>, ApiError> {
        let params: StreamInfoRequest = self.parse("JSApiStreamInfoRequest")?;
        self.request
            .rights
            .check(|caller| caller.check_info(&cx.stream.name, &params))?;
        let mut info = cx.group.info(time::now());
        if params.deleted_details {
            let bytes_each = info.state.last_seq.to_string().len() + 1;
            let runs = cx.group.store().deleted(DELETED_BYTES_MAX / bytes_each);
            info.state.deleted = runs
                .iter()
                .flat_map(|(first, count)| first.0..first.0 + count)
                .collect();
        }
        let mut paging = Page::default();
        if !params.subjects_filter.is_empty() {
            let skip = u64::try_from(params.offset).unwrap_or(0);
            let subjects = &mut info.state.subjects;
            let mut total = 0;
            if let Ok(filter) = Filter::parse(params.subjects_filter.as_bytes()) {
                let page = skip..skip.saturating_add(INFO_SUBJECTS_MAX);
                let mut visit = |subject: &[u8], count| {
                    let is_in_page = page.contains(&total);
                    is_in_page.then(|| subjects.insert(String::from_utf8_lossy(subject).into_owned(), count));
                    total += 1;
                    ControlFlow::Continue(())
                };
                cx.group.store().subjects(&filter, &mut visit);
            }
            if total > 0 {
                paging = Page {
                    total,
                    offset: skip,
                    limit: INFO_SUBJECTS_MAX,
                };
            }
        }
        let mut out = Vec::new();
        let jetstream = &self.account.jetstream;
        if let Some(node) = jetstream.cluster_node() {
            let group_info = node
                .view()
                .stream_group_info(node.local_replicas.group_of(&cx.stream).unwrap_or_default());
            let client_cluster = self.request.origin_cluster.as_deref();
            info.alternates =
                node.view()
                    .alternates(&self.account.account.name, &cx.stream.name, client_cluster);
            for alternate in &mut info.alternates {
                alternate.domain.clone_from(&info.domain);
            }
            response::stream_info(&mut out, &paging, &InGroup::new(info, &group_info));
        } else {
            info.cluster = Some(ClusterInfo {
                leader: jetstream.host.name().to_owned(),
                ..ClusterInfo::default()
            });
            response::stream_info(&mut out, &paging, &info);
        }
        Ok(out)
    }

    pub(super) fn purge(self, task: &mut StreamTask) {
        let command = parse_purge(&self.request, self.account.is_strict()).and_then(|params| {
            task.cx.group.check_purge()?;
            // A purge with filter `>` counts as unfiltered, and so may advance the stream's last sequence.
            let filter = if params.filter == ">" {
                String::new()
            } else {
                params.filter
            };
            Ok(Command::Purge {
                filter,
                up_to: params.seq,
                keep: params.keep,
            })
        });
        let command = match command {
            Ok(command) => command,
            Err(error) => return self.finish(&mut task.cx, Err(error)),
        };
        task.proposals
            .propose(&mut task.cx, command, move |task, outcome| {
                let result = match outcome {
                    Outcome::Purged(count) => {
                        let mut out = Vec::new();
                        response::purged(&mut out, count);
                        Ok(out)
                    }
                    Outcome::Failed(why) => Err(errors::stream_purge_failed(why)),
                    _ => Err(errors::STREAM_NOT_FOUND),
                };
                self.finish(&mut task.cx, result);
            });
    }
}
