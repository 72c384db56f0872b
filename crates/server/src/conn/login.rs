//! Login: from a CONNECT to an account and permissions. Checking a hashed password or asking a service takes time. The
//! connection's task then waits here, buffers the client's input, and handles it after the login.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::jwt::callout::{Decider, Service};
use natterjack_auth::proxy::Passage;
use natterjack_auth::{Credentials, Directory, Identity, Login, PasswordCheck};
use natterjack_proto::{Connect, ServerError};
use tokio::io::{Interest, Ready};
use tokio::sync::oneshot::Receiver;
use tokio::time::timeout;

use super::CloseReason;
use super::session::Session;
use super::task::Task;
use crate::callout::Inquiry;
use crate::operator::Fetched;
use crate::{clock, log, system};

/// Room made for each read while a login waits, bytes.
const PARKED_READ_BYTES: usize = 4 * 1024;
/// Beyond this the rest of what the client sends stays in the socket while its login waits, bytes.
const PARKED_BYTES_MAX: usize = 64 * 1024;

/// Reason for a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The client sent a CONNECT.
    Connect,
    /// The client begins with something else.
    Silence,
    /// The configuration changed.
    Reload,
}

/// The party that decides about a client.
#[derive(Debug)]
pub(super) enum Asked {
    /// A thread that checks its password.
    Password(Receiver<Option<Identity>>, PasswordCheck),
    /// A service.
    Service(Inquiry),
    /// A client with the token of its account.
    Account(Fetched),
}

/// Answer about a client.
enum Answer {
    /// The identity that its password proves, if it is right; `Err` when the check did not run.
    Password(Result<Option<Identity>, ()>),
    /// The service's answer, if it came in time.
    Service(Option<Vec<u8>>),
    /// The account's token is here now, or no server has it.
    Account,
}

impl Asked {
    async fn answer(&mut self) -> Answer {
        match self {
            Self::Password(answer, _) => Answer::Password(answer.await.map_err(|_| ())),
            Self::Service(inquiry) => Answer::Service(inquiry.answer().await),
            Self::Account(fetched) => {
                let _end = fetched.wait_for(Option::is_some).await;
                Answer::Account
            }
        }
    }
}

/// A login that waits for its answer. Dropping it cancels the request.
#[derive(Debug)]
pub(super) struct PendingLogin {
    connect: Connect,
    cause: Cause,
    asked: Asked,
    /// Whether the client has said that it sends no more.
    input_ended: bool,
}

impl PendingLogin {
    pub(super) const fn new(connect: Connect, cause: Cause, asked: Asked) -> Self {
        Self {
            connect,
            cause,
            asked,
            input_ended: false,
        }
    }
}

/// An event that ends or interrupts the wait for a login.
enum Event {
    Answer(Answer),
    Socket(std::io::Result<Ready>),
    Woken,
}

impl Session {
    /// Asks who presents the credentials of `connect`. Either the login is over when this returns, or it waits in
    /// `self.login`.
    pub(super) fn log_in(&mut self, mut connect: Connect, cause: Cause) {
        if !self.passes(&connect) {
            return self.refuse_credentials(&connect, CloseReason::ProxyNotTrusted);
        }
        if let Some(trust) = self.live.trust.clone() {
            return self.log_in_by_token(&trust, connect, cause);
        }
        let is_named = self.name_by_certificate(&mut connect);
        let credentials = Credentials {
            user: connect.user.as_deref(),
            password: connect.pass.as_deref(),
            token: connect.auth_token.as_deref(),
            nkey: connect.nkey.as_deref().filter(|key| !key.is_empty()),
            signature: connect.sig.as_deref(),
            nonce: &self.nonce,
            other: connect.jwt.is_some(),
        };
        let directory = self.directory();
        let user = directory.named(&credentials).filter(|_| is_named);
        if directory.requires_auth() && !self.passage.is_trusted() && self.live.needs_proxy(user) {
            tracing::debug!("{} - proxy connection required", self.conn.label());
            return self.refuse_credentials(&connect, CloseReason::ProxyRequired);
        }
        let decider = self
            .live
            .logins
            .callout
            .as_ref()
            .map(|callout| callout.decider(user));
        let login = match decider {
            Some(Decider::Service) => Login::Refused,
            _ if !is_named => Login::Refused,
            _ => directory.login(&credentials, self.conn.connection_type()),
        };
        let identity = match login {
            Login::Admitted(identity) => Some(identity),
            Login::Password(check) => {
                let proven = self.proven.as_ref().and_then(|proven| check.answered_by(proven));
                if proven.is_none() {
                    let answer = self.server.password_checks.submit(check.clone());
                    let asked = Asked::Password(answer, check);
                    self.login = Some(Box::new(PendingLogin::new(connect, cause, asked)));
                    return;
                }
                proven
            }
            _ => None,
        };
        self.finish_unless_asked(connect, cause, identity, decider);
    }

