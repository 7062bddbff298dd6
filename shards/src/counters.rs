//! Named event counters: backpressure, errors and WAL activity.
//!
//! Each shard has one row of cells. Only that shard writes them, so counting is one plain add, and
//! any thread may read them. This module only defines the names; each event is counted by the code
//! that decides it.
//!
//! Invariant: a counter never decreases during the life of the process.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::{ShardId, context};

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $variant:ident => $name:literal,)+) => {
        /// A counted event. The set is fixed, so clients cannot create new metric names.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Counter {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl Counter {
            /// All counters, in display order.
            pub const ALL: &'static [Counter] = &[$(Counter::$variant,)+];

            /// Returns the counter's name in metrics.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Counter::$variant => $name,)+
                }
            }

            /// Returns the metric's help text.
            pub const fn help(self) -> &'static str {
                match self {
                    $(Counter::$variant => concat!($($doc),+).trim_ascii_start(),)+
                }
            }
        }
    };
}

counters! {
    /// Batches written to the WAL.
    WalWrites => "wal_writes",
    /// Fsyncs of the WAL.
    WalFsyncs => "wal_fsyncs",
    /// Empty batches that an idle WAL wrote to confirm its last one. Each has an fsync.
    WalEmptyBatches => "wal_empty_batches",
    /// WAL writes that needed no separate fsync (DSYNC). Each also counts as an fsync.
    WalDsyncWrites => "wal_dsync_writes",
    /// Event loop system calls to submit I/O, poll for it or sleep. The glommio engine reports only
    /// its sleeps.
    ReactorSyscalls => "reactor_syscalls",
    /// Task polls that blocked the shard's event loop for more than 10 ms.
    ReactorStalls => "reactor_stalls",
    /// Task panics that were caught. The `tailwater` binary aborts instead, so this is only for
    /// programs that embed it.
    TaskPanics => "task_panics",
    /// Appends that waited for WAL capacity.
    BackpressureWalSpace => "backpressure_waits_wal_space",
    /// WAL writes that waited for a WAL file to be freed or prepared.
    BackpressureWalFile => "backpressure_waits_wal_file",
    /// Log compaction runs.
    Compactions => "compactions",
    /// Fetch requests that returned without waiting because the memory for delayed fetches was
    /// full.
    DelayedFetchesSkipped => "delayed_fetches_skipped",
    /// Record bytes that fetches copied, because slices would have kept too much other memory
    /// alive.
    FetchBytesCopied => "fetch_bytes_copied",
    /// Segments of tiered partitions that were uploaded and added to a manifest.
    RemoteSegmentsUploaded => "remote_segments_uploaded",
    /// Bytes of uploaded segments that were deleted from the disk because it was short of space.
    RemoteEvictedBytes => "remote_evicted_bytes",
    /// Times that a partition was asked to upload early because the disk was short of space.
    RemoteEarlyUploads => "remote_early_uploads",
    /// Times that appends waited for an eviction to free disk space.
    RemoteEvictionWaits => "remote_eviction_waits",
    /// Failed attempts to upload a segment, or to read or update the manifest of a tiered
    /// partition.
    RemoteTieringErrors => "remote_tiering_errors",
    /// Checks that found a manifest missing, outdated or written by another cluster.
    RemoteManifestMismatches => "remote_manifest_mismatches",
    /// Times that a leader dropped or skipped remote records after an unclean election.
    RemoteTruncations => "remote_truncations",
    /// Times that a replica continued at the end of the remote records instead of copying them.
    RemoteReplicaAttaches => "remote_replica_attaches",
    /// Record bytes that fetches read from tiered storage.
    RemoteFetchBytes => "remote_fetch_bytes",
    /// Downloads for fetches and offset lookups that failed or returned corrupt data.
    RemoteFetchErrors => "remote_fetch_errors",
    /// Downloads that waited because the remote read cache was full of unread data.
    RemoteFetchMemoryWaits => "remote_fetch_memory_waits",
    /// Failed attempts of a read-only broker to load a metadata backup or a manifest.
    ReadOnlyRefreshErrors => "read_only_refresh_errors",
    /// Metadata backups written to the bucket.
    RemoteMetadataBackups => "remote_metadata_backups",
    /// Failed attempts to read or update the metadata backup.
    RemoteMetadataBackupErrors => "remote_metadata_backup_errors",
    /// Checks that found the metadata backup taken over by a restored or copied cluster.
    RemoteMetadataBackupConflicts => "remote_metadata_backup_conflicts",
    /// Full copies of compacted partitions written to the bucket.
    RemoteFullSnapshots => "remote_full_snapshots",
    /// Incremental updates of the snapshots of compacted partitions.
    RemoteIncrementalSnapshots => "remote_incremental_snapshots",
    /// Failed attempts to update the snapshot of a compacted partition.
    RemoteSnapshotErrors => "remote_snapshot_errors",
    /// Requests that waited for the shard's request memory.
    BackpressureRequestMemory => "backpressure_waits_request_memory",
    /// Times that a ready connection task waited more than 250 microseconds for the scheduler to
    /// run it.
    SchedulerDelays => "scheduler_delays",
    /// Produce requests that waited because their connection was at its in-flight limit.
    BackpressureInFlight => "backpressure_waits_in_flight",
    /// Responses that waited for, or were shortened by, the shard's response memory limit.
    BackpressureResponseMemory => "backpressure_waits_response_memory",
    /// Produce requests rejected because the disk is nearly full.
    RejectedDiskFull => "requests_rejected_disk_full",
    /// Groups, members, offsets or transactional ids rejected because the shard's coordinators are
    /// at their memory limit.
    RejectedCoordinatorMemory => "requests_rejected_coordinator_memory",
    /// Failures to load a coordinator's log. The coordinator is unavailable until a load succeeds.
    CoordinatorLoadFailures => "coordinator_load_failures",
    /// Connections rejected because the connection limit was reached.
    RejectedMaxConnections => "connections_rejected_max_connections",
    /// Connections rejected because the limit for their IP address was reached.
    RejectedMaxConnectionsPerIp => "connections_rejected_max_connections_per_ip",
    /// Client connections that migrated to this shard from a saturated one.
    ConnectionsMigrated => "connections_migrated",
    /// Connections closed after the idle timeout.
    ClosedIdle => "connections_closed_idle",
    /// Connections closed because the client stopped reading responses.
    ClosedSlowReader => "connections_closed_slow_reader",
    /// Connections closed because the client did not finish sending a request.
    ClosedSlowSender => "connections_closed_slow_sender",
    /// Stalled connections closed because others were waiting for the request memory that they
    /// held.
    ClosedRequestMemory => "connections_closed_request_memory",
    /// Stalled connections closed because others were waiting for the response memory that they
    /// held.
    ClosedResponseMemory => "connections_closed_response_memory",
    /// Connections closed because the client did not authenticate in time.
    ClosedAuthenticationTimeout => "connections_closed_authentication_timeout",
    /// Successful TLS handshakes.
    TlsHandshakeSuccesses => "tls_handshakes_success",
    /// Failed TLS handshakes.
    TlsHandshakeFailures => "tls_handshakes_failure",
    /// Successful authentications.
    AuthenticationSuccesses => "authentications_success",
    /// Failed authentications.
    AuthenticationFailures => "authentications_failure",
    /// Operations denied by the authorizer.
    AuthorizationDenied => "authorization_denied",
    /// Responses that throttled the client because it exceeded a quota.
    ThrottledResponses => "throttled_responses",
    /// Audit events dropped because their category exceeded its limit or the write failed.
    AuditEventsDropped => "audit_events_dropped",
    /// Connections closed because of a malformed or oversized request.
    ClosedBadRequest => "connections_closed_bad_request",
    /// Responses over the per-response memory limit. Each was shortened, or its connection was
    /// closed.
    ResponsesTooLarge => "responses_too_large",
    /// Client requests for records, offsets or groups that were forwarded to another shard.
    /// Excludes metadata and follow-up messages.
    CrossShardRequests => "cross_shard_requests",
    /// Partitions that were moved to another shard.
    PartitionMoves => "partition_moves",
    /// Moves of a partition to another shard that were postponed, for example by an upload or a
    /// full disk.
    PartitionMovesPostponed => "partition_moves_postponed",
    /// Requests and replies sent to other shards, for any purpose.
    MeshMessages => "mesh_messages",
    /// Record bytes sent to followers.
    ReplicationBytesOut => "replication_bytes_out",
    /// Record bytes fetched from leaders and appended.
    ReplicationBytesIn => "replication_bytes_in",
    /// Truncations of a follower's log to match its leader's.
    ReplicaTruncations => "replica_truncations",
    /// Followers added to the ISR of a partition that this broker leads.
    IsrExpands => "isr_expands",
    /// Followers removed from the ISR of a partition that this broker leads, not counting fast
    /// removals.
    IsrShrinks => "isr_shrinks",
    /// Followers removed from an ISR because they alone held back the high watermark.
    IsrFastShrinks => "isr_fast_shrinks",
    /// Proposed ISR changes that the controller rejected or did not respond to.
    IsrUpdateFailures => "isr_update_failures",
    /// Partitions taken offline because of corruption.
    CorruptPartitions => "corrupt_partitions",
    /// Record bytes that the background scrub has validated.
    ScrubbedBytes => "scrubbed_bytes",
    /// Truncations that removed committed records from a replica.
    CommittedTruncations => "committed_truncations",
    /// Truncated records that this node had acknowledged, or may have before it restarted.
    AcknowledgedRecordsTruncated => "acknowledged_records_truncated",
    /// Leaders that this controller elected on the evidence of a single copy of the log.
    UnconfirmedElections => "unconfirmed_elections",
    /// Produce requests with acks=1 that waited for the followers, because the leader had no lease
    /// or was handing over.
    DeferredAcks => "deferred_acks",
    /// Idempotent producers whose state was evicted before it expired, to stay within the budget.
    ProducersEvicted => "producers_evicted",
    /// Finished transactional IDs that have left memory, and remain on the disk.
    TransactionalIdsEvicted => "transactional_ids_evicted",
    /// Warnings that another node has a different bucket or encryption setting.
    PeerStorageMismatches => "peer_storage_mismatches",
    /// Changes of a partition's replicas or preferred leader that the balancer started.
    BalancerMovesStarted => "balancer_moves_started",
    /// Moves that the balancer abandoned.
    BalancerMovesAbandoned => "balancer_moves_abandoned",
    /// Times that the shard balancer gave a topic more shards after a load report of this node.
    TopicsWidened => "topics_widened",
    /// Times that the shard balancer gave a topic other shards after a load report of this node.
    TopicsShifted => "topics_shifted",
    /// Times that the shard balancer gave a topic fewer shards after a load report of this node.
    TopicsNarrowed => "topics_narrowed",
    /// Put requests to remote storage.
    RemotePutRequests => "remote_requests_put",
    /// Get requests to remote storage.
    RemoteGetRequests => "remote_requests_get",
    /// List requests to remote storage.
    RemoteListRequests => "remote_requests_list",
    /// Delete requests to remote storage.
    RemoteDeleteRequests => "remote_requests_delete",
    /// Bytes written to remote storage.
    RemoteBytesWritten => "remote_bytes_written",
    /// Bytes read from remote storage.
    RemoteBytesRead => "remote_bytes_read",
    /// Duplicates of remote storage requests that took unusually long.
    RemoteHedgedRequests => "remote_hedged_requests",
    /// Remote storage requests that took more than 10 seconds.
    RemoteSlowRequests => "remote_slow_requests",
    /// Remote storage requests that timed out, or failed with a network or server error.
    RemoteErrorsUnavailable => "remote_errors_unavailable",
    /// Remote storage requests that were rejected because of their credentials or permissions.
    RemoteErrorsDenied => "remote_errors_denied",
    /// Remote storage requests that were rejected because the bucket is full.
    RemoteErrorsFull => "remote_errors_full",
    /// Reads of a remote object that should exist but does not.
    RemoteErrorsMissing => "remote_errors_missing",
    /// Reads of a remote object that is corrupt.
    RemoteErrorsCorrupt => "remote_errors_corrupt",
    /// Remote writes that lost to another writer: a new leader, or another cluster with the same
    /// ID.
    RemoteErrorsConflict => "remote_errors_conflict",
    /// Reads of a remote object that needs a different encryption key, or none.
    RemoteErrorsWrongKey => "remote_errors_wrong_key",
    /// Remote operations that failed because an object's format is too new, or the store ignores
    /// create-only puts.
    RemoteErrorsUnsupported => "remote_errors_unsupported",
    /// Unreferenced remote objects that a sweep deleted.
    RemoteOrphansDeleted => "remote_orphans_deleted",
    /// Journal objects stored for diskless topics.
    DisklessJournalPuts => "diskless_journal_puts",
    /// Bytes of record batches stored in journals.
    DisklessJournalBytes => "diskless_journal_bytes",
    /// Journal objects that a sweep deleted.
    DisklessJournalDeletes => "diskless_journal_deletes",
    /// Diskless partitions that this broker loaded from the bucket and began to lead.
    DisklessTakeovers => "diskless_takeovers",
    /// Failed attempts to take over a diskless partition.
    DisklessTakeoverErrors => "diskless_takeover_errors",
    /// Bytes of diskless partitions that bucket replicas copied from other brokers' journals.
    DisklessBucketReplicaBytes => "diskless_bucket_replica_bytes",
    /// Failed attempts to load a bucket replica.
    DisklessBucketReplicaErrors => "diskless_bucket_replica_errors",
    /// Batches for diskless topics that were rejected because the bucket is down or too slow.
    DisklessRejections => "diskless_rejections",
}

