//! `/`: the HTML index of the monitoring endpoints.

const PAGES: [(&str, &str); 15] = [
    ("varz", "General"),
    ("jsz", "JetStream"),
    ("connz", "Connections"),
    ("accountz", "Accounts"),
    ("accstatz", "Account Stats"),
    ("subsz", "Subscriptions"),
    ("routez", "Routes"),
    ("leafz", "LeafNodes"),
    ("gatewayz", "Gateways"),
    ("raftz", "Raft Groups"),
    ("slowz", "Slow Clients and Consumers"),
    ("findingz", "Findings"),
    ("healthz", "Health Probe"),
    ("metrics", "Prometheus"),
    ("debug/vars", "Expvar"),
];

/// Builds the index. The console is listed first if it is enabled.
pub(crate) fn page(has_console: bool) -> String {
    let console = has_console.then_some(&("ui", "Console"));
    let links: String = console
        .into_iter()
        .chain(&PAGES)
        .map(|(path, name)| format!("<li><a href=./{path}>{name}</a></li>\n"))
        .collect();
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><title>Natterjack</title></head><body>\n<h1>Natterjack {}</h1>\n<ul>\n{links}</ul>\n</body></html>\n",
        env!("CARGO_PKG_VERSION")
    )
}
