//! Reads and changes data for a user of the console. Everything goes over an ordinary client connection that logs in
//! with the user's credentials, so the server applies the same rules as to any client, and the console has none.

mod actions;
mod connection;
mod consumer;
mod dead_letters;
mod edit;
pub mod feed;
mod read;
mod request;

pub use connection::{Connection, Delivery};
pub use request::{Operation, Request};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::Failure;

/// The console's end of a client connection.
pub trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket for S {}

/// Carries out `request` on a connection that has logged in. After [`Operation::Follow`], use [`feed::drain`].
///
/// # Errors
/// The server refuses, or the connection fails.
pub async fn run(connection: &mut Connection<impl Socket>, request: &Request) -> Result<Value, Failure> {
    match request.op {
        Operation::Login => Ok(json!({})),
        Operation::Follow => connection.subscribe(&request.subject).await.map(|()| json!({})),
        Operation::Messages => read::messages(connection, request).await,
        Operation::Latest => read::latest(connection, request).await,
        Operation::Consumer => consumer::describe(connection, request).await,
        Operation::DeadLetters => dead_letters::list(connection, request).await,
        Operation::Redrive => dead_letters::redrive(connection, request).await,
        Operation::Config => edit::config(connection, request).await,
        Operation::Preview => edit::preview(connection, request).await,
        Operation::PreviewPurge => edit::preview_purge(connection, request).await,
        Operation::PreviewDelete => edit::preview_delete(connection, request).await,
        Operation::PreviewReset => edit::preview_reset(connection, request).await,
        Operation::Create => edit::create(connection, request).await,
        Operation::Update => edit::update(connection, request).await,
        Operation::Send => actions::send(connection, request).await,
        Operation::Publish => actions::publish(connection, request).await,
        _ => actions::administer(connection, request).await,
    }
}
