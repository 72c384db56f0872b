//! Collects the data for the checks: through the JetStream API as an ordinary user, and from all servers as a user of
//! the system account.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use natterjack_client::{Info, RequestError};
use natterjack_findings::Finding;
use natterjack_findings::consumer::{Explanation, needs_explanation};
use natterjack_findings::stream::Refusals;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::errors::CONSUMER_NOT_FOUND;
use natterjack_jsapi::extensions::ConsumerStatus;
use natterjack_jsapi::extensions::tier::{STREAM_TIER, SavedStream, TierStatus};
use natterjack_jsapi::stream::{Storage, StreamInfo};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::consumer::settings::is_nats_server;
use crate::input::values::now;
use crate::jetstream::listing::{self, Listing, Unavailable};
use crate::server::meta::{self, MetaGroup};
use crate::server::system::gather_until;
use crate::session::{NO_META_LEADER, Session, is_api_error, parse_response, take_server_error};
use crate::typed::{from_value, list};

/// Consumer lists requested at a time. After this many have failed, the rest are not requested.
const LISTS_IN_FLIGHT: usize = 16;
/// Maximum number of accounts requested from a server.
const ACCOUNTS_MAX: u32 = 100_000;

const NOT_ENABLED_FOR_ACCOUNT: u16 = 10039;
const NOT_ENABLED: u16 = 10076;
/// The response to `STREAM.TIER` for a stream without a tier.
pub(super) const NO_TIER: u16 = 10052;

/// A part of the snapshot that checks depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Connection,
    /// Whether JetStream responds and has a meta leader.
    JetStream,
    /// Which servers of the cluster are online.
    Membership,
    /// The servers' monitoring data.
    Servers,
    Account,
    Streams,
    Consumers,
    /// The publishes that streams have refused.
    Refusals,
    /// The state of the streams' tiers.
    Tiers,
    /// The streams in the tiers' buckets.
    SavedStreams,
    /// What `CONSUMER.EXPLAIN` adds to the infos.
    Explanations,
}

/// Why the data of a source is not complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Gap {
    Missing(String),
    Partial(String),
}

/// How the account's JetStream API responded.
#[derive(Debug, Default)]
pub(super) enum JetStream {
    /// No request was sent, or the user lacks the permission.
    #[default]
    Unknown,
    Available(Box<AccountInfo>),
    Disabled(&'static str),
    NoMetaLeader,
    Failed(String),
}

/// A stream or consumer with the name of its account, which is empty for the user's own.
pub(super) type Owned<T> = (String, T);

/// The data that the checks inspect.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) url: String,
    pub(super) has_password: bool,
    pub(super) info: Info,
    pub(super) rtt: Duration,
    pub(super) now: GoTime,
    pub(super) jetstream: JetStream,
    /// Streams and consumers that have a leader.
    pub(super) streams: Vec<Owned<StreamInfo>>,
    pub(super) consumers: Vec<Owned<ConsumerInfo>>,
    /// By the index in `streams`.
    pub(super) refusals: BTreeMap<usize, Refusals>,
    pub(super) tiers: BTreeMap<usize, TierStatus>,
    /// Why a policy does not save a stream.
    pub(super) not_saved: BTreeMap<usize, String>,
    /// The streams in all tiers of the accounts that have never had a message here.
    pub(super) saved: Vec<SavedStream>,
    /// By the index in `consumers`, for those that need one.
    pub(super) explanations: BTreeMap<usize, (ConsumerStatus, Explanation)>,
    pub(super) unavailable_streams: Vec<Owned<Unavailable>>,
    /// Each with the name of its stream.
    pub(super) unavailable_consumers: Vec<Owned<(String, Unavailable)>>,
    /// This and the responses below are available only to the system account.
    pub(super) meta: Vec<MetaGroup>,
    pub(super) jsz: Vec<Value>,
    pub(super) varz: Vec<Value>,
    pub(super) healthz: Vec<Value>,
    /// The servers' own findings, if all servers have them.
    pub(super) reported: Option<Vec<Finding>>,
    pub(super) gaps: BTreeMap<Source, Gap>,
}

