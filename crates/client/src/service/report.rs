//! Service discovery responses, in the JSON format shared by all NATS clients.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Identifies a service instance.
#[derive(Debug, Clone, Default)]
pub(super) struct Identity {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) version: String,
    pub(super) metadata: BTreeMap<String, String>,
}

macro_rules! discovery_responses {
    ($( $(#[$meta:meta])* $name:ident, $kind:literal, { $( $(#[$fmeta:meta])* $field:ident : $ty:ty, )* } )*) => {
        $(
            $(#[$meta])*
            #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            #[non_exhaustive]
            pub struct $name {
                /// Name of the service.
                pub name: String,
                /// ID of the instance.
                pub id: String,
                /// Version of the service.
                pub version: String,
                /// User-defined metadata.
                #[serde(deserialize_with = "or_default")]
                pub metadata: BTreeMap<String, String>,
                /// The response's schema type.
                #[serde(rename = "type")]
                pub kind: String,
                $( $(#[$fmeta])* pub $field: $ty, )*
            }

            impl $name {
                pub(super) fn new(identity: &Identity, $( $field: $ty ),*) -> Self {
                    Self {
                        name: identity.name.clone(),
                        id: identity.id.clone(),
                        version: identity.version.clone(),
                        metadata: identity.metadata.clone(),
                        kind: format!("io.nats.micro.v1.{}_response", $kind),
                        $( $field, )*
                    }
                }
            }
        )*
    };
}

discovery_responses! {
    /// The response to a ping.
    Ping, "ping", {}

    /// Description of a service.
    Info, "info", {
        /// Free-form description.
        description: String,
        /// The service's endpoints.
        #[serde(deserialize_with = "or_default")]
        endpoints: Vec<EndpointInfo>,
    }

    /// Statistics of a service.
    Stats, "stats", {
        /// When the service started.
        started: String,
        /// Statistics per endpoint.
        #[serde(deserialize_with = "or_default")]
        endpoints: Vec<EndpointStats>,
    }
}

/// Description of an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointInfo {
    /// Endpoint name.
    pub name: String,
    /// The subject that the endpoint listens on.
    pub subject: String,
    /// The endpoint's queue group.
    pub queue_group: String,
    /// User-defined metadata.
    #[serde(deserialize_with = "or_default")]
    pub metadata: BTreeMap<String, String>,
}

/// Statistics of an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointStats {
    /// Endpoint name.
    pub name: String,
    /// The subject that the endpoint listens on.
    pub subject: String,
    /// The endpoint's queue group.
    pub queue_group: String,
    /// Requests answered.
    pub num_requests: u64,
    /// Requests answered with an error.
    pub num_errors: u64,
    /// The most recent error.
    pub last_error: String,
    /// Total processing time in nanoseconds.
    pub processing_time: u64,
    /// Average processing time per request in nanoseconds.
    pub average_processing_time: u64,
}

/// Deserializes `null` as the default, because some clients write it for empty values.
fn or_default<'de, D: serde::Deserializer<'de>, T: Default + Deserialize<'de>>(
    json: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(json)?.unwrap_or_default())
}
