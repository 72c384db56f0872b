//! `/ui/api/client`: one client in full, open or closed, from the `/connz` of its server.

use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::Service;
use natterjack_broker::system::request::Request;
use natterjack_console::report::{ClientDetails, from_page};
use natterjack_console::{Failure, api};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::collect::{self, View};
use crate::monitor::connz;
use crate::monitor::query::Query;
use crate::server::Server;

const TIMEOUT: Duration = Duration::from_secs(5);
const SUBSCRIPTIONS_MAX: usize = 1000;
/// The `state` of a CONNZ request for open and closed connections.
const ANY_STATE: u8 = 2;

#[derive(Debug)]
struct Inbox(mpsc::Sender<Vec<u8>>);

impl Service for Inbox {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        self.0.try_send(message.payload().to_vec()).is_ok()
    }
}

/// The `/connz` of the server `id` for one connection.
async fn connz(server: &Server, id: &str, cid: u64) -> Option<Value> {
    let broker = &server.broker;
    if id == broker.id {
        return connz::page(
            broker,
            &Query::parse(&format!("cid={cid}&state=any&auth=true&subs=detail")),
        )
        .ok();
    }
    let system = broker.accounts.get(broker.system_account())?;
    // The id comes from another server's report, and becomes a token of a subject.
    let subject = id
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric())
        .then(|| format!("$SYS.REQ.SERVER.{id}.CONNZ"))?;
    let body =
        json!({"cid": cid, "state": ANY_STATE, "auth": true, "subscriptions_detail": true}).to_string();
    let (sender, mut responses) = mpsc::channel(1);
    let reply = format!("_INBOX.{:032x}", rand::random::<u128>());
    let _request = Request::send(
        broker,
        &system,
        subject.as_bytes(),
        body.as_bytes(),
        &reply,
        Arc::new(Inbox(sender)),
    );
    let response = timeout(TIMEOUT, responses.recv()).await.ok()??;
    Some(
        serde_json::from_slice::<Value>(&response)
            .ok()?
            .get_mut("data")?
            .take(),
    )
}

pub(super) async fn details(server: &Arc<Server>, view: &Arc<View>, query: &Query) -> Result<Value, Failure> {
    let name = query.text("server").unwrap_or_default();
    let cid = query.unsigned("cid").ok().filter(|cid| *cid > 0);
    let cid = cid.ok_or_else(|| Failure::new(400, "The client's id must be a positive number."))?;
    let snapshot = collect::snapshot(server, view, false).await?;
    let missing = || {
        api::missing(
            &snapshot,
            &format!("The server {name:?} does not remember a client {cid}"),
        )
    };
    let silent = || Failure::new(503, format!("The server {name:?} does not answer."));
    // The request below has the rights of the system account.
    let id = snapshot.id_for_client(name, cid).ok_or_else(missing)?;
    let page = connz(server, id, cid).await.ok_or_else(silent)?;
    let found = page["connections"].get(0).ok_or_else(missing)?;
    // Only the listed fields are passed on: `/connz` also has the client's JWT.
    let mut client: ClientDetails = from_page(found);
    if id != server.broker.id && !view.viewer.sees_client(id, &client.client) {
        return Err(missing());
    }
    client
        .subscriptions_list_detail
        .sort_unstable_by(|a, b| a.subject.cmp(&b.subject));
    client.subscriptions_list_detail.truncate(SUBSCRIPTIONS_MAX);
    Ok(json!(client))
}
