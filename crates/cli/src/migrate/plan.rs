//! `--plan`, and the checks that precede every copy. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use natterjack_client::RequestError;
use natterjack_jsapi::account::{AccountInfo, Limits};
use natterjack_jsapi::errors;
use natterjack_jsapi::extensions::incoming::{FILL, is_incoming};
use natterjack_jsapi::stream::{Retention, Storage, StreamConfig, StreamInfo};

use super::account::Account;
use super::consumers;
use super::original::{Original, Originals, stream_info};
use super::origins::origins;
use super::side::{REQUESTS_MAX, Side, concurrently, found, retry};
use crate::session::Session;
use crate::view::human::{self, first_few, plural};
use crate::view::output::log;
use crate::view::{Cell, Table};

/// What the two sides need, with the configuration lines for the new one.
#[derive(Debug, Default)]
struct Findings {
    /// The move would fail without these.
    needs: BTreeSet<String>,
    /// These cannot be checked from an account, or only limit the result.
    notes: BTreeSet<String>,
}

/// Checks the accounts, and with `--plan` lists their streams. Returns whether nothing is needed first.
pub(super) async fn check(session: &Session, accounts: &[Account]) -> anyhow::Result<bool> {
    let mut is_ready = true;
    for account in accounts {
        let (old, new) = (&account.sides.old, &account.sides.new);
        let old_account = account_info(old)
            .await?
            .with_context(|| format!("{} has no JetStream for this account", old.label))?;
        let originals = account.originals().await?;
        ensure!(
            session.args.is_on("cutover") || !originals.values().any(|original| original.is_closed),
            "a cutover has closed {} to publishers; complete it with --cutover, or undo it with --rollback",
            old.label
        );
        let mut findings = Findings::default();
        findings.check_new_side(account, &old_account, &originals).await?;
        originals
            .values()
            .for_each(|original| findings.check_stream(original.config(), new, &originals));
        let names = old.stream_names().await?;
        for name in account.excluded.iter().filter(|name| names.contains(name)) {
            findings.notes.insert(format!(
                "Stream {name} is excluded, and stays open on the old side"
            ));
        }
        if session.args.is_on("plan") {
            session.out.table(&list(old, &originals, &mut findings).await?)?;
            for note in &findings.notes {
                session.out.status(format_args!("Note: {note}"))?;
            }
        }
        session.out.flush()?;
        for need in &findings.needs {
            log(format_args!("Needed first on {}: {need}", new.label));
        }
        is_ready &= findings.needs.is_empty();
    }
    if is_ready && session.args.is_on("plan") {
        session.out.status(format_args!("Nothing is needed first."))?;
    }
    Ok(is_ready)
}

fn kind(config: &StreamConfig) -> &'static str {
    match config.retention {
        _ if config.mirror.is_some() => "mirror",
        _ if config.name.starts_with("KV_") => "bucket",
        _ if config.name.starts_with("OBJ_") => "object store",
        Retention::WorkQueue => "work queue",
        Retention::Interest => "interest stream",
        Retention::Limits => "stream",
    }
}

async fn list(old: &Side, originals: &Originals, findings: &mut Findings) -> anyhow::Result<Table> {
    let steps = originals.keys().map(async |name| {
        Ok((
            name,
            retry(async || consumers::list(old, name).await).await?.len() as u64,
        ))
    });
    let moving: BTreeMap<_, _> = concurrently(REQUESTS_MAX, steps).await?.into_iter().collect();
    let title = format!(
        "Moves from {}, version {}",
        old.label,
        old.client.server_info().version
    );
    let mut table = Table::new(
        title,
        &[
            "Stream",
            "Kind",
            "Storage",
            "Replicas",
            "Messages",
            "Size",
            "Consumers",
        ],
    );
    let (mut messages, mut bytes, mut staying) = (0, 0, 0);
    for (original, consumers) in originals.values().zip(moving.values()) {
        let (config, state) = (original.config(), &original.info.state);
        let storage = if config.storage == Storage::File {
            "file"
        } else {
            "memory"
        };
        table.row([
            original.name().into(),
            kind(config).into(),
            storage.into(),
            config.num_replicas.into(),
            state.messages.into(),
            Cell::bytes(state.bytes),
            (*consumers).into(),
        ]);
        (messages, bytes) = (messages + state.messages, bytes + state.bytes);
        staying += state.consumer_count.saturating_sub(*consumers);
    }
    let names = [
        plural(originals.len(), "stream").into(),
        "".into(),
        "".into(),
        "".into(),
    ];
    table.footer(names.into_iter().chain([
        messages.into(),
        Cell::bytes(bytes),
        moving.values().sum::<u64>().into(),
    ]));
    if staying > 0 {
        let count = plural(staying, "ephemeral consumer");
        findings.notes.insert(format!(
            "{count} cannot move; clients create ordered consumers and watchers again"
        ));
    }
    Ok(table)
}

