//! `consumer`: create, list, show, edit and delete consumers, and fetch their messages.

mod config;
mod explain;
mod next;
mod redrive;
pub(crate) mod settings;
mod show;

use anyhow::bail;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::{ConsumerConfig, ConsumerInfo};
use regex::Regex;
use serde_json::{Value, json};

use crate::input::expression::Expression;
use crate::input::values::{self, now, to_f64};
use crate::input::{fields, prompt};
use crate::jetstream::balance::{self, Group};
use crate::jetstream::listing::{self, Listing};
use crate::monitoring::graph;
use crate::preview;
use crate::session::{Session, validate_name};
use crate::stream;
use crate::stream::report::{leaders, number, replicas};
use crate::stream::show::capitalize;
use crate::typed::{from_value, lenient};

use crate::view::{Cell, Table, human, outln};

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "consumer add" => add(session).await,
        "consumer copy" => copy(session).await,
        "consumer edit" => edit(session).await,
        "consumer ls" => list(session).await,
        "consumer info" => print_selected(session, false).await,
        "consumer explain" => explain::run(session).await,
        "consumer redrive" => Box::pin(redrive::run(session)).await,
        "consumer skip" => redrive::skip(session).await,
        "consumer state" => print_selected(session, true).await,
        "consumer rm" => remove(session).await,
        "consumer next" => next::run(session).await,
        "consumer sub" => next::subscribe(session).await,
        "consumer report" => report(session).await,
        "consumer find" => find(session).await,
        "consumer pause" => pause(session).await,
        "consumer resume" => resume(session).await,
        "consumer reset" => reset(session).await,
        "consumer unpin" => unpin(session).await,
        "consumer cluster step-down" => step_down(session).await,
        "consumer cluster balance" => {
            let consumers = matching(session).await?;
            let name = |c: &ConsumerInfo| format!("{}.{}", c.stream_name, c.name);
            let groups = consumers
                .iter()
                .filter_map(|c| Group::new(name(c), c.cluster.as_ref()));
            balance::leaders(session, "CONSUMER", groups.collect()).await
        }
        "consumer cluster evacuate" => {
            let (stream, consumer) = select_stream_and_consumer(session).await?;
            let peer = session.require_or_prompt("peer", "Server to evacuate")?;
            session.confirm(&format!(
                "move consumer {consumer} of stream {stream} off server {peer}"
            ))?;
            let response = session
                .api(
                    &format!("CONSUMER.PEER.EVACUATE.{stream}.{consumer}"),
                    &json!({"peer": peer}),
                )
                .await?;
            session.out.done(
                &response,
                format_args!("Consumer {stream} > {consumer} is being moved off server {peer}"),
            )
        }
        "consumer graph" => {
            let (stream, consumer) = select_stream_and_consumer(session).await?;
            let title = format!("Statistics of consumer {stream} > {consumer}");
            let poll = async || {
                Ok(graph::consumer_samples(&lenient(
                    &info(session, &stream, &consumer).await?,
                )))
            };
            graph::run(session, &title, poll).await
        }
        _ => bail!("{path} is not implemented"),
    }
}

/// The consumer name from the arguments. If it is missing, offers a choice on a terminal.
async fn select_consumer(session: &Session, stream: &str) -> anyhow::Result<String> {
    if let Some(name) = session.args.non_empty("consumer") {
        return Ok(validate_name(name)?.to_owned());
    }
    if !prompt::is_interactive() || session.args.is_on("no-select") {
        bail!("the name of the consumer is missing");
    }
    let names = session
        .names(&format!("CONSUMER.NAMES.{stream}"), json!({}), "consumers")
        .await?;
    if names.is_empty() {
        bail!("stream {stream} has no consumers");
    }
    prompt::choose("Which consumer", &names)
}

async fn select_stream_and_consumer(session: &Session) -> anyhow::Result<(String, String)> {
    let stream = stream::select_stream(session).await?;
    let consumer = select_consumer(session, &stream).await?;
    Ok((stream, consumer))
}

async fn info(session: &Session, stream: &str, consumer: &str) -> anyhow::Result<Value> {
    session
        .api(
            &format!(
                "CONSUMER.INFO.{}.{}",
                validate_name(stream)?,
                validate_name(consumer)?
            ),
            &Value::Null,
        )
        .await
}

fn print(session: &Session, mut info: Value, only_state: bool) -> anyhow::Result<()> {
    if session.out.json {
        if let Some(fields) = info.as_object_mut() {
            fields.remove("type");
        }
        return session.out.json(&info);
    }
    session
        .out
        .sheet(&show::sheet(&from_value::<ConsumerInfo>(&info)?, only_state))
}

