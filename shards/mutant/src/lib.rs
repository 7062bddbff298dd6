//! Mutants: deliberate bugs behind switches, used to show that the simulation tests can detect
//! failures (mutation testing).
//!
//! In a release build, every switch is the constant `false` and no mutant is compiled in. In a
//! build with debug assertions, the active mutant is thread-local, so concurrent simulations do not
//! affect each other. No flag, environment variable or file can enable a mutant; only a test can,
//! by calling [`set`].
//!
//! A mutant is applied at a boundary: it skips an effect, or uses [`mutate`] to alter the input or
//! output of some logic. The logic itself stays free of mutant code.
//!
//! The list of mutants uses these terms from docs/glossary.md:
//!
//! | Term | Meaning |
//! |---|---|
//! | manifest | The object in the bucket that lists a partition's remote segments. |
//! | sweep | Deleting the objects that are no longer referenced. |
//! | journal | The objects that hold the newest batches of a shard's diskless partitions. |
//! | journal mark | The offset and manifest, kept in the metadata, that the bucket must reach. |
//! | WAL bypass | Writing a large append directly to its segment. |
//! | external entry | The short WAL entry that commits an append which bypassed the WAL. |
//! | checkpoint | A shard's durable record of its logs, from which recovery replays the WAL. |
//! | loss mark | A durable flag that says that a data directory may lack acknowledged records. |
//! | move | Handing a partition from one shard, the *source*, to another, the *target*. |
//! | link | A connection that mirrors topics from another Kafka cluster, the *source*. |
//! | promotion | Ending the mirroring of a topic and making it writable. |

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
    /// Injected bug (replication): a metadata log entry is applied although it was decided on older
    /// metadata.
    StaleDecisionApplied,
    /// Injected bug (replication): the controller responds before its decision is committed.
    ControllerRespondsBeforeCommit,
    /// Injected bug (replication): a broker with `write.caching` replicas claims to have lost
    /// nothing in a power cut.
    WriteCachingNotMarked,
    /// Injected bug (replication): a partition without a leader elects its first eligible replica,
    /// without comparing the logs.
    ElectionIgnoresLogs,
    /// Injected bug (replication): a replica that is not eligible wins an election by its last
    /// leader epoch, although its log diverges from the eligible replica's.
    DivergentLogElected,
    /// Injected bug (replication): a leader acknowledges acks=1 early after its lease has ended.
    LeaseIgnored,
    /// Injected bug (replication): a leader resigns before its successor has all its records.
    ResignsBeforeFollowersCatchUp,
    /// Injected bug (producers): the retry of a producer whose state was evicted is appended again.
    EvictedProducerAppendsAgain,
    /// Injected bug (transactions): a transactional ID that has left memory is treated as new.
    EvictedTransactionalIdForgotten,
    /// Injected bug (tiering): a local segment is deleted before the manifest that lists its copy
    /// is written.
    LocalDeletionBeforeManifest,
    /// Injected bug (tiering): a local segment is deleted before the new local log start offset is
    /// durable.
    LocalDeletionBeforeCheckpoint,
    /// Injected bug (tiering): a segment is uploaded although it ends above the last stable offset.
    UploadAboveStableOffset,
    /// Injected bug (tiering): remote segments are deleted before the new log start offset is
    /// durable.
    ManifestTrimmedBeforeLogStartDurable,
    /// Injected bug (tiering): a follower assumes that all committed segments have been uploaded.
    FollowerDeletesWithoutManifest,
    /// Injected bug (tiering): a replica that starts at the end of the remote records has no
    /// producer state.
    AttachWithoutProducerState,
    /// Injected bug (tiering): a leader keeps remote segments that diverge from its log.
    DivergedManifestNotCut,
    /// Injected bug (tiering): a leader that has lost its log does not recover the remote records.
    EmptyLeaderIgnoresBucket,
    /// Injected bug (tiering): a leader writes a manifest before a metadata backup names its
    /// partition.
    ManifestBeforeBackup,
    /// Injected bug (tiering): a deleted topic's prefix is emptied before a metadata backup
    /// contains the deletion.
    TopicEmptiedBeforeBackup,
    /// Injected bug (bucket): a segment is added to the manifest while its pieces are still being
    /// uploaded.
    ManifestBeforeObjects,
    /// Injected bug (bucket): objects are deleted before the manifest that drops them is written.
    ObjectsDeletedBeforeManifest,
    /// Injected bug (bucket): a manifest is written with an unconditional put.
    ManifestOverwritten,
    /// Injected bug (bucket): a manifest counts as committed although the listing shows a later
    /// one.
    ManifestNotConfirmed,
    /// Injected bug (bucket): a sweep also deletes the objects of later writers.
    SweepOfLaterSessions,
    /// Injected bug (diskless): the local log alone advances the high watermark.
    JournalNotAwaited,
    /// Injected bug (diskless): acks=1 does not wait for the journal.
    AckOneBeforeJournal,
    /// Injected bug (diskless): an object is committed before earlier ones are stored.
    JournalCommittedOutOfOrder,
    /// Injected bug (diskless): the writer looks for fences before its put instead of after it.
    FencesReadBeforePut,
    /// Injected bug (diskless): a new leader lists the journal before it stores its fence.
    JournalListedBeforeFence,
    /// Injected bug (diskless): a replay continues beyond the end offset of a closed journal.
    JournalEndIgnored,
    /// Injected bug (diskless): the high watermark does not wait for the journal mark.
    JournalMarkNotAwaited,
    /// Injected bug (diskless): a new leader serves the records that it has replayed beyond the
    /// journal mark at once.
    ReplayNotMarked,
    /// Injected bug (diskless): a leader serves although the manifest that names its journal was
    /// not committed.
    JournalUsedWithoutManifest,
    /// Injected bug (diskless): an object is deleted once one of its partitions no longer needs it.
    JournalSweptForOnePartition,
    /// Injected bug (diskless): a new leader aborts the transactions that are open at the end of
    /// the segments.
    TransactionsAbortedBeforeReplay,
    /// Injected bug (diskless): DeleteRecords does not wait for the manifest.
    LogStartAckedBeforeManifest,
    /// Injected bug (diskless): a marker is journaled before its decision is durable.
    WalOrderTrustedWithJournal,
    /// Injected bug (WAL): a batch that needs an fsync is only written, but is treated as durable.
    AckBeforeSync,
    /// Injected bug (WAL): an fsync is treated as covering writes that completed while it was in
    /// flight.
    SyncCoversLaterWrites,
    /// Injected bug (WAL): a DSYNC write follows an unsynced write, and is treated as covering it.
    DsyncCoversEarlierWrites,
    /// Injected bug (WAL): DSYNC writes go to space whose zeros have not been fsynced.
    DsyncOverUnsyncedZeros,
    /// Injected bug (WAL): a checkpoint that frees the oldest WAL file makes replay start one file
    /// too late.
    WalFreedTooEarly,
    /// Injected bug (WAL): the file header that records the file's position in the WAL is not
    /// fsynced.
    WalHeaderNotSynced,
    /// Injected bug (WAL): a new file's directory entry is not fsynced.
    WalDirectoryNotSynced,
    /// Injected bug (WAL): a batch is written to a region that is still being zero-filled.
    WalFilledOver,
    /// Injected bug (WAL): only a log's last unflushed extent (run of batches in the WAL) is
    /// checked for being in an old WAL file, so its earlier extents are not copied forward before
    /// that file is freed.
    RelocationLost,
    /// Injected bug (WAL): the end marker, a side file that records the WAL's durable position, is
    /// not written. Only later WAL batches then prove that a batch was durable.
    EndMarkerNotWritten,
    /// Injected bug (WAL): the end marker, a side file that records the WAL's durable position,
    /// includes data that is written but not fsynced.
    EndMarkerAhead,
    /// Injected bug (staging buffer): an entry of the staging buffer (shared memory that survives a
    /// process kill) is overwritten before its WAL batch has been written.
    StagingOverwritten,
    /// Injected bug (staging buffer): only the first appends of an open WAL batch are copied to the
    /// staging buffer, but all are acknowledged.
    OpenBatchNotStaged,
    /// Injected bug (replication): a Raft vote is written but not fsynced before it is reported.
    RaftVoteNotSynced,
    /// Injected bug (replication): a Raft member accepts requests that are addressed to an earlier
    /// copy of its log.
    RaftTargetNotChecked,
    /// Injected bug (replication): a restarted voter stands for election without comparing its
    /// metadata log with those of the other voters.
    FirstElectionIgnoresVoters,
    /// Injected bug (replication): a node that is restored from a backup keeps its Raft identity,
    /// and thus its vote.
    RestoredNodeKeepsRaftIdentity,
    /// Injected bug (recovery): the staging buffer, the shared memory in which a killed process
    /// left its unwritten WAL entries, is ignored.
    StagingNotReplayed,
    /// Injected bug (recovery): an incomplete copy of a WAL batch in the staging buffer replaces
    /// the complete batch in the WAL.
    StagedPrefixReplacesBatch,
    /// Injected bug (erasure): a recycled WAL file counts as empty, although it has old records.
    WalResidueForgotten,
    /// Injected bug (erasure): a staged batch is erased before it is written to the WAL.
    UnwrittenBatchErased,
    /// Injected bug (recovery): a WAL entry's body is accepted without verifying its checksum.
    TornTailAccepted,
    /// Injected bug (recovery): durable data that has become corrupt is mistaken for an interrupted
    /// last write (a torn tail) and silently truncated.
    CorruptionTreatedAsTornTail,
    /// Injected bug (recovery): a previous run's WAL is replayed to its physical end instead of
    /// stopping at the seal record that ends it.
    StaleBatchPastSeal,
    /// Injected bug (recovery): the WALs of the broker's previous runs are read and served without
    /// first being fsynced.
    TailServedBeforeSync,
    /// Injected bug (recovery): the directory is not fsynced after replacing the metadata file that
    /// holds the broker's generation (its run number).
    GenerationNotDurable,
    /// Injected bug (recovery): logs are assigned to the shards that owned them before the restart.
    WrongOwnerAfterReshard,
    /// Injected bug (recovery): a deleted topic's WAL entries are replayed into a live topic that
    /// has no WAL entries of its own.
    DeletedTopicReplayed,
    /// Injected bug (WAL bypass): an external entry is logged although its records are not fsynced
    /// in their segment.
    BypassNotSynced,
    /// Injected bug (WAL bypass): a log is left out of the checkpoint after a commit has released
    /// its WAL entries.
    BypassReleaseNotCheckpointed,
    /// Injected bug (WAL bypass): a round counts as durable once its entry is, before the fsync of
    /// its segment.
    RoundDurableBeforeSync,
    /// Injected bug (WAL bypass): the WAL confirms a round before the fsync of its segment.
    RoundConfirmedBeforeSync,
    /// Injected bug (WAL bypass): recovery keeps an unconfirmed round without checking it.
    UnconfirmedRoundTrusted,
    /// Injected bug (WAL bypass): recovery keeps an unconfirmed round if its blocks hold any data,
    /// such as the old contents of a reused file.
    StaleRoundAccepted,
    /// Injected bug (WAL bypass): recovery serves an unconfirmed round without writing it again.
    RoundNotRewritten,
    /// Injected bug (WAL bypass): recovery overwrites the only copy of an unconfirmed round.
    RoundRewrittenWithoutCopy,
    /// Injected bug (WAL bypass): a seal does not cancel the entry of a torn round.
    TornRoundNotCancelled,
    /// Injected bug (WAL bypass): a small append or transaction marker is logged before its
    /// partition's queued batches.
    AppendOvertakesBypass,
    /// Injected bug (WAL bypass): a round is committed without the earlier records of its segment
    /// that only the WAL has.
    BypassSkipsBacklog,
    /// Injected bug (WAL bypass): a checkpoint is written before the queued appends that it
    /// describes reach the WAL.
    CheckpointOvertakesBypass,
    /// Injected bug (WAL bypass): a new log start offset or leader epoch is logged before the
    /// records below it.
    MarkOvertakesBypass,
    /// Injected bug (WAL bypass): a log is truncated while it has queued appends.
    TruncationOvertakesBypass,
    /// Injected bug (WAL bypass): a transaction relies on WAL order while its coordinator's records
    /// bypass the WAL.
    WalOrderTrustedWithBypass,
    /// Injected bug (segments): the directories of a new file are not fsynced.
    SegmentDirectoryNotSynced,
    /// Injected bug (segments): a written chunk is treated as durable without an fsync.
    SegmentNotSynced,
    /// Injected bug (segments): the files of a group flush are treated as durable without a sync.
    GroupFlushNotSynced,
    /// A topic's encryption key is used before its file is fsynced.
    TopicKeyNotSynced,
    /// Injected bug (segments): an extent (a run of a log's batches in the WAL) is treated as
    /// written to its segment when only its beginning is.
    PartialExtentInSegment,
    /// Injected bug (segments): a closed segment's file is truncated to its last full block.
    RecordLostAtRoll,
    /// Injected bug (segments): a segment's first record is looked up in the previous segment.
    ReadStuckAtRoll,
    /// Injected bug (segments): a segment is deleted although its last record must be retained.
    TrimmedOneTooFar,
    /// Injected bug (segments): segments below a new log start offset are deleted before that
    /// offset is durable.
    TrimmedBeforeLogStartDurable,
    /// Injected bug (segments): an index file is accepted without verifying its checksum.
    CorruptIndexTrusted,
    /// Injected bug (segments): a lookup by timestamp skips the records with exactly that
    /// timestamp.
    TimeIndexOffByOne,
    /// Injected bug (compaction): the source segments are deleted before their replacement is
    /// durable.
    OldSegmentUnlinkedFirst,
    /// Injected bug (compaction): a tombstone is removed by the first cleaning that sees it.
    TombstoneRemovedTooEarly,
    /// Injected bug (compaction): a key's newest record is treated as superseded by itself.
    NewestRecordDropped,
    /// Injected bug (compaction): the flushed part of the active segment is cleaned.
    ActiveSegmentCleaned,
    /// Injected bug (compaction): a producer's last batch is removed together with its last record.
    LastSequenceCleaned,
    /// Injected bug (checkpoints): a checkpoint takes effect before it is fsynced.
    CheckpointNotSynced,
    /// Injected bug (checkpoints): a checkpoint claims that a log's newest records are in segment
    /// files, although they are still only in the WAL.
    CheckpointPassesTail,
    /// Injected bug (checkpoints): a checkpoint records the first segment's base offset as the log
    /// start offset.
    LogStartLostAtCheckpoint,
    /// Injected bug (checkpoints): the metadata snapshot claims to include the next metadata entry,
    /// which it does not contain.
    SnapshotSkipsMetadata,
    /// Injected bug (log snapshots): a snapshot claims to include records appended while it was
    /// being taken.
    SnapshotSkipsRecords,
    /// Injected bug (log snapshots): a snapshot chunk is accepted without verifying its checksum.
    CorruptSnapshotTrusted,
    /// Injected bug (log snapshots): a snapshot takes effect before the records in it are durable.
    SnapshotAheadOfLog,
    /// Injected bug (retention): data with a timestamp ahead of the clock is treated as expired.
    RetentionByClockJump,
    /// Injected bug (replication): retention deletes segments above the high watermark.
    RetentionPassesHighWatermark,
    /// Injected bug (replication): a node trusts its host's clock, whatever the other clocks say.
    HostClockTrusted,
    /// Injected bug (`write.caching`): unsynced bytes are never scheduled for a flush.
    CachedNeverFlushed,
    /// Injected bug (Produce): acks=1 is acknowledged as soon as the batch is appended in memory.
    AckOneBeforeWrite,
    /// Injected bug: readers do not wait for the fsync of records that were acknowledged with
    /// acks=1.
    EarlyAckNotAwaited,
    /// Injected bug: the high watermark is one past the durable offset.
    HighWatermarkTooFar,
    /// Injected bug: the high watermark follows the written offset instead of the durable one.
    HighWatermarkFollowsWritten,
    /// Injected bug (replication): the high watermark does not wait for a follower whose addition
    /// to the ISR is only proposed.
    ProposedIsrMemberIgnored,
    /// Injected bug (replication): the high watermark stops waiting for a follower as soon as its
    /// removal is proposed.
    IsrRemovalCountedEarly,
    /// Injected bug (replication): the high watermark advances while the ISR is smaller than
    /// `min.insync.replicas`.
    HighWatermarkAdvancesBelowMinIsr,
    /// Injected bug (replication): a follower joins the ISR at a new leader's stale high watermark
    /// (KAFKA-7128).
    IsrJoinedBeforeEpochStart,
    /// Injected bug (replication): a replica truncates to its high watermark when it starts to
    /// follow (KIP-101).
    FollowerTruncatesToHighWatermark,
    /// Injected bug (replication): a wait for an acknowledgement continues after its leader epoch
    /// has ended.
    WaitOutlivesLeaderEpoch,
    /// Injected bug (replication): a new leader serves ListOffsets from its stale high watermark
    /// (KIP-207).
    StaleHighWatermarkListed,
    /// Injected bug: a fetch reads up to the log end offset instead of the high watermark.
    FetchPassesHighWatermark,
    /// Injected bug: a delayed fetch is not woken when the high watermark advances.
    FetchNotWoken,
    /// Injected bug (replication): a follower's fetch offset is its log end offset instead of its
    /// durable end.
    FollowerAcksBeforeSync,
    /// Injected bug (replication): a leader commits what its followers have stored, before its own
    /// fsync.
    LeaderCommitsBeforeOwnSync,
    /// Injected bug (replication): a follower's high watermark is its own durable end, even above
    /// the leader's high watermark.
    FollowerPassesLeaderHighWatermark,
    /// Injected bug (replication): a follower of a `write.caching` topic acknowledges transactional
    /// batches unsynced.
    FollowerCachesTransactions,
    /// Injected bug (replication): the fetch offset of a follower whose log diverges counts as an
    /// acknowledgement.
    DivergingFetchAcknowledged,
    /// Injected bug (replication): a follower whose log diverges does not truncate it, and
    /// continues at its end.
    FollowerDoesNotTruncate,
    /// Injected bug (replication): a follower applies a fetch response that it requested in an
    /// older leader epoch.
    StaleFetchResponseApplied,
    /// Injected bug: producer state keeps the last four batches instead of five.
    DedupWindowOffByOne,
    /// Injected bug: a duplicate batch is acknowledged before the original is durable.
    DuplicateAckedEarly,
    /// Injected bug: a gap in a producer's sequence numbers is accepted.
    SequenceGapAccepted,
    /// Injected bug: recovered producer state is discarded.
    ProducersForgotten,
    /// Injected bug: a block of producer ids is handed out before its allocation is durable.
    ProducerIdsReused,
    /// Injected bug: a partition's leader epoch is not incremented when the broker restarts.
    EpochNotRaised,
    /// Injected bug (replication): a broker that registers after it may have lost records stays an
    /// eligible leader replica.
    ElrKeptAfterUncleanRegistration,
    /// Injected bug (replication): AlterPartition adds a replica to the ISR under an old broker
    /// epoch.
    StaleBrokerEpochJoinsIsr,
    /// Injected bug (replication): a restarted broker keeps its leaderships and their leader
    /// epochs.
    NewIncarnationKeepsLeaderEpoch,
    /// Injected bug (replication): a replica outside the ISR and the ELR is elected although
    /// unclean election is off.
    ElectedOutsideIsrAndElr,
    /// Injected bug (replication): when a broker's health changes, the controller reconsiders only
    /// the partitions that have this broker in their ISR.
    OnlyOwnPartitionsReconciled,
    /// Injected bug: a new topic reuses the id of a deleted topic with the same name.
    TopicIdReused,
    /// Injected bug: CreateTopics responds before the change is durable.
    CreateAckedEarly,
    /// Injected bug: DeleteTopics responds before the change is durable.
    DeleteAckedEarly,
    /// Injected bug: CreatePartitions responds before the change is durable.
    PartitionsAckedEarly,
    /// Injected bug: configuration changes are acknowledged before they are durable.
    ConfigAckedEarly,
    /// Injected bug: DeleteRecords responds before the change is durable.
    LogStartAckedEarly,
    /// Injected bug (groups): responses are sent before the records that they depend on are
    /// durable.
    GroupAckedEarly,
    /// Injected bug (groups): the record of a group's generation or epoch is not written.
    GroupEpochNotWritten,
    /// Injected bug (groups): an offset commit from a stale generation gets a success response.
    StaleOffsetCommitAcked,
    /// Injected bug (replication): a new coordinator serves requests before the records that it
    /// inherited are committed.
    CoordinatorServesUncommittedTail,
    /// Injected bug (replication): a coordinator keeps its state when its broker leads again in a
    /// new leader epoch.
    CoordinatorNotReloaded,
    /// Injected bug (replication): a coordinator snapshot is completed before the records that it
    /// reflects are committed.
    SnapshotAboveHighWatermark,
    /// Injected bug (transactions): EndTxn responds before the decision is durable.
    EndTxnAckedEarly,
    /// Injected bug (transactions): partitions on other shards receive markers before the decision
    /// is durable.
    MarkersBeforeDecision,
    /// Injected bug (transactions): the order of the WAL is relied on even if a partition has other
    /// replicas.
    WalOrderTrustedWithReplicas,
    /// Injected bug (transactions): a restart does not complete transactions that were already
    /// decided.
    DecisionForgotten,
    /// Injected bug (transactions): other shards accept records before the coordinator's log has
    /// added the partition to the transaction.
    AppendedBeforeAddPartitions,
    /// Injected bug (transactions): a partition accepts records of a transaction that has already
    /// ended in that partition.
    LateRecordAccepted,
    /// Injected bug (replication): a new leader accepts a batch whose verification began before a
    /// marker that it copied.
    VerificationGuardIgnored,
    /// Injected bug (replication): a delayed marker of a client without epoch bumps ends the
    /// producer's next transaction.
    DelayedMarkerAccepted,
    /// Injected bug (transactions): a restart does not recover the aborted transactions.
    AbortedForgotten,
    /// Injected bug (transactions): read_committed consumers also see records of open transactions.
    OpenTransactionRead,
    /// Injected bug (transactions): transactional offsets take effect even if the transaction
    /// aborts.
    AbortedOffsetsCount,
    /// Injected bug (transactions): a transaction commits before its records buffered by
    /// `write.caching` are written.
    CachedNotFlushedBeforeCommit,
    /// Injected bug (transactions): a new producer with the same transactional id does not fence
    /// the old producer, which can continue its transaction.
    ZombieNotFenced,
    /// Injected bug (truncation): a log truncation is acknowledged without writing its checkpoint.
    TruncationNotCheckpointed,
    /// Injected bug (truncation): a restart replays WAL entries from before the truncation.
    OldTimelineReplayed,
    /// Injected bug (replication): a replica that returns to a broker continues the timeline of its
    /// dropped log, so a restart replays the old log's WAL entries into it.
    ReturningReplicaReusesTimeline,
    /// Injected bug (replication): recovery loses acknowledged records without setting the loss
    /// mark.
    LossMarkNotSet,
    /// Injected bug (truncation): a read that overlaps the truncation continues into the new
    /// records.
    ReadCrossesTruncation,
    /// Injected bug (truncation): a transaction whose marker was truncated is not reopened.
    ProducerStateNotTruncated,
    /// Injected bug (mirror topics): a mirrored partition is not checked for divergence from the
    /// source cluster's log.
    DivergenceIgnored,
    /// Injected bug (mirror topics): a batch fetched from the source cluster is accepted without
    /// verifying its checksum.
    CorruptBatchCopied,
    /// Injected bug (links): the local leader epoch stays below the source's.
    MirrorEpochNotRaised,
    /// Injected bug (links): a leader truncates to match the source without a new local leader
    /// epoch.
    MirrorTruncatesInSameEpoch,
    /// Injected bug (links): a mirror is truncated although its link holds records that the source
    /// has lost.
    SourceLossFollowed,
    /// Injected bug (links): the last mirrored batch is not compared with the source after a
    /// reconnection.
    SourceForkIgnored,
    /// Injected bug (links): a promotion keeps the leader epoch.
    PromotionKeepsEpoch,
    /// Injected bug (links): the source's transactions stay open after a promotion.
    SourceTransactionsKept,
    /// Injected bug (links): the leader of a promoted topic uses the state of the source's
    /// producers.
    SourceProducersKept,
    /// Injected bug (links): a frozen topic accepts new records.
    FrozenTopicWritable,
    /// Injected bug (links): a synced group offset exceeds the mirror's high watermark.
    SyncedOffsetNotClamped,
    /// Injected bug (links): group offsets are synced before the mirrors have the groups' outputs.
    OffsetsSyncedBeforeOutputs,
    /// Injected bug (share groups): an acknowledgement succeeds before it is committed.
    ShareAckBeforeCommit,
    /// Injected bug (share groups): a leader delivers records after its lease has expired.
    ShareLeaseIgnored,
    /// Injected bug (share groups): a new leader does not wait for the previous leader's lease to
    /// expire.
    ShareLeaseNotAwaited,
    /// Injected bug (share groups): a leader ignores the stored delivery state.
    ShareStateNotRestored,
    /// Injected bug (share groups): a fetch acquires records that another member holds.
    ShareLockIgnored,
    /// Injected bug (share groups): a dead letter counts as written without being appended.
    DeadLetterNotWritten,
    /// Injected bug (moves): the target appends to a log before its checkpoint lists the log.
    MoveNotCheckpointed,
    /// Injected bug (moves): recovery takes the checkpoint entry that it reads last, even if
    /// another shard's entry has a higher timeline.
    CheckpointRankIgnored,
    /// Injected bug (moves): the source leaves a log out of its checkpoints as soon as it has
    /// released the log.
    ReleasedLogNotCheckpointed,
    /// Injected bug (moves): the source stores no tombstone for a log that has left.
    MoveLeavesNoTombstone,
    /// Injected bug (moves): a partition arrives without its producer state.
    ProducersNotMoved,
    /// Injected bug (moves): produces do not wait for a partition that is moving.
    ProducesNotPaused,
    /// Injected bug (moves): a waiting fetch does not watch its partition again after a move.
    WatchNotRenewedAfterMove,
    /// Injected bug (moves): a leader moves although an ISR proposal is pending.
    MovedWithIsrProposal,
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

