//! `/ipqueuesz`: the server's internal queues, named as in nats-server. Queues that exist only in nats-server are not
//! listed.

use serde_json::{Map, Value, json};

use super::HttpError;
use super::query::Query;
use crate::server::Server;

/// Builds `/ipqueuesz`. Lists non-empty queues, or every queue with `all`; `queues` filters by a substring of the name.
pub(crate) fn page(server: &Server, query: &Query) -> Result<Value, HttpError> {
    let (all, wanted) = (query.flag("all")?, query.text("queues"));
    let mut page = Map::new();
    let mut list = |name: String, pending: usize| {
        if (all || pending > 0) && wanted.is_none_or(|wanted| name.contains(wanted)) {
            page.insert(name, json!({"pending": pending}));
        }
    };
    let accounts = server.jetstream().map(|j| j.accounts()).unwrap_or_default();
    let requests = accounts.iter().map(|account| account.queued_requests()).sum();
    list("JetStream API queue".into(), requests);
    for account in &accounts {
        for stream in account.streams() {
            let name = format!("[ACC:{}] stream '{}' messages", account.account.name, stream.name);
            list(name, stream.queued_events());
        }
    }
    Ok(page.into())
}
