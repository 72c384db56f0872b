//! An outbound gateway connection: receives the other cluster's interest, and sends messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use natterjack_config::cluster::RouteUrl;
use natterjack_net::clock;
use natterjack_proto::encode;
use natterjack_proto::route::{GatewayCommand, Interest, RouteConnect, RouteInfo, RouteOp};
use natterjack_text::go::quote;
use tokio::net::TcpStream;

use super::Gateways;
use super::link::{Gateway, GatewaySub, NoInterest};
use super::replies::hash;
use crate::broker::Broker;
use crate::conn::CloseReason;
use crate::link::remote::{self, RemoteSubs, log_closed};
use crate::link::{HandshakeOp, LinkHandler, Refused, ServerLink, read_loop, remote_sub_key, unquoted};
use crate::login::revalidate::RevalidationTask;
use crate::router::dispatcher::Dispatcher;
use crate::router::sub::{Sub, Target};

struct Task {
    broker: Arc<Broker>,
    gateways: Arc<Gateways>,
    link: ServerLink,
    gateway: Arc<Gateway>,
    /// The URL that was dialled.
    url: RouteUrl,
    subs: RemoteSubs,
    /// The `>` subscriptions of accounts in optimistic mode, in which the other cluster gets all messages until it
    /// announces its interest.
    optimistic: HashMap<Box<[u8]>, Arc<Sub>>,
    /// Whether the remote server has accepted this one, as its first PONG shows.
    is_accepted: bool,
    is_unregistered: bool,
}

/// Serves the connection to `cluster` until it closes. Returns whether the remote server accepted this one.
pub(super) async fn serve(
    broker: &Arc<Broker>,
    gateways: &Arc<Gateways>,
    stream: TcpStream,
    cluster: &str,
    url: &RouteUrl,
) -> bool {
    let Ok(address) = stream.peer_addr() else {
        return false;
    };
    let mut link = gateways.open_link(broker, stream, address);
    let label = link.conn.label();
    tracing::info!("{label} - Creating outbound gateway connection to {cluster:?}");
    let info = match handshake(broker, gateways, &mut link, cluster, url).await {
        Ok(info) => info,
        Err(refused) => {
            link.refuse(refused);
            log_closed(&link.conn, None);
            link.finish(broker).await;
            return false;
        }
    };
    let id = &info.server_id;
    tracing::info!("{label} - Outbound gateway connection to {cluster:?} ({id}) registered");
    link.deadline = None;
    link.conn.state.lock().connect.name.clone_from(id);
    remote::record_features(broker, &link.conn, &info);
    let gateway = Arc::new(Gateway {
        conn: Arc::clone(&link.conn),
        cluster: cluster.to_owned(),
        hash: hash(cluster),
        remote_name: info.server_name.clone(),
        splits_api_interest: info.nj_api_interest,
        subscriptions: 0.into(),
    });
    let mut task = Task {
        broker: Arc::clone(broker),
        gateways: Arc::clone(gateways),
        link,
        gateway,
        url: url.clone(),
        subs: RemoteSubs::default(),
        optimistic: HashMap::new(),
        is_accepted: false,
        is_unregistered: false,
    };
    gateways.outbound.write().push(Arc::clone(&task.gateway));
    task.on_cluster_info(&info, true);
    if !info.gateway_iom {
        task.start_optimistic_mode();
    }
    read_loop(&mut task).await;
    task.unregister();
    task.link.finish(&task.broker).await;
    task.is_accepted
}

