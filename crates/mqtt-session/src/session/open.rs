//! CONNECT: takes the session from its last connection, resumes or discards it, and stores it before CONNACK.
//!
//! The caller has already closed any connection with this client id on this server. If the old connection is on another
//! server, that server is asked to close it, so that its last packets and its will precede the new connection's. If that
//! server does not answer, the will is published from the record, and the new epoch fences the old connection.

use natterjack_mqtt::v5::encode::{Control, Terms};
use natterjack_mqtt::v5::{Version, reason};
use natterjack_mqtt::{Connect, QoS};

use super::{End, Limits, Session};
use crate::host::{Client, Failure, FailureKind, Grant, Request};
use crate::record::{NEVER, Record, Slot, Will, capped_expiry_s, hash};

/// Most attempts to load and store the record against concurrent writers, before the client is refused.
const ATTEMPTS_MAX: usize = 5;

fn refusal(action: &str, failure: &Failure) -> End {
    let reason = if failure.kind == FailureKind::Full {
        reason::QUOTA_EXCEEDED
    } else {
        reason::UNAVAILABLE
    };
    End::Error(reason, format!("{action} session record: {failure}"))
}

/// The will of `connect`. If the client may not publish it, an MQTT 5 client is refused, and an MQTT 3.1.1 client is
/// accepted without its will.
fn will_of(
    client: &mut impl Client,
    connect: &Connect<'_>,
    version: Version,
) -> Result<Option<Box<Will>>, End> {
    let Some(will) = &connect.will else {
        return Ok(None);
    };
    if will.qos == QoS::ExactlyOnce && client.settings().reject_qos2_publish {
        return Err(End::error(
            reason::QOS_NOT_SUPPORTED,
            "server does not accept QoS2 for Will messages",
        ));
    }
    let subject = match client.authorize(&will.subject) {
        Grant::Allowed { subject, .. } => String::from_utf8_lossy(&subject).into_owned(),
        Grant::Denied if version == Version::V5 => {
            return Err(End::error(reason::NOT_AUTHORIZED, "the will is not permitted"));
        }
        Grant::Denied | Grant::Dropped => return Ok(None),
    };
    if !super::incoming::allows_response_topic(client, &will.properties) {
        return Err(End::error(
            reason::NOT_AUTHORIZED,
            "the will's Response Topic is not permitted",
        ));
    }
    let lines = will.properties.to_header_lines();
    super::incoming::check_size(client, version, &lines, will.payload)?;
    Ok(Some(Box::new(Will {
        subject,
        payload: will.payload.to_vec(),
        qos: will.qos.number(),
        retain: will.retain,
        properties: String::from_utf8_lossy(&lines).into_owned(),
        delay_s: will.properties.will_delay_s,
        user: client.owner().map(|owner| owner.user),
        sender: String::from_utf8_lossy(&client.sender()).into_owned(),
    })))
}

/// Loads the record in `slot`. An unreadable record is an error, except at a clean start, which replaces it.
async fn load(
    client: &mut impl Client,
    slot: &mut Slot,
    connect: &Connect<'_>,
) -> Result<Option<Record>, End> {
    let stored = slot
        .load(client)
        .await
        .map_err(|failure| refusal("loading", &failure))?;
    match stored.transpose() {
        Ok(Some(record)) if record.id != connect.id => Err(End::error(
            reason::BAD_CLIENT_ID,
            "stored session does not match client ID",
        )),
        Ok(record) => Ok(record),
        Err(_) if connect.clean => Ok(None),
        Err(error) => Err(End::Error(
            reason::UNAVAILABLE,
            format!("unable to read session record: {error}"),
        )),
    }
}

/// Evicts the session's previous connection. Returns the slot for the new connection, and the record stored there.
async fn take_over(client: &mut impl Client, connect: &Connect<'_>) -> Result<(Slot, Option<Record>), End> {
    let mut slot = Slot::at(hash(connect.id));
    let mut stored = load(client, &mut slot, connect).await?;
    let mut evicted_epoch = 0;
    while let Some(record) = &stored
        && record.epoch > evicted_epoch
        && (record.left_ms.is_none() || record.is_will_due(client))
        && record.origin != client.origin()
    {
        let _may_be_dead = client
            .call(&Request::Evict {
                server: &record.origin,
                client_id: connect.id,
            })
            .await;
        evicted_epoch = record.epoch;
        stored = load(client, &mut slot, connect).await?;
    }
    if stored.as_ref().is_some_and(|record| record.has_protected(client)) {
        client.warn(format_args!(
            "Session has subscriptions that this user has no permission for, leaving them untouched"
        ));
        if connect.clean {
            slot = Slot::detached(connect.id);
            stored = load(client, &mut slot, connect).await?;
        }
    }
    Ok((slot, stored))
}

