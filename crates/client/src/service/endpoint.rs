//! Service endpoints and their requests.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures_util::Stream;
use parking_lot::Mutex;

use super::report::{EndpointInfo, EndpointStats};
use super::{Shared, StartError, is_valid_name};
use crate::client::Client;
use crate::error::PublishError;
use crate::headers::{HeaderBlock, HeaderError};
use crate::message::Message;
use crate::subscription::Subscription;

/// Header for the error description.
const ERROR: &str = "Nats-Service-Error";
/// Header for the error code.
const ERROR_CODE: &str = "Nats-Service-Error-Code";

/// An error response from a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceError {
    /// The error code, e.g. 400.
    pub code: usize,
    /// The error description.
    pub status: String,
}

impl ServiceError {
    /// Creates an error with a code and a description.
    pub fn new(code: usize, status: impl Into<String>) -> Self {
        let status = status.into();
        Self { code, status }
    }

    /// Extracts the service error from a reply, if it has one. For use by requesters.
    #[must_use]
    pub fn of(response: &Message) -> Option<Self> {
        let code = response.header(ERROR_CODE)?.parse().ok()?;
        Some(Self::new(code, response.header(ERROR).unwrap_or_default()))
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.code, self.status)
    }
}

impl std::error::Error for ServiceError {}

/// An error while responding to a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RespondError {
    /// The request has no reply subject.
    #[error("the request has no reply subject")]
    NoReply,
    /// The error description is not a valid header value.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// The response was not sent.
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// An endpoint's subscription ID, info and statistics, shared with its service.
#[derive(Debug)]
pub(super) struct EndpointState {
    pub(super) sid: u64,
    info: EndpointInfo,
    counters: Mutex<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    requests: u64,
    errors: u64,
    last_error: String,
    nanos: u64,
}

impl EndpointState {
    pub(super) fn info(&self) -> EndpointInfo {
        self.info.clone()
    }

    pub(super) fn reset(&self) {
        *self.counters.lock() = Counters::default();
    }

    pub(super) fn stats(&self) -> EndpointStats {
        let counters = self.counters.lock();
        EndpointStats {
            name: self.info.name.clone(),
            subject: self.info.subject.clone(),
            queue_group: self.info.queue_group.clone(),
            num_requests: counters.requests,
            num_errors: counters.errors,
            last_error: counters.last_error.clone(),
            processing_time: counters.nanos,
            average_processing_time: counters.nanos.checked_div(counters.requests).unwrap_or(0),
        }
    }

    fn record(&self, received_at: Instant, error: Option<&ServiceError>) {
        let mut counters = self.counters.lock();
        counters.requests += 1;
        counters.nanos += u64::try_from(received_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        if let Some(error) = error {
            counters.errors += 1;
            counters.last_error = error.to_string();
        }
    }
}

/// A group of endpoints with a common subject prefix.
#[derive(Debug, Clone)]
pub struct Group {
    pub(super) client: Client,
    pub(super) shared: Arc<Shared>,
    prefix: String,
    queue: String,
}

impl Group {
    pub(super) const fn new(client: Client, shared: Arc<Shared>, queue: String) -> Self {
        Self {
            client,
            shared,
            prefix: String::new(),
            queue,
        }
    }

    /// Creates a nested group by appending `prefix` to this group's prefix.
    #[must_use]
    pub fn group(&self, prefix: impl AsRef<str>) -> Self {
        Self {
            prefix: format!("{}{}.", self.prefix, prefix.as_ref()),
            ..self.clone()
        }
    }

    /// Sets the queue group of the group's endpoints.
    #[must_use]
    pub fn queue_group(mut self, queue: impl Into<String>) -> Self {
        self.queue = queue.into();
        self
    }

    /// Adds an endpoint on `subject` under the group's prefix, with a name derived from the subject.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn endpoint(&self, subject: impl AsRef<str>) -> Result<Endpoint, StartError> {
        self.endpoint_builder().add(subject).await
    }

    /// Returns a builder for an endpoint in this group.
    #[must_use]
    pub fn endpoint_builder(&self) -> EndpointBuilder {
        EndpointBuilder {
            group: self.clone(),
            name: None,
            metadata: BTreeMap::new(),
        }
    }
}

/// A builder for an endpoint.
#[derive(Debug, Clone)]
pub struct EndpointBuilder {
    group: Group,
    name: Option<String>,
    metadata: BTreeMap<String, String>,
}

