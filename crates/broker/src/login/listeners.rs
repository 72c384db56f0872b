//! The users and the TLS settings of each listener, derived from the configuration.

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};

use natterjack_auth::proxy::Proxies;
use natterjack_auth::users::{KnownServers, Users};
use natterjack_auth::{Directory, GLOBAL_ACCOUNT, User};
use natterjack_config::cluster::RouteUrl;
use natterjack_config::leafnodes::LeafNodes;
use natterjack_config::options::Secret;
use natterjack_config::{Options, Tls};
use natterjack_net::tls::Endpoint;
use natterjack_subject::names::random_name;

use crate::active_config::ActiveConfig;
use crate::broker::Broker;
use crate::conn::{Conn, Kind};

/// The user of anonymous clients if only the system account has users. It survives a reload, so that no client is
/// disconnected.
static IMPLICIT_USER: LazyLock<User> = LazyLock::new(|| {
    let token = |length| {
        let mut letters = String::new();
        random_name(length, &mut rand::random, &mut letters);
        letters
    };
    User {
        name: format!("nats-{}", token(8)),
        password: token(32),
        account: GLOBAL_ACCOUNT.into(),
        ..User::default()
    }
});

/// The users of the listeners for clients and leaf nodes. Listeners without settings of their own share the server's.
#[derive(Debug)]
pub struct ListenerUsers {
    pub client: Arc<Users>,
    pub(crate) websocket: Arc<Users>,
    pub mqtt: Arc<Users>,
    leaf: Arc<Users>,
    leaf_websocket: Arc<Users>,
    /// The proxies of leaf nodes, if `leafnodes { authorization }` has users.
    leaf_proxies: Option<Proxies>,
}

/// A listener's single user or token from its `authorization` block, and its `no_auth_user`.
struct ListenerAuth<'a> {
    user: Option<&'a str>,
    password: Option<&'a str>,
    token: Option<&'a str>,
    no_auth_user: Option<&'a String>,
}

impl ListenerUsers {
    pub fn new(config: &ActiveConfig) -> Self {
        let (options, mqtt) = (&config.options, &config.mqtt);
        let websocket = config.tls.websocket.as_ref().map(|port| &port.options);
        let leaf_directory = leaf_directory(&config.leafnodes);
        let (mut mapped, leaf_mapped) = mapped_connection_types(config);
        if leaf_directory.is_none() {
            mapped.extend(&leaf_mapped);
        }
        let users = |listener: &ListenerAuth<'_>| {
            Arc::new(match config.trust {
                Some(_) => Users::default(),
                None => users(options, listener, &mapped),
            })
        };
        let authorization = &options.authorization;
        let server_auth = ListenerAuth {
            user: authorization.user.as_deref(),
            password: authorization.password.as_deref(),
            token: authorization.token.as_deref(),
            no_auth_user: options.no_auth_user.as_ref(),
        };
        let client = users(&server_auth);
        let with_no_auth_user = |no_auth_user: Option<&String>| match no_auth_user {
            Some(_) => users(&ListenerAuth {
                no_auth_user,
                ..server_auth
            }),
            None => Arc::clone(&client),
        };
        let leaf_users = leaf_directory.map(|directory| Arc::new(Users::new(directory, None, leaf_mapped)));
        let websocket_no_auth_user = websocket.and_then(|listener| listener.no_auth_user.as_ref());
        Self {
            websocket: match websocket.filter(|listener| listener.has_own_logins()) {
                Some(listener) => users(&ListenerAuth {
                    user: listener.user.as_deref(),
                    password: listener.password.as_ref().map(Secret::expose),
                    token: listener.token.as_ref().map(Secret::expose),
                    no_auth_user: websocket_no_auth_user,
                }),
                None => Arc::clone(&client),
            },
            mqtt: if mqtt.has_own_login() {
                users(&ListenerAuth {
                    user: mqtt.user.as_deref(),
                    password: mqtt.password.as_deref(),
                    token: mqtt.token.as_deref(),
                    no_auth_user: None,
                })
            } else {
                with_no_auth_user(mqtt.no_auth_user.as_ref())
            },
            leaf: leaf_users.clone().unwrap_or_else(|| Arc::clone(&client)),
            leaf_proxies: leaf_users.as_ref().map(|users| leaf_proxies(config, users)),
            leaf_websocket: leaf_users.unwrap_or_else(|| with_no_auth_user(websocket_no_auth_user)),
            client,
        }
    }
}