async fn print_selected(session: &Session, only_state: bool) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let info = info(session, &stream, &consumer).await?;
    if settings::is_nats_server(session).await? {
        settings::warn_if_ignored(session, &info).await?;
    }
    print(session, info, only_state)
}

/// Creates or updates a consumer.
async fn create_or_update(
    session: &Session,
    stream: &str,
    config: &Value,
    action: &str,
) -> anyhow::Result<Value> {
    let mut call = format!("CONSUMER.CREATE.{}", validate_name(stream)?);
    let typed: ConsumerConfig = lenient(config);
    if let Some(name) = [&typed.name, &typed.durable_name]
        .into_iter()
        .find(|name| !name.is_empty())
    {
        call = format!("{call}.{}", validate_name(name)?);
        if !typed.filter_subject.is_empty() {
            call = format!("{call}.{}", typed.filter_subject);
        }
    }
    settings::check_server(session).await?;
    let body = json!({"stream_name": stream, "config": config, "action": action});
    let info = session.api(&call, &body).await?;
    settings::warn_if_ignored(session, &info).await?;
    Ok(info)
}

async fn create(session: &Session, stream: &str, config: &Value) -> anyhow::Result<()> {
    let args = &session.args;
    if args.is_on("validate") {
        session.out.json(config)?;
        from_value::<ConsumerConfig>(config)?;
        return Ok(outln!(session, "\nThe configuration is valid")?);
    }
    if let Some(file) = args.non_empty("output") {
        return Ok(natterjack_files::private::write(
            file,
            serde_json::to_vec_pretty(config)?,
        )?);
    }
    print(
        session,
        create_or_update(session, stream, config, "create").await?,
        false,
    )
}

async fn add(session: &Session) -> anyhow::Result<()> {
    let stream = stream::select_stream(session).await?;
    let config = config::new(&session.args)?;
    create(session, &stream, &config).await
}

async fn copy(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = args.require("stream")?;
    let mut config = info(session, stream, args.require("source")?).await?["config"].take();
    fields::strip_server_metadata(&mut config);
    config::set_name(&mut config, args.require("destination")?, args.is_on("ephemeral"));
    config::apply(&mut config, args)?;
    create(session, stream, &config).await
}

async fn edit(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let current = info(session, &stream, &consumer).await?;
    let mut old = current["config"].clone();
    fields::strip_server_metadata(&mut old);
    let mut new = match args.non_empty("config") {
        Some(file) => natterjack_changes::with_kept_settings(&old, &fields::from_file(file)?),
        None if args.is_on("interactive") => crate::input::edit::json(&old)?,
        None => old.clone(),
    };
    config::apply(&mut new, args)?;
    settings::turn_off_removed(&mut new, &old);
    let mut new = natterjack_changes::with_kept_settings(&old, &new);
    for key in ["name", "durable_name"] {
        if !old[key].is_null() {
            new[key] = old[key].clone();
        }
    }
    settings::check_server(session).await?;
    fields::check_keywords(&new)?;
    if !preview::show_differences(session, &settings::as_fields(&old), &settings::as_fields(&new))? {
        return Ok(());
    }
    let impact = natterjack_changes::consumer::edit(session, &current, &new).await?;
    preview::confirm_edit(
        session,
        &format!("edit consumer {consumer} of stream {stream}"),
        &impact,
    )?;
    print(
        session,
        create_or_update(session, &stream, &new, "update").await?,
        false,
    )
}

async fn list(session: &Session) -> anyhow::Result<()> {
    let stream = stream::select_stream(session).await?;
    if session.out.json || session.args.is_on("names") {
        let names = session
            .names(&format!("CONSUMER.NAMES.{stream}"), json!({}), "consumers")
            .await?;
        if session.out.json {
            return session.out.json(&names.into());
        }
        for name in names {
            outln!(session, "{name}")?;
        }
        return Ok(());
    }
    let Listing { found, unavailable } = listing::consumers(session, &stream).await?;
    if found.is_empty() && unavailable.is_empty() {
        return Ok(outln!(session, "No Consumers defined")?);
    }
    listing::print(session, &table(&found), "Consumers", &unavailable)
}

fn table(consumers: &[ConsumerInfo]) -> Table {
    let headers = [
        "Name",
        "Description",
        "Created",
        "Ack Pending",
        "Unprocessed",
        "Last Delivery",
    ];
    let mut table = Table::new("Consumers", &headers);
    for consumer in consumers {
        let last = consumer.delivered.last_active.unwrap_or(GoTime::ZERO);
        table.row([
            Cell::from(&consumer.name),
            Cell::from(&consumer.config.description),
            Cell::time(consumer.created),
            Cell::from(consumer.num_ack_pending),
            Cell::from(consumer.num_pending),
            Cell::since(last, consumer.ts),
        ]);
    }
    table
}

