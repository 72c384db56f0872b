//! Login of leaf nodes: as users of `leafnodes { authorization }` if it has any, else as users of the server.

use std::sync::Arc;

use natterjack_auth::jwt::callout::{Decider, Service};
use natterjack_auth::jwt::{Admission, Entry, Moment, Presented, Refusal};
use natterjack_auth::{Credentials, Directory, GLOBAL_ACCOUNT, Identity, Login, User};
use natterjack_config::leafnodes;
use natterjack_proto::Connect;
use natterjack_proto::leaf::LeafConnect;

use super::LeafNodes;
use crate::admission::deny_callout_subject;
use crate::callout::applicant::{Applicant, Rejection, approved};
use crate::conn::Conn;
use crate::live::Live;
use crate::server::Server;
use crate::{clock, operator, system};

/// The kind of connection, as users' `allowed_connection_types` name it.
fn kind(conn: &Conn) -> &'static str {
    if conn.io.websocket().is_some() {
        "LEAFNODE_WS"
    } else {
        "LEAFNODE"
    }
}

/// The users of `leafnodes { authorization }`, if it has any.
pub(super) fn directory(options: &leafnodes::LeafNodes) -> Option<Directory> {
    let mut directory = Directory::default();
    for user in options.users.iter().chain(&options.user) {
        let account = if user.account.is_empty() {
            GLOBAL_ACCOUNT.to_owned()
        } else {
            user.account.clone()
        };
        let user = User {
            account,
            ..user.clone()
        };
        match user.nkey.clone() {
            Some(key) => directory.nkeys.insert(key, user),
            None => directory.users.insert(user.name.clone(), user),
        };
    }
    directory.requires_auth().then_some(directory)
}

/// Converts the `CONNECT` of a leaf node into a client's.
pub(super) fn as_client(connect: &LeafConnect) -> Connect {
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    Connect {
        user: given(&connect.user),
        pass: given(&connect.pass),
        auth_token: given(&connect.auth_token),
        nkey: given(&connect.nkey),
        sig: given(&connect.sig),
        jwt: given(&connect.jwt),
        name: connect.name.clone(),
        version: connect.version.clone(),
        ..Connect::default()
    }
}

/// Checks the credentials of `client`, and waits while a hashed password is checked, its account is fetched or a service
/// decides.
pub(super) async fn identity(
    server: &Arc<Server>,
    leafs: &LeafNodes,
    conn: &Conn,
    client: &mut Connect,
    nonce: &str,
) -> Option<Identity> {
    let login = LeafLogin {
        server,
        leafs,
        conn,
        nonce,
    };
    if server.live.load().trust.is_some() && leafs.directory.is_none() {
        login.by_token(client).await
    } else {
        login.by_directory(client).await
    }
}

/// A leaf node that logs in.
struct LeafLogin<'a> {
    server: &'a Arc<Server>,
    leafs: &'a LeafNodes,
    conn: &'a Conn,
    nonce: &'a str,
}