/// The connection types whose certificate is mapped to a user: for clients, and for leaf nodes. MQTT clients and leaf
/// nodes over WebSocket present their certificate to that listener, so its `verify_and_map` applies to them too.
fn mapped_connection_types(config: &ActiveConfig) -> (Vec<&'static str>, Vec<&'static str>) {
    let maps = |tls: &Option<Tls>| tls.as_ref().is_some_and(|tls| tls.map);
    let websocket = config.tls.websocket.as_ref().map(|port| maps(&port.options.tls));
    let mqtt = (config.mqtt.port != 0).then(|| maps(&config.mqtt.tls));
    let leaf = (config.leafnodes.port != 0).then(|| maps(&config.leafnodes.tls));
    let over_websocket = |listener: Option<bool>| {
        listener
            .zip(websocket)
            .map(|(listener, websocket)| listener || websocket)
    };
    let chosen = |types: &[(&'static str, Option<bool>)]| {
        let mapped = types.iter().filter(|(_, maps)| *maps == Some(true));
        mapped.map(|(name, _)| *name).collect()
    };
    let clients = [
        ("STANDARD", Some(maps(&config.tls.encryption.tls))),
        ("WEBSOCKET", websocket),
        ("MQTT", mqtt),
        ("MQTT_WS", over_websocket(mqtt)),
    ];
    (
        chosen(&clients),
        chosen(&[("LEAFNODE", leaf), ("LEAFNODE_WS", over_websocket(leaf))]),
    )
}

/// Adds `user` under its nkey or name. A user without an account belongs to the global account.
fn add_user(directory: &mut Directory, mut user: User) {
    if user.account.is_empty() {
        user.account = GLOBAL_ACCOUNT.into();
    }
    match user.nkey.clone() {
        Some(key) => directory.nkeys.insert(key, user),
        None => directory.users.insert(user.name.clone(), user),
    };
}

/// The users of `options`, combined with the settings of one `listener`.
fn users(options: &Options, listener: &ListenerAuth<'_>, mapped: &[&'static str]) -> Users {
    let default = &options.authorization.default_permissions;
    let mut directory = Directory {
        token: listener.token.map(str::to_owned),
        no_auth_user: listener.no_auth_user.cloned(),
        default_permissions: default.clone(),
        ..Directory::default()
    };
    let single = listener.user.map(|name| User {
        name: name.into(),
        password: listener.password.unwrap_or_default().into(),
        ..User::default()
    });
    let global = single.iter().chain(&options.authorization.users);
    let account_users = options.accounts.iter().flat_map(|account| {
        let users = account.users.iter();
        users.map(|user| (user, &account.default_permissions))
    });
    for (user, default) in global.map(|user| (user, default)).chain(account_users) {
        let permissions = user.permissions.clone().or_else(|| default.clone());
        add_user(
            &mut directory,
            User {
                permissions,
                ..user.clone()
            },
        );
    }
    let has_listener_auth =
        listener.user.is_some() || listener.token.is_some() || listener.no_auth_user.is_some();
    if !has_listener_auth && options.names_only_the_system_account() {
        directory.no_auth_user = Some(IMPLICIT_USER.name.clone());
        add_user(&mut directory, IMPLICIT_USER.clone());
    }
    Users::new(directory, listener.user, mapped.to_vec())
}

/// The users of `leafnodes { authorization }`, if it has any.
fn leaf_directory(options: &LeafNodes) -> Option<Directory> {
    let mut directory = Directory::default();
    for user in options.users.iter().chain(&options.user) {
        add_user(&mut directory, user.clone());
    }
    directory.requires_auth().then_some(directory)
}

/// The trusted proxies, and those of the leaf node `users` that must connect through one.
fn leaf_proxies(config: &ActiveConfig, users: &Users) -> Proxies {
    let options = &config.leafnodes;
    let mut proxies = Proxies::default();
    proxies.trusted.clone_from(&config.logins.proxies.trusted);
    proxies.users.clone_from(&options.proxied_users);
    if options.proxy_required {
        proxies.users.extend(users.named().map(|user| user.name.clone()));
        proxies
            .users
            .extend(options.user.iter().filter_map(|user| user.nkey.clone()));
    }
    proxies
}

