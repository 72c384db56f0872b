//! Reads the server and account limits from the configuration, applies them on reload, and checks for free resources.

use std::iter::Sum;
use std::sync::Arc;

use natterjack_broker::account::GLOBAL_ACCOUNT;
use natterjack_broker::operator;
use natterjack_config::options::{AccountJetStream, Options};
use natterjack_jetstream::consumer::Limits as ConsumerLimits;
use natterjack_jetstream::environment::ServerLimits;
use natterjack_jetstream::stream::Streams as _;
use natterjack_jetstream::stream::config::tier::reserved_bytes;
use natterjack_jetstream::{Allowances, BatchLimits, Environment, StreamGroup};
use natterjack_jsapi::account::Limits;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::extensions::tier::TierSettings;
use natterjack_jsapi::stream::{Storage, StreamConfig};
use natterjack_jsapi::{ApiError, errors};
use natterjack_stream_task::QueueLimits;

use crate::instance::StartError;
use crate::stream::task::Control;
use crate::{JetStream, JsAccount};

pub(crate) fn batch_limits(options: &Options) -> BatchLimits {
    let options = &options.jetstream;
    BatchLimits {
        messages_max: options.max_batch_size as u64,
        timeout_ns: options.batch_timeout_ns,
        ..BatchLimits::default()
    }
    .with_open_limits(
        options.max_batch_inflight_per_stream,
        options.max_batch_inflight_total,
    )
}

/// The configured limits of queued messages per stream.
pub(crate) fn queue_limits(options: &Options) -> QueueLimits {
    let options = &options.jetstream;
    QueueLimits {
        messages: options.max_buffered_messages.unwrap_or(usize::MAX),
        bytes: options.max_buffered_bytes.unwrap_or(usize::MAX),
    }
}

fn account_limits(limits: &AccountJetStream) -> Limits {
    Limits {
        max_memory: limits.max_memory_bytes,
        max_storage: limits.max_store_bytes,
        max_streams: limits.max_streams,
        max_consumers: limits.max_consumers,
        max_ack_pending: limits.max_ack_pending,
        memory_max_stream_bytes: limits.memory_max_stream_bytes,
        storage_max_stream_bytes: limits.disk_max_stream_bytes,
        max_bytes_required: limits.max_bytes_required,
    }
}

/// The configured server-wide limits for streams and consumers.
pub(super) fn server_limits(jetstream: &JetStream) -> ServerLimits {
    let config = jetstream.host.broker.config.load_full();
    let options = &config.options.jetstream;
    ServerLimits {
        duplicate_window_ns: i64::try_from(options.max_duplicate_window_ns).unwrap_or(i64::MAX),
        max_request_batch: options.max_request_batch,
        max_ack_pending: options.max_ack_pending,
        default_max_consumers: options.default_max_consumers,
    }
}

/// Bytes of memory and file storage that are reserved for accounts.
#[derive(Debug, Clone, Copy, Default)]
struct Reservation {
    memory: u128,
    store: u128,
}

impl Reservation {
    /// The resources that `allowances` reserve. An unlimited account reserves nothing.
    fn of(allowances: &Allowances) -> Self {
        let bytes = |n: i64| u128::try_from(n).unwrap_or(0);
        let limits = allowances.each().map(|(_, limits)| Self {
            memory: bytes(limits.max_memory),
            store: bytes(limits.max_storage),
        });
        limits.sum()
    }

    /// Subtracts `part`, which `self` includes.
    fn without(self, part: Self) -> Self {
        Self {
            memory: self.memory.saturating_sub(part.memory),
            store: self.store.saturating_sub(part.store),
        }
    }
}

impl Sum for Reservation {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            memory: sum.memory.saturating_add(one.memory),
            store: sum.store.saturating_add(one.store),
        })
    }
}

pub(crate) fn insufficient_resources_text(error: &ApiError) -> String {
    format!(
        "Error enabling jetstream on configured accounts: {} ({})",
        error.description, error.err_code
    )
}