const COUNTERS: usize = Counter::ALL.len();

/// One shard's counters, on their own cache lines.
#[repr(align(128))]
struct Row([AtomicU64; COUNTERS]);

impl Row {
    fn new() -> Row {
        Row(std::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn cell(&self, counter: Counter) -> &AtomicU64 {
        &self.0[counter as usize]
    }
}

/// The counters of all shards in a process. Clones share the counters, and any thread may read
/// them.
#[derive(Clone)]
pub struct Counters {
    rows: Arc<[Row]>,
}

impl Counters {
    /// Creates zeroed counters for `shards` shards.
    pub(crate) fn new(shards: u16) -> Counters {
        Counters {
            rows: (0..shards).map(|_| Row::new()).collect(),
        }
    }

    /// Adds `count` to a counter. Only `shard` itself may call this.
    pub(crate) fn add(&self, shard: ShardId, counter: Counter, count: u64) {
        let cell = self.rows[usize::from(shard.0)].cell(counter);
        // There is a single writer, so a separate load and store cannot lose an update.
        cell.store(
            cell.load(Ordering::Relaxed).wrapping_add(count),
            Ordering::Relaxed,
        );
    }

    /// Returns a counter's value on one shard.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn of_shard(&self, shard: ShardId, counter: Counter) -> u64 {
        self.rows[usize::from(shard.0)]
            .cell(counter)
            .load(Ordering::Relaxed)
    }

    /// Returns a counter's sum over all shards.
    pub fn total(&self, counter: Counter) -> u64 {
        let cells = self.rows.iter().map(|row| row.cell(counter));
        cells.map(|cell| cell.load(Ordering::Relaxed)).sum()
    }

    /// Returns the nonzero counters, summed over all shards.
    pub fn totals(&self) -> impl Iterator<Item = (Counter, u64)> + '_ {
        let all = Counter::ALL.iter();
        all.map(|counter| (*counter, self.total(*counter)))
            .filter(|(_, total)| *total > 0)
    }
}

