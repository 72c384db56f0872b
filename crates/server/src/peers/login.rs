//! JetStream peers log in with the user and password of `cluster.authorization`, as of the last reload.

use natterjack_auth::password;
use natterjack_config::options::Secret;

use super::Peers;

impl Peers {
    /// The cluster's user and password, as this server presents them.
    pub(super) fn login(&self) -> Vec<u8> {
        let options = self.cluster.as_ref().map(|cluster| cluster.current());
        let options = options.unwrap_or_default();
        let user = options.user.as_deref().unwrap_or_default();
        let password = options.password.as_ref().map_or("", Secret::expose);
        format!("{user}\0{password}").into_bytes()
    }

    /// Whether `login` admits a server.
    pub(super) fn admits(&self, login: &[u8]) -> bool {
        let Some(cluster) = &self.cluster else { return true };
        let options = cluster.current();
        let login = std::str::from_utf8(login).unwrap_or_default();
        let (user, secret) = login.split_once('\0').unwrap_or_default();
        let proves =
            |wanted: Option<&str>, given| wanted.is_none_or(|wanted| password::matches(wanted, given));
        let wanted = options.password.as_ref().map(Secret::expose);
        proves(options.user.as_deref(), user) & proves(wanted, secret)
    }

    /// Closes the connections that other servers have made, so that they log in again.
    pub(crate) fn close_accepted(&self) {
        self.visits.lock().abort_all();
    }

    /// Closes the connections in both directions, so that new handshakes check the pinned certificates.
    pub(crate) fn reconnect(&self) {
        self.close_accepted();
        self.redial.notify_waiters();
    }
}
