//! `service`: discovers, inspects and calls services, and runs an echo service.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use natterjack_client::Message;
use natterjack_jsapi::{GoTime, Nanos};
use serde_json::{Value, json};

use crate::ids;
use crate::input::values::now;
use crate::messaging::{payload, request};
use crate::monitoring::account::nanos;
use crate::server::system;
use crate::session::Session;
use crate::view::output::log;
use crate::view::{Cell, Sheet, Table, human, outln};

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "service list" => list(session).await,
        "service info" => info(session).await,
        "service stats" => stats(session).await,
        "service ping" => ping(session).await,
        "service request" => call_endpoint(session).await,
        "service serve" => serve(session).await,
        _ => bail!("{path} is not implemented"),
    }
}

fn text<'a>(value: &'a Value, name: &str) -> &'a str {
    value[name].as_str().unwrap_or_default()
}

/// Sends the discovery request `$SRV.<verb>` and collects the responses.
async fn discover(session: &Session, verb: &str) -> anyhow::Result<Vec<(Value, Duration)>> {
    let args = &session.args;
    let mut subject = format!("$SRV.{verb}");
    for part in ["service", "id"] {
        if let Some(name) = args.non_empty(part) {
            subject = format!("{subject}.{name}");
        }
    }
    let mut found = system::gather_raw(session, &subject, b"")
        .await
        .map_err(explain_silence)?;
    found.sort_by(|(a, _), (b, _)| (text(a, "name"), text(a, "id")).cmp(&(text(b, "name"), text(b, "id"))));
    Ok(found)
}

fn explain_silence(error: anyhow::Error) -> anyhow::Error {
    if error.is::<crate::permissions::Violation>() {
        error
    } else {
        anyhow!("no service responded")
    }
}

async fn list(session: &Session) -> anyhow::Result<()> {
    let found = discover(session, "INFO").await?;
    let mut table = Table::new("All Services", &["Name", "Version", "ID", "Description"]);
    for (service, _) in &found {
        table.row(["name", "version", "id", "description"].map(|key| Cell::from(text(service, key))));
    }
    session.out.table(&table)
}

async fn ping(session: &Session) -> anyhow::Result<()> {
    for (service, rtt) in discover(session, "PING").await? {
        let name = format!("{} {}", text(&service, "name"), text(&service, "id"));
        outln!(session, "{name:<50} rtt={}", human::duration(nanos(rtt)))?;
    }
    Ok(())
}

async fn info(session: &Session) -> anyhow::Result<()> {
    let found = discover(session, "INFO").await?;
    if session.out.json {
        return session
            .out
            .json(&found.into_iter().map(|(service, _)| service).collect());
    }
    let endpoint = regex::Regex::new(session.args.non_empty("endpoint").unwrap_or("."))?;
    for (service, _) in &found {
        let mut sheet = Sheet::new("Service Information");
        sheet.row(
            "Service",
            format!("{} ({})", text(service, "name"), text(service, "id")),
        );
        sheet.text("Description", text(service, "description"));
        sheet.row("Version", text(service, "version"));
        sheet.section("Endpoints");
        let endpoints = service["endpoints"].as_array().into_iter().flatten();
        for item in endpoints.filter(|item| endpoint.is_match(text(item, "name"))) {
            sheet.row("Name", text(item, "name"));
            sheet.row("Subject", text(item, "subject"));
            sheet.text("Queue Group", text(item, "queue_group"));
            sheet.blank();
        }
        session.out.sheet(&sheet)?;
    }
    Ok(())
}

async fn stats(session: &Session) -> anyhow::Result<()> {
    let found = discover(session, "STATS").await?;
    let headers = [
        "ID",
        "Endpoint",
        "Requests",
        "Queue Group",
        "Errors",
        "Processing Time",
        "Average Time",
    ];
    let name = session.args.require("service")?;
    let mut table = Table::new(format!("{name} Service Statistics"), &headers);
    let (mut requests, mut errors, mut time) = (0, 0, 0);
    for (service, _) in &found {
        for endpoint in service["endpoints"].as_array().into_iter().flatten() {
            let number = |key: &str| endpoint[key].as_u64().unwrap_or(0);
            let spent = endpoint["processing_time"].as_i64().unwrap_or(0);
            requests += number("num_requests");
            errors += number("num_errors");
            time += spent;
            table.row([
                Cell::from(text(service, "id")),
                Cell::from(text(endpoint, "name")),
                Cell::from(number("num_requests")),
                Cell::from(text(endpoint, "queue_group")),
                Cell::from(number("num_errors")),
                Cell::from(Nanos(spent)),
                Cell::from(Nanos(endpoint["average_processing_time"].as_i64().unwrap_or(0))),
            ]);
        }
    }
    let average = time / i64::try_from(requests)?.max(1);
    let empty = Cell::default;
    table.footer([
        empty(),
        empty(),
        requests.into(),
        empty(),
        errors.into(),
        Nanos(time).into(),
        Nanos(average).into(),
    ]);
    session.out.table(&table)
}

