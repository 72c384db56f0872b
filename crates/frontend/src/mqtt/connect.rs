//! Handles CONNECT: authenticates the client, and creates or resumes its session.
//!
//! The client first claims its client id on this server, which evicts an older connection with that id. It then loads
//! the stored session record, resumes or discards it, and stores the record again before CONNACK is sent. A write that
//! replaces a record is conditional on that record's sequence, so it fails if another server has written in between.
//! Other servers see the write, and close their own connection with that client id.
//!
//! After a crash, a persistent session resumes from its record. The consumers of a clean session expire through their
//! inactive threshold, or are deleted at the next CONNECT with that id.

use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::conn::CloseReason;
use natterjack_broker::login::jwt_in_password;
use natterjack_broker::mqtt::{domain, trace};
use natterjack_mqtt::{Connect, QoS, encode, record};
use natterjack_subject::names::nuid;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::client::Client;
use super::clients::ClaimError;
use super::error::SessionError;
use super::owner::Record;
use super::session::{LastWill, Session};
use super::streams::api::{ApiError, decode_message};

/// Delay before rejecting a client whose id was taken over a moment ago, in nanoseconds.
const TAKEOVER_DELAY_NS: u64 = 1_000_000_000;

/// A stored session record and its stream sequence.
type StoredSession = (Record, u64);

impl Client {
    pub(super) async fn on_connect(&mut self, connect: &Connect<'_>) {
        let conn = Arc::clone(&self.conn);
        let id = match connect.id {
            "" => nuid(&mut rand::random),
            id => id.to_owned(),
        };
        conn.set_log_identity(format!(" - {}", natterjack_proto::quote::quote(id.as_bytes())));
        let _already_set = conn.mqtt_id.set(id.clone());
        trace::received(&conn, || trace::connect(&id, connect));
        let will = connect.will.as_ref();
        if will.is_some_and(|will| will.qos == QoS::ExactlyOnce)
            && self.login.config().mqtt.reject_qos2_publish
        {
            tracing::error!("{} - server does not accept QoS2 for Will messages", conn.label());
            self.refuse_connect(encode::QOS2_WILL_REFUSED);
            return conn.close(CloseReason::ProtocolViolation);
        }
        let password = connect
            .password
            .map(|password| String::from_utf8_lossy(password).into_owned());
        let jwt = self
            .login
            .config()
            .trust
            .as_ref()
            .and_then(|_| jwt_in_password(password.as_deref()));
        let mut credentials = natterjack_proto::Connect {
            user: connect.user.map(str::to_owned),
            pass: password.clone(),
            auth_token: password.clone(),
            jwt: jwt.map(str::to_owned),
            echo: true,
            headers: true,
            verbose: false,
            ..natterjack_proto::Connect::default()
        };
        if let Some(websocket) = conn.io.websocket() {
            websocket.apply_cookies(&mut credentials);
        }
        if !self.login.log_in(credentials).await {
            tracing::error!("{} - unable to connect: authentication error", conn.label());
            return;
        }
        if let Err(reason) = self.open_session(&id, connect).await {
            tracing::error!("{} - unable to connect: {reason}", conn.label());
            conn.close(CloseReason::ProtocolViolation);
        }
    }

    /// Takes the session over from any previous connection, loads and stores it, and sends CONNACK.
    async fn open_session(&mut self, id: &str, connect: &Connect<'_>) -> Result<(), SessionError> {
        let conn = Arc::clone(&self.conn);
        let account = Arc::clone(&self.login.dispatcher().account);
        let clients = self.mqtt.clients(&account, &self.session_prefix());
        clients.register_inbox(conn.id, &self.inbox);
        self.clients = Some(Arc::clone(&clients));
        match clients.claim(id, &conn).await {
            Ok(()) => {}
            Err(ClaimError::RecentTakeover) => {
                sleep(Duration::from_nanos(TAKEOVER_DELAY_NS)).await;
                return Err(SessionError::RecentTakeover);
            }
            Err(ClaimError::InUse) => return Err(SessionError::InUse { id: id.to_owned() }),
        }
        // From here on, the end of the connection releases the session.
        let mut session = Session::new(id, connect.clean, &self.origin);
        session.owner = self.as_owner();
        let fail = |action, error| SessionError::Record {
            action,
            account: Arc::clone(&account.name),
            error,
        };
        self.session = Some(session);
        self.prepare_streams(&clients).await?;
        let stored = self.find_session(connect.clean).await;
        let stored = stored.map_err(|failure| fail("loading", failure))?;
        let is_id_mismatch = stored.as_ref().is_some_and(|(record, _)| record.session.id != id);
        if is_id_mismatch {
            self.refuse_connect(encode::BAD_ID);
            return Err(SessionError::IdMismatch);
        }
        let is_resumed = self.resume_or_discard(stored, connect.clean);
        self.store_new_session()
            .await
            .map_err(|failure| fail("storing", failure))?;
        // Only an accepted CONNECT has a will (MQTT-3.1.2-8).
        if let Some(session) = &mut self.session {
            session.will = connect.will.as_ref().map(LastWill::from);
        }
        self.keep_alive_timeout_ns = u64::from(connect.keep_alive_s) * 1_500_000_000;
        let mut out = Vec::new();
        encode::connack(&mut out, is_resumed, encode::ACCEPTED);
        trace::connack(&conn, is_resumed, encode::ACCEPTED);
        self.login.send(&out);
        natterjack_net::debug!("{} - Client connected", conn.label());
        if is_resumed {
            self.resume().await;
        }
        Ok(())
    }

