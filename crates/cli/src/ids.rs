//! Unique IDs of 22 alphanumeric characters, like those of the official `nats` CLI.

use rand::RngExt;

/// Returns a random ID.
pub(crate) fn unique() -> String {
    let mut random = rand::rng();
    (0..22)
        .map(|_| char::from(random.sample(rand::distr::Alphanumeric)))
        .collect()
}
