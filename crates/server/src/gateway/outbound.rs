//! An outbound gateway connection: receives the other cluster's interest, and sends messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use natterjack_config::cluster::RouteUrl;
use natterjack_proto::encode;
use natterjack_proto::quote::quote;
use natterjack_proto::route::{GatewayCommand, Interest, RouteConnect, RouteInfo, RouteOp};
use tokio::net::TcpStream;

use super::link::{Gateway, GatewaySub, Unwanted};
use super::replies::hash;
use super::{Gateways, log_end};
use crate::clock;
use crate::conn::CloseReason;
use crate::login::revalidate::Watch;
use crate::remote::{self, RemoteSubs};
use crate::router::lane::Lane;
use crate::router::sub::{Sub, Target};
use crate::server::Server;
use crate::server_link::{Heard, Refused, ServerLink, Speaker, converse, line_of, unquoted};

struct Task {
    server: Arc<Server>,
    gateways: Arc<Gateways>,
    link: ServerLink,
    gateway: Arc<Gateway>,
    /// The URL that was dialled.
    url: RouteUrl,
    subs: RemoteSubs,
    /// The `>` subscriptions of accounts in optimistic mode, in which the other cluster gets all messages until it
    /// announces its interest.
    everything: HashMap<Box<[u8]>, Arc<Sub>>,
    /// Whether the remote server has accepted this one, as its first PONG shows.
    is_admitted: bool,
    is_over: bool,
}

/// Serves the connection to `cluster` until it closes. Returns whether the remote server accepted this one.
pub(super) async fn serve(
    server: &Arc<Server>,
    gateways: &Arc<Gateways>,
    stream: TcpStream,
    cluster: &str,
    url: &RouteUrl,
) -> bool {
    let Ok(address) = stream.peer_addr() else {
        return false;
    };
    let mut link = gateways.opened(server, stream, address);
    let label = link.conn.label();
    tracing::info!("{label} - Creating outbound gateway connection to {cluster:?}");
    let info = match shake(server, gateways, &mut link, cluster, url).await {
        Ok(info) => info,
        Err(refused) => {
            link.refuse(refused);
            log_end(&link.conn, None);
            link.finish(server).await;
            return false;
        }
    };
    let id = &info.server_id;
    tracing::info!("{label} - Outbound gateway connection to {cluster:?} ({id}) registered");
    link.deadline = None;
    link.conn.facts.lock().connect.name.clone_from(id);
    remote::note_features(server, &link.conn, &info);
    let gateway = Arc::new(Gateway {
        conn: Arc::clone(&link.conn),
        cluster: cluster.to_owned(),
        hash: hash(cluster),
        remote_name: info.server_name.clone(),
        subscriptions: 0.into(),
    });
    let mut task = Task {
        server: Arc::clone(server),
        gateways: Arc::clone(gateways),
        link,
        gateway,
        url: url.clone(),
        subs: RemoteSubs::default(),
        everything: HashMap::new(),
        is_admitted: false,
        is_over: false,
    };
    gateways.outbound.write().push(Arc::clone(&task.gateway));
    task.on_description(&info, true);
    if !info.gateway_iom {
        task.want_everything();
    }
    converse(&mut task).await;
    task.leave();
    task.link.finish(&task.server).await;
    task.is_admitted
}

