//! An async NATS client with JetStream: one connection, many subscriptions, and requests over one multiplexed inbox.
//! All queues are bounded, and every dropped message is counted.
//!
//! ```no_run
//! use natterjack_client::jetstream::stream::StreamConfig;
//! use natterjack_client::{Client, JetStream};
//!
//! # async fn walk() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect("nats://127.0.0.1:4222").await?;
//! let mut greetings = client.subscribe("greet.*").await?;
//! client.publish("greet.joe", "hello").await?;
//! let message = greetings.next().await.ok_or("closed")?;
//! assert_eq!(message.subject(), "greet.joe");
//!
//! let js = JetStream::new(client);
//! let config = StreamConfig { name: "ORDERS".into(), subjects: vec!["orders.>".into()], ..Default::default() };
//! js.create_stream(&config).await?;
//! let ack = js.publish("orders.eu", "one").await?;
//! assert_eq!(ack.seq, 1);
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

pub mod auth;
pub mod client;
mod connection;
pub mod error;
pub mod event;
pub mod headers;
pub mod jetstream;
pub mod limits;
pub mod message;
mod net;
pub mod options;
mod publish;
pub mod reply;
pub mod request;
pub mod server;
pub mod service;
pub mod statistics;
pub mod subscription;

pub use auth::{Auth, AuthError};
pub use client::{Client, State, connect, connect_with_options};
pub use error::{ConnectError, FlushError, PublishError, RequestError, SubscribeError};
pub use event::{Event, Events};
pub use headers::HeaderBlock;
pub use jetstream::JetStream;
pub use message::Message;
pub use options::ConnectOptions;
pub use request::Request;
pub use server::Server;
pub use statistics::Statistics;
pub use subscription::Subscription;

/// Alias of `Subscription`, for compatibility with async-nats.
pub use subscription::Subscription as Subscriber;

pub use bytes::Bytes;
pub use futures_util::{Stream, StreamExt};
pub use natterjack_jsapi as jsapi;
pub use natterjack_proto::{Headers, Info};
pub use natterjack_subject::SubjectError;
pub use rustls;

/// Compiles the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
