//! The findings of `/findingz` as metrics, for the alert rules, with the figures behind those about limits and certificates.

use std::collections::BTreeMap;

use natterjack_console::report::AccountUsage;
use natterjack_findings::Finding;
use natterjack_findings::capacity::Usage;
use natterjack_findings::server::certificates;

use super::Consumers;
use super::text::{Column, Labels, Metrics};
use crate::monitor::access::Pseudonyms;
use crate::monitor::{findingz, varz};
use crate::server::Server;

const FINDING: &[Column<u64>] = &[(
    "finding",
    "Findings of a rule about a server, account, stream or consumer.",
    |count| *count,
)];

const ACCOUNT: &[Column<Usage>] = &[
    (
        "account_usage",
        "What an account uses of a limited resource, in bytes or as a number.",
        |usage| usage.used,
    ),
    ("account_limit", "An account's limit for a resource.", |usage| {
        usage.limit.unwrap_or(0)
    }),
];

/// The findings of consumers without series of their own are counted for their stream.
fn put_findings(page: &mut Metrics, findings: &[Finding], consumers: Consumers) {
    let mut counts = BTreeMap::<[&str; 5], u64>::new();
    for Finding { rule, subject, .. } in findings {
        let consumer = if consumers.includes(subject.is_ephemeral) {
            &*subject.consumer
        } else {
            ""
        };
        *counts
            .entry([rule, &subject.server, &subject.account, &subject.stream, consumer])
            .or_default() += 1;
    }
    let labels = |values: &[&str; 5]| {
        let all = ["finding", "server", "account", "stream", "consumer"]
            .into_iter()
            .zip(values);
        let given = all.filter(|(_, value)| !value.is_empty());
        given.fold(Labels::default(), |labels, (name, value)| {
            labels.with(name, value)
        })
    };
    let rows: Vec<_> = counts
        .iter()
        .map(|(values, count)| (labels(values), count))
        .collect();
    page.table(FINDING, &rows);
}

fn put_accounts(page: &mut Metrics, accounts: &[AccountUsage]) {
    let mut rows = Vec::new();
    for account in accounts {
        for usage in account.usage.iter().filter(|usage| usage.limit.is_some()) {
            let pairs = [
                ("account", &account.name),
                ("resource", &usage.resource),
                ("tier", &usage.tier),
            ];
            rows.push((Labels::new(&pairs), usage));
        }
    }
    page.table(ACCOUNT, &rows);
}

pub(super) async fn put(
    page: &mut Metrics,
    server: &Server,
    consumers: Consumers,
    pseudonyms: &mut Pseudonyms<'_>,
) {
    let mut all = findingz::examine(server).await;
    pseudonyms.conceal_findings(&mut all.findings);
    put_findings(page, &all.findings, consumers);
    put_accounts(page, &all.accounts);
    let name = "certificate_expiry_time_seconds";
    page.begin(
        name,
        "When the certificate of a listener expires, in seconds since 1970.",
    );
    for (listener, end) in certificates(&varz::page(server)) {
        page.value(name, &[("listener", listener)], end.0 / 1_000_000_000);
    }
}
