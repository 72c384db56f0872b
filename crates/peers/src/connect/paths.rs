//! The addresses at which another server may be reachable, and the order in which to try them. Does no I/O.

use std::time::Duration;

use natterjack_broker::link::raft_channel::Path;

/// Bounds of the backoff between attempts on paths other than the preferred one. Most of those lead to different
/// servers, which log each connection.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Number of older paths that are kept in addition to those of the last announcement.
const OLD_PATHS_MAX: usize = 4;

/// The paths that may lead to one server.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// The preferred path comes first.
    all: Vec<Path>,
    /// Address at which the server was last reached.
    last_reached: Option<String>,
    /// Number of passes over all paths since the server was last reached or announced. `search_at` is the time of the
    /// next pass.
    searches: u32,
    search_at: Duration,
}

impl Paths {
    /// Adds announced paths, given with the most likely one first. Some older paths stay, since a gossiped route may
    /// lack the credentials of a configured one. A tunnel is invalid after the peer restarts, so it stays only if it
    /// is announced again.
    pub(crate) fn update(&mut self, paths: Vec<Path>) {
        let mut spare = OLD_PATHS_MAX;
        self.all.retain(|path| {
            let is_per_incarnation = matches!(path, Path::Tunnel(_));
            let is_kept = !paths.contains(path) && spare > 0 && !is_per_incarnation;
            spare -= usize::from(is_kept);
            is_kept || paths.contains(path)
        });
        for (rank, path) in paths.into_iter().enumerate() {
            if !self.all.contains(&path) {
                self.all.insert(if rank == 0 { 0 } else { self.all.len() }, path);
            }
        }
        (self.searches, self.search_at) = (0, Duration::ZERO);
    }

    /// The paths to try at `now`, in order: the preferred one, and with exponential backoff the others.
    pub(super) fn candidates(&mut self, now: Duration) -> Vec<Path> {
        if now < self.search_at {
            return self.all.iter().take(1).cloned().collect();
        }
        self.search_at = now + (SEARCH_INTERVAL_MIN * (1 << self.searches.min(16))).min(SEARCH_INTERVAL_MAX);
        self.searches = self.searches.saturating_add(1);
        self.all.clone()
    }

    /// Records that `path` led to the server, and makes it the preferred one.
    pub(super) fn mark_reached(&mut self, path: &Path) {
        self.all.sort_by_key(|other| other != path);
        self.last_reached = Some(path.address());
        (self.searches, self.search_at) = (0, Duration::ZERO);
    }

    /// Whether the server was last reached at the address of `path`.
    pub(super) fn was_last_reached(&self, path: &Path) -> bool {
        self.last_reached == Some(path.address())
    }
}

#[cfg(test)]
mod tests {
    use natterjack_broker::link::raft_channel::Identity;
    use natterjack_config::cluster::RouteUrl;

    use super::*;

    fn path(port: u16) -> Path {
        let address = format!("h:{port}");
        let url = RouteUrl::parse(&address).unwrap();
        Path::Route { url, address }
    }

    #[test]
    fn other_paths_are_tried_at_growing_intervals() {
        let mut paths = Paths::default();
        assert_eq!(Paths::default().candidates(Duration::ZERO), []);
        paths.update(vec![path(1), path(2)]);
        let mut searches = |from_ms: u64| {
            let times = (from_ms..from_ms + 60_000)
                .step_by(100)
                .map(Duration::from_millis);
            times
                .filter(|now| paths.candidates(*now) == [path(1), path(2)])
                .count()
        };
        assert_eq!((searches(0), searches(60_000)), (10, 2));
        paths.mark_reached(&path(2));
        assert_eq!(paths.candidates(Duration::ZERO), [path(2), path(1)]);
        assert_eq!(paths.candidates(Duration::ZERO), [path(2)]);
    }

    #[test]
    fn a_new_address_comes_first_and_few_old_ones_stay() {
        let mut paths = Paths::default();
        for port in 1..=9 {
            paths.update(vec![path(port)]);
        }
        paths.mark_reached(&path(7));
        paths.update(vec![path(9)]);
        assert_eq!(paths.candidates(Duration::ZERO), [7, 9, 8, 6, 5].map(path));
        assert!(paths.was_last_reached(&path(7)) && !paths.was_last_reached(&path(9)));
    }

    #[test]
    fn a_tunnel_that_is_not_announced_again_is_dropped() {
        let server = Identity::new(&natterjack_proto::route::RouteInfo::default(), "C");
        let mut paths = Paths::default();
        paths.update(vec![Path::Tunnel(server), path(2)]);
        paths.update(Vec::new());
        assert_eq!(paths.candidates(Duration::ZERO), [path(2)]);
    }
}
