//! What the browser needs to log in with an OIDC provider. It gets the token itself, and presents it like any other.

use std::sync::Arc;

use natterjack_auth::oidc::{Discovery, Url};
use natterjack_broker::broker::Broker;
use natterjack_broker::login::oidc::endpoints;
use natterjack_config::oidc::OidcProvider;
use serde_json::{Value, json};

/// Applies `describe` to each provider that the console offers, with its endpoints if they are known yet.
fn offered<T>(broker: &Arc<Broker>, describe: impl Fn(&OidcProvider, Option<&Discovery>) -> T) -> Vec<T> {
    let config = broker.config.load();
    let is_offered = |provider: &&OidcProvider| provider.console_client_id.is_some();
    let providers = config.logins.oidc.iter().filter(is_offered);
    providers
        .map(|provider| describe(provider, endpoints(broker, provider).as_deref()))
        .collect()
}

/// The providers, for the login form.
pub(super) fn providers(broker: &Arc<Broker>) -> Vec<Value> {
    offered(broker, |provider, endpoints| {
        json!({
            "name": provider.tokens.name,
            "issuer": provider.tokens.issuer,
            "client_id": provider.console_client_id,
            "scope": provider.console_scope,
            "authorization_endpoint": endpoints.and_then(|all| all.authorization_endpoint.as_ref()).map(Url::as_str),
            "token_endpoint": endpoints.and_then(|all| all.token_endpoint.as_ref()).map(Url::as_str),
        })
    })
}

/// The origins of the providers' token endpoints. Until one is discovered, its issuer's origin is the best guess.
pub(super) fn origins(broker: &Arc<Broker>) -> Vec<String> {
    let origins = offered(broker, |provider, endpoints| {
        let url = endpoints.and_then(|all| all.token_endpoint.clone());
        Some(
            url.or_else(|| Url::parse(&provider.tokens.issuer))?
                .origin()
                .to_owned(),
        )
    });
    origins.into_iter().flatten().collect()
}
