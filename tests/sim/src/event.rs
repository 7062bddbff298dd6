//! Events that the clients, the checker and the runner report to the model.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_broker::transaction::ProducerIdAndEpoch;
use tailwater_metadata::Topic;
use uuid::Uuid;

use crate::corruption::InjectedCorruption;
use crate::groups::Protocol;
use crate::history::End;

/// A topic ID and a partition index.
pub(crate) type Tp = (Uuid, i32);

/// An index into `Model::batches`.
pub(crate) type BatchId = usize;

/// A fetched batch, matched by content to the batch that was produced.
#[derive(Clone, Debug)]
pub(crate) struct FetchedBatch {
    pub(crate) batch: BatchId,
    pub(crate) base: i64,
    pub(crate) end: i64,
    pub(crate) epoch: i32,
    /// The broker's timestamp, if the topic uses `LogAppendTime`.
    pub(crate) append_time: Option<i64>,
    pub(crate) bytes: bytes::Bytes,
}

/// The result for one partition in a fetch response.
#[derive(Clone, Debug)]
pub(crate) struct Fetched {
    pub(crate) fetch: u64,
    pub(crate) client: u8,
    pub(crate) tp: Tp,
    pub(crate) from: i64,
    pub(crate) last_epoch: i32,
    pub(crate) error: Option<i16>,
    pub(crate) high_watermark: i64,
    pub(crate) last_stable: i64,
    pub(crate) log_start: i64,
    pub(crate) diverging: Option<(i32, i64)>,
    pub(crate) batches: Vec<FetchedBatch>,
}

/// The complete contents of a partition, read while the clients were idle.
#[derive(Clone, Debug)]
pub(crate) struct FullRead {
    pub(crate) tp: Tp,
    pub(crate) error: Option<i16>,
    pub(crate) log_start: i64,
    pub(crate) high_watermark: i64,
    pub(crate) last_stable: i64,
    pub(crate) leader_epoch: i32,
    pub(crate) batches: Vec<FetchedBatch>,
    /// Timestamp lookups: the target timestamp and the resulting (offset, timestamp, epoch).
    pub(crate) times: Vec<(i64, (i64, i64, i32))>,
    /// Leader epoch lookups: the requested epoch and the resulting (epoch, end offset).
    pub(crate) epochs: Vec<(i32, (i32, i64))>,
    /// Sample fetches: the fetch offset and the base offset of the first returned batch.
    pub(crate) probes: Vec<(i64, Option<i64>)>,
}

/// A record of the compacted topic, with a unique ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyedRecord {
    pub(crate) id: u64,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Option<Vec<u8>>,
}

/// A record fetched from the compacted topic, with its offset.
#[derive(Clone, Debug)]
pub(crate) struct KeyedFound {
    pub(crate) offset: i64,
    pub(crate) record: KeyedRecord,
}

/// The result of reading a partition of the compacted topic from a given offset.
#[derive(Clone, Debug)]
pub(crate) struct KeyedRead {
    pub(crate) tp: Tp,
    pub(crate) from: i64,
    /// Whether the read covered the whole log while the clients were idle.
    pub(crate) is_full: bool,
    pub(crate) error: Option<i16>,
    pub(crate) high_watermark: i64,
    /// The exclusive end offset of the read.
    pub(crate) upto: i64,
    /// The wall-clock time of the read, in Unix ms.
    pub(crate) wall_ms: i64,
    pub(crate) found: Vec<KeyedFound>,
}

/// A group's committed offsets per partition: the offsets that the broker returned, and the lowest
/// that it was allowed to return.
#[derive(Clone, Debug)]
pub(crate) struct OffsetsRead {
    pub(crate) protocol: Protocol,
    pub(crate) floor: BTreeMap<i32, i64>,
    pub(crate) found: BTreeMap<i32, i64>,
    /// Whether a returned offset was never sent in any commit request.
    pub(crate) never_sent: bool,
}

/// The result of a `read_committed` scan of all partitions of the transactional topic.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransactionsRead {
    /// Whether the clients were idle and the reader waited for open transactions to finish.
    pub(crate) waited: bool,
    /// Whether no transaction was open.
    pub(crate) is_settled: bool,
    /// Per partition, the (transaction, record) numbers in log order.
    pub(crate) partitions: Vec<Vec<(u64, u64)>>,
    /// Per transactional ID, the offset committed by its transactions; `None` if it could not be
    /// fetched.
    pub(crate) offsets: Vec<Option<i64>>,
}

/// The state found by recovery at broker startup.
#[derive(Clone, Debug)]
pub(crate) struct Started {
    pub(crate) generation: u64,
    pub(crate) topics: Vec<Arc<Topic>>,
    pub(crate) damage: Vec<String>,
    pub(crate) out_of_service: Vec<Tp>,
    pub(crate) unknown_losses: bool,
}

