//! Contexts: saved connection settings, in the same files as the official `nats` CLI. Flags and environment variables
//! override them. Doubt about where a command goes, or as whom, is an error.

mod login;
mod store;
mod urls;

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::files;
use crate::input::args::Args;
use login::{Login, Source};
pub(crate) use store::Store;
pub(crate) use urls::without_password;

/// Default server URL.
const DEFAULT_SERVER: &str = "nats://127.0.0.1:4222";
/// Shown in the place of a secret.
const REDACTED: &str = "[REDACTED]";
/// Flags that say where to connect, or as whom. An empty value is usually an unset variable of the shell.
const NON_EMPTY_FLAGS: [&str; 18] = [
    "server",
    "context",
    "user",
    "password",
    "token",
    "creds",
    "nkey",
    "jwt",
    "seed",
    "tlscert",
    "tlskey",
    "tlsca",
    "socks-proxy",
    "js-domain",
    "domain",
    "js-api-prefix",
    "dead-letter-context",
    "dead-letter-domain",
];
/// Flags that say as whom to connect.
const IDENTITY_FLAGS: [&str; 6] = ["user", "token", "creds", "nkey", "jwt", "tlscert"];

/// Server address and credentials of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Context {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) url: String,
    pub(crate) socks_proxy: String,
    #[serde(flatten)]
    pub(crate) login: Login,
    pub(crate) ca: String,
    nsc: String,
    pub(crate) jetstream_domain: String,
    pub(crate) jetstream_api_prefix: String,
    pub(crate) jetstream_event_prefix: String,
    pub(crate) inbox_prefix: String,
    pub(crate) color_scheme: String,
    pub(crate) tls_first: bool,
    windows_cert_store: String,
    windows_cert_match_by: String,
    windows_cert_match: String,
    windows_ca_certs_match: Option<Vec<String>>,
    /// Mistyped fields, and those of a later `nats`.
    #[serde(flatten)]
    unknown: Map<String, Value>,
    /// Why the settings could not be resolved. Commands that do not connect run all the same.
    #[serde(skip)]
    failure: Option<String>,
}

impl Context {
    /// The named or selected context, with overrides from flags and environment variables. [`Self::check`] reports a
    /// failure.
    pub(crate) fn resolve(args: &Args) -> Self {
        let resolved = Self::chosen(args).and_then(|mut context| {
            context.apply(args)?;
            Ok(context.or_default_server())
        });
        resolved.unwrap_or_else(|error| Self {
            failure: Some(format!("{error:#}")),
            ..Self::default()
        })
    }

    fn chosen(args: &Args) -> anyhow::Result<Self> {
        refuse_empty_flags(args)?;
        refuse_empty_variables(args)?;
        if args.is_on("no-context") {
            ensure!(
                !args.given("context"),
                "give only one of --context and --no-context"
            );
            return Ok(Self::default());
        }
        if let Some(name) = args.non_empty("context") {
            let context = Store::open()?.load(name)?;
            context.refuse_overriding_variables(args)?;
            return Ok(context);
        }
        let Ok(store) = Store::open() else {
            return Ok(Self::default());
        };
        let selected = store
            .selected()
            .and_then(|name| name.map(|name| store.load(&name)).transpose());
        let selected = selected
            .context("cannot use the selected context; repair it, select another, or add --no-context")?;
        Ok(selected.unwrap_or_default())
    }

    /// Fails if a variable contradicts this context, which a flag or variable names: either may be the one that is meant.
    fn refuse_overriding_variables(&self, args: &Args) -> anyhow::Result<()> {
        let (own, flags) = (self.source(), flags(args));
        let (meant, used) = (
            flags.clone().over(own.clone()),
            flags.over(variables(args)).over(own),
        );
        let name = &self.name;
        ensure!(
            meant.url.is_empty() || urls::are_same_servers(&meant.url, &used.url),
            "NATS_URL and the context {name} name different servers; unset the variable, or add --server"
        );
        // A variable may supply a password, seed or key.
        let identity = |source: &Source| {
            let login = Login {
                password: String::new(),
                user_seed: String::new(),
                key: String::new(),
                ..source.login.clone()
            };
            (login, urls::login(&source.url).ok().flatten())
        };
        ensure!(
            !meant.has_identity() || identity(&meant) == identity(&used),
            "the NATS_ variables and the context {name} have different logins; unset the variables, or give the login as flags"
        );
        Ok(())
    }

    /// The saved context `name`, without overrides.
    pub(crate) fn saved(name: &str) -> anyhow::Result<Self> {
        Ok(Store::open()?.load(name)?.or_default_server())
    }