/// Runs TLS, reads the other side's INFO, and checks that it belongs to `cluster`.
pub(super) async fn await_info(
    broker: &Arc<Broker>,
    gateways: &Arc<Gateways>,
    link: &mut ServerLink,
    cluster: &str,
    url: &RouteUrl,
) -> Result<RouteInfo, Refused> {
    let options = &gateways.options;
    let tls = gateways.tls.load_full();
    let endpoint = tls.for_cluster(cluster);
    let host = gateways.known.lock().tls_name(cluster, url);
    let encrypted = Gateways::tls_handshake(link, endpoint, Some(&host)).await;
    encrypted.inspect_err(|_| gateways.known.lock().tls_names.reject(url))?;
    let deadline = clock::mono() + options.auth_timeout_ns;
    let on_timeout = Refused::with_error("Authentication Timeout", CloseReason::AuthenticationTimeout);
    let info = loop {
        match link.read_handshake_op(deadline, &on_timeout).await? {
            HandshakeOp::Info(json) => break RouteInfo::parse(&json),
            HandshakeOp::Error(text) => tracing::error!("{} - Gateway Error '{text}'", link.conn.label()),
            _ => return Err(Refused::silent(CloseReason::ProtocolViolation)),
        }
    };
    let info = info.map_err(|_| Refused::silent(CloseReason::ProtocolViolation))?;
    let label = link.conn.label();
    if info.gateway.is_empty() {
        let text = format!("Attempt to connect to gateway {cluster:?} using wrong port");
        return Err(Refused::with_error(text, CloseReason::IncorrectPort));
    }
    if info.gateway != cluster {
        let theirs = quote(info.gateway.as_bytes());
        tracing::error!(
            "{label} - Failing connection to gateway {cluster:?}, remote gateway name is {theirs}"
        );
        let own = gateways.name();
        let text =
            format!("Connection from {own:?} rejected, wanted to connect to {cluster:?}, this is {theirs}");
        link.send(format!("-ERR '{text}'\r\n").as_bytes());
        return Err(Refused::silent(CloseReason::WrongGateway));
    }
    remote::check_version(&info)?;
    gateways.check_name(broker, link, &info.server_name)?;
    let (all, name) = (Arc::clone(gateways), cluster.to_owned());
    link.watch = RevalidationTask::dialled(broker, &link.conn, move || {
        Some(all.tls.load().for_cluster(&name)?.options.pinned.clone())
    });
    Ok(info)
}

/// The CONNECT for the server at `url` of `cluster`.
pub(super) fn build_connect(
    broker: &Broker,
    gateways: &Gateways,
    cluster: &str,
    url: &RouteUrl,
) -> RouteConnect {
    let options = &gateways.options;
    let mut connect = RouteConnect::default();
    connect.name.clone_from(&broker.id);
    connect.gateway = gateways.name().to_owned();
    connect.tls_required = gateways.tls.load().for_cluster(cluster).is_some();
    let login = match &url.user {
        None => (&options.user, &options.password),
        own => (own, &url.password),
    };
    connect.user = login.0.clone().unwrap_or_default();
    connect.pass = login
        .1
        .as_ref()
        .map(|p| p.expose().to_owned())
        .unwrap_or_default();
    connect
}

/// Runs the handshake of a gateway, and returns the other side's INFO.
async fn handshake(
    broker: &Arc<Broker>,
    gateways: &Arc<Gateways>,
    link: &mut ServerLink,
    cluster: &str,
    url: &RouteUrl,
) -> Result<RouteInfo, Refused> {
    let info = await_info(broker, gateways, link, cluster, url).await?;
    let mut lines = Vec::new();
    build_connect(broker, gateways, cluster, url).encode(&mut lines);
    gateways
        .info(broker, link.conn.io.local_address())
        .encode(&mut lines);
    // Not traced, since they may include a password.
    let _closed = link.conn.outbound.queue_protocol(&lines);
    // Sent in the same write: a second write could fail before the remote server's rejection has been read.
    link.send_first_ping();
    link.flush();
    natterjack_net::debug!(
        "{} - Gateway connect protocol sent to {cluster:?}",
        link.conn.label()
    );
    Ok(info)
}

impl LinkHandler for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, _: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Sub(interest) => self.on_sub(interest),
            RouteOp::Unsub(interest) => self.on_unsub(interest),
            RouteOp::Account { account, is_wanted } => self.set_optimistic(account, *is_wanted),
            RouteOp::Ping => self.link.send(encode::PONG),
            RouteOp::Pong => {
                self.is_accepted = true;
                self.link.on_pong();
            }
            RouteOp::Info { json } => {
                let info = RouteInfo::parse(json);
                self.on_info(&info.map_err(|_| Refused::silent(CloseReason::ProtocolViolation))?);
            }
            RouteOp::Err { text } => {
                tracing::error!("{} - Gateway Error '{}'", self.link.conn.label(), unquoted(text));
            }
            // Messages arrive on inbound connections.
            RouteOp::Connect { .. } | RouteOp::Message(_) => {
                return Err(Refused::silent(CloseReason::ProtocolViolation));
            }
            _ => {}
        }
        Ok(())
    }

    fn dispatchers(&mut self) -> impl Iterator<Item = &mut Dispatcher> + Send {
        std::iter::empty()
    }
}