    /// Notes the proxy that the client comes through; `false` when that is not trusted.
    fn passes(&mut self, connect: &Connect) -> bool {
        let proxies = &self.live.logins.proxies;
        self.passage = proxies.passage(&self.nonce, connect.proxy_sig.as_deref());
        let is_untrusted = self.passage == Passage::Untrusted;
        if is_untrusted {
            tracing::debug!("{} - proxy is not trusted", self.conn.label());
        } else if let Passage::Trusted(key) = &self.passage {
            self.conn.facts.lock().proxy = Some(key.clone());
        }
        !is_untrusted
    }

    /// Ends a login that the directory has decided as `identity`, or leaves it to the service if that decides about this
    /// client.
    fn finish_unless_asked(
        &mut self,
        connect: Connect,
        cause: Cause,
        identity: Option<Identity>,
        decider: Option<Decider>,
    ) {
        let callout = self.live.logins.callout.clone();
        match (callout, decider) {
            (Some(callout), Some(Decider::Service | Decider::DirectoryFirst)) if identity.is_none() => {
                self.ask_service(Service::Configured(callout), None, connect, cause);
            }
            (Some(callout), _) => {
                let is_refused = identity.is_none();
                let identity = identity.map(|identity| callout.kept_from_asking(identity));
                self.finish_login(connect, cause, identity);
                if is_refused {
                    let reason = CloseReason::AuthenticationFailure.text();
                    system::on_refused_by(&self.server, &self.conn, &callout.account, reason);
                }
            }
            _ => self.finish_login(connect, cause, identity),
        }
    }

    /// Asks the service about a client that skips CONNECT and begins with `next`, if the service decides about every client.
    pub(super) fn ask_about_silent(&mut self, next: u8) {
        if self.connected || next.eq_ignore_ascii_case(&b'C') || self.login.is_some() {
            return;
        }
        if self.live.logins.callout.is_some() && self.live.directory.allows_anonymous() {
            self.log_in(Connect::default(), Cause::Silence);
        }
    }

    /// Restarts a waiting login after the directory has changed. A login that waits for its account goes on waiting: another
    /// account may have come first.
    pub(super) fn restart_login(&mut self) {
        let restarts = |login: &mut Box<PendingLogin>| !matches!(login.asked, Asked::Account(_));
        if let Some(login) = self.login.take_if(restarts) {
            self.log_in(login.connect, login.cause);
        }
    }

    /// Waits for the answer to a login.
    pub(super) async fn await_answer(&mut self) {
        if let Some(login) = &mut self.login {
            let answer = login.asked.answer().await;
            self.on_login_answer(answer);
        }
    }

    /// Users and tokens that this client may come with.
    pub(super) fn directory(&self) -> &Directory {
        self.live.directory_of(&self.conn)
    }

    fn on_login_answer(&mut self, answer: Answer) {
        let Some(login) = self.login.take() else { return };
        let PendingLogin {
            connect,
            cause,
            asked,
            ..
        } = *login;
        match (answer, asked) {
            (Answer::Password(Ok(identity)), Asked::Password(_, check)) => {
                let mut decider = None;
                if identity.is_some() {
                    self.proven = Some(Box::new(check));
                } else if let Some(callout) = &self.live.logins.callout {
                    decider = Some(callout.decider(self.directory().user(connect.user.as_deref())));
                }
                self.finish_unless_asked(connect, cause, identity, decider);
            }
            (Answer::Service(answer), Asked::Service(inquiry)) => {
                self.on_service_answer(&inquiry, answer.as_deref(), connect, cause);
            }
            (Answer::Account, _) => {
                self.refresh();
                self.log_in(connect, cause);
            }
            _ => self.end(
                Some(&ServerError::AuthenticationTimeout),
                CloseReason::AuthenticationTimeout,
            ),
        }
    }

