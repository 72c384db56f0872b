//! File descriptor limits. The server raises its limit to the maximum and reserves some descriptors for the store, so
//! that idle clients cannot starve it.

use std::os::fd::RawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// One in this many descriptors is reserved.
const RESERVED_DIVISOR: u64 = 8;
/// Minimum and maximum number of reserved descriptors.
const RESERVED: std::ops::RangeInclusive<u64> = 16..=1024;

/// Raises the soft limit to the hard one, as the Go runtime does for nats-server.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if limit.current != limit.maximum {
        let _ignored = setrlimit(Resource::Nofile, raised);
    }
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
    fn a_fraction_of_descriptors_is_reserved() {
        assert_eq!(reserved_from(64), 48);
        assert_eq!(reserved_from(1024), 896);
        assert_eq!(reserved_from(1 << 20), (1 << 20) - 1024);
        assert_eq!(reserved_from(8), 0);
        assert_eq!(reserved_from(u64::MAX), RawFd::MAX);
    }
}