async fn remove(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let lookup = async {
        let info = info(session, &stream, &consumer).await?;
        Ok(natterjack_changes::consumer::delete(session, &info).await?)
    };
    preview::confirm_lookup(
        session,
        &format!("delete consumer {consumer} of stream {stream}"),
        lookup,
    )
    .await?;
    session
        .api(&format!("CONSUMER.DELETE.{stream}.{consumer}"), &Value::Null)
        .await?;
    Ok(())
}

async fn report(session: &Session) -> anyhow::Result<()> {
    let stream = stream::select_stream(session).await?;
    let messages = stream::state(session, &stream).await?.messages;
    let Listing {
        found: consumers,
        unavailable,
    } = listing::consumers(session, &stream).await?;
    let headers = [
        "Consumer",
        "Mode",
        "Ack Policy",
        "Ack Wait",
        "Ack Pending",
        "Redelivered",
        "Unprocessed",
        "Ack Floor",
        "API Level",
        "Cluster",
    ];
    let is_unlisted = |name: &str| consumers.iter().all(|consumer| consumer.name != name);
    let count = consumers.len()
        + unavailable
            .iter()
            .filter(|consumer| is_unlisted(&consumer.name))
            .count();
    let title = format!(
        "Consumer report for {stream} with {}",
        human::plural(count, "consumer")
    );
    let mut table = Table::new(title, &headers);
    for consumer in &consumers {
        let config = &consumer.config;
        let share = values::truncate(100.0 * to_f64(consumer.num_pending) / to_f64(messages.max(1)));
        let pending = human::count(consumer.num_pending.into());
        let pending = if consumer.num_pending > 0 {
            format!("{pending} / {share}%")
        } else {
            pending
        };
        table.row([
            Cell::from(&consumer.name),
            Cell::from(if config.deliver_subject.is_empty() {
                "Pull"
            } else {
                "Push"
            }),
            Cell::from(capitalize(config.ack_policy.as_str())),
            Cell::from(config.ack_wait),
            number(session, consumer.num_ack_pending.unsigned_abs()),
            number(session, consumer.num_redelivered.unsigned_abs()),
            Cell::new(pending, consumer.num_pending),
            number(session, consumer.ack_floor.stream_seq),
            Cell::from(config.metadata.get("_nats.req.level").map_or("0", String::as_str)),
            Cell::from(replicas(consumer.cluster.as_ref())),
        ]);
    }
    listing::print(session, &table, "Consumers", &unavailable)?;
    if session.args.is_on("leaders") {
        let groups = consumers.iter().filter_map(|consumer| consumer.cluster.as_ref());
        session.out.table(&leaders(groups, "Consumers"))?;
    }
    Ok(())
}

type Condition = Box<dyn Fn(&ConsumerInfo) -> bool>;
/// Extracts a counter from a consumer's info.
type Counter = fn(&ConsumerInfo) -> u64;

/// The stream's consumers that match the filter flags.
async fn matching(session: &Session) -> anyhow::Result<Vec<ConsumerInfo>> {
    let args = &session.args;
    let stream = stream::select_stream(session).await?;
    let conditions = conditions(session)?;
    let wanted = !args.is_on("invert");
    let Listing {
        found: mut consumers,
        unavailable,
    } = listing::consumers(session, &stream).await?;
    listing::warn("consumer", &unavailable);
    consumers.retain(|consumer| conditions.iter().all(|condition| condition(consumer) == wanted));
    Ok(consumers)
}

async fn find(session: &Session) -> anyhow::Result<()> {
    let consumers = matching(session).await?;
    if session.out.json {
        return session.out.table(&table(&consumers));
    }
    for consumer in consumers {
        outln!(session, "{}", consumer.name)?;
    }
    Ok(())
}

