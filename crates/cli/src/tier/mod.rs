//! Tiered storage: `stream tier`, `tier ls`, `tier save` and `tier restore`. Only Natterjack has it.

mod restore;
mod save;
pub(crate) mod settings;

use std::time::Duration;

use anyhow::bail;
use natterjack_changes::Count;
use natterjack_client::RequestError;
use natterjack_client::jetstream::error::ApiRequestError;
use natterjack_jsapi::extensions::tier::{STREAM_TIER, SavedStream, SavedStreams, TIER_LIST, TierStatus};
use serde_json::{Value, json};

use crate::consumer::settings::is_nats_server;
use crate::jetstream::errors;
use crate::preview;
use crate::session::{Session, is_api_error, parse_response};
use crate::stream::select_stream;
use crate::typed::from_value;
use crate::view::human::first_few;
use crate::view::output::log;
use crate::view::{Cell, Sheet, Table, outln};

/// Maximum wait for a status that a command can do without. A nats-server in another domain never answers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
const LIST_TIMEOUTS: [Duration; 3] = [
    Duration::from_secs(30),
    Duration::from_mins(2),
    Duration::from_mins(10),
];
const INVALID_JSON: u16 = 10025;

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    if is_nats_server(session).await? {
        bail!("{path} needs Natterjack: this server is nats-server, which has no tiered storage");
    }
    match path {
        "stream tier" => show(session).await,
        "tier ls" => print_streams(session, "Saved Streams", &list(session).await?),
        "tier save" => save::run(session).await,
        "tier restore" => restore::run(session).await,
        _ => bail!("{path} is not implemented"),
    }
}

/// The response to `call`, which asks for a stream's tier, unless the server or the user's permissions give none.
pub(crate) async fn lookup(session: &Session, call: &str) -> Option<Value> {
    if is_nats_server(session).await.ok()? {
        return None;
    }
    let response = tokio::time::timeout(LOOKUP_TIMEOUT, session.api(call, &Value::Null));
    response.await.ok()?.ok()
}

/// The status of `stream`, if it is known to have a tier.
pub(crate) async fn status(session: &Session, stream: &str) -> Option<TierStatus> {
    let response = lookup(session, &format!("{STREAM_TIER}.{stream}")).await?;
    from_value(&response).ok()
}

async fn show(session: &Session) -> anyhow::Result<()> {
    let name = select_stream(session).await?;
    let call = format!("{STREAM_TIER}.{name}");
    let mut response = session.api(&call, &Value::Null).await?;
    if session.args.is_on("drop-lost") {
        let status: TierStatus = from_value(&response)?;
        preview::confirm(
            session,
            &format!("drop what stream {name} has lost"),
            loss(&status),
        )?;
        response = session.api(&call, &json!({"drop_lost": true})).await?;
    }
    let status: TierStatus = from_value(&response)?;
    if session.out.json {
        if let Some(fields) = response.as_object_mut() {
            fields.shift_remove("type");
        }
        return session.out.json(&response);
    }
    let mut sheet = Sheet::new(format!("Tier of Stream {name}"));
    rows(&mut sheet, &status);
    session.out.sheet(&sheet)
}

/// What `--drop-lost` does, as a clause that continues "This …".
fn loss(status: &TierStatus) -> String {
    let lost = Count::Exactly(status.lost);
    let mut text =
        format!("deletes {lost} known to be lost, and any others whose objects turn out to be missing");
    if status.activity == "removing" {
        text.push_str("; it may leave the stream's objects behind in the bucket");
    }
    text
}