/// An observation reported to the properties and the model.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A component of a shard's memory reached a new peak for this process.
    Memory {
        shard: u16,
        part: &'static str,
        bytes: usize,
        bytes_max: usize,
    },
    /// A fetch completed. `bytes` is the memory that its records keep allocated, and `held` is the
    /// response memory that the broker reserved for the fetch.
    Replied {
        client: u8,
        bytes: usize,
        held: u64,
    },
    /// A client found a topic in its shard's metadata image.
    TopicSeen(Arc<Topic>),
    /// A batch is about to be submitted, possibly as a retry.
    Sent {
        batch: BatchId,
    },
    /// A produce completed with a base offset or a Kafka error code.
    Answered {
        batch: BatchId,
        result: Result<i64, i16>,
    },
    /// A duplicate of a batch got a response. The original was acknowledged at `base` and is within
    /// the deduplication window.
    Repeated {
        batch: BatchId,
        base: i64,
        result: Result<i64, i16>,
    },
    FetchBegan {
        fetch: u64,
        wants: Vec<(Tp, i64)>,
        wait_ms: u32,
    },
    Fetched(Box<Fetched>),
    /// The offset that a fetch requested from a partition is only in the bucket.
    FetchWasRemote {
        fetch: u64,
        tp: Tp,
    },
    FetchEnded {
        fetch: u64,
        /// Whether the fetch failed with a top-level error and has no partition results.
        refused: bool,
    },
    /// The broker rejected a fetch session that it created since its last startup.
    SessionLost {
        code: i16,
    },
    Created {
        id: Uuid,
        name: String,
        partitions: i32,
        configs: Vec<(String, String)>,
    },
    DeleteBegan {
        id: Uuid,
    },
    Deleted {
        id: Uuid,
    },
    Grown {
        id: Uuid,
        partitions: i32,
    },
    ConfigureBegan {
        id: Uuid,
        name: &'static str,
        value: &'static str,
    },
    Configured {
        id: Uuid,
        name: &'static str,
        value: &'static str,
    },
    LogStartRequested {
        tp: Tp,
        offset: i64,
    },
    LogStartMoved {
        tp: Tp,
        low_watermark: i64,
    },
    /// A ListOffsets lookup by timestamp completed.
    TimeFound {
        tp: Tp,
        asked: i64,
        offset: i64,
        timestamp: i64,
    },
    ProducerId {
        id: i64,
    },
    /// Records are about to be sent to the compacted topic.
    KeyedSent {
        tp: Tp,
        records: Vec<KeyedRecord>,
    },
    /// Records sent to the compacted topic were acknowledged.
    KeyedAnswered {
        tp: Tp,
        ids: Vec<u64>,
        acks: i16,
        base: i64,
    },
    KeyedRead(Box<KeyedRead>),
    Started(Started),
    StartupFailed {
        reason: String,
    },
    FullRead(Box<FullRead>),
    /// Fetched data does not match anything produced to that partition.
    InvalidData {
        message: String,
    },
    /// A client is still waiting for a response although all faults have been cleared.
    Unanswered {
        waits: String,
    },
    /// The data directory was verified offline.
    Verified {
        problems: Vec<String>,
    },
    Ended {
        how: Ended,
    },
    /// A member received its full assignment at `epoch` (its generation or member epoch). `floor`
    /// is the epoch already reached when the member sent the request.
    GroupAssigned {
        protocol: Protocol,
        client: u8,
        floor: i32,
        epoch: i32,
        partitions: Vec<i32>,
    },
    /// A member released all of its partitions.
    GroupReleased {
        protocol: Protocol,
        client: u8,
    },
    /// An offset commit was acknowledged. `late` means that it used a stale generation.
    GroupCommitted {
        protocol: Protocol,
        epoch: i32,
        late: bool,
    },
    OffsetsRead(Box<OffsetsRead>),
    /// A producer initialized a transactional ID, fencing the previous owner.
    TransactionalIdInitialized {
        id: u8,
        given: ProducerIdAndEpoch,
    },
    /// A transaction began. `given` is the producer ID and epoch at that time.
    TransactionBegan {
        id: u8,
        transaction: u64,
        given: ProducerIdAndEpoch,
    },
    /// A transactional record was acknowledged.
    TransactionWrote {
        transaction: u64,
        partition: i32,
        record: u64,
    },
    /// A transactional offset commit was acknowledged.
    TransactionOffset {
        transaction: u64,
    },
    /// A producer is about to request a transaction commit.
    CommitRequested {
        transaction: u64,
    },
    /// A transaction commit was acknowledged.
    TransactionCommitted {
        transaction: u64,
    },
    TransactionsRead(Box<TransactionsRead>),
    /// The checker or the `read_committed` scanner completed a local read of a whole partition.
    PartitionScanned {
        took_ns: u64,
    },
    /// A file was corrupted while the broker was down.
    Corrupted(InjectedCorruption),
    /// The most recent corruption was repaired.
    Repaired,
    /// The current wall-clock time.
    Clock {
        wall_ms: i64,
    },
    FaultChanged(FaultChange),
}

/// A change in the injected faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultChange {
    Slow {
        until_ns: u64,
    },
    /// Disk errors are scheduled from now on.
    Failing,
    /// All injected disk errors have occurred, and the affected broker process has exited.
    FailuresCleared,
    Full(bool),
}

/// The reason that a broker process exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Stopped,
    Killed,
    PowerCut,
    Fatal(String),
}

impl From<End> for Ended {
    fn from(end: End) -> Self {
        match end {
            End::Stop => Self::Stopped,
            End::Kill => Self::Killed,
            End::PowerCut => Self::PowerCut,
        }
    }
}
