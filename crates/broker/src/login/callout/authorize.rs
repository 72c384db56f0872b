//! Builds the auth callout request for a client or leaf node, and validates the response.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::jwt::callout::{Approval, Exchange, Service, TargetAccount};
use natterjack_auth::jwt::{Admission, Moment, Presented};
use natterjack_config::Options;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_net::clock;
use natterjack_net::tls::{self, Endpoint};
use natterjack_proto::Connect;
use serde_json::{Map, Value, json};

use super::PendingCallout;
use crate::account::{GLOBAL_ACCOUNT, SYSTEM_ACCOUNT};
use crate::active_config::ActiveConfig;
use crate::broker::Broker;
use crate::conn::{Conn, Kind};
use crate::login::{jwt_in_password, user_name};

/// Removes null values and empty strings from `fields`.
fn without_empty_fields(fields: Value) -> Value {
    match fields {
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(_, value)| !value.is_null() && value != "")
            .collect(),
        other => other,
    }
}

/// Default permissions of `account` in the configuration; `None` when there is no such account.
fn configured_account(options: &Options, account: &str) -> Option<TargetAccount> {
    let configured = options
        .accounts
        .iter()
        .find(|configured| configured.name == account);
    let default_permissions = match configured {
        Some(configured) => configured.default_permissions.clone(),
        None if account == GLOBAL_ACCOUNT || account == SYSTEM_ACCOUNT => None,
        None => return None,
    };
    Some(TargetAccount {
        default_permissions,
        tenant: None,
    })
}

/// Looks up the account `name` in which a callout response places its user.
pub(crate) fn target_account(config: &ActiveConfig, name: &str) -> Option<TargetAccount> {
    let Some(trust) = &config.trust else {
        return configured_account(&config.options, name);
    };
    trust.tenant(name).map(|tenant| TargetAccount {
        default_permissions: tenant.default_permissions.clone(),
        tenant: Some(Arc::clone(tenant)),
    })
}

/// Why a callout did not authorize the client.
#[derive(Debug)]
pub(crate) struct Rejection {
    /// The reason for the log; empty if the service timed out.
    pub text: String,
    /// An account that the response names and this server has not loaded.
    pub(crate) missing_account: Option<String>,
}

/// A connection that an auth callout has to authorize.
pub(crate) struct CalloutClient<'a> {
    pub broker: &'a Arc<Broker>,
    pub config: &'a ActiveConfig,
    pub conn: &'a Conn,
    /// The nonce that the client was asked to sign.
    pub(crate) nonce: &'a str,
    /// TLS settings of the listener that accepted the connection.
    pub(crate) endpoint: Option<&'a Endpoint>,
    /// Whether the connection comes through a trusted proxy.
    pub(crate) is_proxied: bool,
}