/// Adds the rows of a stream's tier.
pub(crate) fn rows(sheet: &mut Sheet, status: &TierStatus) {
    sheet.row("Tier", &status.tier);
    sheet.text("ID", &status.id);
    sheet.row("State", &status.state);
    sheet.text("Error", &status.error);
    sheet.text("Activity", &status.activity);
    sheet.row_if(status.lost > 0, "Lost Messages", status.lost);
    sheet.row_if(status.inherited, "Takeover", "not confirmed");
    sheet.row("Saved Sequence", status.saved_seq);
    sheet.row("Saved At", Cell::time(status.saved_time));
    sheet.row("Last Sequence", status.last_seq);
    sheet.row_if(status.unsaved_age.0 > 0, "Unsaved For", status.unsaved_age);
    sheet.row("Upload Interval", status.upload_interval);
    sheet.row("Pieces", status.pieces);
    sheet.row("Size in the Bucket", Cell::bytes(status.remote_bytes));
    sheet.row("Local Size", Cell::bytes(status.local_bytes));
    sheet.row("First Local Sequence", status.first_local_seq);
    let (age, bytes) = (status.local_age_limit, status.local_bytes_limit);
    sheet.row_if(age.0 > 0, "Local Age Limit", age);
    sheet.row_if(bytes > 0, "Local Size Limit", Cell::bytes(bytes));
}

/// The saved streams; at least those of the name that the command was given.
async fn list(session: &Session) -> anyhow::Result<Vec<SavedStream>> {
    let all = json!({"tier": session.args.require("tier")?});
    let Some(name) = session.args.non_empty("stream") else {
        return search(session, &all).await;
    };
    match search(session, &json!({"tier": all["tier"], "stream": name})).await {
        // An earlier server cannot narrow the search.
        Err(error) if is_api_error(&error, INVALID_JSON) => search(session, &all).await,
        found => found,
    }
}

/// Sends `TIER.LIST`, whose time grows with the tier. Unless `--timeout` is given, it is repeated with longer waits, since
/// a change of the meta leader loses the request.
async fn search(session: &Session, request: &Value) -> anyhow::Result<Vec<SavedStream>> {
    let (jetstream, body) = (session.jetstream().await?, request.to_string());
    let given = [session.timeout];
    let mut waits = if session.args.given("timeout") {
        &given[..]
    } else {
        &LIST_TIMEOUTS
    };
    while let [wait, rest @ ..] = waits {
        let wait = *wait.max(&session.timeout);
        let jetstream = jetstream.clone().with_timeout(wait);
        match jetstream.request(TIER_LIST, body.as_bytes()).await {
            Ok(response) => return Ok(from_value::<SavedStreams>(&parse_response(&response)?)?.streams),
            Err(ApiRequestError::Request(RequestError::Timeout(_))) if !rest.is_empty() => {
                log(format_args!("Still searching the tier"));
            }
            Err(ApiRequestError::Request(RequestError::Timeout(_))) => {}
            Err(ApiRequestError::Request(error)) => {
                return Err(errors::explain(TIER_LIST, errors::request(error)));
            }
            Err(ApiRequestError::Api(error)) => return Err(error.into()),
            Err(error) => return Err(error.into()),
        }
        waits = rest;
    }
    bail!("the server has not listed the tier in time; a longer --timeout may help")
}

const COLUMNS: [&str; 5] = ["Account", "Stream", "ID", "Saved Seq", "Saved Time"];

fn cells(saved: &SavedStream) -> [Cell; 5] {
    [
        Cell::from(&saved.account),
        Cell::from(&saved.stream),
        Cell::from(&saved.id),
        Cell::from(saved.saved_seq),
        Cell::time(saved.saved_time),
    ]
}

/// Names the first few of `streams`, each with its account.
fn names<'a>(streams: impl Iterator<Item = &'a SavedStream>) -> String {
    let names = Vec::from_iter(streams.map(|saved| format!("{} > {}", saved.account, saved.stream)));
    first_few(names.iter().map(String::as_str))
}

fn print_streams(session: &Session, title: &str, streams: &[SavedStream]) -> anyhow::Result<()> {
    if streams.is_empty() && !session.out.json {
        return Ok(outln!(session, "No {title}")?);
    }
    let mut table = Table::new(title, &COLUMNS);
    streams.iter().for_each(|saved| table.row(cells(saved)));
    session.out.table(&table)
}
