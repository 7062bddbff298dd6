//! Counts of what tiered storage did in a history, which show that the properties were not met
//! vacuously.

use std::ops::AddAssign;

use tailwater_shards::{Counter, Counters};

/// Sums of the brokers' counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TieringStats {
    /// Segments uploaded.
    pub uploads: u64,
    /// Bytes of local segments deleted for lack of disk space.
    pub evicted_bytes: u64,
    /// Record bytes fetched from the bucket. Only records whose local copy is deleted are read
    /// there.
    pub remote_fetch_bytes: u64,
    /// Logs replaced by an empty one at the end of the remote data.
    pub attaches: u64,
    /// Objects deleted by sweeps.
    pub orphans_deleted: u64,
    /// Requests that failed because of an injected fault.
    pub failed_requests: u64,
    /// Alarms that the bucket belongs to another cluster or has lost data.
    pub conflicts: u64,
}

impl TieringStats {
    pub(crate) fn of<'a>(processes: impl IntoIterator<Item = &'a Counters> + Clone) -> Self {
        let sum = |counter| -> u64 {
            processes
                .clone()
                .into_iter()
                .map(|of| of.total(counter))
                .sum()
        };
        Self {
            uploads: sum(Counter::RemoteSegmentsUploaded),
            evicted_bytes: sum(Counter::RemoteEvictedBytes),
            remote_fetch_bytes: sum(Counter::RemoteFetchBytes),
            attaches: sum(Counter::RemoteReplicaAttaches),
            orphans_deleted: sum(Counter::RemoteOrphansDeleted),
            failed_requests: sum(Counter::RemoteErrorsUnavailable)
                + sum(Counter::RemoteErrorsDenied)
                + sum(Counter::RemoteErrorsFull),
            conflicts: sum(Counter::RemoteManifestMismatches)
                + sum(Counter::RemoteMetadataBackupConflicts),
        }
    }

    /// Checks that there was no alarm. In a history, only one cluster writes to the bucket.
    pub(crate) fn check_no_conflict(&self) -> Result<(), String> {
        match self.conflicts {
            0 => Ok(()),
            count => Err(format!(
                "no false alarm: {count} conflicts with another cluster were reported"
            )),
        }
    }
}

impl AddAssign for TieringStats {
    fn add_assign(&mut self, other: Self) {
        self.uploads += other.uploads;
        self.evicted_bytes += other.evicted_bytes;
        self.remote_fetch_bytes += other.remote_fetch_bytes;
        self.attaches += other.attaches;
        self.orphans_deleted += other.orphans_deleted;
        self.failed_requests += other.failed_requests;
        self.conflicts += other.conflicts;
    }
}