impl Findings {
    async fn check_new_side(
        &mut self,
        account: &Account,
        old_account: &AccountInfo,
        originals: &Originals,
    ) -> anyhow::Result<()> {
        let (old, new) = (&account.sides.old, &account.sides.new);
        let Some(info) = account_info(new).await? else {
            self.needs.insert(
                "JetStream: `jetstream { store_dir: … }`, and `jetstream: enabled` in the account".into(),
            );
            return Ok(());
        };
        // nats-server does not answer this call.
        let probe = new
            .request(&format!("{FILL}.natterjack-migrate-probe"), b"{}")
            .await;
        if found(probe, &errors::STREAM_NOT_FOUND).is_err() {
            self.needs.insert(format!(
                "a Natterjack server that answers {FILL}, and a user who may publish to `$JS.API.>`"
            ));
            return Ok(());
        }
        let (needed, allowed) = (old.client.max_payload(), new.client.max_payload());
        if needed > allowed {
            self.notes.insert(format!(
                "Messages above {} need `max_payload: {needed}`",
                human::bytes(allowed as u64)
            ));
        }
        if old_account.domain != info.domain && !old_account.domain.is_empty() {
            self.notes.insert(format!(
                "Clients that name the domain need `jetstream {{ domain: {} }}`",
                old_account.domain
            ));
        }
        self.check_account_limits(&info, originals);
        self.check_names(new, originals).await
    }

    /// Finds streams of the new side that are neither copies in progress nor opened by a cutover, or were deleted since.
    async fn check_names(&mut self, new: &Side, originals: &Originals) -> anyhow::Result<()> {
        let names = new.stream_names().await?;
        let is_cutover_begun = originals.values().any(|original| original.is_closed);
        let steps = names
            .iter()
            .filter_map(|name| originals.get(name))
            .map(async |original| {
                let existing = retry(async || stream_info(new, original.name(), "").await).await?;
                let open = existing
                    .map(|(info, _)| info)
                    .filter(|info| !is_incoming(&info.config));
                let is_complete = |info: &StreamInfo| {
                    original.config().mirror.is_some() || info.state.last_seq >= original.info.state.last_seq
                };
                let is_moved = |info| is_cutover_begun && !original.is_writable() && is_complete(info);
                let (is_taken, is_open) = (open.as_ref().is_some_and(|info| !is_moved(info)), open.is_some());
                Ok((original.name(), is_taken, is_open))
            });
        let existing = concurrently(REQUESTS_MAX, steps).await?;
        // A cutover opens no copy before all exist.
        let is_deleted =
            |original: &&Original| original.is_closed && !names.iter().any(|name| name == original.name());
        let deleted: Vec<&str> = originals
            .values()
            .filter(is_deleted)
            .map(Original::name)
            .collect();
        if !deleted.is_empty() && existing.iter().any(|(_, _, is_open)| *is_open) {
            let names = first_few(deleted.into_iter());
            self.needs.insert(format!(
                "--exclude these streams, which were deleted since the cutover: {names}"
            ));
        }
        let taken: BTreeSet<&str> = existing
            .iter()
            .filter(|(_, is_taken, _)| *is_taken)
            .map(|(name, ..)| *name)
            .collect();
        if !taken.is_empty() {
            let names = first_few(taken.into_iter());
            self.needs.insert(format!(
                "delete or --exclude these streams, which exist on both sides: {names}"
            ));
        }
        Ok(())
    }

