//! The rows of what servers and accounts use, against what they are allowed.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use natterjack_findings::capacity::Usage;
use serde::Serialize;

use super::site;
use crate::report::Report;
use crate::table::{Cell, Column, Row};

#[derive(Debug, Serialize)]
pub(crate) struct UsageRow {
    /// `server` or `account`.
    kind: &'static str,
    name: String,
    label: String,
    /// Where an account's limits apply, if that is not the meta group of the collecting server.
    site: String,
    /// `ok`, or `near_limit`.
    state: &'static str,
    percent: Option<u64>,
    #[serde(flatten)]
    usage: Usage,
}

impl UsageRow {
    fn new(kind: &'static str, [name, label, site]: [&str; 3], usage: &Usage) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            label: label.to_owned(),
            site: site.to_owned(),
            state: if usage.is_near_limit() { "near_limit" } else { "ok" },
            percent: usage.percent(),
            usage: usage.clone(),
        }
    }
}

impl Row for UsageRow {
    const COLUMNS: &'static [Column<Self>] = &[
        ("kind", |row| Cell::Tag(row.kind)),
        ("name", |row| Cell::Text(&row.name)),
        ("label", |row| Cell::Text(&row.label)),
        ("site", |row| Cell::Text(&row.site)),
        ("resource", |row| Cell::Text(&row.usage.resource)),
        ("tier", |row| Cell::Text(&row.usage.tier)),
        ("state", |row| Cell::Tag(row.state)),
        ("used", |row| Cell::count(row.usage.used)),
        ("allowed", |row| Cell::count(row.usage.limit)),
        ("percent", |row| Cell::count(row.percent)),
    ];
}

/// The fullest first.
pub(super) fn rows(reports: &[Report]) -> Vec<UsageRow> {
    let own_site = reports.first().map(site);
    let (mut rows, mut seen) = (Vec::new(), BTreeSet::new());
    for report in reports {
        let name = &*report.server.server_name;
        rows.extend(
            report
                .server
                .usage
                .iter()
                .map(|usage| UsageRow::new("server", [name, name, ""], usage)),
        );
        let site = Some(site(report))
            .filter(|site| Some(*site) != own_site)
            .unwrap_or_default();
        // During an election, two servers may report an account.
        for account in report
            .accounts
            .iter()
            .filter(|account| seen.insert((site, &account.name)))
        {
            let names = [&*account.name, &account.label, site];
            rows.extend(
                account
                    .usage
                    .iter()
                    .map(|usage| UsageRow::new("account", names, usage)),
            );
        }
    }
    rows.sort_by_cached_key(|row| (Reverse(row.percent), row.label.clone()));
    rows
}