impl EndpointBuilder {
    /// Sets the endpoint name. By default it is derived from the subject.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets user-defined metadata.
    #[must_use]
    pub fn metadata(mut self, metadata: BTreeMap<String, String>) -> Self {
        self.metadata = metadata;
        self
    }

    /// Sets the queue group.
    #[must_use]
    pub fn queue_group(mut self, queue: impl Into<String>) -> Self {
        self.group.queue = queue.into();
        self
    }

    /// Starts the endpoint on `subject`, under its group's prefix.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn add(self, subject: impl AsRef<str>) -> Result<Endpoint, StartError> {
        let Self {
            group,
            name,
            metadata,
        } = self;
        let subject = format!("{}{}", group.prefix, subject.as_ref());
        let name = name.unwrap_or_else(|| subject.replace(['.', '*', '>'], "-"));
        if !is_valid_name(&name) {
            return Err(StartError::Name(name));
        }
        let requests = group.client.queue_subscribe(&subject, &group.queue).await?;
        let state = Arc::new(EndpointState {
            sid: requests.sid,
            info: EndpointInfo {
                name,
                subject,
                queue_group: group.queue,
                metadata,
            },
            counters: Mutex::default(),
        });
        let mut endpoints = group.shared.endpoints.lock();
        if endpoints.stopped {
            return Err(StartError::Stopped);
        }
        endpoints.all.push(Arc::clone(&state));
        drop(endpoints);
        Ok(Endpoint {
            requests,
            state,
            shared: group.shared,
        })
    }
}

/// An endpoint's requests: read them with [`next`](Self::next), or as a [`Stream`]. Dropping it stops the endpoint.
#[derive(Debug)]
pub struct Endpoint {
    requests: Subscription,
    state: Arc<EndpointState>,
    shared: Arc<Shared>,
}

impl Endpoint {
    /// Returns the next request, or `None` once the service is stopped and all received requests have been read.
    pub async fn next(&mut self) -> Option<Request> {
        let message = self.requests.next().await?;
        Some(self.request(message))
    }

    fn request(&self, message: Message) -> Request {
        Request {
            message,
            client: self.requests.client.clone(),
            state: Arc::clone(&self.state),
            received_at: Instant::now(),
        }
    }

    /// Stops the endpoint immediately.
    pub fn stop(self) {
        drop(self);
    }
}

impl Stream for Endpoint {
    type Item = Request;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        let next = Pin::new(&mut self.requests).poll_next(cx);
        next.map(|message| message.map(|message| self.request(message)))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        let mut endpoints = self.shared.endpoints.lock();
        endpoints.all.retain(|item| !Arc::ptr_eq(item, &self.state));
    }
}

/// A request received by an endpoint.
#[derive(Debug)]
pub struct Request {
    message: Message,
    client: Client,
    state: Arc<EndpointState>,
    received_at: Instant,
}

impl Request {
    /// The underlying message.
    #[must_use]
    pub const fn message(&self) -> &Message {
        &self.message
    }

    /// The subject the request was sent to.
    #[must_use]
    pub fn subject(&self) -> std::borrow::Cow<'_, str> {
        self.message.subject()
    }

    /// The payload.
    #[must_use]
    pub const fn payload(&self) -> &Bytes {
        self.message.payload()
    }

    /// Responds with a payload or an error, and updates the endpoint's statistics.
    ///
    /// # Errors
    /// [`RespondError`].
    pub async fn respond(
        &self,
        response: Result<impl AsRef<[u8]>, ServiceError>,
    ) -> Result<(), RespondError> {
        self.respond_with_headers(response, HeaderBlock::new()).await
    }

    /// Like [`respond`](Self::respond), with headers.
    ///
    /// # Errors
    /// [`RespondError`].
    pub async fn respond_with_headers(
        &self,
        response: Result<impl AsRef<[u8]>, ServiceError>,
        mut headers: HeaderBlock,
    ) -> Result<(), RespondError> {
        self.state.record(self.received_at, response.as_ref().err());
        let reply = self.message.reply().ok_or(RespondError::NoReply)?;
        if let Err(error) = &response {
            headers.push(ERROR, &error.status)?;
            headers.push(ERROR_CODE, &error.code.to_string())?;
        }
        let payload = response.as_ref().map_or(&[][..], AsRef::as_ref);
        Ok(self.client.publish_with_headers(reply, &headers, payload).await?)
    }
}
