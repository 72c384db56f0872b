//! A hook around the requests of a JetStream context.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;

use crate::error::RequestError;
use crate::jetstream::JetStream;
use crate::message::Message;
use crate::reply::PendingReply;

/// The response to a request that has been sent.
pub type PendingResponse<'a> = Pin<Box<dyn Future<Output = Result<Message, RequestError>> + Send + 'a>>;

/// Sees API requests, direct gets of single messages and publishes that wait for their ack: to log or time them, or to
/// end them early.
pub trait Interceptor: Debug + Send + Sync {
    /// Called once the request is queued for sending. The requester gets the result of the returned future, which usually
    /// awaits `response`.
    fn intercept<'a>(
        &'a self,
        subject: &'a str,
        payload: &'a [u8],
        response: PendingResponse<'a>,
    ) -> PendingResponse<'a>;
}

impl JetStream {
    /// Passes requests through `interceptor`.
    #[must_use]
    pub fn with_interceptor(mut self, interceptor: impl Interceptor + 'static) -> Self {
        self.interceptor = Some(Arc::new(interceptor));
        self
    }

    /// Waits for the response to the request with this `subject` and `payload`.
    pub(in crate::jetstream) async fn response(
        &self,
        subject: &str,
        payload: &[u8],
        pending: PendingReply,
    ) -> Result<Message, RequestError> {
        let response = pending.wait(self.timeout);
        match &self.interceptor {
            Some(interceptor) => interceptor.intercept(subject, payload, Box::pin(response)).await,
            None => response.await,
        }
    }
}