impl JetStream {
    /// The part of its `max_bytes` that a stream of `account` reserves.
    pub(crate) fn reserved_bytes(&self, account: &str, config: &StreamConfig) -> i64 {
        if config.max_bytes <= 0 {
            return config.max_bytes;
        }
        let policies = crate::tier::policies(self, account);
        let settings = TierSettings::effective(config, account, &policies, &TierSettings::default());
        reserved_bytes(config.max_bytes, &settings)
    }

    /// Checks that the server has the `reserved` resources. Always succeeds in clustered mode, where an account's
    /// limits apply to all servers together and more servers may join.
    ///
    /// # Errors
    /// 10028 or 10047.
    fn check_reservation(&self, reserved: Reservation) -> Result<(), ApiError> {
        if self.is_clustered() {
            return Ok(());
        }
        if reserved.memory > self.memory_max().into() {
            return Err(errors::MEMORY_RESOURCES_EXCEEDED);
        }
        if reserved.store > self.store_max().into() {
            return Err(errors::STORAGE_RESOURCES_EXCEEDED);
        }
        Ok(())
    }

    /// Checks that the server has the resources that all its accounts reserve.
    pub(crate) fn check_account_reservations(&self) -> Result<(), StartError> {
        let accounts = self.accounts();
        let allowances = accounts
            .iter()
            .filter_map(|a| self.allowances_of(&a.account.name));
        let reserved = allowances.map(|a| Reservation::of(&a)).sum();
        self.check_reservation(reserved)
            .map_err(StartError::InsufficientResources)
    }

    /// Applies the limits of the reloaded configuration.
    pub fn reconfigure(&self) {
        self.tiers.configure(&self.host.broker.config.load().tiers);
        crate::tier::coverage::warn_of_account_names(self);
        self.apply_server_limits();
        let limits = {
            let mut current = self.batch_limits.lock();
            *current = batch_limits(&self.host.broker.config.load_full().options).in_place_of(&current);
            current.clone()
        };
        for account in self.accounts() {
            account.update_environment(|environment| environment.limits = server_limits(self));
            for stream in account.all_streams() {
                stream.send(Control::SetBatchLimits(limits.clone()));
                stream.send(Control::ApplyPolicies);
            }
        }
        self.reconfigure_accounts();
    }

    /// Applies `max_file_store` and `max_memory_store` if they are configured. Defaults stay as measured at start-up.
    fn apply_server_limits(&self) {
        let config = self.host.broker.config.load_full();
        let options = &config.options.jetstream;
        for (usage, max) in self
            .usage
            .iter()
            .zip([options.max_store_bytes, options.max_memory_bytes])
        {
            if max.is_some() {
                usage.limit(max);
            }
        }
    }

    /// Applies the configured account limits. An account keeps its old limits if the new ones would reserve too much,
    /// or if the configuration does not name it. In the first case nats-server also skips the remaining accounts, in
    /// random order (jetstream.go `configAllJetStreamAccounts`).
    fn reconfigure_accounts(&self) {
        let config = self.host.broker.config.load_full();
        let accounts = self.accounts();
        let mut reserved: Reservation = accounts.iter().map(|a| a.reservation()).sum();
        for account in &accounts {
            let name = &*account.account.name;
            let others = reserved.without(account.reservation());
            let Some(allowances) = self.allowances_of(name) else {
                if config.options.accounts.iter().any(|a| a.name == name) {
                    account.set_enabled(false);
                    reserved = others;
                }
                continue;
            };
            let required = [others, Reservation::of(&allowances)].into_iter().sum();
            match self.check_reservation(required) {
                Ok(()) => {
                    account.set_allowances(allowances);
                    account.set_enabled(true);
                    reserved = required;
                }
                Err(error) => tracing::error!("{}", insufficient_resources_text(&error)),
            }
        }
    }

