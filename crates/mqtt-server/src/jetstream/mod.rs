//! A task's access to the JetStream of an account. Requests go through the router, since a stream may be on another
//! server or in another domain.

pub(crate) mod capture;
pub(crate) mod inbox;
mod legacy;
pub(crate) mod streams;
mod wire;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt::Arguments;
use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::broker::Broker;
use natterjack_broker::mqtt::capture::{AckReply, find};
use natterjack_broker::mqtt::domain;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::{Role, Routed};
use natterjack_broker::router::sub::Sub;
use natterjack_config::mqtt::Mqtt;
use natterjack_mqtt::message::Message;
use natterjack_mqtt_session::host::{
    Backend, Capture, Counter, Event, Failure, FailureKind, Reply, Request, Response, Routing, StoredMessage,
};
use natterjack_net::clock;
use natterjack_subject::names::nuid;
use natterjack_subject::routable::is_argument;
use tokio::time::timeout;

use crate::account::MqttAccount;
use crate::retained::markers;
use inbox::{Inbox, Item, Items, Listener, OwnedMessage};
use wire::{Encoded, Form, Target};

/// Time without an answer after which a request is sent again. A cluster does not answer until it has a leader.
const RESEND_MS: u64 = 1_000;
/// Delay before a request is sent again that nobody has listened to, or that got a temporary error.
const RETRY_MS: u64 = 200;
/// Longest wait for the MQTT side of another server, which may be dead.
const SERVER_TIMEOUT_MS: u64 = 3_000;
/// Most direct gets whose batches are being put together.
const BATCHES_MAX: usize = 64;
/// Largest buffer that is kept for reuse, in bytes.
const BODY_BYTES_MAX: usize = 16 * 1024;

pub(crate) fn now_ms() -> u64 {
    clock::mono() / 1_000_000
}

/// How a task reaches the router.
pub(crate) trait Port: Send {
    fn dispatcher(&mut self) -> &mut Dispatcher;
    fn config(&self) -> &ActiveConfig;
    /// Names the task in log lines.
    fn label(&self) -> String;
    /// Routes a message of the task's own. `ack` is its reply subject if a stream captures it.
    fn route(&mut self, message: &Routed<'_>, ack: Option<AckReply<'_>>);
    /// Writes what is queued for connections, and waits if its receivers cannot keep up.
    fn flush(&mut self) -> impl Future<Output = ()> + Send;
}

/// The port of a task that has no client.
#[derive(Debug)]
pub(crate) struct Internal {
    dispatcher: Dispatcher,
    config: Arc<ActiveConfig>,
}

impl Port for Internal {
    fn dispatcher(&mut self) -> &mut Dispatcher {
        &mut self.dispatcher
    }

    fn config(&self) -> &ActiveConfig {
        &self.config
    }

    fn label(&self) -> String {
        format!("MQTT of account {:?}", self.dispatcher.account.name)
    }

    fn route(&mut self, message: &Routed<'_>, ack: Option<AckReply<'_>>) {
        self.dispatcher.route_with_ack(message, ack);
    }

    async fn flush(&mut self) {
        self.dispatcher.flush();
        self.config = self.dispatcher.broker.config.load_full();
    }
}

#[derive(Debug)]
pub(crate) struct Requester<P> {
    pub(crate) port: P,
    pub(crate) account: Arc<MqttAccount>,
    pub(crate) inbox: Arc<Inbox>,
    /// Takes the place of a connection id in reply subjects.
    pub(crate) id: u64,
    last_request: u64,
    items: VecDeque<Item>,
    batches: Vec<(u64, Vec<StoredMessage>)>,
    listeners: Vec<Arc<Sub>>,
    /// Reused buffer for the headers and payload of the next message.
    body: Vec<u8>,
    /// Whether it leaves missing streams missing.
    is_passive: bool,
}

impl Requester<Internal> {
    pub(crate) fn internal(broker: &Arc<Broker>, account: &Arc<MqttAccount>) -> Self {
        let port = Internal {
            dispatcher: Dispatcher::new(broker, &account.account),
            config: broker.config.load_full(),
        };
        Self::new(port, account, broker.next_conn_id())
    }
}

impl<P> Drop for Requester<P> {
    fn drop(&mut self) {
        self.account.inboxes.lock().remove(&self.id);
        self.account.account.unsubscribe_all(&self.listeners);
        self.inbox.close();
    }
}

