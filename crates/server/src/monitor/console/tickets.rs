//! `POST /ui/view`: exchanges a login for a ticket, with which `/ui/api/…` shows what that user may see of other servers.
//!
//! A ticket saves a login for each of the page's requests. It lasts only briefly and ends with a reload, and the browser
//! then logs in again, so it occupies no client connection and hardly outlives its user's rights.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::body::Incoming;
use natterjack_auth::Permissions;
use natterjack_auth::access::{Action, Party, decide};
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::Conn;
use natterjack_console::Failure;
use natterjack_console::exchange::REPORT_SUBJECT;
use natterjack_console::session::{Operation, Request};
use natterjack_console::view::{User, Viewer};
use natterjack_jsapi::GoTime;
use natterjack_net::clock;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::collect::View;
use super::login::{Client, in_time, login_obstacle, read_json};
use crate::monitor::access::{self, HttpClient};
use crate::server::Server;

/// Not `Authorization`, which a proxy in front of the console may use.
const HEADER: &str = "natterjack-ticket";
const LIFETIME: Duration = Duration::from_secs(30);
/// Most views at a time. Each has a snapshot of its own.
const VIEWS_MAX: usize = 32;
/// Keeps one account from taking them all.
const ACCOUNT_VIEWS_MAX: usize = 8;
/// Most tickets of one view. A further one replaces the oldest.
const TICKETS_MAX: usize = 256;

/// Users with equal rights share a view.
#[derive(Debug, PartialEq, Eq)]
struct Rights {
    account: String,
    permissions: Option<Arc<Permissions>>,
    /// When the configuration that admitted the user was loaded.
    configured: GoTime,
}

#[derive(Debug)]
struct Ticket {
    id: u128,
    /// Users can be bound to addresses, so only the one that logged in may present it.
    address: IpAddr,
    until: Instant,
}

#[derive(Debug)]
struct Shared {
    rights: Rights,
    view: Arc<View>,
    tickets: VecDeque<Ticket>,
}

#[derive(Debug, Default)]
pub(super) struct Tickets(Mutex<Vec<Shared>>);

/// An accepted login.
struct Admitted {
    rights: Rights,
    viewer: Viewer,
    lifetime: Duration,
}

impl Tickets {
    fn add(
        &self,
        Admitted {
            rights,
            viewer,
            lifetime,
        }: Admitted,
        address: IpAddr,
    ) -> Result<Value, Failure> {
        let (mut all, now) = (self.0.lock(), Instant::now());
        all.retain_mut(|shared| {
            shared.tickets.retain(|ticket| ticket.until > now);
            !shared.tickets.is_empty() && shared.rights.configured >= rights.configured
        });
        let ticket = Ticket {
            id: rand::random(),
            address,
            until: now + lifetime,
        };
        let answer = json!({
            "ticket": format!("{:032x}", ticket.id),
            "lasts_ms": u64::try_from(lifetime.as_millis()).unwrap_or(0),
            "account": rights.account,
            "is_system": matches!(viewer, Viewer::System(_)),
        });
        if let Some(shared) = all.iter_mut().find(|shared| shared.rights == rights) {
            shared.tickets.push_front(ticket);
            shared.tickets.truncate(TICKETS_MAX);
            return Ok(answer);
        }
        let of_account = all
            .iter()
            .filter(|shared| shared.rights.account == rights.account);
        if all.len() >= VIEWS_MAX || of_account.count() >= ACCOUNT_VIEWS_MAX {
            let text = format!(
                "This console serves users with at most {VIEWS_MAX} different permissions at once, and {ACCOUNT_VIEWS_MAX} for one account."
            );
            return Err(Failure::new(429, text));
        }
        all.push(Shared {
            rights,
            view: Arc::new(View::new(viewer)),
            tickets: [ticket].into(),
        });
        Ok(answer)
    }
}