#[cfg(debug_assertions)]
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
    pub fn is_injected(mutant: Mutant) -> bool {
        CURRENT.get() == Some(mutant)
    }
}

#[cfg(not(debug_assertions))]
mod switch {
    use super::Mutant;

    /// Does nothing, because no mutants (injected bugs) are compiled in.
    ///
    /// # Panics
    /// If a mutant is requested. Ignoring the request would make a test report the mutant as
    /// undetected, although it was never active.
    pub fn set(mutant: Option<Mutant>) {
        assert!(
            mutant.is_none(),
            "a release build has no mutants; build without `--release`"
        );
    }

    /// Always returns false, because no mutants are compiled in.
    #[inline(always)]
    pub const fn is_injected(_mutant: Mutant) -> bool {
        false
    }
}

pub use switch::{is_injected, set};

/// Returns `wrong(value)` if the mutant (an injected bug) is active, and `value` otherwise.
#[inline]
pub fn mutate<T>(mutant: Mutant, value: T, wrong: impl FnOnce(T) -> T) -> T {
    if is_injected(mutant) {
        wrong(value)
    } else {
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutants_round_trip_by_name_and_are_off_by_default() {
        for mutant in Mutant::ALL {
            assert_eq!(Mutant::from_name(&mutant.name()), Some(mutant));
            assert!(!is_injected(mutant));
        }
        assert_eq!(Mutant::from_name("Nothing"), None);
    }

    #[cfg(debug_assertions)]
    #[test]
    #[expect(clippy::disallowed_methods, reason = "the switch is per thread")]
    fn active_mutant_is_thread_local() {
        set(Some(Mutant::AckBeforeSync));
        assert!(is_injected(Mutant::AckBeforeSync) && !is_injected(Mutant::RelocationLost));
        let elsewhere = std::thread::spawn(|| is_injected(Mutant::AckBeforeSync)).join();
        assert!(!elsewhere.unwrap());
        set(None);
        assert!(!is_injected(Mutant::AckBeforeSync));
    }
}