/// Prints one line per nonzero counter: its name and its sum over all shards.
impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut totals = self.totals().peekable();
        if totals.peek().is_none() {
            return f.write_str("nothing");
        }
        while let Some((counter, total)) = totals.next() {
            write!(f, "{} {total}", counter.name())?;
            if totals.peek().is_some() {
                f.write_str("\n")?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = self
            .totals()
            .map(|(counter, total)| (counter.name(), total));
        f.debug_map().entries(named).finish()
    }
}

/// Increments a counter on the current shard. Does nothing outside a shard.
pub fn count(counter: Counter) {
    count_many(counter, 1);
}

/// Adds `count` to a counter on the current shard. Does nothing outside a shard.
pub fn count_many(counter: Counter, count: u64) {
    context::with_current(|context| context.metrics.counters.add(context.id, counter, count));
}

/// Returns the counters of the current shard's process. Panics outside a shard.
pub fn counters() -> Counters {
    context::with(|context| context.metrics.counters.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Simulation;

    #[test]
    fn counter_names_are_unique_and_indexed_in_order() {
        for (index, counter) in Counter::ALL.iter().enumerate() {
            assert_eq!(*counter as usize, index);
            let same = |other: &&Counter| other.name() == counter.name();
            assert_eq!(Counter::ALL.iter().filter(same).count(), 1);
        }
    }

    #[test]
    fn sums_per_shard_counters_and_omits_zeros() {
        let mut simulation = Simulation::new(1);
        simulation.boot(3, |shard| async move {
            count(Counter::BackpressureWalSpace);
            count_many(Counter::WalWrites, u64::from(shard.0) * 10);
            crate::sleep(std::time::Duration::from_secs(1)).await;
            let counters = counters();
            assert_eq!(
                counters.of_shard(shard, Counter::WalWrites),
                u64::from(shard.0) * 10
            );
            assert_eq!(counters.total(Counter::BackpressureWalSpace), 3);
            assert_eq!(
                counters.to_string(),
                "wal_writes 30\nbackpressure_waits_wal_space 3"
            );
        });
        simulation.run(crate::sleep(std::time::Duration::from_secs(2)));
        assert_eq!(Counters::new(1).to_string(), "nothing");
    }

    #[test]
    fn counters_start_at_zero_and_ignore_non_shard_threads() {
        count(Counter::TaskPanics);
        let mut simulation = Simulation::new(2);
        for _ in 0..2 {
            simulation.boot(1, |_| async {
                count(Counter::TaskPanics);
                assert_eq!(counters().total(Counter::TaskPanics), 1);
            });
            simulation.run(crate::sleep(std::time::Duration::from_secs(1)));
        }
    }
}