impl Snapshot {
    pub(super) async fn collect(session: &Session) -> anyhow::Result<Self> {
        let client = session.client().await?;
        // The fastest of several round trips, so that one hiccup is not taken for distance.
        let mut rtt = Duration::MAX;
        for _ in 0..3 {
            let started = Instant::now();
            client.flush().await?;
            rtt = rtt.min(started.elapsed());
        }
        let context = &session.context;
        let mut snapshot = Self {
            rtt,
            url: context.url.clone(),
            has_password: !context.login.password.is_empty()
                || !context.login.token.is_empty()
                || context.url.contains('@'),
            info: client.server_info().as_ref().clone(),
            now: now(),
            ..Self::default()
        };
        if snapshot.info.acc_is_sys {
            snapshot.collect_as_system(session).await?;
        } else {
            snapshot.collect_as_user(session).await?;
        }
        super::tiers::collect(&mut snapshot, session).await?;
        if !snapshot.unavailable_streams.is_empty() {
            let reason = "unavailable streams cannot be inspected";
            snapshot.add_gap(
                &[Source::Streams, Source::Consumers],
                &Gap::Partial(reason.into()),
            );
        }
        if !snapshot.unavailable_consumers.is_empty() {
            let reason = "unavailable consumers cannot be inspected";
            snapshot.add_gap(&[Source::Consumers], &Gap::Partial(reason.into()));
        }
        for (source, basis) in [
            (Source::Refusals, Source::Streams),
            (Source::Tiers, Source::Streams),
            (Source::SavedStreams, Source::Streams),
            (Source::Explanations, Source::Consumers),
        ] {
            if let Some(gap) = snapshot.gaps.get(&basis).cloned() {
                snapshot.add_gap(&[source], &gap);
            }
        }
        Ok(snapshot)
    }

    /// Sends each of the API `calls` that only Natterjack knows, and returns the responses by their keys.
    async fn explain(
        &mut self,
        session: &Session,
        source: Source,
        calls: Vec<(usize, String)>,
    ) -> Vec<(usize, Value)> {
        let request = async |(index, call): (usize, String)| (index, session.api(&call, &Value::Null).await);
        let mut responses = futures_util::stream::iter(calls)
            .map(request)
            .buffered(LISTS_IN_FLIGHT);
        let (mut all, mut failures) = (Vec::new(), 0);
        while failures < LISTS_IN_FLIGHT
            && let Some((index, response)) = responses.next().await
        {
            match response {
                Ok(response) => all.push((index, response)),
                // An ephemeral consumer can end at any time.
                Err(error) if is_api_error(&error, CONSUMER_NOT_FOUND.err_code) => {}
                Err(error) if source == Source::Tiers && is_api_error(&error, NO_TIER) => {}
                Err(error) => {
                    failures += 1;
                    self.add_gap(
                        &[source],
                        &Gap::Partial(format!("some requests failed ({error:#})")),
                    );
                }
            }
        }
        all
    }

    async fn collect_explanations(&mut self, session: &Session) -> anyhow::Result<()> {
        if is_nats_server(session).await? {
            self.add_gap(
                &[Source::Refusals],
                &Gap::Missing("nats-server does not count them".into()),
            );
            return Ok(());
        }
        let streams = self
            .streams
            .iter()
            .map(|(_, stream)| format!("STREAM.EXPLAIN.{}", stream.config.name));
        let calls = streams.enumerate().collect();
        for (index, response) in self.explain(session, Source::Refusals, calls).await {
            self.refusals
                .extend(Refusals::deserialize(&response["refused"]).map(|refusals| (index, refusals)));
            self.not_saved.extend(
                response["not_saved"]
                    .as_str()
                    .map(|cause| (index, cause.to_owned())),
            );
        }
        let on_disk = self
            .streams
            .iter()
            .enumerate()
            .filter(|(_, (_, stream))| stream.config.storage == Storage::File);
        let calls = on_disk
            .map(|(index, (_, stream))| (index, format!("{STREAM_TIER}.{}", stream.config.name)))
            .collect();
        for (index, response) in self.explain(session, Source::Tiers, calls).await {
            self.tiers.insert(index, from_value(&response)?);
        }
        let consumers = self
            .consumers
            .iter()
            .enumerate()
            .filter(|(_, (_, info))| needs_explanation(info));
        let calls = consumers
            .map(|(index, (_, c))| (index, format!("CONSUMER.EXPLAIN.{}.{}", c.stream_name, c.name)))
            .collect();
        for (index, response) in self.explain(session, Source::Explanations, calls).await {
            self.explanations.insert(
                index,
                (from_value(&response)?, Explanation::deserialize(&response)?),
            );
            // Replaces the listed info, so that it matches the explanation.
            self.consumers[index].1 = from_value(&response)?;
        }
        Ok(())
    }

    /// Stores the findings of the FINDINGZ `responses`. Without them, some checks would need a user of each account.
    fn add_reported(&mut self, responses: &[Value]) {
        if responses.len() < self.varz.len().max(1) {
            let gap = Gap::Missing("a user of the account is required".into());
            return self.add_gap(&[Source::Account, Source::Refusals, Source::Explanations], &gap);
        }
        let of_server =
            |response: &Value| Vec::<Finding>::deserialize(&response["data"]["findings"]).unwrap_or_default();
        self.reported = Some(responses.iter().flat_map(of_server).collect());
        if responses
            .iter()
            .any(|response| response["data"]["incomplete"] == true)
        {
            self.add_gap(
                &[Source::Streams, Source::Consumers],
                &Gap::Partial("some streams did not answer in time".into()),
            );
        }
    }