/// Runs TLS, reads the other side's INFO, and checks that it belongs to `cluster`.
pub(super) async fn await_info(
    server: &Arc<Server>,
    gateways: &Arc<Gateways>,
    link: &mut ServerLink,
    cluster: &str,
    url: &RouteUrl,
) -> Result<RouteInfo, Refused> {
    let options = &gateways.options;
    let tls = gateways.tls.load_full();
    let endpoint = tls.of_cluster(cluster);
    let host = gateways.known.lock().certified_name(cluster, url);
    let encrypted = Gateways::encrypt(link, endpoint, Some(&host)).await;
    encrypted.inspect_err(|_| gateways.known.lock().tls_names.reject(url))?;
    let deadline = clock::mono() + options.auth_timeout_ns;
    let late = Refused::saying("Authentication Timeout", CloseReason::AuthenticationTimeout);
    let info = loop {
        match link.hear(deadline, &late).await? {
            Heard::Info(json) => break RouteInfo::parse(&json),
            Heard::Error(text) => tracing::error!("{} - Gateway Error '{text}'", link.conn.label()),
            _ => return Err(Refused::silently(CloseReason::ProtocolViolation)),
        }
    };
    let info = info.map_err(|_| Refused::silently(CloseReason::ProtocolViolation))?;
    let label = link.conn.label();
    if info.gateway.is_empty() {
        let text = format!("Attempt to connect to gateway {cluster:?} using wrong port");
        return Err(Refused::saying(text, CloseReason::IncorrectPort));
    }
    if info.gateway != cluster {
        let theirs = quote(info.gateway.as_bytes());
        tracing::error!(
            "{label} - Failing connection to gateway {cluster:?}, remote gateway name is {theirs}"
        );
        let own = gateways.name();
        let text =
            format!("Connection from {own:?} rejected, wanted to connect to {cluster:?}, this is {theirs}");
        link.say(format!("-ERR '{text}'\r\n").as_bytes());
        return Err(Refused::silently(CloseReason::WrongGateway));
    }
    gateways.check_name(server, link, &info.server_name)?;
    let (all, name) = (Arc::clone(gateways), cluster.to_owned());
    link.watch = Watch::dialled(server, &link.conn, move || {
        Some(all.tls.load().of_cluster(&name)?.options.pinned.clone())
    });
    Ok(info)
}

/// The CONNECT for the server at `url` of `cluster`.
pub(super) fn connect(server: &Server, gateways: &Gateways, cluster: &str, url: &RouteUrl) -> RouteConnect {
    let options = &gateways.options;
    let mut connect = RouteConnect::default();
    connect.name.clone_from(&server.id);
    connect.gateway = gateways.name().to_owned();
    connect.tls_required = gateways.tls.load().of_cluster(cluster).is_some();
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
async fn shake(
    server: &Arc<Server>,
    gateways: &Arc<Gateways>,
    link: &mut ServerLink,
    cluster: &str,
    url: &RouteUrl,
) -> Result<RouteInfo, Refused> {
    let info = await_info(server, gateways, link, cluster, url).await?;
    let mut lines = Vec::new();
    connect(server, gateways, cluster, url).encode(&mut lines);
    gateways
        .info(server, link.conn.io.local_address())
        .encode(&mut lines);
    // Not traced, since they may include a password.
    let _closed = link.conn.outbound.queue_protocol(&lines);
    // Sent in the same write: a second write could fail before the remote server's rejection has been read.
    link.probe();
    link.flush();
    tracing::debug!(
        "{} - Gateway connect protocol sent to {cluster:?}",
        link.conn.label()
    );
    Ok(info)
}

impl Speaker for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, _: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Sub(interest) => self.on_interest(interest),
            RouteOp::Unsub(interest) => self.on_interest_gone(interest),
            RouteOp::Account { account, is_wanted } => self.on_account(account, *is_wanted),
            RouteOp::Ping => self.link.say(encode::PONG),
            RouteOp::Pong => {
                self.is_admitted = true;
                self.link.on_pong();
            }
            RouteOp::Info { json } => {
                let info = RouteInfo::parse(json);
                self.on_info(&info.map_err(|_| Refused::silently(CloseReason::ProtocolViolation))?);
            }
            RouteOp::Err { text } => {
                tracing::error!("{} - Gateway Error '{}'", self.link.conn.label(), unquoted(text));
            }
            // Messages arrive on inbound connections.
            RouteOp::Connect { .. } | RouteOp::Message(_) => {
                return Err(Refused::silently(CloseReason::ProtocolViolation));
            }
            _ => {}
        }
        Ok(())
    }

    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> + Send {
        std::iter::empty()
    }
}