    /// Loads the stored session that the client resumes, or discards if it connects with `clean`.
    async fn find_session(&mut self, clean: bool) -> Result<Option<StoredSession>, ApiError> {
        let stored = self.load_session().await?;
        let is_protected = stored
            .as_ref()
            .is_some_and(|(record, _)| self.has_protected(record));
        let Some(session) = self.session.as_mut().filter(|_| is_protected) else {
            return Ok(stored);
        };
        let label = self.conn.label();
        tracing::warn!(
            "{label} - Session has subscriptions that this user has no permission for, leaving them untouched"
        );
        if clean {
            session.detach();
            return self.load_session().await;
        }
        session.owner = stored.as_ref().and_then(|(record, _)| record.owner.clone());
        Ok(stored)
    }

    async fn load_session(&mut self) -> Result<Option<StoredSession>, ApiError> {
        let subject = self.session_subject(self.session.as_ref().map_or("", |session| &session.hash));
        let request = json!({ "last_by_subj": subject });
        let endpoint = format!("STREAM.MSG.GET.{}", record::SESSIONS);
        let found = match self.api(&endpoint, &request).await {
            Err(failure) if failure.code == ApiError::NO_MESSAGE => return Ok(None),
            found => found?,
        };
        let message = &found["message"];
        let mut record = match (
            serde_json::from_slice::<Record>(&decode_message(message).1),
            &self.session,
        ) {
            (Ok(record), _) => record,
            // A clean session needs nothing of the record, and replaces it.
            (Err(_), Some(session)) if session.record.clean => Record {
                session: session.record.clone(),
                owner: None,
            },
            (Err(error), _) => {
                return Err(ApiError::local(&format!(
                    "unable to read session record: {error}"
                )));
            }
        };
        record.session.cons.retain(|_, config| config.is_object());
        Ok(Some((record, message["seq"].as_u64().unwrap_or(0))))
    }

    /// Resumes the stored session, unless it or the new one is clean, in which case its consumers are deleted. Returns
    /// whether it was resumed.
    fn resume_or_discard(&mut self, stored: Option<StoredSession>, clean: bool) -> bool {
        let Some((Record { session: record, .. }, sequence)) = stored else {
            return false;
        };
        let Some(session) = &mut self.session else {
            return false;
        };
        session.sequence = sequence;
        if !clean && !record.clean {
            session.record = record::Session {
                origin: std::mem::take(&mut session.record.origin),
                ..record
            };
            return true;
        }
        let pubrels = record.pubrel.iter().map(|config| (record::OUTGOING, config));
        let consumers = record.cons.values().map(|config| (record::MESSAGES, config));
        for (stream, config) in consumers.chain(pubrels) {
            self.delete_consumer(stream, config);
        }
        false
    }

    /// Deletes the consumer with `config`, without waiting for the response.
    pub(super) fn delete_consumer(&mut self, stream: &str, config: &Value) {
        if let Some(name) = config["durable_name"].as_str() {
            self.api_no_reply(&format!("CONSUMER.DELETE.{stream}.{name}"), &Value::Null);
        }
    }

    /// Stores the session at CONNECT. The previous connection does not wait for the deletion of its clean session's record,
    /// which may therefore have gone since it was loaded.
    async fn store_new_session(&mut self) -> Result<(), ApiError> {
        let stored = self.store_session().await;
        let is_conflict = matches!(&stored, Err(failure) if failure.code == ApiError::WRONG_LAST_SEQUENCE);
        if !is_conflict || self.load_session().await?.is_some() {
            return stored;
        }
        if let Some(session) = &mut self.session {
            session.sequence = 0;
        }
        self.store_session().await
    }

    /// Stores the session record. Fails if another server has stored it in the meantime.
    pub(super) async fn store_session(&mut self) -> Result<(), ApiError> {
        let Some(session) = &self.session else {
            return Ok(());
        };
        let sequence = session.sequence.to_string();
        let headers = match session.sequence {
            0 => Vec::new(),
            _ => record::headers(&[("Nats-Expected-Last-Subject-Sequence", sequence.as_bytes())]),
        };
        let subject = self.session_subject(&session.hash);
        let record = Record {
            session: session.record.clone(),
            owner: session.owner.clone().filter(|_| !session.record.clean),
        };
        let json = serde_json::to_vec(&record).unwrap_or_default();
        let response = self.request(subject.as_bytes(), &headers, &json).await?;
        if let Some(session) = &mut self.session {
            session.sequence = response["seq"].as_u64().unwrap_or(0);
        }
        Ok(())
    }

    fn session_subject(&self, hash: &str) -> String {
        self.session_prefix() + hash
    }

    /// Prefix of the subjects of the account's sessions.
    pub(super) fn session_prefix(&self) -> String {
        domain::session_prefix(self.login.config(), &self.conn.state.lock().account.name)
    }
}