impl Session {
    /// Opens the session of `connect`, whose client id must not be empty. Adds the session's limits to `terms`, and sends
    /// them in CONNACK. The caller continues with [`Self::resume`].
    pub async fn open(
        client: &mut impl Client,
        connect: &Connect<'_>,
        version: Version,
        mut terms: Terms,
    ) -> Result<Self, End> {
        let requested_s = match version {
            Version::V3 if connect.clean => 0,
            Version::V3 => NEVER,
            Version::V5 => connect.properties.session_expiry_s.unwrap_or(0),
        };
        let settings = client.settings();
        // An MQTT 3.1.1 client is not told an interval, so its session is stored uncapped, and follows changes of the cap.
        let expiry_s = if version == Version::V5 {
            capped_expiry_s(requested_s, settings)
        } else {
            requested_s
        };
        terms.session_expiry_s = Some(expiry_s).filter(|granted_s| *granted_s != requested_s);
        (terms.receive_maximum, terms.topic_alias_maximum) =
            (settings.receive_maximum, settings.topic_alias_maximum);
        terms.rejects_qos2 = settings.reject_qos2_publish;
        terms.maximum_packet_size = u32::try_from(client.max_payload()).unwrap_or(u32::MAX).max(1);
        let mut session = Self {
            record: Record::default(),
            slot: Slot::default(),
            limits: Limits {
                version,
                client_receive_maximum: connect.properties.receive_maximum.unwrap_or(u16::MAX),
                receive_maximum: terms.receive_maximum,
                topic_alias_maximum: terms.topic_alias_maximum,
            },
            id_hash: hash(connect.id),
            has_no_local: false,
            has_withdrawn_will: false,
            consumers: super::consumers::Attachments::default(),
            changes: super::subscribe::Changes::default(),
            incoming: super::incoming::Incoming::new(version),
            window: super::window::Window::default(),
            retained: super::retained::Retained::default(),
            members: Vec::new(),
        };
        let will = will_of(client, connect, version)?;
        for _ in 0..ATTEMPTS_MAX {
            let (slot, stored) = take_over(client, connect).await?;
            session.slot = slot;
            terms.session_present = session.inherit(client, connect, stored).await?;
            (session.record.expiry_s, session.record.will) = (expiry_s, will.clone());
            match session.claim(client).await {
                Ok(()) => {
                    client.reply(&Control::Accept(terms));
                    return Ok(session);
                }
                Err(failure) if failure.kind == FailureKind::Conflict => {}
                Err(failure) => return Err(refusal("storing", &failure)),
            }
        }
        let text = format!(
            "other session with client ID {:?} is in the process of connecting",
            connect.id
        );
        Err(End::Error(reason::BUSY, text))
    }

    /// Builds the record of this connection from the `stored` one. Returns whether the session is resumed.
    async fn inherit(
        &mut self,
        client: &mut impl Client,
        connect: &Connect<'_>,
        stored: Option<Record>,
    ) -> Result<bool, End> {
        let is_resumed = !connect.clean && stored.as_ref().is_some_and(|record| !record.has_ended(client));
        // An earlier attempt for this CONNECT may have stored the record, although its PubAck was lost.
        let is_own = stored.as_ref().is_some_and(|record| {
            record.epoch > 0 && (record.epoch, &record.origin) == (self.record.epoch, &self.record.origin)
        });
        let was_new = is_own && self.record.created == self.record.epoch;
        let mut previous = stored.unwrap_or_default();
        if !is_own && (!is_resumed || previous.is_will_due(client)) {
            let published = previous.publish_will(client, true).await;
            published.map_err(|failure| refusal("publishing the will in the", &failure))?;
        }
        let epoch = previous.next_epoch(client);
        let owner = if is_resumed && previous.has_protected(client) {
            previous.owner.clone()
        } else {
            client.owner()
        };
        if !is_resumed {
            previous.retire_consumers();
            self.consumers.has_left_groups |= previous.subscriptions.queued(true).next().is_some();
            self.incoming.may_have_leftovers = self.slot.sequence > 0;
            previous = Record {
                created: epoch,
                stale: previous.stale,
                ..Record::default()
            };
        }
        self.record = Record {
            id: connect.id.to_owned(),
            origin: client.origin().to_owned(),
            epoch,
            left_ms: None,
            owner,
            ..previous
        };
        self.incoming.is_resumed = is_resumed && !was_new;
        Ok(self.incoming.is_resumed)
    }

    /// Restores the subscriptions and consumers of the session, and deletes the leftovers of a discarded session.
    pub async fn resume(&mut self, client: &mut impl Client) -> Result<(), End> {
        self.convert_consumers(client).await;
        self.activate_subscriptions(client);
        self.sync(client)
            .await
            .map_err(|failure| End::failed("resume session", &failure))?;
        self.resume_retained(client);
        if self.incoming.may_have_leftovers {
            self.load_unreleased(client).await?;
        }
        Ok(())
    }
}