impl Task {
    fn on_info(&mut self, info: &RouteInfo) {
        match GatewayCommand::from_code(info.gateway_cmd) {
            None => self.on_cluster_info(info, false),
            Some(GatewayCommand::Gossip) => self.gateways.on_gossip(&self.broker, info),
            Some(GatewayCommand::InterestBegins) => {}
            Some(GatewayCommand::InterestComplete) => {
                if let Ok(account) = BASE64_STANDARD.decode(&info.gateway_cmd_payload) {
                    self.set_optimistic(&account, false);
                }
            }
        }
    }

    /// Handles an INFO without a gateway command: records the other cluster's addresses, and gossips them within this
    /// cluster.
    fn on_cluster_info(&self, info: &RouteInfo, is_first: bool) {
        let cluster = &self.gateway.cluster;
        let changed = self
            .gateways
            .discover(&self.broker, cluster, &info.gateway_urls, true);
        self.gateways.register_peers(&self.broker, info, Some(&self.url));
        if let (true, Some(own)) = (is_first || changed, self.broker.cluster.get()) {
            own.broadcast(&self.gateways.gossip_line(cluster, info.gateway_urls.clone()));
        }
    }

    /// Puts all accounts in optimistic mode, for an old nats-server that does not start in interest-only mode.
    fn start_optimistic_mode(&mut self) {
        for account in self.broker.accounts.all() {
            self.set_optimistic(account.name.as_bytes(), true);
        }
    }

    /// Turns optimistic mode on or off for the account `name`.
    fn set_optimistic(&mut self, name: &[u8], is_optimistic: bool) {
        let account = std::str::from_utf8(name).ok();
        let Some(account) = account.and_then(|name| self.broker.accounts.get(name)) else {
            return;
        };
        if !is_optimistic {
            if let Some(sub) = self.optimistic.remove(name) {
                account.unsubscribe(&sub);
            }
        } else if !self.optimistic.contains_key(name) {
            let remote = GatewaySub {
                gateway: Arc::clone(&self.gateway),
                no_interest: Some(NoInterest::default()),
            };
            let sub = Sub::gateway(b">", None, remote);
            account.subscribe(&sub);
            self.optimistic.insert(name.into(), sub);
        }
    }

    /// The no-interest subjects of `account`, if it is in optimistic mode.
    fn no_interest(&self, account: &[u8]) -> Option<&NoInterest> {
        match &self.optimistic.get(account)?.target {
            Target::Gateway(remote) => remote.no_interest.as_ref(),
            _ => None,
        }
    }

    fn on_sub(&mut self, interest: &Interest<'_>) {
        if let (Some(no_interest), None) = (self.no_interest(interest.account), interest.queue) {
            no_interest.remove(interest.subject);
        }
        let key = remote_sub_key(interest);
        if self.subs.get(&key).is_some() {
            return;
        }
        let (conn, subject) = (&self.link.conn, interest.subject);
        let Some(account) = remote::account_or_placeholder(&self.broker, conn, interest.account, subject)
        else {
            return;
        };
        let remote = GatewaySub {
            gateway: Arc::clone(&self.gateway),
            no_interest: None,
        };
        let sub = Sub::gateway(subject, interest.queue, remote);
        if self.subs.add(key, account, sub) {
            self.gateway.subscriptions.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn on_unsub(&mut self, interest: &Interest<'_>) {
        if self.subs.remove(&remote_sub_key(interest)) {
            self.gateway.subscriptions.fetch_sub(1, Ordering::Relaxed);
        }
        if let (Some(no_interest), None) = (self.no_interest(interest.account), interest.queue) {
            no_interest.add(interest.subject);
        }
    }

    /// Unregisters the connection.
    fn unregister(&mut self) {
        if std::mem::replace(&mut self.is_unregistered, true) {
            return;
        }
        let is_other = |gateway: &Arc<Gateway>| !Arc::ptr_eq(gateway, &self.gateway);
        self.gateways.outbound.write().retain(is_other);
        self.subs.remove_all();
        let accounts: Vec<_> = self.optimistic.keys().cloned().collect();
        for account in accounts {
            self.set_optimistic(&account, false);
        }
        log_closed(&self.link.conn, Some(&self.gateway.remote_name));
        natterjack_net::debug!("Attempting reconnect for gateway {:?}", self.gateway.cluster);
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if !self.is_unregistered {
            self.unregister();
            self.link.conn.io.shutdown();
        }
    }
}