impl<P: Port> Requester<P> {
    pub(crate) fn new(port: P, account: &Arc<MqttAccount>, id: u64) -> Self {
        let inbox = Arc::new(Inbox::new(usize::MAX));
        account.inboxes.lock().insert(id, Arc::clone(&inbox));
        Self {
            port,
            account: Arc::clone(account),
            inbox,
            id,
            last_request: 0,
            items: VecDeque::new(),
            batches: Vec::new(),
            listeners: Vec::new(),
            body: Vec::new(),
            is_passive: false,
        }
    }

    /// Makes it leave missing streams missing.
    pub(crate) fn passive(mut self) -> Self {
        self.is_passive = true;
        self
    }

    /// Whether events have left the inbox, and wait to be handled.
    pub(crate) fn has_events(&self) -> bool {
        !self.items.is_empty()
    }

    pub(crate) fn api_subject(&self, endpoint: &str) -> String {
        domain::api_subject(self.port.config(), &self.account.account.name, endpoint)
    }

    /// Publishes as the server itself. Returns `false` if there is no subscriber. The account's mappings apply, since
    /// they may lead to the JetStream of another domain.
    pub(crate) fn publish(
        &mut self,
        subject: &[u8],
        reply: Option<&[u8]>,
        headers: &[u8],
        payload: &[u8],
    ) -> bool {
        let dispatcher = self.port.dispatcher();
        let Some(subject) = dispatcher.apply_mappings(subject).subject(subject.into()) else {
            return false;
        };
        let body = if headers.is_empty() {
            Cow::Borrowed(payload)
        } else {
            Cow::Owned([headers, payload].concat())
        };
        let message = Routed {
            subject: &subject,
            reply,
            headers_len: headers.len(),
            body: &body,
            ..Routed::default()
        };
        // The subscribers of a request that is sent once would stay in the cache of an idle client.
        if natterjack_jsapi::subjects::is_api_request(&subject)
            && !natterjack_broker::link::api_interest::is_stream_request(&subject)
        {
            return dispatcher.route_once(&message);
        }
        dispatcher.route(&message)
    }

    const fn next_id(&mut self, form: Form) -> u64 {
        self.last_request += 1;
        form.id(self.last_request)
    }

    fn transmit(&mut self, id: u64, request: &Encoded<'_>) -> bool {
        let subject = match &request.target {
            Target::Api(endpoint) => Cow::Owned(self.api_subject(endpoint).into_bytes()),
            Target::Subject(subject) => Cow::Borrowed(&**subject),
        };
        let reply = self.account.reply_subject(self.id, id);
        self.publish(
            &subject,
            Some(reply.as_bytes()),
            request.headers,
            &request.payload,
        )
    }

    fn route_live(&mut self, message: &Message<'_>, routing: Routing<'_>, ack: Option<AckReply<'_>>) {
        let mut body = std::mem::take(&mut self.body);
        message.write_live_headers(&mut body, ack.is_some());
        let headers_len = body.len();
        body.extend_from_slice(message.payload);
        let role = if routing.is_restricted {
            Role::Output
        } else {
            Role::Request
        };
        let live = Routed {
            subject: message.subject,
            reply: routing.reply,
            headers_len,
            body: &body,
            role,
            ..Routed::default()
        };
        self.port.route(&live, ack);
        if body.capacity() <= BODY_BYTES_MAX {
            body.clear();
            self.body = body;
        }
    }

    fn fetch_items(&mut self) {
        let mut batch = Items::default();
        self.inbox.take(&mut batch);
        if self.items.is_empty() {
            self.items = batch.0.into();
        } else {
            self.items.extend(batch.0);
        }
    }

    /// Waits for the next response to `id`, until `deadline_ms`. Other items stay queued.
    async fn response_to(&mut self, id: u64, deadline_ms: u64) -> Option<OwnedMessage> {
        let mut searched = 0;
        loop {
            let is_response = |item: &Item| matches!(item, Item::Response(own, _) if *own == id);
            if let Some(at) = self.items.range(searched..).position(is_response)
                && let Some(Item::Response(_, response)) = self.items.remove(searched + at)
            {
                return Some(response);
            }
            searched = self.items.len();
            if now_ms() >= deadline_ms {
                return None;
            }
            self.wait_for_inbox(deadline_ms).await;
        }
    }

