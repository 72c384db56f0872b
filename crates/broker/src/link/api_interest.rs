//! Interest in the JetStream API across servers.
//!
//! Every server subscribes to [`API`], but streams handle pulls and direct gets through subscriptions of their own. If a
//! remote server sets `nj_api_interest`, its interest in [`API`] therefore attracts no pulls or direct gets. It announces
//! extra subjects when a client of its own subscribes to [`API`] and needs them.

use natterjack_jsapi::subjects::API_PREFIX;

/// Every server's JetStream API subscribes to this.
pub(crate) const API: &[u8] = b"$JS.API.>";
pub(crate) const DIRECT_GET_PREFIX: &[u8] = b"$JS.API.DIRECT.GET.";
/// Pulls and direct gets. A route announces these when a client subscribes to [`API`].
pub(crate) const STREAM_REQUESTS: [&[u8]; 2] = [b"$JS.API.CONSUMER.MSG.NEXT.>", b"$JS.API.DIRECT.GET.>"];
/// A gateway announces this while its cluster has a subscriber to [`API`] that may want pulls and direct gets. Unlike
/// [`STREAM_REQUESTS`] it matches no request, so the API of a leaf node or a nats-server does not prevent "no responders".
pub(crate) const API_IS_WATCHED: &[u8] = b"$NJ.API.WATCHED";

/// Whether `subject` is a pull or a direct get.
pub fn is_stream_request(subject: &[u8]) -> bool {
    let mut prefixes = STREAM_REQUESTS
        .iter()
        .filter_map(|filter| filter.strip_suffix(b">"));
    prefixes.any(|prefix| subject.starts_with(prefix))
}

/// Whether a request on `subject` is for the meta group.
pub(crate) fn is_meta_request(subject: &[u8]) -> bool {
    subject.starts_with(API_PREFIX.as_bytes()) && !is_stream_request(subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_requests_are_not_meta_requests() {
        for subject in ["$JS.API.INFO", "$JS.API.STREAM.CREATE.*", "$JS.API.>"] {
            assert!(is_meta_request(subject.as_bytes()), "{subject}");
        }
        for subject in [
            "$JS.API.CONSUMER.MSG.NEXT.S.*",
            "$JS.API.DIRECT.GET.S",
            "$JS.ACK.S.>",
            "a",
            ">",
        ] {
            assert!(!is_meta_request(subject.as_bytes()), "{subject}");
        }
    }
}
