//! The problems that a broker reports about itself, because the metadata does not show them.
//!
//! The *bucket* is the cluster's object store. A *diskless* partition commits its records there, in
//! objects called the *journal*, instead of on followers.

use std::collections::BTreeMap;

/// A condition that an operator must know of, as listed in [`BrokerProblem::CONFIG`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BrokerProblem {
    /// Free space is below `--disk-reserve`, so appends are rejected.
    DiskFull,
    /// Within the last minute, a request to the bucket failed despite retries, or an object was
    /// missing or corrupt.
    BucketFailing,
    /// Another copy of the cluster has written to the bucket.
    BucketConflict,
    /// The operator has left the bucket to another copy of the cluster.
    BucketDetached,
    /// This broker is the controller, and its balancer needs an operator.
    BalancerBlocked,
    /// The host's clock is far from that of most nodes, so nothing expires on this broker.
    ClockSkewed,
    /// No majority of the nodes has agreed on the time, so nothing expires on this broker.
    ClockUnconfirmed,
    /// A diskless partition that this broker is to lead has not been loaded from the bucket.
    TakeoverPending,
    /// Diskless partitions of this broker reject records, because their journal cannot be stored.
    JournalStalled,
}

impl BrokerProblem {
    /// A read-only broker config with the comma-separated names of the responding broker's
    /// problems. DescribeConfigs returns it only if it is the only key requested.
    pub const CONFIG: &str = "broker.problems";

    /// All problems, the most serious first.
    pub const ALL: [Self; 9] = [
        Self::JournalStalled,
        Self::TakeoverPending,
        Self::DiskFull,
        Self::BucketConflict,
        Self::BucketFailing,
        Self::BucketDetached,
        Self::BalancerBlocked,
        Self::ClockSkewed,
        Self::ClockUnconfirmed,
    ];

    /// Returns whether the broker rejects some or all writes because of this problem.
    pub fn fails_writes(self) -> bool {
        matches!(
            self,
            Self::JournalStalled | Self::TakeoverPending | Self::DiskFull | Self::BucketConflict
        )
    }

    /// Returns a few words for a report, such as `full disk`.
    pub fn summary(self) -> &'static str {
        match self {
            Self::DiskFull => "full disk",
            Self::BucketFailing => "bucket errors",
            Self::BucketConflict => "bucket conflict",
            Self::BucketDetached => "detached bucket",
            Self::BalancerBlocked => "blocked balancer",
            Self::ClockSkewed => "skewed clock",
            Self::ClockUnconfirmed => "unconfirmed clock",
            Self::TakeoverPending => "unavailable diskless partitions",
            Self::JournalStalled => "stalled diskless partitions",
        }
    }

    /// Returns whether this problem is listed in a broker's `configs`, which are values by key.
    pub fn is_in(self, configs: &BTreeMap<String, String>) -> bool {
        let names = configs.get(Self::CONFIG);
        names.is_some_and(|names| names.split(',').any(|name| name == self.name()))
    }

    /// Returns the name in [`Self::CONFIG`].
    pub fn name(self) -> &'static str {
        match self {
            Self::DiskFull => "disk_full",
            Self::BucketFailing => "bucket_failing",
            Self::BucketConflict => "bucket_conflict",
            Self::BucketDetached => "bucket_detached",
            Self::BalancerBlocked => "balancer_blocked",
            Self::ClockSkewed => "clock_skewed",
            Self::ClockUnconfirmed => "clock_unconfirmed",
            Self::TakeoverPending => "takeover_pending",
            Self::JournalStalled => "journal_stalled",
        }
    }
}
