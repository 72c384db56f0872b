//! Stream requests: create, update and delete on a standalone server, and info and purge in the stream's task.

use std::ops::ControlFlow;

use natterjack_jetstream::limits::INFO_SUBJECTS_MAX;
use natterjack_jetstream::stream::config::check_create_with;
use natterjack_jetstream::stream::{Create, check_update};
use natterjack_jetstream::{Command, Outcome};
use natterjack_jsapi::cluster::{ClusterInfo, InGroup};
use natterjack_jsapi::request::{Purge, StreamInfoRequest};
use natterjack_jsapi::response::{self, Page};
use natterjack_jsapi::stream::StreamRequest;
use natterjack_jsapi::{ApiError, errors};
use natterjack_subject::Filter;

use super::{ApiTask, Asked, Request, audit};
use crate::clock;
use crate::jetstream::stream_task::StreamTask;
use crate::spawn::aside;

/// Maximum number of deleted sequences in a response. nats-server has no limit; this many fit in the largest message.
const DELETED_MAX: usize = 4_000_000;

/// Parses a STREAM.PURGE request, and runs the checks that need no stream.
pub(super) fn wanted_purge(request: &Request, strict: bool) -> Result<Purge, ApiError> {
    let wanted: Purge = request.parse("JSApiStreamPurgeRequest", strict)?;
    if wanted.seq > 0 && wanted.keep > 0 {
        return Err(errors::BAD_REQUEST);
    }
    Ok(wanted)
}

/// Whether the request sets `storage` explicitly. nats-server checks for resources before it applies that field's
/// default.
fn names_storage(request: &Request) -> bool {
    let body = serde_json::from_slice::<serde_json::Value>(&request.body);
    body.is_ok_and(|body| body.get("storage").is_some())
}

impl ApiTask {
    fn stream_request(&self, request: &Request) -> Result<StreamRequest, ApiError> {
        request.parse("StreamConfigRequest", self.account.strict())
    }

    pub(super) async fn create(&mut self, request: &Request, name: &str) {
        let kind = "stream_create_response";
        match self.try_create(request, name).await {
            Ok(out) => self.answer(request, &out),
            Err(error) => self.refuse(request, kind, &error),
        }
    }

    async fn try_create(&mut self, request: &Request, name: &str) -> Result<Vec<u8>, ApiError> {
        let checked = aside(request.is_long(), || {
            let wanted = self.stream_request(request)?;
            let configs = self.account.configs();
            let has_room = |config: &_| match self.account.check_room(config) {
                Err(error) if names_storage(request) => Err(error),
                _ => Ok(()),
            };
            check_create_with(name, &wanted, &configs.context(wanted.pedantic), has_room)
        });
        match checked? {
            Create::Existing => {}
            Create::New(config) => {
                self.account.check_room(&config)?;
                self.account
                    .create(config, "")
                    .await
                    .map_err(errors::stream_create)?;
                audit::stream_action(&mut self.wire, &self.account, name, "CREATED", "create");
            }
        }
        let stream = self.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
        let mut info = stream
            .ask(|task| task.group.info(clock::now()))
            .await
            .ok_or(errors::STREAM_NOT_FOUND)?;
        // nats-server omits the domain here.
        info.domain.clear();
        let mut out = Vec::new();
        response::created(&mut out, &info);
        Ok(out)
    }

    pub(super) async fn update(&mut self, request: &Request, name: &str) {
        match self.try_update(request, name).await {
            Ok(out) => self.answer(request, &out),
            Err(error) => self.refuse(request, "stream_update_response", &error),
        }
    }

    async fn try_update(&mut self, request: &Request, name: &str) -> Result<Vec<u8>, ApiError> {
        let checked = aside(request.is_long(), || {
            let wanted = self.stream_request(request)?;
            let configs = self.account.configs();
            let context = configs.context(wanted.pedantic);
            check_update(name, configs.get(name), &wanted, &context)
        });
        let config = checked?;
        let is_long = request.is_long();
        self.account.check_room(&config)?;
        let stream = self.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
        let info = self.account.configure(&stream, config, is_long).await?;
        audit::stream_action(&mut self.wire, &self.account, name, "UPDATED", "modify");
        let mut out = Vec::new();
        response::record(&mut out, "stream_update_response", &info);
        Ok(out)
    }

