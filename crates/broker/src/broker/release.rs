//! Frees a broker whose tasks have all ended, in a process that keeps running.

use super::Broker;

impl Broker {
    /// Closes the sockets whose tasks ended before they could, and breaks the reference cycles between accounts,
    /// subscriptions and the broker.
    pub fn release(&self) {
        for conn in self.clients_and_links() {
            conn.io.shutdown();
        }
        self.set_jetstream(None);
        for account in self.accounts.all() {
            account.release();
        }
    }
}
