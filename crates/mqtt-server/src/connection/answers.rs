//! Passes the answers of NATS subscribers to the MQTT 5 client that has sent the request.

use std::collections::VecDeque;
use std::sync::Arc;

use natterjack_broker::mqtt::receiver::Receiver;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::Service;
use natterjack_jsapi::extensions::mqtt::REPLY_PREFIX;
use natterjack_mqtt::v5::Properties;
use natterjack_mqtt::v5::encode::Outgoing;
use natterjack_proto::{Headers, headers};
use natterjack_subject::names::nuid;
use parking_lot::Mutex;

/// Most bytes of requests that are remembered. Answers to older ones are dropped.
const REQUEST_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug)]
struct Request {
    /// The Response Topic as a subject.
    subject: Vec<u8>,
    correlation: Option<Vec<u8>>,
    subscription_ids: Vec<u32>,
}

impl Request {
    fn size(&self) -> usize {
        size_of::<Self>()
            + self.subject.len()
            + self.correlation.as_ref().map_or(0, Vec::len)
            + 4 * self.subscription_ids.len()
    }
}

#[derive(Debug, Default)]
struct Requests {
    recent: VecDeque<Request>,
    /// The number of the first of them.
    first: usize,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Answers {
    receiver: Arc<Receiver>,
    /// The start of this connection's reply subjects, which end in the number of the request.
    pub(super) prefix: String,
    requests: Mutex<Requests>,
}

impl Answers {
    pub(super) fn new(receiver: &Arc<Receiver>) -> Self {
        Self {
            receiver: Arc::clone(receiver),
            prefix: format!("{REPLY_PREFIX}{}.", nuid(&mut rand::random)),
            requests: Mutex::default(),
        }
    }

    /// Remembers a request, and returns its reply subject.
    pub(super) fn expect(
        &self,
        subject: Vec<u8>,
        correlation: Option<&[u8]>,
        subscription_ids: Vec<u32>,
    ) -> Vec<u8> {
        let request = Request {
            subject,
            correlation: correlation.map(<[u8]>::to_vec),
            subscription_ids,
        };
        let requests = &mut *self.requests.lock();
        requests.bytes += request.size();
        while requests.bytes > REQUEST_BYTES_MAX
            && let Some(oldest) = requests.recent.pop_front()
        {
            requests.bytes -= oldest.size();
            requests.first += 1;
        }
        let number = requests.first + requests.recent.len();
        requests.recent.push_back(request);
        format!("{}{number}", self.prefix).into_bytes()
    }
}

impl Service for Answers {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let number = message
            .subject
            .get(self.prefix.len()..)
            .and_then(|number| str::from_utf8(number).ok()?.parse::<usize>().ok());
        let requests = self.requests.lock();
        let request = number.and_then(|number| requests.recent.get(number.checked_sub(requests.first)?));
        let Some(request) = request.filter(|_| Headers::new(message.headers()).status().is_none()) else {
            return false;
        };
        if !self
            .receiver
            .conn
            .may_receive(&request.subject, &request.subject, None)
        {
            return false;
        }
        // A responder may have copied the headers of the request.
        let properties = Properties {
            correlation: request.correlation.clone(),
            response_topic: None,
            ..Properties::from_headers(message.headers())
        };
        let outgoing = Outgoing {
            subject: &request.subject,
            headers: &[headers::VERSION_LINE, &properties.to_header_lines(), b"\r\n"].concat(),
            subscription_ids: &request.subscription_ids,
            ..Outgoing::default()
        };
        self.receiver
            .send_live(&outgoing, message.payload(), None, dispatcher)
            .is_ok()
    }
}