impl CalloutClient<'_> {
    /// Sends the authorization request to `service`. On failure, logs the cause and returns `None`. In operator mode,
    /// `admission` holds the claims of the client's JWT.
    pub(crate) fn send_request(
        &self,
        service: Service,
        admission: Option<&Admission>,
        connect: &Connect,
    ) -> Option<PendingCallout> {
        let name = service.account().to_owned();
        let Some(account) = self.broker.accounts.get(&name) else {
            tracing::warn!("No valid account {name:?} for auth callout request: account missing");
            return None;
        };
        let timeout_ns = self.config.auth_timeout_ns();
        let now_s = clock::unix_s();
        let expires_s = now_s.saturating_add(i64::try_from(timeout_ns / 1_000_000_000).unwrap_or(0));
        let fields = self.request_fields(connect, admission);
        let encoded = Exchange::new(service, rand::random()).and_then(|question| {
            let keys = &self.broker.keys;
            let request = question.request(keys, fields, now_s, expires_s, rand::random())?;
            Ok((question, request))
        });
        let failed = |error| tracing::warn!("Error encoding auth request claim on account {name:?}: {error}");
        let (question, request) = encoded.map_err(failed).ok()?;
        let timeout = Duration::from_nanos(timeout_ns);
        Some(PendingCallout::send(
            self.broker,
            &account,
            question,
            &request,
            timeout,
        ))
    }

    /// Validates the `response` to `callout`; `None` means the service timed out.
    pub(crate) fn validate_response(
        &self,
        callout: &PendingCallout,
        response: Option<&[u8]>,
    ) -> Result<Approval, Rejection> {
        let question = &callout.question;
        let client = Presented {
            kind: self.conn.connection_type(),
            address: Some(self.conn.client_address().ip()),
            is_proxied: self.is_proxied,
            ..Presented::default()
        };
        let now = Moment::at(clock::unix_s(), &clock::second_of_day);
        let missing_account = RefCell::new(None);
        let find = |name: &str| {
            let found = target_account(self.config, name);
            if found.is_none() {
                *missing_account.borrow_mut() = Some(name.to_owned());
            }
            found
        };
        let result = response
            .map(|response| question.verify_response(&self.broker.keys, response, &client, &now, &find));
        let result = result.unwrap_or_else(|| {
            let account = question.service().account();
            natterjack_net::debug!(
                "Authorization callout response not received in time on account {account:?}"
            );
            Err(String::new())
        });
        let missing_account = missing_account.into_inner();
        result.map_err(|text| Rejection {
            text,
            missing_account,
        })
    }

    /// The request's fields about this server and the client.
    fn request_fields(&self, connect: &Connect, admission: Option<&Admission>) -> Map<String, Value> {
        let (broker, options) = (self.broker, &self.config.options);
        let token = connect.jwt.as_deref();
        let token = match &self.config.trust {
            Some(trust) => trust.token_of(token),
            None if self.conn.is_mqtt() => jwt_in_password(connect.pass.as_deref()),
            None => token,
        };
        let key = admission.and_then(|admission| admission.identity.user.clone());
        let cluster = broker.cluster.get().map(|cluster| cluster.name());
        let tags = |tags: &[String]| (!tags.is_empty()).then(|| json!(tags));
        let signature = connect.sig.as_deref().filter(|text| !text.is_empty());
        let is_leaf = self.conn.kind() == Kind::Leaf;
        let fields = json!({
            "server_id": without_empty_fields(json!({
                "name": broker.name,
                "host": options.host,
                "id": broker.id,
                "version": NATS_SERVER_VERSION,
                "cluster": cluster,
                "tags": tags(&options.tags),
            })),
            "client_info": without_empty_fields(json!({
                "host": self.conn.client_address().ip().to_string(),
                "id": self.conn.id,
                "user": user_name(connect, key),
                "name": connect.name,
                "tags": admission.and_then(|admission| tags(&admission.tags)),
                "name_tag": admission.map(|admission| &admission.name),
                "kind": if is_leaf { "Leafnode" } else { "Client" },
                "type": (!is_leaf).then(|| self.conn.client_type()),
                "mqtt_id": self.conn.mqtt_id.get(),
                "nonce": signature.map(|_| self.nonce),
            })),
            "connect_opts": without_empty_fields(json!({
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
            "client_tls": self.tls_info(),
        });
        match without_empty_fields(fields) {
            Value::Object(fields) => fields,
            _ => Map::new(),
        }
    }

    /// TLS version, cipher and certificates of the client.
    fn tls_info(&self) -> Option<Value> {
        let tls = self.conn.io.tls()?;
        let mut info = json!({"version": tls.version, "cipher": tls.cipher});
        let certificates = tls.certificates();
        match self
            .endpoint
            .filter(|endpoint| endpoint.options.verifies_presented())
        {
            _ if certificates.is_empty() => {}
            Some(endpoint) => {
                info["verified_chains"] =
                    json!([tls::pem::encode_certificates(&endpoint.chain(certificates))])
            }
            None => info["certs"] = json!(tls::pem::encode_certificates(&certificates)),
        }
        Some(info)
    }
}
