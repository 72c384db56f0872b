//! Builds the auth callout request for a client or leaf node, and validates the response.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::jwt::callout::{Approval, Home, Question, Service};
use natterjack_auth::jwt::{Admission, Moment, Presented};
use natterjack_config::Options;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_proto::Connect;
use serde_json::{Map, Value, json};

use super::Inquiry;
use crate::account::{GLOBAL_ACCOUNT, SYSTEM_ACCOUNT};
use crate::conn::{Conn, Kind, named_by};
use crate::live::Live;
use crate::server::Server;
use crate::tls::Endpoint;
use crate::{clock, mqtt, tls};

/// Removes null values and empty strings from `fields`.
fn given(fields: Value) -> Value {
    match fields {
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(_, value)| !value.is_null() && value != "")
            .collect(),
        other => other,
    }
}

/// Default permissions of `account` in the configuration; `None` when there is no such account.
fn configured(options: &Options, account: &str) -> Option<Home> {
    let known = options.accounts.iter().find(|known| known.name == account);
    let default_permissions = match known {
        Some(known) => known.default_permissions.clone(),
        None if account == GLOBAL_ACCOUNT || account == SYSTEM_ACCOUNT => None,
        None => return None,
    };
    Some(Home {
        default_permissions,
        tenant: None,
    })
}

/// Looks up the account `name` in which a callout response places its user.
pub(crate) fn home(live: &Live, name: &str) -> Option<Home> {
    let Some(trust) = &live.trust else {
        return configured(&live.options, name);
    };
    trust.tenant(name).map(|tenant| Home {
        default_permissions: tenant.default_permissions.clone(),
        tenant: Some(Arc::clone(tenant)),
    })
}

/// Why a callout did not authorize the client.
#[derive(Debug)]
pub(crate) struct Rejection {
    /// The reason for the log; empty if the service timed out.
    pub(crate) text: String,
    /// An account that the response names and this server has not loaded.
    pub(crate) missing: Option<String>,
}

/// A connection that an auth callout has to authorize.
pub(crate) struct Applicant<'a> {
    pub(crate) server: &'a Arc<Server>,
    pub(crate) live: &'a Live,
    pub(crate) conn: &'a Conn,
    /// The nonce that the client was asked to sign.
    pub(crate) nonce: &'a str,
    /// TLS settings of the listener that accepted the connection.
    pub(crate) endpoint: Option<&'a Endpoint>,
    /// Whether the connection comes through a trusted proxy.
    pub(crate) is_proxied: bool,
}

impl Applicant<'_> {
    /// Sends the authorization request to `service`. On failure, logs the cause and returns `None`. In operator mode,
    /// `admission` holds the claims of the client's JWT.
    pub(crate) fn inquire(
        &self,
        service: Service,
        admission: Option<&Admission>,
        connect: &Connect,
    ) -> Option<Inquiry> {
        let name = service.account().to_owned();
        let Some(account) = self.server.accounts.get(&name) else {
            tracing::warn!("No valid account {name:?} for auth callout request: account missing");
            return None;
        };
        let within_ns = self.live.auth_timeout_ns();
        let now_s = clock::unix_s();
        let expires_s = now_s.saturating_add(i64::try_from(within_ns / 1_000_000_000).unwrap_or(0));
        let about = self.about(connect, admission);
        let asked = Question::new(service, rand::random()).and_then(|question| {
            let keys = &self.server.keys;
            let request = question.request(keys, about, now_s, expires_s, rand::random())?;
            Ok((question, request))
        });
        let failed = |error| tracing::warn!("Error encoding auth request claim on account {name:?}: {error}");
        let (question, request) = asked.map_err(failed).ok()?;
        let within = Duration::from_nanos(within_ns);
        Some(Inquiry::send(self.server, &account, question, &request, within))
    }

    /// Validates the `response` to `callout`; `None` means the service timed out.
    pub(crate) fn judge(&self, inquiry: &Inquiry, answer: Option<&[u8]>) -> Result<Approval, Rejection> {
        let question = &inquiry.question;
        let client = Presented {
            kind: self.conn.connection_type(),
            address: Some(self.conn.client().ip()),
            is_proxied: self.is_proxied,
            ..Presented::default()
        };
        let now = Moment::at(clock::unix_s(), &clock::second_of_day);
        let missing = RefCell::new(None);
        let find = |name: &str| {
            let found = home(self.live, name);
            if found.is_none() {
                *missing.borrow_mut() = Some(name.to_owned());
            }
            found
        };
        let judged = answer.map(|answer| question.judge(&self.server.keys, answer, &client, &now, &find));
        let judged = judged.unwrap_or_else(|| {
            let account = question.service().account();
            tracing::debug!("Authorization callout response not received in time on account {account:?}");
            Err(String::new())
        });
        let missing = missing.into_inner();
        judged.map_err(|text| Rejection { text, missing })
    }

    /// The request's fields about this server and the client.
    fn about(&self, connect: &Connect, admission: Option<&Admission>) -> Map<String, Value> {
        let (server, options) = (self.server, &self.live.options);
        let token = connect.jwt.as_deref();
        let token = match &self.live.trust {
            Some(trust) => trust.token_of(token),
            None if self.conn.is_mqtt() => mqtt::jwt_in(connect.pass.as_deref()),
            None => token,
        };
        let key = admission.and_then(|admission| admission.identity.user.clone());
        let cluster = server.cluster.get().map(|cluster| cluster.name());
        let tags = |tags: &[String]| (!tags.is_empty()).then(|| json!(tags));
        let signature = connect.sig.as_deref().filter(|text| !text.is_empty());
        let is_leaf = self.conn.kind() == Kind::Leaf;
        let about = json!({
            "server_id": given(json!({
                "name": server.name,
                "host": options.host,
                "id": server.id,
                "version": NATS_SERVER_VERSION,
                "cluster": cluster,
                "tags": tags(&options.tags),
            })),
            "client_info": given(json!({
                "host": self.conn.client().ip().to_string(),
                "id": self.conn.id,
                "user": named_by(connect, key),
                "name": connect.name,
                "tags": admission.and_then(|admission| tags(&admission.tags)),
                "name_tag": admission.map(|admission| &admission.name),
                "kind": if is_leaf { "Leafnode" } else { "Client" },
                "type": (!is_leaf).then(|| self.conn.client_type()),
                "mqtt_id": self.conn.mqtt_id.get(),
                "nonce": signature.map(|_| self.nonce),
            })),
            "connect_opts": given(json!({
                "jwt": token,
                "nkey": connect.nkey,
                "sig": signature,
                "auth_token": connect.auth_token,
                "user": connect.user,
                "pass": connect.pass,
                "name": connect.name,
                "lang": connect.lang,
                "version": connect.version,
                "protocol": connect.protocol,
            })),
            "client_tls": self.tls_facts(),
        });
        match given(about) {
            Value::Object(about) => about,
            _ => Map::new(),
        }
    }

    /// TLS version, cipher and certificates of the client.
    fn tls_facts(&self) -> Option<Value> {
        let tls = self.conn.io.tls()?;
        let mut facts = json!({"version": tls.version, "cipher": tls.cipher});
        let shown = tls.certificates();
        match self.endpoint.filter(|endpoint| endpoint.options.verify) {
            _ if shown.is_empty() => {}
            Some(endpoint) => facts["verified_chains"] = json!([tls::pem::texts(&endpoint.chain(shown))]),
            None => facts["certs"] = json!(tls::pem::texts(&shown)),
        }
        Some(facts)
    }
}