    /// The settings for one side of `migrate`. `address` is a saved context, or URLs to which the connection flags apply.
    /// A login in the URLs is for this side, and the flags' login for the sides that have none.
    pub(crate) fn of_side(args: &Args, address: &str) -> anyhow::Result<Self> {
        refuse_empty_flags(args)?;
        let saved = Store::open().map(|store| store.names()).unwrap_or_default();
        let is_context = |address: &str| {
            // A mistyped context must not be looked up as a host, which would then get the login.
            let is_host = |url: &str| {
                url.contains(':') || url == "localhost" || url.parse::<std::net::IpAddr>().is_ok()
            };
            saved.iter().any(|name| name == address) || !without_password(address).split(',').all(is_host)
        };
        let mut sides = args.all("from").iter().chain(args.all("to"));
        let flags = flags(args);
        let uses_flags =
            |side: &String| !(is_context(side) || flags.has_credentials() && urls::has_login(side));
        ensure!(
            flags.login == Login::default() || sides.any(uses_flags),
            "the login flags apply to no side, since each is a context or has a login in its URL"
        );
        if is_context(address) {
            let hint = "a side is a context, or URLs such as nats://HOST or HOST:PORT";
            ensure!(!urls::has_login(address), "{hint}");
            return Self::saved(address).context(hint);
        }
        let mut context = Self::default();
        context.apply(args)?;
        address.clone_into(&mut context.url);
        if urls::has_login(address) {
            context.login = Login {
                cert: context.login.cert,
                key: context.login.key,
                ..Login::default()
            };
        }
        Ok(context)
    }

    fn or_default_server(mut self) -> Self {
        if self.url.is_empty() {
            DEFAULT_SERVER.clone_into(&mut self.url);
        }
        self
    }

    fn source(&self) -> Source {
        Source {
            url: self.url.clone(),
            login: self.login.clone(),
        }
    }

    /// Overrides the settings with flags and environment variables.
    pub(crate) fn apply(&mut self, args: &Args) -> anyhow::Result<()> {
        refuse_empty_flags(args)?;
        let Source { url, mut login } = flags(args).over(variables(args)).over(self.source());
        // As in `nats`, a user without a password is a token.
        if login.user != self.login.user && login.password.is_empty() && login.token.is_empty() {
            login.token = std::mem::take(&mut login.user);
        }
        (self.url, self.login) = (url, login);
        let domains = ["js-domain", "domain"].map(|flag| args.text(flag));
        if let [Some(one), Some(other)] = domains {
            ensure!(one == other, "--js-domain and --domain name different domains");
        }
        // Each says which JetStream is meant, so either replaces both.
        let (domain, prefix) = (domains[0].or(domains[1]), args.text("js-api-prefix"));
        if domain.is_some() || prefix.is_some() {
            domain.unwrap_or_default().clone_into(&mut self.jetstream_domain);
            prefix
                .unwrap_or_default()
                .clone_into(&mut self.jetstream_api_prefix);
        }
        for (flag, field) in [
            ("tlsca", &mut self.ca),
            ("socks-proxy", &mut self.socks_proxy),
            ("js-event-prefix", &mut self.jetstream_event_prefix),
            ("inbox-prefix", &mut self.inbox_prefix),
            ("colors", &mut self.color_scheme),
        ] {
            if let Some(value) = args.non_empty(flag) {
                value.clone_into(field);
            }
        }
        let tls_first = args.switch("tlsfirst").or_else(|| args.switch("tls-first"));
        self.tls_first = tls_first.unwrap_or(self.tls_first);
        Ok(())
    }

    /// Like [`Self::apply`], for a context that is then saved. A certificate and another login do not remove each other,
    /// so that they can be added one after the other.
    pub(crate) fn update(&mut self, args: &Args) -> anyhow::Result<()> {
        let before = self.source();
        self.apply(args)?;
        let (mut cert, mut key) = (self.login.cert.clone(), self.login.key.clone());
        if cert.is_empty() && key.is_empty() {
            (cert, key) = (before.login.cert.clone(), before.login.key.clone());
        }
        if !self.source().has_credentials() {
            if args.non_empty("server").is_none() {
                self.url = before.url;
            }
            if self.login.password.is_empty() && self.login.user_seed.is_empty() {
                self.login = before.login;
            }
        }
        (self.login.cert, self.login.key) = (cert, key);
        self.login.check(&self.url)
    }

