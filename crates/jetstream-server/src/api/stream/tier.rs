//! STREAM.TIER and the TIER calls. They may wait for a bucket, so each is answered by a task of its own.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use natterjack_jsapi::extensions::tier::{
    ListRequest, RestoreRequest, SaveRequest, SavedStream, SavedStreams, TIER, TIER_LIST, TIER_RESTORE,
    TIER_SAVE, TierRequest,
};
use natterjack_jsapi::{ApiCall, ApiError, errors, response};
use natterjack_net::panics::catch_async;
use tokio::sync::oneshot;

use crate::api::{ApiTask, Request, audit, report_panic};
use crate::directory::Action;
use crate::stream::Stream;
use crate::tier::{listing, restore, save};
use crate::{JetStream, JsAccount};

/// The response to a request, as JSON, once it is known.
type Response = BoxFuture<'static, Result<Vec<u8>, ApiError>>;

/// A change of the account's streams that the server makes itself.
pub(in crate::api) struct Job(pub(in crate::api) BoxFuture<'static, ()>);

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Job")
    }
}

impl JsAccount {
    /// Runs `work` between the account's requests, so that no other change invalidates its checks.
    pub(crate) async fn run_in_api_task<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (sender, receiver) = oneshot::channel();
        let job = Job(work.map(|result| drop(sender.send(result))).boxed());
        let mailbox = self.api_queue.get().ok_or(errors::CLUSTER_NOT_AVAIL)?;
        mailbox.push(0, |queue| queue.push_job(job));
        receiver.await.map_err(|_| errors::CLUSTER_NOT_AVAIL)
    }

    /// Publishes a stream action advisory.
    pub(crate) fn announce_stream(&self, name: &str, action: Action) {
        let mut outbox = self.outbox();
        audit::stream_action(&mut outbox, self, name, action);
        outbox.dispatcher.flush();
    }
}

enum Params {
    List(ListRequest),
    Save(SaveRequest),
    Restore(RestoreRequest),
}

/// The streams in all tiers that `account`, or else the system account, may use.
async fn list_all(
    jetstream: &JetStream,
    account: Option<&str>,
    stream: &str,
) -> Result<Vec<SavedStream>, ApiError> {
    let (mut tiers, mut all) = (jetstream.tiers.all(), Vec::new());
    tiers.retain(|tier| account.is_none_or(|account| tier.options().admits(account)));
    for tier in tiers {
        for mut saved in listing::list(jetstream, account, tier.name(), stream).await? {
            tier.name().clone_into(&mut saved.tier);
            all.push(saved);
        }
    }
    Ok(all)
}

/// Admits a TIER call from `account`, or else from the system account.
pub(in crate::api) fn tier_call(
    jetstream: &Arc<JetStream>,
    account: Option<&str>,
    request: &Request,
    call: &ApiCall<'_>,
) -> Result<Response, ApiError> {
    let kind = call.response();
    // Always strict: a misspelt field would restore every stream.
    let (call, params) = match call {
        ApiCall::TierList => (TIER_LIST, Params::List(request.parse("TierListRequest", true)?)),
        ApiCall::TierSave => (TIER_SAVE, Params::Save(request.parse("TierSaveRequest", true)?)),
        _ => (
            TIER_RESTORE,
            Params::Restore(request.parse("TierRestoreRequest", true)?),
        ),
    };
    let permit = jetstream.tier_requests.admit(account, call)?;
    let (jetstream, account) = (Arc::clone(jetstream), account.map(str::to_owned));
    let work = async move {
        let (_permit, account) = (permit, account.as_deref());
        let saved: SavedStreams = match params {
            Params::List(params) if params.tier.is_empty() => {
                list_all(&jetstream, account, &params.stream).await?.into()
            }
            Params::List(params) => listing::list(&jetstream, account, &params.tier, &params.stream)
                .await?
                .into(),
            Params::Save(params) => save::run(&jetstream, account, &params).await?,
            Params::Restore(params) => restore::run(&jetstream, account, &params).await?.into(),
        };
        let mut out = Vec::new();
        response::record(&mut out, kind, &saved);
        Ok(out)
    };
    let caught = catch_async(work).map(|result| result.unwrap_or_else(|cause| Err(report_panic(&cause))));
    Ok(caught.boxed())
}

async fn status(stream: Arc<Stream>, params: TierRequest, kind: &str) -> Result<Vec<u8>, ApiError> {
    let status = stream.tier_status(params.drop_lost).await;
    let status = status.ok_or_else(|| stream.offline_error().unwrap_or(errors::STREAM_NOT_FOUND))?;
    if status.tier.is_empty() {
        return Err(errors::stream_invalid_config(format_args!(
            "{TIER}: the stream has no tier"
        )));
    }
    let mut out = Vec::new();
    response::record(&mut out, kind, &status);
    Ok(out)
}

impl ApiTask {
    fn stream_tier(&self, request: &Request, name: &str, kind: &'static str) -> Result<Response, ApiError> {
        let params = match request.is_empty() {
            true => TierRequest::default(),
            false => request.parse("TierRequest", self.account.is_strict())?,
        };
        let stream = self.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
        Ok(status(stream, params, kind).boxed())
    }

    pub(in crate::api) fn start_tier_call(&mut self, request: &Request, call: &ApiCall<'_>) {
        let (stream, kind) = (call.responsible_stream(), call.response());
        let (account, mut request) = (Arc::clone(&self.account), request.clone());
        let admitted = if let Some(name) = stream {
            self.stream_tier(&request, name, kind)
        } else {
            tier_call(&account.jetstream, Some(&account.account.name), &request, call)
        };
        let work = match admitted {
            Ok(work) => work,
            Err(error) => return self.respond_error(&request, kind, &error),
        };
        // A long restore has its own limit, and must not throttle the account's other requests.
        request.claim.take_if(|_| stream.is_none());
        let is_status = stream.is_some();
        tokio::spawn(async move {
            let out = work.await.unwrap_or_else(|error| {
                // Tools ask every stream whether it has a tier.
                if !(is_status && error.err_code == errors::stream_invalid_config("").err_code) {
                    audit::count_error(&account);
                }
                let mut out = Vec::new();
                response::error(&mut out, kind, &error);
                out
            });
            let mut outbox = account.outbox();
            outbox.send_response(&request.reply, &out);
            audit::record_response(&mut outbox, &account, &request, &out);
            outbox.dispatcher.flush();
        });
    }
}