    /// The configured limits of an account; `None` if JetStream is disabled for it.
    pub(crate) fn allowances_of(&self, name: &str) -> Option<Allowances> {
        let config = self.host.broker.config.load_full();
        let accounts = &config.options.accounts;
        if let Some(account) = accounts.iter().find(|a| a.name == name) {
            if let Some(tiers) = operator::tiers(&config, name) {
                let limits = tiers
                    .iter()
                    .map(|(tier, limits)| (tier.clone(), account_limits(limits)));
                return account.jetstream.map(|_| Allowances::of_tiers(limits.collect()));
            }
            let limits = account.jetstream.as_ref().map(account_limits);
            return limits.map(Allowances::of_all);
        }
        // The global account gets JetStream only if no account other than the system account is configured.
        let only_global = || {
            accounts
                .iter()
                .all(|a| *a.name == *self.host.broker.system_account())
        };
        (name == GLOBAL_ACCOUNT && only_global()).then(|| Allowances::of_all(Limits::unlimited()))
    }
}

impl JsAccount {
    /// The resources reserved for the account; none while JetStream is disabled.
    fn reservation(&self) -> Reservation {
        if self.is_enabled() {
            Reservation::of(&self.environment.load().allowances)
        } else {
            Reservation::default()
        }
    }

    /// Sets the account's limits. Existing data stays.
    fn set_allowances(&self, allowances: Allowances) {
        if self.environment.load().allowances == allowances {
            return;
        }
        let usage = self.usage.lock();
        for (tier, limits) in allowances.each() {
            let tier_usage = usage.get(tier).into_iter().flatten();
            for (usage, max) in tier_usage.zip([limits.max_storage, limits.max_memory]) {
                usage.limit(u64::try_from(max).ok());
            }
        }
        self.update_environment(|environment| environment.allowances = allowances);
        drop(usage);
        // A stream's tier may have been added or removed.
        for stream in self.all_streams() {
            let charge = self.charge(&stream.config());
            stream.send(Control::SetCharge(charge));
        }
    }

    /// Replaces the account's environment with a changed copy.
    fn update_environment(&self, change: impl FnOnce(&mut Environment)) {
        let mut environment = (*self.environment.load_full()).clone();
        change(&mut environment);
        self.environment.store(Arc::new(environment));
    }

    /// Returns the limits for a consumer with `config`.
    ///
    /// # Errors
    /// nats-server's error if the account has no limits for that tier.
    pub(crate) fn consumer_limits(
        &self,
        group: &StreamGroup,
        config: &ConsumerConfig,
    ) -> Result<ConsumerLimits, ApiError> {
        group.consumer_limits(&self.environment.load(), config)
    }

    /// Checks that the account and the server can reserve storage for a stream with `config`, in addition to the
    /// existing streams.
    ///
    /// # Errors
    /// nats-server's error for the exceeded limit.
    pub(crate) fn check_resources(&self, config: &StreamConfig) -> Result<(), ApiError> {
        self.environment
            .load()
            .allowances
            .check_reserved(config, self.configs().streams())?;
        let (max, error) = match config.storage {
            Storage::File => (self.jetstream.store_max(), errors::STORAGE_RESOURCES_EXCEEDED),
            Storage::Memory => (self.jetstream.memory_max(), errors::MEMORY_RESOURCES_EXCEEDED),
        };
        let accounts = self.jetstream.accounts();
        let except = |account: &Self| {
            let is_own = account.account.name == self.account.name;
            if is_own { config.name.as_str() } else { "" }
        };
        let at_most = accounts.iter().map(|account| {
            let configs = account.local_configs.read();
            configs.reserved(config.storage, except(account))
        });
        // Policies change what streams reserve, so the exact sum needs a pass over all of them.
        let exactly = accounts.iter().map(|account| {
            let configs = account.local_configs.read().clone();
            let mut others = configs.all();
            others.retain(|other| other.storage == config.storage && other.name != except(account));
            let reserved = |other| self.jetstream.reserved_bytes(&account.account.name, other).max(0);
            others.into_iter().map(reserved).map(i128::from).sum::<i128>()
        });
        let own = self.jetstream.reserved_bytes(&self.account.name, config).max(1);
        let left = i128::from(max).min(i64::MAX.into()) - i128::from(own);
        if at_most.sum::<i128>() > left && exactly.sum::<i128>() > left {
            return Err(error);
        }
        Ok(())
    }
}