    async fn wait_for_inbox(&mut self, deadline_ms: u64) {
        self.port.flush().await;
        let left = Duration::from_millis(deadline_ms.saturating_sub(now_ms()).min(60_000));
        let _timed_out = timeout(left, self.inbox.wait_for_items()).await;
        self.fetch_items();
    }

    /// Sends `request` until `decode` makes something of its responses that is no temporary failure, or until the API
    /// timeout. All requests may be repeated: a record's write is conditional, and a will has a message id.
    async fn exchange<T>(
        &mut self,
        request: &Encoded<'_>,
        mut decode: impl FnMut(OwnedMessage) -> Option<Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let (id, deadline_ms) = (
            self.next_id(request.form),
            now_ms().saturating_add(self.api_timeout_ms()),
        );
        loop {
            let mut outcome = (!self.transmit(id, request)).then(|| Err(wire::no_responders()));
            // A batch is not asked for twice, since the parts of the two answers could mix.
            let resend_ms = if request.form == Form::Batch {
                deadline_ms
            } else {
                deadline_ms.min(now_ms() + RESEND_MS)
            };
            while outcome.is_none()
                && let Some(response) = self.response_to(id, resend_ms).await
            {
                outcome = decode(response);
            }
            let is_last = now_ms() + RETRY_MS >= deadline_ms || request.form == Form::Batch;
            match outcome {
                Some(Err(failure)) if failure.kind == FailureKind::Unavailable && !is_last => {
                    self.port.flush().await;
                    tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
                }
                Some(outcome) => return outcome,
                None if resend_ms < deadline_ms => {}
                None => {
                    let waited = natterjack_jsapi::Nanos(self.settings().api_timeout_ns);
                    return Err(Failure::new(
                        FailureKind::Unavailable,
                        format!("timeout after {waited}"),
                    ));
                }
            }
        }
    }

    async fn call_jetstream(&mut self, request: &Encoded<'_>) -> Response {
        let account = Arc::clone(&self.account);
        self.port.flush().await;
        let _permit = match request.target {
            Target::Api(_) => account.api_permits.acquire().await.ok(),
            Target::Subject(_) => None,
        };
        let (form, mut batch) = (request.form, Vec::new());
        self.exchange(request, |response| match form {
            Form::Batch => wire::decode_batch(&mut batch, response),
            form => Some(wire::decode(form, &response)),
        })
        .await
    }

    /// Asks the MQTT side of a server once. A wildcard subscriber would hide that it is gone, so `subscription` has to
    /// exist exactly, if it is given.
    async fn call_server(&mut self, request: &Encoded<'_>, subscription: Option<String>) -> Response {
        let id = self.next_id(request.form);
        let is_there =
            subscription.is_none_or(|subject| self.account.account.is_subscribed(subject.as_bytes(), None));
        let is_routable = matches!(&request.target, Target::Subject(subject) if is_argument(subject));
        if !is_there || !is_routable || !self.transmit(id, request) {
            return Err(wire::no_responders());
        }
        let response = self.response_to(id, now_ms() + SERVER_TIMEOUT_MS).await;
        wire::decode(request.form, &response.ok_or_else(Failure::timeout)?)
    }

    /// Whether no other server can be using the account's streams.
    fn is_alone(&mut self) -> bool {
        let broker = &self.port.dispatcher().broker;
        broker.cluster.get().is_none() && broker.gateways.get().is_none() && broker.leafnodes.get().is_none()
    }

    async fn call_boxed(&mut self, request: &Request<'_>) -> Response {
        let encoded = wire::encode(request, &self.account);
        match *request {
            Request::Connected { server, hashes } if server == self.account.origin => {
                return Ok(Reply::Connected(
                    self.account.holders.connected(hashes.iter().copied()),
                ));
            }
            Request::Connected { .. } if self.is_alone() => return Ok(Reply::Connected(Vec::new())),
            Request::Connected { .. } => return self.call_server(&encoded, None).await,
            Request::Evict { server, .. } => {
                return self
                    .call_server(
                        &encoded,
                        Some(crate::account::services::server_subject(server, "*")),
                    )
                    .await;
            }
            Request::PruneGroups => {
                return self
                    .call_server(&encoded, Some(self.account.sweeper_subject()))
                    .await;
            }
            Request::Store { .. } if !self.is_passive => self.prepare_streams().await?,
            _ => {}
        }
        let response = self.call_jetstream(&encoded).await;
        let is_missing = response
            .as_ref()
            .is_err_and(|failure| failure.kind == FailureKind::NoStream);
        if !is_missing
            || self.is_passive
            || matches!(
                request,
                Request::DeleteConsumer { .. } | Request::DeleteMessage { .. }
            )
        {
            return response;
        }
        self.restore_streams().await?;
        self.call_jetstream(&encoded).await
    }