    /// Lets the client in as `identity`, or refuses it: every login ends here.
    pub(super) fn finish_login(&mut self, connect: Connect, cause: Cause, identity: Option<Identity>) {
        // Old clients may name an account in CONNECT; nats-server refuses that today.
        let identity = identity.filter(|_| connect.account.is_empty() && !connect.new_account);
        let account = identity
            .as_ref()
            .and_then(|i| self.server.accounts.configured(&i.account));
        let (Some(identity), Some(account)) = (identity, account) else {
            self.refuse_credentials(&connect, CloseReason::AuthenticationFailure);
            return;
        };
        if !self.join(&account) {
            return;
        }
        let named = match &self.admission {
            Some(admission) => log::client::identity_by_token(&connect, admission),
            None => log::client::identity(&connect, &account.name, identity.user.as_deref()),
        };
        if !self.conn.is_mqtt() {
            self.conn.identify(named);
        }
        self.permit(identity);
        match cause {
            Cause::Connect => self.accept(connect),
            Cause::Silence => self.enter(),
            Cause::Reload => self.review_subscriptions(),
        }
    }
}

impl Task {
    /// Waits for the answer to a login, until the client goes, the authentication timeout, or something else to do.
    pub(super) async fn await_login(&mut self) {
        let conn = Arc::clone(&self.session.conn);
        let wait = Duration::from_nanos(self.deadline().saturating_sub(clock::mono()));
        let room = self.carry.len() < PARKED_BYTES_MAX;
        let Some(login) = &mut self.session.login else {
            return;
        };
        let read = (room && !login.input_ended).then_some(Interest::READABLE);
        let write = conn.outbound.blocked_since().map(|_| Interest::WRITABLE);
        let interest = read.into_iter().chain(write).reduce(|a, b| a | b);
        let socket = async {
            match interest {
                Some(interest) => conn.io.ready(interest).await,
                None => pending().await,
            }
        };
        let event = async {
            tokio::select! {
                answer = login.asked.answer() => Event::Answer(answer),
                ready = socket => Event::Socket(ready),
                () = conn.outbound.wake.notified() => Event::Woken,
            }
        };
        match timeout(wait, event).await {
            Ok(Event::Answer(answer)) => {
                self.session.on_login_answer(answer);
                self.parse_carry();
                self.finish_round().await;
            }
            Ok(Event::Socket(Ok(ready))) => {
                self.resume_writing(ready);
                if ready.is_readable() || ready.is_read_closed() {
                    self.park();
                }
            }
            Ok(Event::Socket(Err(_))) => conn.close(CloseReason::ReadError),
            Ok(Event::Woken) | Err(_) => {}
        }
    }

    /// Keeps what the client sends while its login waits.
    fn park(&mut self) {
        let Some(login) = &mut self.session.login else {
            return;
        };
        if login.input_ended || self.carry.len() >= PARKED_BYTES_MAX {
            return;
        }
        self.carry.reserve(PARKED_READ_BYTES);
        match self.session.conn.io.try_read_buf(&mut self.carry) {
            // A client that sent only pings and closed has given up. Messages that others published before they closed their
            // side must not be lost.
            Ok(0) if is_only_pings(&self.carry) => self.session.conn.close(CloseReason::ClientClosed),
            Ok(0) => login.input_ended = true,
            Ok(_) => self.session.keepalive.on_bytes(clock::mono()),
            Err(e)
                if matches!(
                    e.kind(),
                    std::io::ErrorKind::WouldBlock | std::io::ErrorKind::Interrupted
                ) => {}
            Err(_) => self.session.conn.close(CloseReason::ReadError),
        }
    }
}

fn is_only_pings(parked: &[u8]) -> bool {
    let mut lines = parked.split(|b| *b == b'\n').map(<[u8]>::trim_ascii);
    lines.all(|line| line.is_empty() || line.eq_ignore_ascii_case(b"PING"))
}
