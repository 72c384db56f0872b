//! `POST /ui/feed`: the subjects that browsers follow.
//!
//! A feed is a client connection with the user's login and one subscription. The browser polls it by a random id, and
//! each poll is answered at once, so a feed occupies no connection of the monitoring port. It ends when the browser stops
//! it or no longer polls, or when the server closes the connection, as it does when the login expires.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use natterjack_console::Failure;
use natterjack_console::session::feed::{self, Backlog};
use natterjack_net::clock;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::login::{Client, in_time, read_body};
use crate::monitor::access::HttpClient;
use crate::server::Server;

const FEEDS_MAX: usize = 32;
/// Keeps one account from taking them all.
const ACCOUNT_FEEDS_MAX: usize = 8;
/// Time without a poll after which a feed ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
struct Feed {
    account: String,
    /// Users can be bound to addresses, so only the one that logged in may poll.
    address: IpAddr,
    backlog: Mutex<Backlog>,
    polled: Notify,
    stopped: Notify,
}

impl Feed {
    /// Fills the backlog until the feed is stopped or abandoned.
    async fn run(&self, mut client: Client) {
        let receiving = async {
            let each = |message| self.backlog.lock().push(clock::wall(), message);
            let failure = feed::drain(&mut client.connection, each).await;
            drop(client);
            self.backlog.lock().ended = Some(failure);
            // The next poll reports it.
            std::future::pending::<()>().await;
        };
        let abandoned = async { while timeout(IDLE_TIMEOUT, self.polled.notified()).await.is_ok() {} };
        tokio::select! {
            () = receiving => {}
            () = abandoned => {}
            () = self.stopped.notified() => {}
        }
    }
}

/// The feeds by their ids.
#[derive(Debug, Default)]
pub(super) struct Feeds(Arc<Mutex<HashMap<String, Arc<Feed>>>>);

impl Feeds {
    /// Takes over a connection that has subscribed, and returns the id of its feed.
    pub(super) fn start(
        &self,
        client: Client,
        account: String,
        browser: HttpClient,
    ) -> Result<Value, Failure> {
        let mut feeds = self.0.lock();
        let of_account = feeds.values().filter(|feed| feed.account == account).count();
        if feeds.len() >= FEEDS_MAX || of_account >= ACCOUNT_FEEDS_MAX {
            return Err(Failure::new(
                429,
                format!(
                    "This server follows at most {FEEDS_MAX} subjects at once, and {ACCOUNT_FEEDS_MAX} for one account."
                ),
            ));
        }
        let id = format!("{:032x}", rand::random::<u128>());
        let feed = Arc::new(Feed {
            account,
            address: browser.address.ip(),
            backlog: Mutex::default(),
            polled: Notify::new(),
            stopped: Notify::new(),
        });
        feeds.insert(id.clone(), Arc::clone(&feed));
        let (answer, all) = (json!({"feed": id}), Arc::clone(&self.0));
        tokio::spawn(async move {
            feed.run(client).await;
            all.lock().remove(&id);
        });
        Ok(answer)
    }
}

/// Returns what a feed has received since the last poll. With `stop`, also ends it.
pub(super) async fn poll(
    server: &Server,
    request: hyper::Request<Incoming>,
    browser: HttpClient,
) -> Result<Value, Failure> {
    in_time(async {
        let body = read_body(&server.broker, request, browser).await?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let (id, feeds) = (body["feed"].as_str().unwrap_or_default(), &server.console.feeds.0);
        let feed = feeds.lock().get(id).cloned();
        let feed = feed.filter(|feed| feed.address == browser.address.ip());
        let feed = feed.ok_or_else(|| {
            Failure::new(404, "The subscription has ended, because this page was inactive.")
        })?;
        // The lock is not held while the messages are encoded.
        let backlog = feed.backlog.lock().take();
        if backlog.ended.is_some() || body["stop"] == true {
            feeds.lock().remove(id);
            feed.stopped.notify_one();
        }
        feed.polled.notify_one();
        Ok(backlog.into_json())
    })
    .await
}