    pub(super) async fn delete(&mut self, request: &Request, name: &str) {
        let kind = "stream_delete_response";
        if !request.is_empty() {
            self.refuse(request, kind, &errors::NOT_EMPTY_REQUEST);
            return;
        }
        let Some(stream) = self.stream(name) else {
            self.refuse(request, kind, &errors::STREAM_NOT_FOUND);
            return;
        };
        match self.account.delete(&stream).await {
            Ok(()) => {
                audit::stream_action(&mut self.wire, &self.account, name, "DELETED", "delete");
                let mut out = Vec::new();
                response::success(&mut out, kind);
                self.answer(request, &out);
            }
            Err(why) => self.refuse(request, kind, &errors::stream_delete(why)),
        }
    }
}

impl Asked {
    pub(super) fn stream_info(&self, task: &mut StreamTask) -> Result<Vec<u8>, ApiError> {
        let wanted: StreamInfoRequest = self.parse("JSApiStreamInfoRequest")?;
        let mut info = task.group.info(clock::now());
        if wanted.deleted_details {
            let runs = task.group.store().deleted(DELETED_MAX);
            info.state.deleted = runs
                .iter()
                .flat_map(|(first, count)| first.0..first.0 + count)
                .collect();
        }
        let mut at = Page::default();
        if !wanted.subjects_filter.is_empty() {
            let skip = u64::try_from(wanted.offset).unwrap_or(0);
            let subjects = &mut info.state.subjects;
            let mut seen = 0;
            if let Ok(filter) = Filter::parse(wanted.subjects_filter.as_bytes()) {
                let page = skip..skip.saturating_add(INFO_SUBJECTS_MAX);
                let mut visit = |subject: &[u8], count| {
                    let shown = page.contains(&seen);
                    shown.then(|| subjects.insert(String::from_utf8_lossy(subject).into_owned(), count));
                    seen += 1;
                    ControlFlow::Continue(())
                };
                task.group.store().subjects(&filter, &mut visit);
            }
            if seen > 0 {
                at = Page {
                    total: seen,
                    offset: skip,
                    limit: INFO_SUBJECTS_MAX,
                };
            }
        }
        let mut out = Vec::new();
        let jetstream = &self.account.jetstream;
        if let Some(group) = jetstream.group() {
            let of = group.of_stream(group.held.group_of(&task.stream).unwrap_or_default());
            let near = self.request.cluster.as_deref();
            info.alternates = group.alternates(&self.account.account.name, &task.stream.name, near);
            for alternate in &mut info.alternates {
                alternate.domain.clone_from(&info.domain);
            }
            response::stream_info(&mut out, &at, &InGroup::new(info, &of));
        } else {
            info.cluster = Some(ClusterInfo {
                leader: jetstream.host.name().to_owned(),
                ..ClusterInfo::default()
            });
            response::stream_info(&mut out, &at, &info);
        }
        Ok(out)
    }

    pub(super) fn purge(self, task: &mut StreamTask) {
        let command = wanted_purge(&self.request, self.account.strict()).and_then(|wanted| {
            task.group.check_purge()?;
            // A purge with filter `>` counts as unfiltered, and so may advance the stream's last sequence.
            let filter = if wanted.filter == ">" {
                String::new()
            } else {
                wanted.filter
            };
            Ok(Command::Purge {
                filter,
                up_to: wanted.seq,
                keep: wanted.keep,
            })
        });
        let command = match command {
            Ok(command) => command,
            Err(error) => return self.finish(task, Err(error)),
        };
        task.propose(command, move |task, outcome| {
            let done = match outcome {
                Outcome::Purged(count) => {
                    let mut out = Vec::new();
                    response::purged(&mut out, count);
                    Ok(out)
                }
                Outcome::Failed(why) => Err(errors::stream_purge_failed(why)),
                _ => Err(errors::STREAM_NOT_FOUND),
            };
            self.finish(task, done);
        });
    }
}