/// The view that the request's ticket opens, or without one the view that needs no login.
pub(super) fn view(server: &Server, headers: &HeaderMap, client: HttpClient) -> Result<Arc<View>, Failure> {
    let Some(text) = headers.get(HEADER) else {
        return Ok(Arc::clone(&server.console.cache.public));
    };
    let id = text
        .to_str()
        .ok()
        .and_then(|text| u128::from_str_radix(text, 16).ok());
    let (now, configured) = (Instant::now(), **server.config_time.load());
    let is_valid = |ticket: &Ticket| {
        Some(ticket.id) == id && ticket.address == client.address.ip() && ticket.until > now
    };
    let all = server.console.tickets.0.lock();
    let found = all
        .iter()
        .find(|shared| shared.rights.configured == configured && shared.tickets.iter().any(is_valid));
    found
        .map(|shared| Arc::clone(&shared.view))
        .ok_or_else(|| Failure::new(401, "The login has expired."))
}

/// The rights of the user who has logged in on `conn`.
fn admit_user(broker: &Broker, conn: &Conn, configured: GoTime) -> Result<Admitted, Failure> {
    let caller = conn.caller();
    let state = conn.state.lock();
    let (account, permissions) = (state.account.name.to_string(), state.permissions.clone());
    let is_system = account == broker.system_account();
    let has_grants = caller.as_ref().is_some_and(|caller| caller.has_grants());
    let own = permissions.clone();
    let may_request = move |subject: &str| {
        let is_granted = has_grants && subject.starts_with("$JS.");
        let (party, subject) = (Party::client(is_system), subject.as_bytes());
        caller
            .as_ref()
            .is_none_or(|caller| caller.check_subject(subject).is_ok())
            && (is_granted || decide(party, own.as_deref(), Action::Publish, subject, None).is_allowed())
    };
    if is_system && !may_request(REPORT_SUBJECT) {
        return Err(Failure::new(
            403,
            format!("This user may not publish to {REPORT_SUBJECT}."),
        ));
    }
    let user = User {
        account: account.clone(),
        has_grants,
        may_request: Box::new(may_request),
    };
    let left = state
        .expires
        .as_ref()
        .map(|expiry| expiry.at_s.saturating_sub(clock::unix_s()));
    Ok(Admitted {
        rights: Rights {
            account,
            permissions,
            configured,
        },
        viewer: if is_system {
            Viewer::System(user)
        } else {
            Viewer::Account(user)
        },
        lifetime: left.map_or(LIFETIME, |left| {
            Duration::from_secs(left.try_into().unwrap_or(0)).min(LIFETIME)
        }),
    })
}

/// The rights of any client of a server without users.
fn admit_guest(broker: &Broker, configured: GoTime) -> Admitted {
    let account = broker.global_account().name.to_string();
    Admitted {
        viewer: Viewer::Guest(User {
            account: account.clone(),
            has_grants: false,
            may_request: Box::new(|_| true),
        }),
        rights: Rights {
            account,
            permissions: None,
            configured,
        },
        lifetime: LIFETIME,
    }
}

/// Checks the login in the request, and issues a ticket.
pub(super) async fn issue(
    server: &Server,
    request: hyper::Request<Incoming>,
    browser: HttpClient,
) -> Result<Value, Failure> {
    let (broker, tickets, address) = (&server.broker, &server.console.tickets, browser.address.ip());
    // Read first, so that a reload during the login ends the ticket.
    let configured = **server.config_time.load();
    let foreign_host = access::foreign_host(broker, request.headers(), browser);
    in_time(async {
        let body = read_json(request).await?;
        if access::is_open_to(broker, browser) {
            // No secret keeps another web site out here.
            return match foreign_host {
                Some(text) => Err(Failure::new(403, text)),
                None => tickets.add(admit_guest(broker, configured), address),
            };
        }
        if let Some(reason) = login_obstacle(broker, browser) {
            return Err(Failure::new(403, reason));
        }
        let request = Request::parse(&body)?;
        if request.op != Operation::Login {
            return Err(Failure::new(400, "The operation must be login."));
        }
        let mut client = Client::for_request(server, &request, browser).await?;
        let outcome = async {
            let joined = client.run(&request).await?;
            // A user who cannot receive a response learns nothing from a request.
            client.connection.open_inbox().await?;
            let mut answer = tickets.add(admit_user(broker, client.conn(), configured)?, address)?;
            answer["account_label"] = joined["account_label"].clone();
            Ok(answer)
        };
        let outcome = outcome.await;
        client.close(broker).await;
        outcome
    })
    .await
}