impl LeafLogin<'_> {
    async fn by_token(&self, client: &mut Connect) -> Option<Identity> {
        let enter = || {
            let moment = Moment::at(clock::unix_s(), &clock::second_of_day);
            let presented = presented(self.conn, client, self.nonce);
            Some(self.server.live.load().trust.as_ref()?.enter(&presented, &moment))
        };
        let mut entry = enter()?;
        let missing = entry.as_ref().err().and_then(Refusal::account);
        if let Some(fetched) = missing.and_then(|account| operator::fetch(self.server, account)) {
            operator::ended(fetched).await;
            entry = enter()?;
        }
        let entry = entry.map_err(|refusal| tracing::debug!("{} - {refusal}", self.conn.label()));
        match entry.ok()? {
            Entry::Callout(admission) => {
                let service = Service::OfAccount(Arc::clone(&admission.tenant));
                self.by_service(service, Some(&admission), client).await
            }
            Entry::Admitted(admission) => {
                let admission = deny_callout_subject(admission);
                let identity = admission.identity.clone();
                self.conn.facts.lock().admission = Some(Arc::new(admission));
                Some(identity)
            }
            _ => None,
        }
    }

    async fn by_directory(&self, client: &mut Connect) -> Option<Identity> {
        let (live, leafs, conn) = (self.server.live.load_full(), self.leafs, self.conn);
        let of_websockets = directory_of_websockets(&live, conn);
        let usual = of_websockets.as_ref().unwrap_or(&live.directory);
        let directory = leafs.directory.as_ref().unwrap_or(usual);
        let user = user_of_certificate(&live, leafs, directory, conn, client)?;
        let credentials = Credentials {
            user: user.as_deref(),
            password: client.pass.as_deref(),
            token: client.auth_token.as_deref(),
            nkey: client.nkey.as_deref(),
            signature: client.sig.as_deref(),
            nonce: self.nonce,
            other: client.jwt.is_some(),
        };
        let named = directory.named(&credentials);
        if leafs.directory.is_none() && directory.requires_auth() && live.needs_proxy(named) {
            tracing::debug!("{} - proxy connection required", conn.label());
            return None;
        }
        let callout = live.logins.callout.as_ref().filter(|_| leafs.directory.is_none());
        if let Some(callout) = callout.filter(|callout| callout.decider(named) != Decider::Directory) {
            // As in nats-server, `allowed_accounts` exempts no leaf node.
            return self
                .by_service(Service::Configured(Arc::clone(callout)), None, client)
                .await;
        }
        let mut identity = match directory.login(&credentials, kind(conn)) {
            Login::Admitted(identity) => identity,
            Login::Password(check) => self.server.password_checks.submit(check).await.ok()??,
            _ => return None,
        };
        if identity.user.is_none() && !leafs.options.account.is_empty() {
            identity.account.clone_from(&leafs.options.account);
        }
        Some(match callout {
            Some(callout) => callout.kept_from_asking(identity),
            None => identity,
        })
    }

    async fn by_service(
        &self,
        service: Service,
        admission: Option<&Admission>,
        client: &mut Connect,
    ) -> Option<Identity> {
        let (live, tls) = (self.server.live.load_full(), self.leafs.tls.load_full());
        let endpoint = match self.conn.io.websocket() {
            Some(_) => live.tls.websocket.as_ref().and_then(|port| port.endpoint()),
            None => tls.as_deref(),
        };
        let applicant = Applicant {
            server: self.server,
            live: &live,
            conn: self.conn,
            nonce: self.nonce,
            kind: kind(self.conn),
            endpoint,
            is_leaf: true,
            is_proxied: false,
        };
        let mut inquiry = applicant.inquire(service, admission, client)?;
        let answer = inquiry.answer().await;
        let account = inquiry.question.service().account();
        match applicant.judge(&inquiry, answer.as_deref()) {
            Ok(approval) => {
                let identity = approved(&approval, account, client);
                self.conn.facts.lock().approval = Some(Arc::new(approval));
                Some(identity)
            }
            Err(Rejection { text, missing }) => {
                if let Some(name) = missing {
                    // The leaf node tries again by itself, and then the account is here.
                    operator::ensure(self.server, &name).await;
                }
                if !text.is_empty() {
                    tracing::warn!("{text}");
                }
                system::on_refused_by(self.server, self.conn, account, &text);
                None
            }
        }
    }
}

/// The token and signature in `client`, the `CONNECT` of the leaf node on `conn`.
pub(super) fn presented<'a>(conn: &Conn, client: &'a Connect, nonce: &'a str) -> Presented<'a> {
    Presented {
        token: client.jwt.as_deref(),
        signature: client.sig.as_deref(),
        nonce,
        kind: kind(conn),
        address: Some(conn.client().ip()),
        is_proxied: false,
    }
}

/// The users for leaf nodes with a WebSocket, if the WebSocket port has a `no_auth_user`.
fn directory_of_websockets(live: &Live, conn: &Conn) -> Option<Directory> {
    conn.io.websocket()?;
    let no_auth_user = live.tls.websocket.as_ref()?.options.no_auth_user.clone()?;
    Some(Directory {
        no_auth_user: Some(no_auth_user),
        ..live.directory.clone()
    })
}

/// The user that the leaf node or its certificate names; none when the certificate maps to no user.
fn user_of_certificate(
    live: &Live,
    leafs: &LeafNodes,
    directory: &Directory,
    conn: &Conn,
    client: &Connect,
) -> Option<Option<String>> {
    let maps = match conn.io.websocket() {
        Some(_) => {
            let port = live.tls.websocket.as_ref();
            port.and_then(|port| port.endpoint())
                .is_some_and(|tls| tls.options.map)
        }
        None => leafs.tls.load().as_ref().is_some_and(|tls| tls.options.map),
    };
    if !maps || directory.users.is_empty() {
        return Some(client.user.clone());
    }
    let peer = conn.io.tls().and_then(|tls| tls.peer.as_ref())?;
    let (user, _) = directory.user_of_certificate(&peer.names, kind(conn))?;
    Some(Some(user.name.clone()))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn leaf_nodes_have_users_of_their_own() {
        let mut options = leafnodes::LeafNodes::default();
        assert_eq!(directory(&options), None);
        options.user = Some(User {
            name: "leaf".into(),
            password: "p".into(),
            ..User::default()
        });
        options.users.push(User {
            name: "a".into(),
            password: "pa".into(),
            account: "A".into(),
            ..User::default()
        });
        let directory = directory(&options).unwrap();
        let accounts: HashMap<_, _> = directory
            .users
            .values()
            .map(|user| (user.name.as_str(), user.account.as_str()))
            .collect();
        assert_eq!(accounts, HashMap::from([("leaf", "$G"), ("a", "A")]));
    }
}
