//! The connected servers of the cluster, their route pools, and the accounts that each route carries. No I/O: the
//! connection type is generic.

use std::collections::BTreeMap;

use natterjack_proto::route::RouteInfo;

/// The accounts that a route carries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// All accounts, because one of the servers has no pool.
    AllAccounts,
    /// Accounts whose names hash to this slot of the pool.
    Pool(usize),
    /// One account with a dedicated route.
    Account(Box<str>),
}

/// Another server of the cluster.
#[derive(Debug)]
pub struct Remote<R> {
    /// Its last `INFO`.
    pub info: RouteInfo,
    /// Size of the pool; 0 if one connection carries everything.
    pool: usize,
    routes: BTreeMap<Slot, R>,
}

/// Why a new route is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// Its slot has a connection already.
    Duplicate,
    /// Another server has the same name.
    SameName,
    /// A reload changed the settings of routes during its handshake.
    Outdated,
}

/// The result of adding a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Added<R> {
    /// Whether it is the first route to its server.
    pub(crate) is_first: bool,
    /// Routes to close: the previous one in the slot, or all routes of a pool whose size has changed.
    pub(crate) replaces: Vec<R>,
}

/// Connected servers, by id.
#[derive(Debug)]
pub(crate) struct Members<R> {
    remotes: BTreeMap<String, Remote<R>>,
    /// Accounts with a dedicated connection, if there is a pool.
    dedicated: Vec<Box<str>>,
}