/// Sends a request to the named endpoint.
async fn call_endpoint(session: &Session) -> anyhow::Result<()> {
    let (name, wanted) = (
        session.args.require("service")?,
        session.args.require("endpoint")?,
    );
    let found = system::gather_raw(session, &format!("$SRV.INFO.{name}"), b"").await;
    let found = found.map_err(explain_silence)?;
    let endpoint = found[0].0["endpoints"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|item| text(item, "name") == wanted);
    let endpoint = endpoint.with_context(|| format!("service {name} has no endpoint {wanted}"))?;
    request::send(session, text(endpoint, "subject"), "payload").await
}

/// Identity and statistics of the echo service.
#[derive(Debug)]
struct Echo {
    name: String,
    id: String,
    started: GoTime,
    requests: u64,
    time: Duration,
}

impl Echo {
    /// The service's response to the discovery request `verb`.
    fn discovery_response(&self, verb: &str) -> Value {
        let subject = format!("{}.echo", self.name);
        let mut response = json!({
            "name": self.name, "id": self.id, "version": "1.0.0", "metadata": {},
            "type": format!("io.nats.micro.v1.{}_response", verb.to_lowercase()),
        });
        let mut endpoint = json!({"name": "echo", "subject": subject, "queue_group": "q"});
        match verb {
            "INFO" => {
                response["description"] = "Echoes requests".into();
                response["endpoints"] = json!([endpoint]);
            }
            "STATS" => {
                let spent = nanos(self.time).0;
                endpoint["num_requests"] = self.requests.into();
                endpoint["num_errors"] = 0.into();
                endpoint["last_error"] = "".into();
                endpoint["processing_time"] = spent.into();
                endpoint["average_processing_time"] =
                    (spent / i64::try_from(self.requests).unwrap_or(1).max(1)).into();
                response["started"] = self.started.to_string().into();
                response["endpoints"] = json!([endpoint]);
            }
            _ => {}
        }
        response
    }
}

async fn serve(session: &Session) -> anyhow::Result<()> {
    let name = session.args.require("name")?.to_owned();
    let client = session.client().await?;
    let mut service = Echo {
        id: ids::unique(),
        started: now(),
        requests: 0,
        time: Duration::ZERO,
        name,
    };
    let mut discovery_requests = client.subscribe("$SRV.>").await?;
    let subject = format!("{}.echo", service.name);
    let mut requests = client.queue_subscribe(&subject, "q").await?;
    client.flush().await?;
    log(format_args!("Listening for requests on {subject}"));
    loop {
        tokio::select! {
            discovery_request = discovery_requests.next() => {
                let discovery_request = discovery_request.context("the connection was lost")?;
                let (subject, reply) = (discovery_request.subject(), discovery_request.reply());
                let mut parts = subject.trim_start_matches("$SRV.").split('.');
                let verb = parts.next().unwrap_or_default();
                let is_for_us = parts.next().is_none_or(|name| name == service.name) && parts.next().is_none_or(|id| id == service.id);
                if let (true, Some(reply)) = (is_for_us, reply) {
                    client.publish(&reply, serde_json::to_vec(&service.discovery_response(verb))?).await?;
                }
            }
            request = requests.next() => {
                let request = request.context("the connection was lost")?;
                let started = Instant::now();
                echo(session, &request).await?;
                service.requests += 1;
                service.time += started.elapsed();
            }
        }
    }
}

async fn echo(session: &Session, request: &Message) -> anyhow::Result<()> {
    log(format_args!("Handling request on subject {}", request.subject()));
    payload::print_headers(session, &request.into())?;
    session.out.flush()?;
    if let Some(reply) = request.reply() {
        let headers = session.args.headers()?;
        session
            .client()
            .await?
            .publish_with_headers(&reply, &headers, request.payload())
            .await?;
    }
    Ok(())
}