    /// Records `gap` for those of `sources` that have none yet.
    pub(super) fn add_gap(&mut self, sources: &[Source], gap: &Gap) {
        for source in sources {
            self.gaps.entry(*source).or_insert_with(|| gap.clone());
        }
    }

    async fn collect_as_user(&mut self, session: &Session) -> anyhow::Result<()> {
        let reason = "a system account user is required";
        self.add_gap(&[Source::Servers], &Gap::Missing(reason.into()));
        if !self.info.cluster.is_empty() {
            let reason =
                "without a system account user, only servers with this account's replicas are visible";
            self.add_gap(&[Source::Membership], &Gap::Partial(reason.into()));
        }
        self.jetstream = request_account(session).await?;
        let reason = match self.jetstream {
            JetStream::Available(_) => {
                self.collect_streams(session).await;
                return self.collect_explanations(session).await;
            }
            JetStream::Unknown => "this user may not use the JetStream API",
            _ => "JetStream is not available",
        };
        let gap = Gap::Missing(reason.into());
        self.add_gap(&[Source::Account, Source::Streams, Source::Consumers], &gap);
        if !self.info.cluster.is_empty() {
            self.gaps.insert(Source::Membership, gap.clone());
        }
        if matches!(
            self.jetstream,
            JetStream::Unknown | JetStream::Disabled(_) | JetStream::Failed(_)
        ) {
            self.add_gap(&[Source::JetStream], &gap);
        }
        Ok(())
    }

    async fn collect_streams(&mut self, session: &Session) {
        let Listing { found, unavailable } = match listing::streams(session, None).await {
            Ok(listing) => listing,
            Err(error) => {
                self.jetstream = JetStream::from_error(&error);
                let gap = Gap::Missing("the streams could not be listed".into());
                return self.add_gap(
                    &[
                        Source::JetStream,
                        Source::Account,
                        Source::Streams,
                        Source::Consumers,
                    ],
                    &gap,
                );
            }
        };
        self.unavailable_streams
            .extend(unavailable.into_iter().map(|stream| (String::new(), stream)));
        let led = found
            .into_iter()
            .filter(|s| Unavailable::if_leaderless("", s.cluster.as_ref()).is_none());
        self.streams.extend(led.map(|stream| (String::new(), stream)));
        let with_consumers = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.state.consumer_count > 0);
        let names: Vec<String> = with_consumers
            .map(|(_, stream)| stream.config.name.clone())
            .collect();
        let list = async |stream: String| (listing::consumers(session, &stream).await, stream);
        let mut lists = futures_util::stream::iter(names)
            .map(list)
            .buffered(LISTS_IN_FLIGHT);
        let mut failures = 0;
        while failures < LISTS_IN_FLIGHT {
            match lists.next().await {
                Some((Ok(listing), stream)) => self.add_consumers(&stream, listing),
                Some((Err(error), _)) => {
                    failures += 1;
                    let reason = format!("some consumers could not be listed ({error:#})");
                    self.add_gap(&[Source::Consumers], &Gap::Partial(reason));
                }
                None => break,
            }
        }
    }

    fn add_consumers(&mut self, stream: &str, Listing { found, unavailable }: Listing<ConsumerInfo>) {
        let led = found
            .into_iter()
            .filter(|c| Unavailable::if_leaderless("", c.cluster.as_ref()).is_none());
        self.consumers
            .extend(led.map(|consumer| (String::new(), consumer)));
        let owned = |consumer| (String::new(), (stream.to_owned(), consumer));
        self.unavailable_consumers
            .extend(unavailable.into_iter().map(owned));
    }

    async fn collect_as_system(&mut self, session: &Session) -> anyhow::Result<()> {
        const ALL: [Source; 6] = [
            Source::Account,
            Source::JetStream,
            Source::Membership,
            Source::Servers,
            Source::Streams,
            Source::Consumers,
        ];

        let servers = meta::gather_members(session).await?;
        if servers.is_empty() {
            self.add_gap(
                &ALL,
                &Gap::Missing("no server responded to system requests".into()),
            );
            return Ok(());
        }
        self.meta = MetaGroup::all(&servers);
        if self.meta.is_empty() && !self.info.cluster.is_empty() {
            let reason = "without clustered JetStream, servers keep no list of their peers";
            self.add_gap(&[Source::Membership], &Gap::Missing(reason.into()));
        }
        let request = async |endpoint: &str, body: Value| {
            let subject = format!("$SYS.REQ.SERVER.PING.{endpoint}");
            let mut responses =
                gather_until(session, &subject, &body, |all| all.len() >= servers.len()).await?;
            responses.retain(|response| response["data"].is_object());
            responses.sort_by_key(|response| response["server"]["name"].to_string());
            anyhow::Ok(responses)
        };
        let details = json!({"accounts": true, "streams": true, "consumer": true, "config": true, "limit": ACCOUNTS_MAX});
        self.varz = request("VARZ", json!({})).await?;
        self.healthz = request("HEALTHZ", json!({})).await?;
        self.jsz = request("JSZ", details).await?;
        // nats-server does not answer FINDINGZ, so it is sent only if all servers are Natterjack.
        let has_findings = !self.varz.is_empty()
            && self
                .varz
                .iter()
                .all(|varz| varz["data"]["natterjack"].is_string());
        let reported = if has_findings {
            request("FINDINGZ", json!({})).await?
        } else {
            Vec::new()
        };
        self.add_reported(&reported);
        let is_short = [&self.varz, &self.healthz, &self.jsz]
            .iter()
            .any(|all| all.len() < servers.len());
        if is_short
            || self
                .meta
                .iter()
                .any(|group| (group.responded.len() as u64) < group.size)
        {
            let reason = "some servers did not respond, and streams that only they hold are not visible";
            self.add_gap(
                &[Source::Servers, Source::Streams, Source::Consumers],
                &Gap::Partial(reason.into()),
            );
        }
        self.add_replicas()
    }

    /// Fills the streams and consumers from `jsz`, each as its leader reports it.
    pub(super) fn add_replicas(&mut self) -> anyhow::Result<()> {
        for ([_, account, stream, consumer], info) in best_replicas(&self.jsz) {
            let account = account.to_owned();
            if consumer.is_empty() {
                let info: StreamInfo = from_value(info)?;
                match Unavailable::if_leaderless(stream, info.cluster.as_ref()) {
                    Some(unavailable) => self.unavailable_streams.push((account, unavailable)),
                    None => self.streams.push((account, info)),
                }
            } else {
                let info: ConsumerInfo = from_value(info)?;
                match Unavailable::if_leaderless(consumer, info.cluster.as_ref()) {
                    Some(unavailable) => self
                        .unavailable_consumers
                        .push((account, (stream.to_owned(), unavailable))),
                    None => self.consumers.push((account, info)),
                }
            }
        }
        Ok(())
    }
}