/// One condition for each flag that was given.
fn conditions(session: &Session) -> anyhow::Result<Vec<Condition>> {
    let args = &session.args;
    let mut all: Vec<Condition> = Vec::new();
    let upper_bounds: [(&str, Counter); 3] = [
        ("waiting", |c| c.num_waiting.unsigned_abs()),
        ("ack-pending", |c| c.num_ack_pending.unsigned_abs()),
        ("pending", |c| c.num_pending),
    ];
    for (flag, value) in upper_bounds {
        if let Some(max) = args.count(flag)? {
            all.push(Box::new(move |consumer| value(consumer) < max));
        }
    }
    if let Some(idle) = args.duration("idle")? {
        let last = |c: &ConsumerInfo| c.delivered.last_active.unwrap_or(GoTime::ZERO);
        all.push(Box::new(move |c| human::since(last(c), now()) >= idle));
    }
    if let Some(age) = args.duration("created")? {
        all.push(Box::new(move |c| human::since(c.created, now()) >= age));
    }
    if let Some(max) = args.number("replicas")? {
        all.push(Box::new(move |c| c.config.num_replicas <= max));
    }
    if let Some(leader) = args.non_empty("leader").map(Regex::new).transpose()? {
        all.push(Box::new(move |c| {
            c.cluster
                .as_ref()
                .is_some_and(|group| leader.is_match(&group.leader))
        }));
    }
    if let Some(level) = args.number("api-level")? {
        let required = |c: &ConsumerInfo| c.config.metadata.get("_nats.req.level")?.parse::<i64>().ok();
        all.push(Box::new(move |c| required(c).unwrap_or(0) >= level));
    }
    if let Some(text) = args.non_empty("expression") {
        let expression = Expression::parse(text)?;
        all.push(Box::new(move |c| {
            expression.is_true(&crate::input::expression::fields(c))
        }));
    }
    if args.is_on("pull") {
        all.push(Box::new(|c| c.config.deliver_subject.is_empty()));
    }
    if args.is_on("push") {
        all.push(Box::new(|c| !c.config.deliver_subject.is_empty()));
    }
    if args.is_on("bound") {
        all.push(Box::new(|c| c.push_bound || c.num_waiting > 0));
    }
    if args.is_on("pinned") {
        all.push(Box::new(|c| {
            !c.priority_groups.is_empty()
                && c.priority_groups
                    .iter()
                    .all(|group| !group.pinned_client_id.is_empty())
        }));
    }
    Ok(all)
}

async fn pause(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let until = session.require_or_prompt("until", "Pause until (a time, or a duration such as 1h)")?;
    let until = values::time(&until, 1).map_err(|error| anyhow::anyhow!("until {until:?}: {error}"))?;
    let body = json!({"pause_until": until.to_string()});
    let response = session
        .api(&format!("CONSUMER.PAUSE.{stream}.{consumer}"), &body)
        .await?;
    if session.out.json {
        return session.out.json(&response);
    }
    let left = show::round_to_seconds(lenient::<ConsumerInfo>(&response).pause_remaining);
    Ok(outln!(
        session,
        "Paused {stream} > {consumer} until {} ({left})",
        human::time(until)
    )?)
}

async fn resume(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let before: ConsumerInfo = from_value(&info(session, &stream, &consumer).await?)?;
    let response = session
        .api(&format!("CONSUMER.PAUSE.{stream}.{consumer}"), &json!({}))
        .await?;
    if session.out.json {
        return session.out.json(&response);
    }
    if !before.paused {
        return Ok(outln!(session, "Consumer {stream} > {consumer} was not paused")?);
    }
    Ok(outln!(
        session,
        "Consumer {stream} > {consumer} was resumed while previously paused until {}",
        human::time(show::paused_until(&before))
    )?)
}

async fn reset(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let seq = session.args.non_negative("sequence")?;
    let lookup = async {
        let info = info(session, &stream, &consumer).await?;
        Ok(natterjack_changes::consumer::reset(session, &info, seq.unwrap_or(0)).await?)
    };
    preview::confirm_lookup(
        session,
        &format!("reset consumer {consumer} of stream {stream}"),
        lookup,
    )
    .await?;
    let body = seq.map_or_else(|| json!({}), |seq| json!({"seq": seq}));
    session
        .api(&format!("CONSUMER.RESET.{stream}.{consumer}"), &body)
        .await?;
    print(session, info(session, &stream, &consumer).await?, true)
}

async fn unpin(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let current: ConsumerInfo = from_value(&info(session, &stream, &consumer).await?)?;
    let mut pinned = current
        .priority_groups
        .iter()
        .filter(|group| !group.pinned_client_id.is_empty());
    let Some(first) = pinned.next() else {
        bail!("no priority group of {stream} > {consumer} has a pinned client");
    };
    let group = match session.args.non_empty("group") {
        None if pinned.next().is_none() => first.group.clone(),
        _ => session.require_or_prompt("group", "Group")?,
    };
    session.confirm(&format!("unpin the client of group {group}"))?;
    session
        .api(
            &format!("CONSUMER.UNPIN.{stream}.{consumer}"),
            &json!({"group": group}),
        )
        .await?;
    Ok(outln!(
        session,
        "Unpinned the client of {stream} > {consumer} > {group}"
    )?)
}

async fn step_down(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let name = format!("{}.{}", validate_name(&stream)?, validate_name(&consumer)?);
    print(
        session,
        crate::jetstream::step_down::run(session, "CONSUMER", &name).await?,
        false,
    )
}
