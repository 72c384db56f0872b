//! The NATS service API (micro): endpoints that load-balance requests across instances, with `PING`, `INFO` and `STATS`
//! discovery. Compatible with all other NATS clients and with `nats service`.
//!
//! ```no_run
//! # async fn walk(client: natterjack_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use natterjack_client::service::ServiceExt;
//!
//! let service = client.service_builder().description("Adds one").start("adder", "1.0.0").await?;
//! let mut requests = service.endpoint("add").await?;
//! while let Some(request) = requests.next().await {
//!     let number: u64 = std::str::from_utf8(request.payload())?.parse()?;
//!     request.respond(Ok((number + 1).to_string())).await?;
//! }
//! # Ok(())
//! # }
//! ```

mod endpoint;
mod report;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use natterjack_subject::names::nuid;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::client::Client;
use crate::error::{FlushError, SubscribeError};
use crate::message::Message;

pub use endpoint::{Endpoint, EndpointBuilder, Group, Request, RespondError, ServiceError};
pub use report::{EndpointInfo, EndpointStats, Info, Ping, Stats};

/// Prefix of the discovery subjects.
const PREFIX: &str = "$SRV";
/// Default queue group of endpoints.
const DEFAULT_QUEUE_GROUP: &str = "q";

/// An error while starting a service or an endpoint.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The name is empty or contains characters other than letters, digits, `-` and `_`.
    #[error("invalid name {0:?}")]
    Name(String),
    /// The version is not a semantic version such as `1.2.3`.
    #[error("invalid version {0:?}")]
    Version(String),
    /// Subscribing failed.
    #[error(transparent)]
    Subscribe(#[from] SubscribeError),
    /// The service was stopped.
    #[error("the service was stopped")]
    Stopped,
}

/// Extends the client with a service builder.
pub trait ServiceExt {
    /// Returns a builder for a service.
    fn service_builder(&self) -> ServiceBuilder;
}

impl ServiceExt for Client {
    fn service_builder(&self) -> ServiceBuilder {
        ServiceBuilder {
            client: self.clone(),
            description: String::new(),
            metadata: BTreeMap::new(),
            queue: DEFAULT_QUEUE_GROUP.into(),
        }
    }
}

/// A builder for a service.
#[derive(Debug, Clone)]
pub struct ServiceBuilder {
    client: Client,
    description: String,
    metadata: BTreeMap<String, String>,
    queue: String,
}

impl ServiceBuilder {
    /// Sets the description.
    #[must_use]
    pub fn description(mut self, text: impl Into<String>) -> Self {
        self.description = text.into();
        self
    }

    /// Sets user-defined metadata.
    #[must_use]
    pub fn metadata(mut self, metadata: BTreeMap<String, String>) -> Self {
        self.metadata = metadata;
        self
    }

    /// Sets the queue group of the service's endpoints; `q` by default.
    #[must_use]
    pub fn queue_group(mut self, queue: impl Into<String>) -> Self {
        self.queue = queue.into();
        self
    }

    /// Starts the service, which then responds to discovery requests.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(
        self,
        name: impl Into<String>,
        version: impl Into<String>,
    ) -> Result<Service, StartError> {
        let (name, version) = (name.into(), version.into());
        if !is_valid_name(&name) {
            return Err(StartError::Name(name));
        }
        if !is_valid_version(&version) {
            return Err(StartError::Version(version));
        }
        let identity = report::Identity {
            name,
            id: nuid(&mut rand::random),
            version,
            metadata: self.metadata,
        };
        let shared = Arc::new(Shared {
            identity,
            description: self.description,
            started: crate::jetstream::timestamp(std::time::SystemTime::now()),
            endpoints: Mutex::default(),
        });
        let task = spawn_discovery(self.client.clone(), Arc::clone(&shared)).await?;
        Ok(Service {
            group: Group::new(self.client, shared, self.queue),
            task,
        })
    }
}

pub(crate) fn is_valid_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

/// Whether `version` is `MAJOR.MINOR.PATCH`, optionally followed by a `-` or `+` suffix.
fn is_valid_version(version: &str) -> bool {
    let core = version.split(['-', '+']).next().unwrap_or_default();
    let parts: Vec<&str> = core.split('.').collect();
    let number = |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    parts.len() == 3 && parts.iter().all(number)
}

/// Shared by a service and its endpoints.
#[derive(Debug)]
struct Shared {
    identity: report::Identity,
    description: String,
    started: natterjack_jsapi::GoTime,
    endpoints: Mutex<Endpoints>,
}

