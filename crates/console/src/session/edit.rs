//! Creates and edits streams and consumers, and previews what an edit, a purge, a reset or a deletion would delete.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use natterjack_changes::{
    Api, Difference, Impact, JsonError, consumer, differences, stream, strip_server_metadata,
};
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::json::from_request;
use natterjack_jsapi::stream::StreamConfig;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::connection::broken;
use super::request::{Target, is_filter, is_literal, require};
use super::{Connection, Request, Socket};
use crate::Failure;

/// The JetStream API of a request's domain, for the read requests of a preview.
struct Lookups<'a, S> {
    connection: Mutex<&'a mut Connection<S>>,
    target: Target,
}

impl<'a, S> Lookups<'a, S> {
    fn new(connection: &'a mut Connection<S>, request: &Request) -> Self {
        Self {
            connection: Mutex::new(connection),
            target: request.target(),
        }
    }
}

impl<S: Socket> Api for Lookups<'_, S> {
    async fn call(&self, call: &str, body: &Value) -> Option<Value> {
        // The call names a stream from a response, which any subscriber can have sent.
        let subject = self
            .target
            .account_api(Some(call).filter(|call| is_literal(call))?);
        self.connection.lock().await.call(&subject, body).await.ok()
    }
}

/// The info of the request's consumer, or else of its stream.
async fn info(connection: &mut Connection<impl Socket>, request: &Request) -> Result<Value, Failure> {
    let subject = if request.consumer.is_empty() {
        request.target().api("STREAM.INFO")
    } else {
        request.consumer_api("CONSUMER.INFO")
    };
    connection.call(&subject, &Value::Null).await
}

fn editable(info: &Value) -> Value {
    let mut config = info["config"].clone();
    strip_server_metadata(&mut config);
    config
}

/// Changes when the configuration does, and when the stream or consumer is replaced by one of the same name.
fn version(info: &Value) -> String {
    let mut hasher = DefaultHasher::new();
    (info["created"].as_str(), editable(info).to_string()).hash(&mut hasher);
    format!("{:x}", hasher.finish())
}

/// The configuration that the user has entered. An unknown field is an error, since it is probably mistyped.
fn entered(request: &Request) -> Result<Value, Failure> {
    let invalid = |error: String| Failure::new(400, format!("The configuration is not valid: {error}."));
    let config: Value = serde_json::from_str(&request.config).map_err(|error| invalid(error.to_string()))?;
    let text = config.to_string();
    let has_its_name = if request.consumer.is_empty() {
        from_request(text.as_bytes(), "stream", true).map(|typed: StreamConfig| typed.name == request.stream)
    } else {
        from_request(text.as_bytes(), "consumer", true)
            .map(|typed: ConsumerConfig| [typed.name, typed.durable_name].contains(&request.consumer))
    };
    let has_its_name = has_its_name.map_err(|JsonError(text)| invalid(text))?;
    require(has_its_name, "The name cannot be changed.")?;
    Ok(config)
}

pub(super) async fn config(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let info = info(connection, request).await?;
    Ok(json!({"config": editable(&info).to_string(), "version": version(&info)}))
}

/// The differences to the current configuration, and their impact. Without a `version`, there is no current one.
pub(super) async fn preview(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let new = entered(request)?;
    let (info, impact) = if request.version.is_empty() {
        let impact = if request.consumer.is_empty() {
            stream::create(&Lookups::new(connection, request), &new).await
        } else {
            Ok(Impact::default())
        };
        (Value::Null, impact)
    } else {
        let info = info(connection, request).await?;
        let api = Lookups::new(connection, request);
        let impact = if request.consumer.is_empty() {
            stream::edit(&api, &info, &new).await
        } else {
            consumer::edit(&api, &info, &new).await
        };
        (info, impact)
    };
    let describe =
        |Difference { key, old, new }| json!({"key": key, "old": old.to_string(), "new": new.to_string()});
    let differences: Value = differences(&info["config"], &new)
        .into_iter()
        .map(describe)
        .collect();
    Ok(
        json!({"differences": differences, "impact": impact.map_err(broken)?.to_json(), "version": version(&info)}),
    )
}

pub(super) async fn preview_purge(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let (info, purge) = (
        info(connection, request).await?,
        json!({"filter": request.subject}),
    );
    let impact = stream::purge(&Lookups::new(connection, request), &info, &purge).await;
    Ok(impact.map_err(broken)?.to_json())
}

pub(super) async fn preview_delete(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let info = info(connection, request).await?;
    let impact = if request.consumer.is_empty() {
        stream::delete(&Lookups::new(connection, request), &info).await
    } else {
        consumer::delete(&Lookups::new(connection, request), &info).await
    };
    Ok(impact.map_err(broken)?.to_json())
}

pub(super) async fn preview_reset(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let info = info(connection, request).await?;
    let impact = consumer::reset(&Lookups::new(connection, request), &info, request.from).await;
    Ok(impact.map_err(broken)?.to_json())
}

/// Creates or updates the stream or consumer with the entered configuration. `action` is `create` or `update`.
async fn apply(
    connection: &mut Connection<impl Socket>,
    request: &Request,
    action: &str,
) -> Result<Value, Failure> {
    let config = entered(request)?;
    if request.consumer.is_empty() {
        let subject = request.target().api(&format!("STREAM.{}", action.to_uppercase()));
        return connection.call(&subject, &config).await;
    }
    let mut subject = request.consumer_api("CONSUMER.CREATE");
    // Clients put a single filter into the API subject, so that permissions can restrict it.
    if let Some(filter) = config["filter_subject"]
        .as_str()
        .filter(|filter| !filter.is_empty())
    {
        require(is_filter(filter), "The filter is not a valid subject.")?;
        subject = format!("{subject}.{filter}");
    }
    let body = json!({"stream_name": request.stream, "config": config, "action": action});
    connection.call(&subject, &body).await
}

pub(super) async fn create(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    apply(connection, request, "create").await
}

/// Updates a configuration unless it has changed since the preview. The API has no conditional update, so a change
/// between these two requests goes unnoticed.
pub(super) async fn update(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    if version(&info(connection, request).await?) != request.version {
        return Err(Failure::new(
            409,
            "Someone has changed the configuration since this preview. Nothing was applied; cancel, and review again.",
        ));
    }
    apply(connection, request, "update").await
}