/// The account of a connection that logs in without a user, if that is not the global one.
pub(super) fn default_account(broker: &Broker, conn: &Conn) -> Option<String> {
    let leafs = broker.leafnodes.get().filter(|_| conn.kind() == Kind::Leaf)?;
    Some(leafs.options.account.clone()).filter(|account| !account.is_empty())
}

/// The login settings of the listener that accepted a connection.
pub(super) struct ListenerSettings<'a> {
    pub(super) users: Arc<Users>,
    pub(super) proxies: Cow<'a, Proxies>,
    /// Whether the server's operators and auth callout apply, as opposed to the listener's own users alone.
    pub(super) uses_server_auth: bool,
    /// TLS settings of a client listener.
    client_tls: Option<&'a Endpoint>,
    /// TLS settings of a route, gateway or leaf node listener.
    server_tls: Option<Arc<Endpoint>>,
}

impl<'a> ListenerSettings<'a> {
    pub(super) fn for_conn(broker: &Broker, config: &'a ActiveConfig, conn: &Conn) -> Self {
        let listeners = config.listeners();
        let mut settings = Self {
            users: Arc::clone(config.users()),
            proxies: Cow::Borrowed(&config.logins.proxies),
            uses_server_auth: true,
            client_tls: config.tls_for(conn),
            server_tls: None,
        };
        match (conn.kind(), broker.cluster.get(), broker.gateways.get()) {
            (Kind::Mqtt, ..) => settings.users = Arc::clone(&listeners.mqtt),
            (Kind::Leaf, ..) => {
                if conn.io.websocket().is_some() {
                    settings.users = Arc::clone(&listeners.leaf_websocket);
                } else {
                    settings.users = Arc::clone(&listeners.leaf);
                    settings.server_tls = broker.leafnodes.get().and_then(|leafs| leafs.tls.load_full());
                }
                if let Some(listener) = &listeners.leaf_proxies {
                    (settings.proxies, settings.uses_server_auth) = (Cow::Borrowed(listener), false);
                }
            }
            (Kind::Route, Some(cluster), _) => {
                let options = cluster.current();
                let (user, password) = (options.user.as_deref(), options.password.as_ref());
                settings =
                    Self::for_server_links(cluster.tls.load_full(), user, password, options.routes.iter());
            }
            (Kind::Gateway, _, Some(gateways)) => {
                let options = &gateways.options;
                let (user, password) = (options.user.as_deref(), options.password.as_ref());
                let urls = options.remotes.iter().flat_map(|remote| &remote.urls);
                settings = Self::for_server_links(gateways.tls.load().default.clone(), user, password, urls);
            }
            _ => {}
        }
        settings
    }

    /// Settings of a route or gateway listener. With certificate-based authentication, `user` is the name expected in
    /// the certificate, and there is no password.
    fn for_server_links<'u>(
        tls: Option<Arc<Endpoint>>,
        user: Option<&str>,
        password: Option<&Secret>,
        urls: impl Iterator<Item = &'u RouteUrl>,
    ) -> Self {
        let users = match tls.as_ref().map(|tls| &tls.options) {
            Some(tls) if tls.map || tls.check_known_urls => Users::servers(KnownServers {
                user: user.filter(|_| tls.map).map(str::to_owned),
                hosts: urls
                    .filter(|_| tls.check_known_urls)
                    .map(|url| url.host.clone())
                    .collect(),
            }),
            _ => {
                let (mut directory, password) = (Directory::default(), password.map(Secret::expose));
                match user {
                    Some(name) => {
                        let (name, password) = (name.into(), password.unwrap_or_default().into());
                        add_user(
                            &mut directory,
                            User {
                                name,
                                password,
                                ..User::default()
                            },
                        );
                    }
                    // A password without a user is a token, whatever name comes with it.
                    None => directory.token = password.map(str::to_owned),
                }
                Users::new(directory, user, Vec::new())
            }
        };
        Self {
            users: Arc::new(users),
            proxies: Cow::default(),
            uses_server_auth: false,
            client_tls: None,
            server_tls: tls,
        }
    }

    pub(super) fn endpoint(&self) -> Option<&Endpoint> {
        self.server_tls.as_deref().or(self.client_tls)
    }
}
