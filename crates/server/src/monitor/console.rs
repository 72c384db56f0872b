//! `/ui`: the web console, which displays the monitoring endpoints. Its files are embedded in the binary, and a Content
//! Security Policy forbids loading anything else.

pub(super) mod index;
pub(super) mod peek;

use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderMap, HeaderValue, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use natterjack_broker::broker::Broker;

/// Allows only the console's own script, stylesheet and requests, and forbids framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// A file of the console.
#[derive(Debug, Clone, Copy)]
pub(super) struct File {
    /// The MIME type.
    pub(super) content_type: &'static str,
    pub(super) text: &'static str,
}

/// The file at `path`, if the console is enabled.
pub(super) fn file(broker: &Broker, path: &str) -> Option<File> {
    let (content_type, text) = match path {
        "/ui" => ("text/html; charset=utf-8", include_str!("console/console.html")),
        "/ui/console.css" => ("text/css; charset=utf-8", include_str!("console/console.css")),
        "/ui/console.js" => (
            "text/javascript; charset=utf-8",
            include_str!("console/console.js"),
        ),
        _ => return None,
    };
    broker
        .config
        .load()
        .presentation
        .console
        .then_some(File { content_type, text })
}

/// Adds the security and cache headers of console responses.
pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
