//! openraft's settings for members, each with the risk that it avoids.

use std::time::Duration;

use natterjack_store::seeded;
use openraft::{Config, SnapshotPolicy};

/// Time after a leader's message for which followers refuse votes, milliseconds. Leaders rely on it for reads, so it is the
/// same on all servers.
pub const LEASE_MS: u64 = 600;
pub(super) const LEASE: Duration = Duration::from_millis(LEASE_MS);
/// Time for which openraft waits for a vote, and accepts proposals after a quorum's answer, milliseconds.
pub(super) const ANSWER_TIMEOUT_MS: u64 = 30_000;
/// Time for which openraft waits for a heartbeat's answer before it sends the next, milliseconds.
const HEARTBEAT_TIMEOUT_MS: u64 = 3000;

/// openraft's settings.
pub(super) fn settings() -> Config {
    Config {
        cluster_name: "natterjack".into(),
        // Without ticks these only say when openraft gives up on answers. Short ones would keep distant servers and slow
        // disks from ever being heard. The last is also openraft's lease, which `Voting` replaces.
        heartbeat_interval: HEARTBEAT_TIMEOUT_MS,
        election_timeout_min: ANSWER_TIMEOUT_MS - 1,
        election_timeout_max: ANSWER_TIMEOUT_MS,
        // `Elections` decides about heartbeats and elections for all groups of a server at once.
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        // A restarted leader would continue without a vote, and reuse log positions that followers have filled
        // differently.
        enable_leader_restore: Some(seeded::has("leader-restored")),
        // A member that lost its disk restarts empty, and does not vote until it has everything again.
        allow_log_reversion: Some(true),
        // Drivers make checkpoints and purge the log. openraft's own purge would fall behind theirs.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: if seeded::has("raft-purges") {
            1000
        } else {
            u64::MAX
        },
        // The core waits for room in this channel and in that of its state machine, which waits for this one too: full, it would
        // deadlock. It allocates on demand, and each notification answers a bounded request.
        notification_channel_size: Some(1 << 28),
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_guard_data() {
        let settings = settings().validate().unwrap();
        assert_eq!(settings.enable_leader_restore, Some(false));
        assert_eq!(settings.max_in_snapshot_log_to_keep, u64::MAX);
        assert_eq!(settings.snapshot_policy, SnapshotPolicy::Never);
        assert!(!settings.enable_tick && !settings.enable_elect);
    }
}