#[derive(Debug, Default)]
struct Endpoints {
    stopped: bool,
    all: Vec<Arc<endpoint::EndpointState>>,
}

/// Subscribes to the discovery subjects and spawns a task that responds to them.
async fn spawn_discovery(client: Client, shared: Arc<Shared>) -> Result<AbortHandle, StartError> {
    let mut requests = futures_util::stream::SelectAll::new();
    let report::Identity { name, id, .. } = &shared.identity;
    for verb in ["PING", "INFO", "STATS"] {
        for subject in [
            format!("{PREFIX}.{verb}"),
            format!("{PREFIX}.{verb}.{name}"),
            format!("{PREFIX}.{verb}.{name}.{id}"),
        ] {
            requests.push(client.subscribe(subject).await?);
        }
    }
    let task = tokio::spawn(async move {
        while let Some(message) = requests.next().await {
            if let Some(reply) = message.reply() {
                // Ignore errors: the requester may be gone, and closing the client ends this loop anyway.
                drop(client.publish(reply, shared.discovery_response(&message)).await);
            }
        }
    });
    Ok(task.abort_handle())
}

impl Shared {
    fn discovery_response(&self, request: &Message) -> Vec<u8> {
        let subject = request.subject();
        let json = match subject.split('.').nth(1) {
            Some("INFO") => serde_json::to_vec(&self.info()),
            Some("STATS") => serde_json::to_vec(&self.stats()),
            _ => serde_json::to_vec(&Ping::new(&self.identity)),
        };
        json.unwrap_or_default()
    }

    fn info(&self) -> Info {
        let endpoints = self.endpoints.lock();
        let endpoints = endpoints.all.iter().map(|endpoint| endpoint.info()).collect();
        Info::new(&self.identity, self.description.clone(), endpoints)
    }

    fn stats(&self) -> Stats {
        let endpoints = self.endpoints.lock();
        let endpoints = endpoints.all.iter().map(|endpoint| endpoint.stats()).collect();
        Stats::new(&self.identity, self.started.to_string(), endpoints)
    }
}

/// A running service. Dropping it stops the discovery responses; endpoints keep running until they are dropped.
#[derive(Debug)]
pub struct Service {
    group: Group,
    task: AbortHandle,
}

impl Service {
    /// The unique ID of this instance.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.group.shared.identity.id
    }

    /// The service's `INFO` response.
    #[must_use]
    pub fn info(&self) -> Info {
        self.group.shared.info()
    }

    /// The statistics of the service's endpoints.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.group.shared.stats()
    }

    /// Resets the statistics.
    pub fn reset(&self) {
        for endpoint in &self.group.shared.endpoints.lock().all {
            endpoint.reset();
        }
    }

    /// Adds an endpoint on `subject`, which may contain wildcards, with a name derived from the subject.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn endpoint(&self, subject: impl AsRef<str>) -> Result<Endpoint, StartError> {
        self.group.endpoint(subject).await
    }

    /// Returns a builder for an endpoint.
    #[must_use]
    pub fn endpoint_builder(&self) -> EndpointBuilder {
        self.group.endpoint_builder()
    }

    /// Creates a group of endpoints whose subjects start with `prefix`.
    #[must_use]
    pub fn group(&self, prefix: impl AsRef<str>) -> Group {
        self.group.group(prefix)
    }

    /// Drains all endpoints: each yields the requests already received, then ends.
    ///
    /// # Errors
    /// [`FlushError`] if the server does not confirm; the service is stopped anyway.
    pub async fn stop(self) -> Result<(), FlushError> {
        let endpoints = {
            let mut endpoints = self.group.shared.endpoints.lock();
            endpoints.stopped = true;
            std::mem::take(&mut endpoints.all)
        };
        let client = &self.group.client;
        for endpoint in &endpoints {
            client.shared().send_unsub(endpoint.sid);
        }
        let flushed = client.flush().await;
        for endpoint in &endpoints {
            client.shared().remove_subscription(endpoint.sid);
        }
        flushed
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_versions() {
        assert!(is_valid_name("a-B_9") && !is_valid_name("") && !is_valid_name("a.b"));
        for version in ["1.2.3", "0.0.1-rc.1", "1.2.3+build"] {
            assert!(is_valid_version(version), "{version}");
        }
        for version in ["", "1", "1.2", "1.2.x", "v1.2.3", "1.2.3.4"] {
            assert!(!is_valid_version(version), "{version}");
        }
    }
}