    fn check_account_limits(&mut self, info: &AccountInfo, originals: &Originals) {
        let configs = || originals.values();
        if info.tiers.is_empty() {
            return self.check_limits(&info.limits, &configs().collect::<Vec<_>>(), true);
        }
        for replicas in configs()
            .map(|original| original.config().num_replicas)
            .collect::<BTreeSet<_>>()
        {
            let of_tier = configs().filter(|original| original.config().num_replicas == replicas);
            match info.tiers.get(&format!("R{replicas}")) {
                Some(tier) => self.check_limits(&tier.limits, &of_tier.collect::<Vec<_>>(), false),
                None => drop(
                    self.needs
                        .insert(format!("limits for the tier R{replicas} in the account's JWT")),
                ),
            }
        }
    }

    fn check_limits(&mut self, limits: &Limits, originals: &[&Original], counts_replicas: bool) {
        let size = |storage| -> u64 {
            let stored = originals
                .iter()
                .filter(|original| original.config().storage == storage);
            let sizes = stored.map(|original| {
                let config = original.config();
                let copies = if counts_replicas {
                    config.num_replicas.unsigned_abs()
                } else {
                    1
                };
                original
                    .info
                    .state
                    .bytes
                    .max(config.max_bytes.max(0).unsigned_abs())
                    .saturating_mul(copies)
            });
            sizes.fold(0, u64::saturating_add)
        };
        let consumers = originals
            .iter()
            .map(|original| original.info.state.consumer_count);
        // For the counts, 0 means no limit.
        let positive = |limit: i64| if limit > 0 { limit } else { -1 };
        for (key, limit, needed) in [
            ("max_file", limits.max_storage, size(Storage::File)),
            ("max_mem", limits.max_memory, size(Storage::Memory)),
            (
                "max_streams",
                positive(limits.max_streams),
                originals.len() as u64,
            ),
            (
                "max_consumers",
                positive(limits.max_consumers),
                consumers.max().unwrap_or(0),
            ),
        ] {
            if u64::try_from(limit).is_ok_and(|limit| limit < needed) {
                self.needs.insert(format!(
                    "at least `jetstream {{ {key}: {needed} }}` in the account, which allows {limit}"
                ));
            }
        }
    }

    fn check_stream(&mut self, config: &StreamConfig, new: &Side, originals: &Originals) {
        let (name, server) = (&config.name, new.client.server_info());
        if config.num_replicas > 1 && server.cluster.is_empty() {
            let replicas = config.num_replicas;
            self.needs.insert(format!(
                "{replicas} servers for as many replicas: `cluster {{ name: …, listen: …, routes: […] }}`"
            ));
        }
        let placement = config.placement.clone().unwrap_or_default();
        if !placement.cluster.is_empty() && placement.cluster != server.cluster {
            self.notes.insert(format!(
                "Placements need servers with `cluster {{ name: {} }}`",
                placement.cluster
            ));
        }
        if !placement.tags.is_empty() {
            self.notes.insert(format!(
                "Placements need servers with `server_tags: {:?}`",
                placement.tags
            ));
        }
        for origin in origins(config) {
            let note = match &origin.external {
                Some(external) => format!(
                    "which the new side must reach at {} through the same import or leaf node",
                    external.api
                ),
                None if !originals.contains_key(&origin.name) => "which does not move".to_owned(),
                None => continue,
            };
            self.notes
                .insert(format!("Stream {name} copies from {}, {note}", origin.name));
        }
    }
}

/// The usage and limits of the account; `None` if it has no JetStream.
async fn account_info(side: &Side) -> anyhow::Result<Option<AccountInfo>> {
    retry(async || match side.call("INFO", &[]).await {
        Err(error) if matches!(error.downcast_ref(), Some(RequestError::NoResponders)) => Ok(None),
        result => found(result, &errors::NOT_ENABLED_FOR_ACCOUNT),
    })
    .await
}
