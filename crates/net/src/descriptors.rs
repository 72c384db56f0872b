//! File descriptor limits. The server raises its limit to the maximum and reserves some descriptors for the store, so
//! that idle clients cannot starve it.

use std::os::fd::RawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::platform::platform;

/// One in this many descriptors is reserved.
const RESERVED_DIVISOR: u64 = 8;
/// Minimum and maximum number of reserved descriptors.
const RESERVED: std::ops::RangeInclusive<u64> = 16..=1024;

/// Raises the soft limit as far as the system allows, as the Go runtime does for nats-server.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Some(raised) = raised(limit, platform().descriptors_max()) {
        let _ignored = setrlimit(Resource::Nofile, raised);
    }
}

/// `limit` with the soft limit at the hard one or at `max`, unless it is that high already. `None` within a limit is
/// infinite.
fn raised(limit: Rlimit, max: Option<u64>) -> Option<Rlimit> {
    let current = limit.maximum.into_iter().chain(max).min();
    (limit.current? < current.unwrap_or(u64::MAX)).then_some(Rlimit { current, ..limit })
}

/// The lowest reserved descriptor. The kernel assigns the lowest free number, so a socket gets this one or a higher one
/// only when all lower ones are in use.
pub fn first_reserved() -> RawFd {
    getrlimit(Resource::Nofile)
        .current
        .map_or(RawFd::MAX, reserved_from)
}

fn reserved_from(limit: u64) -> RawFd {
    let reserved = (limit / RESERVED_DIVISOR).clamp(*RESERVED.start(), *RESERVED.end());
    RawFd::try_from(limit.saturating_sub(reserved)).unwrap_or(RawFd::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_is_only_raised() {
        let soft = |current, maximum, max| raised(Rlimit { current, maximum }, max).map(|new| new.current);
        assert_eq!(soft(Some(1024), Some(4096), None), Some(Some(4096)));
        assert_eq!(soft(Some(256), None, Some(10_240)), Some(Some(10_240)));
        assert_eq!(soft(Some(256), Some(500), Some(10_240)), Some(Some(500)));
        assert_eq!(soft(Some(50_000), None, Some(10_240)), None);
        assert_eq!(soft(None, None, Some(10_240)), None);
    }

    #[test]
    fn a_fraction_of_descriptors_is_reserved() {
        assert_eq!(reserved_from(64), 48);
        assert_eq!(reserved_from(1024), 896);
        assert_eq!(reserved_from(1 << 20), (1 << 20) - 1024);
        assert_eq!(reserved_from(8), 0);
        assert_eq!(reserved_from(u64::MAX), RawFd::MAX);
    }
}
