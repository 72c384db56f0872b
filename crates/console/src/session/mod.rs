//! Reads and changes data for a user of the console. Everything goes over an ordinary client connection that logs in
//! with the user's credentials, so the server applies the same rules as to any client, and the console has none.

mod actions;
mod connection;
mod read;
mod request;

pub use connection::Connection;
pub use request::Request;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::Failure;
use request::Operation;

/// The console's end of a client connection.
pub trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket for S {}

/// Carries out `request` on a connection that has logged in.
///
/// # Errors
/// The server refuses, or the connection fails.
pub async fn run(connection: &mut Connection<impl Socket>, request: &Request) -> Result<Value, Failure> {
    match request.op {
        Operation::Login => Ok(serde_json::json!({})),
        Operation::Messages => read::messages(connection, request).await,
        Operation::Latest => read::latest(connection, request).await,
        Operation::Publish => actions::publish(connection, request).await,
        _ => actions::administer(connection, request).await,
    }
}
