//! Mutants: deliberate bugs behind switches, used to show that the simulation tests can detect failures (mutation
//! testing).
//!
//! Without the cargo feature `mutant`, every switch is the constant `false` and no mutant is compiled in. With the
//! feature, the active mutant is thread-local, so concurrent simulations do not affect each other. No flag, environment
//! variable or file can enable a mutant; only a test can, by calling [`set`].
//!
//! A mutant is applied at a boundary: it skips an effect, or uses [`mutate`] to alter the input or output of some logic.
//! The logic itself stays free of mutant code.

macro_rules! mutant {
    ($($(#[$doc:meta])+ $variant:ident,)+) => {
        /// A plausible bug that can be enabled on purpose, grouped by component.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Mutant {
            $($(#[$doc])+ $variant,)+
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: [Mutant; [$(Mutant::$variant),+].len()] = [$(Mutant::$variant),+];
        }
    };
}

mutant! {
    /// WAL: a batch that needs an fsync is only written, but is treated as durable.
    AckBeforeSync,
    /// WAL: an fsync is treated as covering writes that completed while it was in flight.
    SyncCoversLaterWrites,
    /// WAL: a checkpoint that frees the oldest file makes replay start one file too late.
    WalFreedTooEarly,
    /// WAL: the file header that records the file's position in the WAL is not fsynced.
    WalHeaderNotSynced,
    /// WAL: a new file's directory entry is not fsynced.
    WalDirectoryNotSynced,
    /// WAL: a batch is written to a region that is still being zero-filled.
    WalFilledOver,
    /// WAL: a log is treated as no longer needing a file when its last extent is elsewhere, so its other extents are
    /// not relocated.
    RelocationLost,
    /// WAL: the end marker is not written, so only later batches prove that a batch was durable.
    EndMarkerNotWritten,
    /// WAL: the end marker records data as durable that has only been written.
    EndMarkerAhead,
    /// Staging ring: an entry is overwritten before its WAL batch has been written.
    StagingOverwritten,
    /// Recovery: a killed process's staging ring is ignored.
    StagingNotReplayed,
    /// Recovery: an entry's body is accepted without verifying its checksum.
    TornTailAccepted,
    /// Recovery: durable data that has become corrupt is silently truncated as a torn tail.
    CorruptionTreatedAsTornTail,
    /// Recovery: a WAL is replayed to its physical end instead of stopping at its seal.
    StaleBatchPastSeal,
    /// Recovery: the WALs of previous generations are read and served without first being fsynced.
    TailServedBeforeSync,
    /// Recovery: the directory entry of the new data directory metadata file is not fsynced.
    GenerationNotDurable,
    /// Recovery: logs are assigned to the shards that owned them before the restart.
    WrongOwnerAfterReshard,
    /// Recovery: a deleted topic's WAL entries are replayed into a live topic that has none.
    DeletedTopicReplayed,
    /// Segments: the directories of a new file are not fsynced.
    SegmentDirectoryNotSynced,
    /// Segments: a written chunk is treated as durable without an fsync.
    SegmentNotSynced,
    /// Segments: an extent is treated as written when only its beginning is.
    PartialExtentInSegment,
    /// Segments: a closed segment's file is truncated to its last full block.
    RecordLostAtRoll,
    /// Segments: a segment's first record is looked up in the previous segment.
    ReadStuckAtRoll,
    /// Segments: a segment is deleted although its last record must be retained.
    TrimmedOneTooFar,
    /// Segments: segments below a new log start offset are deleted before that offset is durable.
    TrimmedBeforeLogStartDurable,
    /// Segments: an index file is accepted without verifying its checksum.
    CorruptIndexTrusted,
    /// Segments: a lookup by timestamp skips the records with exactly that timestamp.
    TimeIndexOffByOne,
    /// Compaction: the source segments are deleted before their replacement is durable.
    OldSegmentUnlinkedFirst,
    /// Compaction: a tombstone is removed by the first cleaning that sees it.
    TombstoneRemovedTooEarly,
    /// Compaction: a key's newest record is treated as superseded by itself.
    NewestRecordDropped,
    /// Compaction: the flushed part of the active segment is cleaned.
    ActiveSegmentCleaned,
    /// Compaction: a producer's last batch is removed together with its last record.
    LastSequenceCleaned,
    /// Checkpoints: a checkpoint takes effect before it is fsynced.
    CheckpointNotSynced,
    /// Checkpoints: a checkpoint claims that a log's unflushed tail is in segments.
    CheckpointPassesTail,
    /// Checkpoints: a checkpoint records the first segment's base offset as the log start offset.
    LogStartLostAtCheckpoint,
    /// Checkpoints: the metadata snapshot claims to include the next entry.
    SnapshotSkipsMetadata,
    /// Log snapshots: a snapshot claims to include records appended while it was being taken.
    SnapshotSkipsRecords,
    /// Log snapshots: a chunk is accepted without verifying its checksum.
    CorruptSnapshotTrusted,
    /// Log snapshots: a snapshot takes effect before the records in it are durable.
    SnapshotAheadOfLog,
    /// Retention: data with a timestamp ahead of the clock is treated as expired.
    RetentionByClockJump,
    /// `write.caching`: unsynced bytes are never scheduled for a flush.
    CachedNeverFlushed,
    /// Produce: acks=1 is acknowledged as soon as the batch is appended in memory.
    AckOneBeforeWrite,
    /// The high watermark is one past the durable offset.
    HighWatermarkTooFar,
    /// The high watermark follows the written offset instead of the durable one.
    HighWatermarkFollowsWritten,
    /// A fetch reads up to the log end offset instead of the high watermark.
    FetchPassesHighWatermark,
    /// A delayed fetch is not woken when the high watermark advances.
    FetchNotWoken,
    /// Producer state keeps the last four batches instead of five.
    DedupWindowOffByOne,
    /// A duplicate batch is acknowledged before the original is durable.
    DuplicateAckedEarly,
    /// A gap in a producer's sequence numbers is accepted.
    SequenceGapAccepted,
    /// Recovered producer state is discarded.
    ProducersForgotten,
    /// A block of producer ids is handed out before its allocation is durable.
    ProducerIdsReused,
    /// The leader epoch is not incremented with the generation.
    EpochNotRaised,
    /// A new topic reuses the id of a deleted topic with the same name.
    TopicIdReused,
    /// CreateTopics responds before the change is durable.
    CreateAckedEarly,
    /// DeleteTopics responds before the change is durable.
    DeleteAckedEarly,
    /// CreatePartitions responds before the change is durable.
    PartitionsAckedEarly,
    /// Configuration changes are acknowledged before they are durable.
    ConfigAckedEarly,
    /// DeleteRecords responds before the change is durable.
    LogStartAckedEarly,
    /// Groups: responses are sent before the records that they depend on are durable.
    GroupAckedEarly,
    /// Groups: the record of a group's generation or epoch is not written.
    GroupEpochNotWritten,
    /// Groups: an offset commit from a stale generation gets a success response.
    StaleOffsetCommitAcked,
    /// Transactions: EndTxn responds before the decision is durable.
    EndTxnAckedEarly,
    /// Transactions: partitions on other shards receive markers before the decision is durable.
    MarkersBeforeDecision,
    /// Transactions: a restart does not complete transactions that were already decided.
    DecisionForgotten,
    /// Transactions: other shards accept records before the coordinator's log has added the partition to the
    /// transaction.
    AppendedBeforeAddPartitions,
    /// Transactions: a partition accepts records of a transaction that has already ended there.
    LateRecordAccepted,
    /// Transactions: a restart does not recover the aborted transactions.
    AbortedForgotten,
    /// Transactions: read_committed consumers also see records of open transactions.
    OpenTransactionRead,
    /// Transactions: transactional offsets take effect even if the transaction aborts.
    AbortedOffsetsCount,
    /// Transactions: a transaction commits before its records buffered by `write.caching` are written.
    CachedNotFlushedBeforeCommit,
    /// Transactions: a new producer with the same transactional id does not fence the old one from its transaction.
    ZombieNotFenced,
    /// Truncation: it is acknowledged without writing its checkpoint.
    TruncationNotCheckpointed,
    /// Truncation: a restart replays WAL entries from before the truncation.
    OldTimelineReplayed,
    /// Truncation: a read that overlaps the truncation continues into the new records.
    ReadCrossesTruncation,
    /// Truncation: a transaction whose marker was truncated is not reopened.
    ProducerStateNotTruncated,
    /// Shadow: the source log is not checked for divergence.
    DivergenceIgnored,
    /// Shadow: a batch is accepted without verifying its checksum.
    CorruptBatchCopied,
}

impl Mutant {
    /// Returns the mutant's name as used on the command line.
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// Returns the mutant with this name.
    pub fn from_name(name: &str) -> Option<Mutant> {
        Mutant::ALL.into_iter().find(|mutant| mutant.name() == name)
    }
}

#[cfg(feature = "planted")]
mod switch {
    use super::Mutant;
    use std::cell::Cell;

    thread_local! {
        static CURRENT: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Sets or clears this thread's active mutant.
    pub fn set(mutant: Option<Mutant>) {
        CURRENT.set(mutant);
    }

    /// Returns whether this mutant is active on this thread.
    pub fn is(mutant: Mutant) -> bool {
        CURRENT.get() == Some(mutant)
    }
}

#[cfg(not(feature = "planted"))]
mod switch {
    use super::Mutant;

    /// Does nothing, because no mutants are compiled in.
    ///
    /// # Panics
    /// If a mutant is requested. Otherwise a test would fail to detect it for the wrong reason.
    pub fn set(mutant: Option<Mutant>) {
        assert!(
            mutant.is_none(),
            "mutants require the cargo feature `planted`"
        );
    }

    /// Always returns false, because no mutants are compiled in.
    #[inline(always)]
    pub const fn is(_mutant: Mutant) -> bool {
        false
    }
}

pub use switch::{is, set};

/// Returns `wrong(value)` if the mutant is active, and `value` otherwise.
#[inline]
pub fn mutate<T>(mutant: Mutant, value: T, wrong: impl FnOnce(T) -> T) -> T {
    if is(mutant) { wrong(value) } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutants_round_trip_by_name_and_are_off_by_default() {
        for mutant in Mutant::ALL {
            assert_eq!(Mutant::from_name(&mutant.name()), Some(mutant));
            assert!(!is(mutant));
        }
        assert_eq!(Mutant::from_name("Nothing"), None);
    }

    #[cfg(feature = "planted")]
    #[test]
    fn active_mutant_is_thread_local() {
        set(Some(Mutant::AckBeforeSync));
        assert!(is(Mutant::AckBeforeSync) && !is(Mutant::RelocationLost));
        let elsewhere = std::thread::spawn(|| is(Mutant::AckBeforeSync)).join();
        assert!(!elsewhere.unwrap());
        set(None);
        assert!(!is(Mutant::AckBeforeSync));
    }
}