/// One replica of each stream and consumer in JSZ responses, preferring the leader. The key is the domain, account,
/// stream and consumer, which is empty for a stream.
fn best_replicas(responses: &[Value]) -> BTreeMap<[&str; 4], &Value> {
    let mut best = BTreeMap::new();
    for response in responses {
        let server = &response["server"];
        let accounts = list(&response["data"]["account_details"]);
        let streams =
            accounts.flat_map(|account| list(&account["stream_detail"]).map(move |stream| (account, stream)));
        for (account, stream) in streams {
            let consumers = list(&stream["consumer_detail"]).map(|consumer| (&consumer["name"], consumer));
            for (name, info) in consumers.chain([(&Value::Null, stream)]) {
                let key = [&server["domain"], &account["name"], &stream["name"], name];
                let known = best
                    .entry(key.map(|name| name.as_str().unwrap_or_default()))
                    .or_insert(info);
                if info["cluster"]["leader"] == server["name"] {
                    *known = info;
                }
            }
        }
    }
    best
}

impl JetStream {
    fn from_error(error: &anyhow::Error) -> Self {
        if is_api_error(error, NO_META_LEADER) {
            Self::NoMetaLeader
        } else if is_api_error(error, NOT_ENABLED_FOR_ACCOUNT) {
            Self::Disabled("JetStream is not enabled for this account")
        } else if is_api_error(error, NOT_ENABLED) {
            Self::Disabled("JetStream is not enabled on the server")
        } else {
            Self::Failed(format!("{error:#}"))
        }
    }
}

async fn request_account(session: &Session) -> anyhow::Result<JetStream> {
    let client = session.client().await?;
    let mut events = client.events();
    let subject = format!("{}INFO", session.context.api_prefix());
    let response = session.request(&subject, b"").await;
    let error = match response.and_then(|reply| parse_response(reply.payload())) {
        Ok(account) => return Ok(JetStream::Available(Box::new(from_value(&account)?))),
        Err(error) => error,
    };
    if take_server_error(&mut events).is_some_and(|error| error.contains("Permissions Violation")) {
        return Ok(JetStream::Unknown);
    }
    let has_no_responders = matches!(error.downcast_ref(), Some(RequestError::NoResponders));
    Ok(if has_no_responders && !client.server_info().jetstream {
        JetStream::Disabled("JetStream is not enabled on the server")
    } else {
        JetStream::from_error(&error)
    })
}