impl Task {
    fn on_info(&mut self, info: &RouteInfo) {
        match GatewayCommand::from_code(info.gateway_cmd) {
            None => self.on_description(info, false),
            Some(GatewayCommand::Gossip) => self.gateways.learn(&self.server, info),
            Some(GatewayCommand::InterestBegins) => {}
            Some(GatewayCommand::InterestComplete) => {
                if let Ok(account) = BASE64_STANDARD.decode(&info.gateway_cmd_payload) {
                    self.on_account(&account, false);
                }
            }
        }
    }

    /// Handles an INFO without a gateway command: records the other cluster's addresses, and gossips them within this
    /// cluster.
    fn on_description(&self, info: &RouteInfo, is_first: bool) {
        let cluster = &self.gateway.cluster;
        let is_news = self
            .gateways
            .meet(&self.server, cluster, &info.gateway_urls, true);
        self.gateways.meet_peers(&self.server, info, Some(&self.url));
        if let (true, Some(own)) = (is_first || is_news, self.server.cluster.get()) {
            own.tell(&self.gateways.gossip(cluster, info.gateway_urls.clone()));
        }
    }

    /// Puts all accounts in optimistic mode, for an old nats-server that does not start in interest-only mode.
    fn want_everything(&mut self) {
        for account in self.server.accounts.all() {
            self.on_account(account.name.as_bytes(), true);
        }
    }

    /// Turns optimistic mode on or off for the account `name`.
    fn on_account(&mut self, name: &[u8], is_wanted: bool) {
        let account = std::str::from_utf8(name).ok();
        let Some(account) = account.and_then(|name| self.server.accounts.get(name)) else {
            return;
        };
        if !is_wanted {
            if let Some(sub) = self.everything.remove(name) {
                account.unsubscribe(&sub);
            }
        } else if !self.everything.contains_key(name) {
            let remote = GatewaySub {
                gateway: Arc::clone(&self.gateway),
                unwanted: Some(Unwanted::default()),
            };
            let sub = Sub::gateway(b">", None, remote);
            account.subscribe(&sub);
            self.everything.insert(name.into(), sub);
        }
    }

    /// The no-interest subjects of `account`, if it is in optimistic mode.
    fn unwanted(&self, account: &[u8]) -> Option<&Unwanted> {
        match &self.everything.get(account)?.target {
            Target::Gateway(remote) => remote.unwanted.as_ref(),
            _ => None,
        }
    }

    fn on_interest(&mut self, interest: &Interest<'_>) {
        if let (Some(unwanted), None) = (self.unwanted(interest.account), interest.queue) {
            unwanted.remove(interest.subject);
        }
        let key = line_of(interest);
        if self.subs.get(&key).is_some() {
            return;
        }
        let (conn, subject) = (&self.link.conn, interest.subject);
        let Some(account) = remote::account_of_interest(&self.server, conn, interest.account, subject) else {
            return;
        };
        let remote = GatewaySub {
            gateway: Arc::clone(&self.gateway),
            unwanted: None,
        };
        let sub = Sub::gateway(subject, interest.queue, remote);
        if self.subs.add(key, account, sub) {
            self.gateway.subscriptions.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn on_interest_gone(&mut self, interest: &Interest<'_>) {
        if self.subs.end(&line_of(interest)) {
            self.gateway.subscriptions.fetch_sub(1, Ordering::Relaxed);
        }
        if let (Some(unwanted), None) = (self.unwanted(interest.account), interest.queue) {
            unwanted.add(interest.subject);
        }
    }

    /// Unregisters the connection.
    fn leave(&mut self) {
        if std::mem::replace(&mut self.is_over, true) {
            return;
        }
        let is_other = |gateway: &Arc<Gateway>| !Arc::ptr_eq(gateway, &self.gateway);
        self.gateways.outbound.write().retain(is_other);
        self.subs.end_all();
        let accounts: Vec<_> = self.everything.keys().cloned().collect();
        for account in accounts {
            self.on_account(&account, false);
        }
        log_end(&self.link.conn, Some(&self.gateway.remote_name));
        tracing::debug!("Attempting reconnect for gateway {:?}", self.gateway.cluster);
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if !self.is_over {
            self.leave();
            self.link.conn.io.shutdown();
        }
    }
}
