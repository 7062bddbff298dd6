//! The group coordinator's configuration.

use crate::assignor::Assignor;

/// The directions in which a non-empty group may migrate between the classic and consumer (KIP-848)
/// protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationPolicy {
    /// Both upgrades and downgrades are allowed.
    Bidirectional,
    /// Only upgrades from the classic to the consumer protocol are allowed.
    Upgrade,
    /// Only downgrades from the consumer to the classic protocol are allowed.
    Downgrade,
    /// Only empty groups can change protocol.
    Disabled,
}

impl MigrationPolicy {
    /// Returns whether a classic group may be upgraded to the consumer protocol.
    pub const fn allows_upgrade(self) -> bool {
        matches!(
            self,
            MigrationPolicy::Bidirectional | MigrationPolicy::Upgrade
        )
    }

    /// Returns whether a consumer-protocol group may be downgraded to a classic group.
    pub const fn allows_downgrade(self) -> bool {
        matches!(
            self,
            MigrationPolicy::Bidirectional | MigrationPolicy::Downgrade
        )
    }

    /// Parses Kafka's name for a policy, ignoring case.
    pub fn by_name(name: &str) -> Option<MigrationPolicy> {
        match name.to_ascii_lowercase().as_str() {
            "bidirectional" => Some(MigrationPolicy::Bidirectional),
            "upgrade" => Some(MigrationPolicy::Upgrade),
            "downgrade" => Some(MigrationPolicy::Downgrade),
            "disabled" => Some(MigrationPolicy::Disabled),
            _ => None,
        }
    }
}

/// The limits and timeouts of groups. Fields list the corresponding Kafka key and its default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupConfig {
    /// `group.min.session.timeout.ms`: 6,000. Classic protocol.
    pub session_timeout_min_ms: i32,
    /// `group.max.session.timeout.ms`: 1,800,000. Classic protocol.
    pub session_timeout_max_ms: i32,
    /// `group.initial.rebalance.delay.ms`: 3,000 in Kafka. The time that an empty group waits for
    /// more members after the first. Each new member extends the wait, up to the rebalance timeout.
    pub initial_rebalance_delay_ms: i32,
    /// `group.max.size`: unlimited in Kafka. The maximum number of members of a classic group,
    /// including pending members.
    pub classic_members_max: usize,
    /// The maximum time that a new member waits in its first JoinGroup: 300,000, as in Kafka.
    pub new_member_join_timeout_ms: i32,
    /// `group.consumer.max.size`: the maximum number of members of a consumer-protocol group.
    pub consumer_members_max: usize,
    /// `group.consumer.session.timeout.ms`: 45,000.
    pub consumer_session_timeout_ms: i32,
    /// `group.consumer.heartbeat.interval.ms`: 5,000.
    pub consumer_heartbeat_interval_ms: i32,
    /// `group.consumer.assignors`: uniform, range. The first is the default.
    pub consumer_assignors: Vec<Assignor>,
    /// `group.consumer.migration.policy`: bidirectional.
    pub consumer_migration: MigrationPolicy,
    /// `offset.metadata.max.bytes`: 4,096. Counted in UTF-16 code units, as in Kafka.
    pub offset_metadata_max: usize,
    /// `offsets.retention.minutes`, in milliseconds: seven days.
    pub offsets_retention_ms: i64,
    /// `offsets.retention.check.interval.ms`: 600,000.
    pub offsets_retention_check_ms: i64,
    /// The maximum number of bytes that one request may write, for a group's members or a commit's
    /// offsets. Larger requests are rejected, because their records must fit in one batch.
    pub batch_bytes_max: u64,
    /// The minimum log growth, in bytes, between snapshots. A snapshot is due once the log has
    /// grown by both this much and the size of the last snapshot. Loading replays the snapshot plus
    /// that growth.
    pub snapshot_bytes_min: u64,
    /// The maximum number of groups per coordinator partition.
    pub groups_max: usize,
    /// The size of the largest consumer-protocol group whose assignment is computed within a
    /// heartbeat: its partitions plus its members times its topics. Larger groups get an
    /// [`AssignmentJob`](crate::AssignmentJob).
    pub inline_assignment_size_max: usize,
}

impl Default for GroupConfig {
    fn default() -> GroupConfig {
        GroupConfig {
            session_timeout_min_ms: 6_000,
            session_timeout_max_ms: 1_800_000,
            initial_rebalance_delay_ms: 3_000,
            classic_members_max: 10_000,
            new_member_join_timeout_ms: 300_000,
            consumer_members_max: 10_000,
            consumer_session_timeout_ms: 45_000,
            consumer_heartbeat_interval_ms: 5_000,
            consumer_assignors: vec![Assignor::Uniform, Assignor::Range],
            consumer_migration: MigrationPolicy::Bidirectional,
            offset_metadata_max: 4_096,
            offsets_retention_ms: 7 * 24 * 3_600_000,
            offsets_retention_check_ms: 600_000,
            batch_bytes_max: 8 << 20,
            snapshot_bytes_min: 1 << 20,
            groups_max: 10_000,
            inline_assignment_size_max: 500,
        }
    }
}