    /// Fails unless it is clear where a connection goes, and as whom.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        if let Some(failure) = &self.failure {
            bail!("{failure}");
        }
        let name = &self.name;
        ensure!(
            self.nsc.is_empty(),
            "the field \"nsc\" of context {name:?} is not supported; replace it with \"url\" and \"creds\""
        );
        ensure!(
            self.windows_cert_store.is_empty(),
            "the field \"windows_cert_store\" of context {name:?} is not supported; replace it with \"cert\" and \"key\""
        );
        if let Some((field, _)) = self.unknown.iter().find(|(_, value)| is_set(value)) {
            bail!("context {name:?} has the unknown field {field:?}");
        }
        let prefix = self.jetstream_api_prefix.trim_end_matches('.');
        ensure!(
            prefix.is_empty() || self.api_prefix() == format!("{prefix}."),
            "there is both a JetStream domain and an API prefix; give only one"
        );
        self.login.check(&self.url)
    }

    /// A copy without passwords, tokens and seeds. References to files and variables stay.
    pub(crate) fn redacted(&self) -> Self {
        let mut shown = self.clone();
        shown.url = without_password(&self.url);
        shown.socks_proxy = without_password(&self.socks_proxy);
        let login = &mut shown.login;
        for secret in [
            &mut login.password,
            &mut login.token,
            &mut login.user_jwt,
            &mut login.user_seed,
        ] {
            if !secret.is_empty() && !secret.starts_with("env://") && !secret.starts_with("file://") {
                REDACTED.clone_into(secret);
            }
        }
        for path in [&mut login.creds, &mut login.nkey, &mut login.key] {
            if files::is_secret(path) {
                REDACTED.clone_into(path);
            }
        }
        for value in shown.unknown.values_mut().filter(|value| is_set(value)) {
            *value = REDACTED.into();
        }
        shown
    }

    /// Prefix of requests to the `JetStream` API.
    pub(crate) fn api_prefix(&self) -> String {
        if !self.jetstream_domain.is_empty() {
            return format!("$JS.{}.API.", self.jetstream_domain);
        }
        match self.jetstream_api_prefix.trim_end_matches('.') {
            "" => "$JS.API.".to_owned(),
            prefix => format!("{prefix}."),
        }
    }

    /// Prefix of advisories.
    pub(crate) fn event_prefix(&self) -> &str {
        match self.jetstream_event_prefix.trim_end_matches('.') {
            "" => "$JS.EVENT",
            prefix => prefix,
        }
    }
}

fn flags(args: &Args) -> Source {
    Source::read(|flag| args.text(flag).filter(|_| args.given(flag)))
}

fn variables(args: &Args) -> Source {
    Source::read(|flag| args.fallback(flag))
}

fn refuse_empty_flags(args: &Args) -> anyhow::Result<()> {
    NON_EMPTY_FLAGS
        .iter()
        .try_for_each(|flag| args.refuse_empty(flag))
}

/// Fails if a variable that would say where to connect, or as whom, is set but empty, as in `NATS_URL=$UNSET`.
fn refuse_empty_variables(args: &Args) -> anyhow::Result<()> {
    let has_login = flags(args).has_identity() || variables(args).has_identity();
    let mut deciding = Vec::new();
    deciding.extend((!args.given("server")).then_some("server"));
    deciding.extend((!args.is_on("no-context")).then_some("context"));
    deciding.extend(IDENTITY_FLAGS.into_iter().filter(|_| !has_login));
    match deciding.into_iter().find_map(|flag| args.empty_variable(flag)) {
        Some(variable) if !args.given("context") => {
            bail!("{variable} is empty; give it a value, or unset it")
        }
        _ => Ok(()),
    }
}

/// Whether `value` differs from what Go writes for a field that is not set.
fn is_set(value: &Value) -> bool {
    !(value.is_null()
        || value == ""
        || value == false
        || value == 0
        || value.as_array().is_some_and(Vec::is_empty))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Args {
        Args::parse(line.split(' ').map(Into::into).collect()).unwrap()
    }

    #[test]
    fn a_prefix_flag_replaces_the_domain_of_the_context() {
        let mut context = Context {
            jetstream_domain: "hub".into(),
            ..Context::default()
        };
        context.apply(&args("rtt --js-api-prefix other.API")).unwrap();
        assert_eq!(context.api_prefix(), "other.API.");
        context
            .apply(&args("rtt --js-api-prefix other.API --js-domain hub"))
            .unwrap();
        assert!(context.check().is_err());
    }

    #[test]
    fn a_saved_certificate_and_password_keep_each_other() {
        let mut context = Context::default();
        for flags in [
            "--token t",
            "--tlscert c --tlskey k",
            "--user u --password p",
            "--tlscert d --tlskey l",
        ] {
            context.update(&args(&format!("context add a {flags}"))).unwrap();
        }
        assert_eq!(
            context.login,
            flags(&args("rtt --user u --password p --tlscert d --tlskey l")).login
        );
    }

    #[test]
    fn a_side_is_a_host_only_if_it_looks_like_one() {
        let side = |address: &str, flags: &str| {
            Context::of_side(&args(&format!("migrate --from {address} --to {flags}")), address)
        };
        for address in ["prdo", "prod.eu", "a:4222,b", "missing.json", ""] {
            assert!(side(address, "b:1 --token t").is_err(), "{address}");
        }
        for address in ["nats://prod", "prod:4222", "127.0.0.1", "localhost"] {
            assert_eq!(side(address, "b:1 --token t").unwrap().login.token, "t");
        }
        assert_eq!(side("u:p@a:1", "b:1 --token t").unwrap().login, Login::default());
        assert!(side("u:p@a:1", "u:p@b:1 --token t").is_err());
    }

    #[test]
    fn prefixes() {
        let mut context = Context::default();
        assert_eq!(
            (context.api_prefix().as_str(), context.event_prefix()),
            ("$JS.API.", "$JS.EVENT")
        );
        context.jetstream_api_prefix = "hub.API".into();
        assert_eq!(context.api_prefix(), "hub.API.");
        context.jetstream_domain = "leaf".into();
        assert_eq!(context.api_prefix(), "$JS.leaf.API.");
    }
}
