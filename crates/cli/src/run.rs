//! Maps each command to the function that runs it.

use std::process::ExitCode;

use anyhow::bail;

use crate::jetstream::{counter, object};
use crate::messaging::{publish, request, service, trace};
use crate::monitoring::{account, events, latency, top, traffic};
use crate::session::Session;
use crate::stream::{self, backup, restore};
use crate::tools::{convert, dev, error_codes, jwt, manual};
use crate::{
    audit, auth, backups, bench, consumer, contexts, doctor, kv, migrate, schema, server, subscribe, tier,
};

/// Runs the command the arguments name.
pub(crate) async fn command(session: &Session) -> anyhow::Result<ExitCode> {
    let path = session.args.path;
    if path.starts_with("server check ") {
        return server::check::run(session, path).await;
    }
    if path == "doctor" {
        return doctor::run(session).await;
    }
    match path {
        "import" | "export" => return convert::run(session, path),
        "migrate" => return migrate::run(session).await,
        "jwt decode" => return jwt::decode(session).map(|()| ExitCode::SUCCESS),
        "backup stream" => return backup::save(session).await.map(|()| ExitCode::SUCCESS),
        "backup account" => return backup::save_all(session).await.map(|()| ExitCode::SUCCESS),
        "backup restore stream" => return restore::one(session).await.map(|()| ExitCode::SUCCESS),
        "backup edit" | "backup info" | "backup validate" | "backup lookup" => {
            return backups::run(session, path).map(|()| ExitCode::SUCCESS);
        }
        "backup restore account" => return restore::all(session).await.map(|()| ExitCode::SUCCESS),
        _ => {}
    }
    match path.split(' ').next().unwrap_or_default() {
        "account" => account::run(session, path).await?,
        "audit" => audit::run(session, path).await?,
        "auth" => auth::run(session, path).await?,
        "bench" => Box::pin(bench::run(session, path)).await?,
        "completion" => manual::completion(session)?,
        "consumer" => consumer::run(session, path).await?,
        "context" => contexts::run(session, path).await?,
        "counter" => counter::run(session, path).await?,
        "dev" => dev::run(session).await?,
        "errors" => error_codes::run(session, path)?,
        "events" => events::run(session).await?,
        "kv" => kv::run(session, path).await?,
        "latency" => latency::run(session).await?,
        "man" => manual::pages(session)?,
        "object" => object::run(session, path).await?,
        "publish" => publish::run(session).await?,
        "reply" => request::reply(session).await?,
        "request" => request::run(session).await?,
        "rtt" => account::rtt(session).await?,
        "schema" => schema::run(session, path).await?,
        "server" => server::run(session, path).await?,
        "service" => service::run(session, path).await?,
        "stream" => stream::run(session, path).await?,
        "subscribe" => subscribe::run(session).await?,
        "tier" => tier::run(session, path).await?,
        "top" => top::run(session).await?,
        "trace" => trace::run(session).await?,
        "traffic" => traffic::run(session).await?,
        _ => bail!("{path} is not implemented"),
    }
    Ok(ExitCode::SUCCESS)
}