/// FNV-1a hash of an account, which selects its slot on all servers.
fn hash(name: &str) -> u32 {
    name.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

/// Pool size for two servers: the larger one, or none if either wants none.
pub(crate) fn negotiate_pool_size(ours: usize, theirs: i64) -> usize {
    match usize::try_from(theirs) {
        Ok(theirs) if ours > 0 && theirs > 0 => ours.max(theirs),
        _ => 0,
    }
}

impl<R: Clone> Members<R> {
    pub(crate) const fn new(dedicated: Vec<Box<str>>) -> Self {
        Self {
            remotes: BTreeMap::new(),
            dedicated,
        }
    }

    /// Replaces the accounts with a dedicated connection. The caller closes all connections.
    pub(crate) fn set_dedicated(&mut self, dedicated: Vec<Box<str>>) {
        self.dedicated = dedicated;
    }

    /// Adds a route to the server of `info`. If the slot is taken, the existing route is replaced only if
    /// `should_replace` returns `true` for it.
    pub(crate) fn add(
        &mut self,
        info: &RouteInfo,
        pool: usize,
        slot: Slot,
        route: R,
        should_replace: impl FnOnce(&R) -> bool,
    ) -> Result<Added<R>, Rejection> {
        if let Some(remote) = self.remotes.get_mut(&info.server_id) {
            remote.info.nj_accounts.clone_from(&info.nj_accounts);
            let mut replaces = Vec::new();
            if remote.pool != pool {
                // A reload changed the pool size, so accounts now hash to other slots.
                remote.pool = pool;
                replaces.extend(std::mem::take(&mut remote.routes).into_values());
            }
            if remote
                .routes
                .get(&slot)
                .is_some_and(|existing| !should_replace(existing))
            {
                return Err(Rejection::Duplicate);
            }
            replaces.extend(remote.routes.insert(slot, route));
            return Ok(Added {
                is_first: false,
                replaces,
            });
        }
        // JetStream servers need unique names. Others may restart and reconnect before their old routes time out.
        let has_same_name =
            |other: &RouteInfo| other.server_name == info.server_name && !other.nj_raft.is_empty();
        if !info.nj_raft.is_empty() && self.remotes.values().any(|remote| has_same_name(&remote.info)) {
            return Err(Rejection::SameName);
        }
        let remote = Remote {
            info: info.clone(),
            pool,
            routes: BTreeMap::from([(slot, route)]),
        };
        self.remotes.insert(info.server_id.clone(), remote);
        Ok(Added {
            is_first: true,
            replaces: Vec::new(),
        })
    }

    /// Removes the route in `slot` if `is_same` returns `true` for it, since a newer route may have taken the slot.
    /// Returns whether it was the last route to its server.
    pub(crate) fn remove(&mut self, id: &str, slot: &Slot, is_same: impl FnOnce(&R) -> bool) -> bool {
        let Some(remote) = self.remotes.get_mut(id) else {
            return false;
        };
        if !remote.routes.get(slot).is_some_and(is_same) {
            return false;
        }
        remote.routes.remove(slot);
        let last = remote.routes.is_empty();
        if last {
            self.remotes.remove(id);
        }
        last
    }

    /// Replaces a server's `INFO` and returns the previous one; `None` if it is not connected.
    pub(crate) fn update(&mut self, info: &RouteInfo) -> Option<RouteInfo> {
        let remote = self.remotes.get_mut(&info.server_id)?;
        Some(std::mem::replace(&mut remote.info, info.clone()))
    }

    /// Whether the server is connected.
    pub(crate) fn contains(&self, id: &str) -> bool {
        self.remotes.contains_key(id)
    }

    /// The servers, by id.
    pub(crate) fn remotes(&self) -> impl Iterator<Item = &Remote<R>> {
        self.remotes.values()
    }

    /// All connections.
    pub(crate) fn routes(&self) -> Vec<R> {
        let all = self.remotes.values().flat_map(|remote| remote.routes.values());
        all.cloned().collect()
    }

    fn slot(&self, remote: &Remote<R>, account: &str) -> Slot {
        match remote.pool {
            0 => Slot::AllAccounts,
            _ if self.dedicated.iter().any(|name| **name == *account) => Slot::Account(account.into()),
            pool => Slot::Pool(hash(account) as usize % pool),
        }
    }

    /// Connections that carry `account`, one per connected server.
    pub(crate) fn routes_for(&self, account: &str) -> Vec<R> {
        let routes = self
            .remotes
            .values()
            .filter_map(|remote| remote.routes.get(&self.slot(remote, account)));
        routes.cloned().collect()
    }

    /// Whether the connection `slot` to the server `id` carries `account`.
    pub(crate) fn carries(&self, id: &str, slot: &Slot, account: &str) -> bool {
        let remote = self.remotes.get(id);
        remote.is_some_and(|remote| self.slot(remote, account) == *slot)
    }

    /// The next empty slot of the server `id`; `None` if its pool is complete.
    pub(crate) fn next_empty_slot(&self, id: &str) -> Option<Slot> {
        let Some(remote) = self.remotes.get(id) else {
            return Some(Slot::Pool(0));
        };
        if remote.pool == 0 {
            return None;
        }
        let dedicated = self.dedicated.iter().cloned().map(Slot::Account);
        // The remote server may never dial this one, and announces its dedicated accounts on no other route.
        let theirs = remote.info.nj_accounts.iter();
        let theirs = theirs.map(|name| Slot::Account(name.as_str().into()));
        let mut wanted = (0..remote.pool).map(Slot::Pool).chain(dedicated).chain(theirs);
        wanted.find(|slot| !remote.routes.contains_key(slot))
    }
}

impl<R> Remote<R> {
    pub(crate) fn routes(&self) -> impl Iterator<Item = &R> {
        self.routes.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: &str) -> RouteInfo {
        RouteInfo::new(id, format!("name-{id}"))
    }

    /// Adds a route that must replace no other. Returns whether it is the first to its server.
    fn add(
        members: &mut Members<u32>,
        id: &str,
        pool: usize,
        slot: Slot,
        route: u32,
    ) -> Result<bool, Rejection> {
        let added = members.add(&server(id), pool, slot, route, |_| false)?;
        assert!(added.replaces.is_empty());
        Ok(added.is_first)
    }

    fn members() -> Members<u32> {
        Members::new(vec!["SYS".into()])
    }

    #[test]
    fn accounts_hash_to_the_same_slots_as_in_nats_server() {
        // Observed with nats-server and a pool of three: account X uses the last route.
        assert_eq!(hash("X") % 3, 2);
        let mut members = members();
        for (route, slot) in (0..).zip([
            Slot::Pool(0),
            Slot::Pool(1),
            Slot::Pool(2),
            Slot::Account("SYS".into()),
        ]) {
            assert_eq!(members.next_empty_slot("N1"), Some(slot.clone()));
            assert_eq!(add(&mut members, "N1", 3, slot, route), Ok(route == 0));
        }
        assert_eq!(members.next_empty_slot("N1"), None);
        assert_eq!(
            (members.routes_for("X"), members.routes_for("SYS")),
            (vec![2], vec![3])
        );
    }

    #[test]
    fn one_connection_carries_everything_where_there_is_no_pool() {
        let mut members = members();
        assert_eq!(add(&mut members, "N1", 0, Slot::AllAccounts, 7), Ok(true));
        assert_eq!(members.next_empty_slot("N1"), None);
        assert_eq!(
            (members.routes_for("X"), members.routes_for("SYS")),
            (vec![7], vec![7])
        );
        assert!(
            members.remove("N1", &Slot::AllAccounts, |route| *route == 7)
                && members.routes_for("X").is_empty()
        );
    }

    #[test]
    fn duplicate_routes_are_rejected() {
        let mut members = members();
        assert_eq!(add(&mut members, "N1", 3, Slot::Pool(0), 1), Ok(true));
        assert_eq!(
            add(&mut members, "N1", 3, Slot::Pool(0), 2),
            Err(Rejection::Duplicate)
        );
    }

    #[test]
    fn only_replicating_servers_need_different_names() {
        let mut members = members();
        let mut add = |id: &str, raft: &str| {
            let mut twin = RouteInfo::new(id, "twin");
            twin.nj_raft = raft.into();
            members.add(&twin, 3, Slot::Pool(0), 1, |_| true).map(drop)
        };
        assert_eq!(
            (add("N1", ""), add("N2", ""), add("N3", "a:1")),
            (Ok(()), Ok(()), Ok(()))
        );
        assert_eq!(add("N4", "b:1"), Err(Rejection::SameName));
    }

    #[test]
    fn a_pool_of_another_size_replaces_all_connections() {
        let mut members = members();
        assert_eq!(add(&mut members, "N1", 3, Slot::Pool(0), 1), Ok(true));
        assert_eq!(add(&mut members, "N1", 3, Slot::Pool(2), 2), Ok(false));
        let added = members.add(&server("N1"), 1, Slot::Pool(0), 3, |_| false);
        assert_eq!(added.map(|added| added.replaces), Ok(vec![1, 2]));
        assert_eq!(members.routes_for("X"), vec![3]);
    }

    #[test]
    fn pools_of_different_sizes_take_the_larger() {
        assert_eq!(
            (
                negotiate_pool_size(3, 5),
                negotiate_pool_size(3, 0),
                negotiate_pool_size(0, 3),
                negotiate_pool_size(3, -1)
            ),
            (5, 0, 0, 0)
        );
    }

    #[test]
    fn removing_a_replaced_route_keeps_its_successor() {
        let mut members = members();
        assert_eq!(add(&mut members, "N1", 0, Slot::AllAccounts, 1), Ok(true));
        let added = members.add(&server("N1"), 0, Slot::AllAccounts, 2, |route| *route == 1);
        let replaced = Added {
            is_first: false,
            replaces: vec![1],
        };
        assert_eq!(added, Ok(replaced));
        assert!(!members.remove("N1", &Slot::AllAccounts, |route| *route == 1));
        assert_eq!(members.routes_for("X"), vec![2]);
    }
}