    fn decode(&mut self, id: u64, response: OwnedMessage) -> Option<Response> {
        if Form::of(id) != Form::Batch {
            return Some(wire::decode(Form::of(id), &response));
        }
        let at = self.batches.iter().position(|(own, _)| *own == id);
        let mut batch = at.map(|at| self.batches.remove(at).1).unwrap_or_default();
        let outcome = wire::decode_batch(&mut batch, response);
        if outcome.is_none() {
            self.batches.insert(0, (id, batch));
            self.batches.truncate(BATCHES_MAX);
        }
        outcome
    }
}

impl<P: Port> Backend for Requester<P> {
    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn wall_ms(&self) -> u64 {
        u64::try_from(clock::wall().0 / 1_000_000).unwrap_or(0)
    }

    fn unique_name(&mut self) -> String {
        nuid(&mut rand::random)
    }

    fn settings(&self) -> &Mqtt {
        &self.port.config().mqtt
    }

    fn origin(&self) -> &str {
        &self.account.origin
    }

    fn session_prefix(&self) -> &str {
        &self.account.session_prefix
    }

    fn warn(&self, text: Arguments<'_>) {
        tracing::warn!("{} - {text}", self.port.label());
    }

    fn count(&self, counter: Counter) {
        self.account.count(counter);
    }

    fn send(&mut self, request: &Request<'_>) -> Option<u64> {
        let encoded = wire::encode(request, &self.account);
        let id = self.next_id(encoded.form);
        self.transmit(id, &encoded).then_some(id)
    }

    async fn call(&mut self, request: &Request<'_>) -> Response {
        Box::pin(self.call_boxed(request)).await
    }

    async fn restore_streams(&mut self) -> Result<(), Failure> {
        self.account.streams.distrust();
        self.prepare_streams().await
    }

    fn next_event(&mut self) -> Option<Event> {
        loop {
            if self.items.is_empty() {
                self.fetch_items();
            }
            match self.items.pop_front()? {
                Item::Event(event) => return Some(event),
                Item::Response(id, response) => {
                    if let Some(response) = self.decode(id, response) {
                        return Some(Event::Response(id, response));
                    }
                }
            }
        }
    }

    async fn wait(&mut self, deadline_ms: u64) {
        if self.items.is_empty() {
            Box::pin(self.wait_for_inbox(deadline_ms)).await;
        }
    }

    fn listen(&mut self, subject: &str, tag: u32) {
        let sub = Sub::service(
            subject.as_bytes(),
            Arc::new(Listener {
                inbox: Arc::clone(&self.inbox),
                tag,
            }),
        );
        self.account.account.subscribe(&sub);
        self.listeners.push(sub);
    }

    fn unlisten(&mut self, subject: &str) {
        for sub in self
            .listeners
            .extract_if(.., |sub| *sub.subject == *subject.as_bytes())
        {
            self.account.account.unsubscribe(&sub);
        }
    }

    fn answer(&mut self, ack: &[u8], body: &[u8]) {
        self.publish(ack, None, b"", body);
    }

    fn names_sender(&self, subject: &[u8]) -> bool {
        self.account.account.sender_header.lists(subject)
    }

    fn route(&mut self, message: &Message<'_>, routing: Routing<'_>) {
        self.route_live(message, routing, None);
    }

    fn capture(&mut self, subject: &[u8]) -> Option<Capture> {
        find(self.port.dispatcher(), subject).map(|(stream, leader)| Capture { stream, leader })
    }

    fn send_to_stream(&mut self, message: &Message<'_>, routing: Routing<'_>) -> u64 {
        let id = self.next_id(Form::Captured);
        self.send_captured(id, message, routing, false);
        id
    }

    async fn call_stream(
        &mut self,
        message: &Message<'_>,
        routing: Routing<'_>,
        is_repeat: bool,
    ) -> Response {
        Box::pin(self.call_captured(message, routing, is_repeat)).await
    }

    fn remove_marker_later(&mut self, subject: &[u8]) {
        markers::remove_later(&self.port.dispatcher().broker, &self.account, subject);
    }
}
