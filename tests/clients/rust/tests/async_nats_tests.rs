//! The unchanged test files of async-nats, as the modules of one program. It shares its dependencies with the other
//! tests, and runs in the folder of async-nats' package.

#![allow(warnings, reason = "the files are not ours")]

extern crate futures_util as futures;
// `service::schemas` is skipped, because it fetches from another host, but it must compile. The items below replace its two
// dependencies, which take minutes to build.
extern crate self as jsonschema;
extern crate self as reqwest;

// `jetstream_tests.rs` imports `crate::jetstream`.
use async_nats::jetstream;
use serde_json::Value;

/// Shadows `env!`, so that the tests find their configs and certificates in async-nats' folder, the working directory.
macro_rules! env {
    ("CARGO_MANIFEST_DIR") => {
        "."
    };
}

struct JSONSchema;

impl JSONSchema {
    fn compile(_schema: &Value) -> Result<Self, &'static str> {
        Err("schemas are not supported here")
    }

    fn validate(&self, _data: &Value) -> Result<(), std::iter::Empty<String>> {
        Err(std::iter::empty())
    }
}

enum Response {}

impl Response {
    async fn json(self) -> Result<Value, String> {
        match self {}
    }
}

async fn get(url: String) -> Result<Response, String> {
    Err(format!("tests do not fetch {url}"))
}

include!(std::env!("ASYNC_NATS_MODULES"));
