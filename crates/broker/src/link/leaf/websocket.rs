//! WebSocket connections to hubs, and the HTTP proxies in between.

use natterjack_config::leafnodes::Proxy;
use natterjack_net::socket::io::Io;
use natterjack_net::socket::io::websocket::UpgradeParams;
use natterjack_proto::ws::{Dial, parse_tunnel_response, put_tunnel};

/// Longest HTTP response accepted, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 * 1024;

/// Why a WebSocket upgrade or an HTTP CONNECT failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("i/o timeout")]
    Timeout,
    #[error("{0}")]
    Response(String),
    #[error("the HTTP response is too long")]
    TooLong,
    #[error("unexpected data after the response")]
    TrailingData,
}

/// Writes `request`, then reads into `input` until `parse` finds a complete response at its start.
async fn http_request<T>(
    io: &Io,
    request: &[u8],
    input: &mut Vec<u8>,
    parse: impl Fn(&[u8]) -> Result<Option<T>, String>,
) -> Result<T, HttpError> {
    io.write_all(request).await?;
    while input.len() < RESPONSE_BYTES_MAX {
        io.read_append(input).await?;
        if let Some(response) = parse(input).map_err(HttpError::Response)? {
            return Ok(response);
        }
    }
    Err(HttpError::TooLong)
}

/// Requests the WebSocket upgrade from the hub, and returns the negotiated options.
pub(super) async fn open(io: &Io, dial: &Dial) -> Result<UpgradeParams, HttpError> {
    let (mut request, mut input) = (Vec::new(), Vec::new());
    dial.encode(&mut request);
    let parse_response = |input: &[u8]| dial.parse_response(input).map_err(str::to_owned);
    let opened = http_request(io, &request, &mut input, parse_response).await?;
    input.drain(..opened.len);
    Ok(UpgradeParams {
        is_compressed: opened.is_compressed,
        is_unmasked: opened.is_unmasked,
        is_dialled: true,
        buffered: input,
        ..UpgradeParams::default()
    })
}

/// Opens an HTTP CONNECT tunnel through `proxy`, at the other end of `io`, to the hub at `address`.
pub(super) async fn tunnel(io: &Io, proxy: &Proxy, address: &str) -> Result<(), HttpError> {
    let password = proxy.password.as_ref().map(|password| password.expose());
    let mut request = Vec::new();
    put_tunnel(
        &mut request,
        address,
        password.map(|password| (proxy.user.as_str(), password)),
    );
    let mut input = Vec::new();
    let len = http_request(io, &request, &mut input, parse_tunnel_response).await?;
    if input.len() > len {
        return Err(HttpError::TrailingData);
    }
    Ok(())
}
