//! Decoding of fetched batches, with limits on memory and on the time for which the polling task
//! runs.
//!
//! A consumer calls [`Decoder::decode`] for each partition of a fetch response. A
//! [`PartitionReader`] walks through the partition's batches, skips aborted and control batches,
//! and copies out the wanted records. It stops when the poll's *allowance*, the memory that its
//! records may still take, is used up.
//!
//! A small batch can decompress to a huge one. A consumer with a [`DecodeQueue`] therefore
//! decompresses only 2 MiB *inline*, that is on the polling task. The batch that crosses this limit
//! is *queued*: it waits for a permit, and is then decoded on another thread.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::future::BoxFuture;
use kafka_protocol::messages::fetch_response::AbortedTransaction;
use tailwater_record::{
    BatchHeader, BatchRange, Limits, RecordError, RecordStream, TimestampType, Workspace, batches,
    computed_crc,
};

use crate::records::{HEADER_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES};
use crate::{Error, Fetched, FoundRecords, Header, Record, Stream};

/// The decompressed bytes that a poll reads on its own task before it needs a [`DecodeQueue`].
const INLINE_BYTES_MAX: usize = 2 << 20;
/// The least memory that a poll grants to the records of a queued batch. If the records do not fit,
/// the next poll must decompress the batch from its start again, so a small value would be costly.
const QUEUED_MEMORY_BYTES_MIN: usize = 4 << 20;
/// How much larger than its whole stored batch a single decoded record may be.
const EXPANSION_BYTES_MAX: usize = 16 << 20;

/// Admission control for batches that are expensive to decode.
///
/// With a queue, a poll reads 2 MiB of decompressed records on its own task. The batch that exceeds
/// this waits for the queue, is decoded through [`Stream::offload`], and may add 4 MiB to the
/// poll's limit. A poll queues only one batch. A record that would take 16 MiB more memory than its
/// stored batch is returned as [`Undecodable`].
pub trait DecodeQueue: Send + Sync {
    /// Waits until one batch may be decoded.
    fn admit(&self) -> BoxFuture<'_, DecodePermits>;
}

/// The permits for decoding one batch, which are released by dropping them.
pub struct DecodePermits {
    /// For a thread and up to 256 MiB of buffers. Held until the thread finishes, even if the poll
    /// is cancelled.
    pub thread: Box<dyn Send + Sync>,
    /// For about 20 MiB of records. Held until the consumer polls again or releases its buffers.
    pub records: Box<dyn Send + Sync>,
}

/// A wrapper for [`DecodePermits::thread`] that works around a limit of rustc. The closure passed
/// to `offload` captures the permit. If the closure captured the bare trait object, rustc could not
/// prove that the enclosing future is `Send`.
struct ThreadPermit {
    _permit: Box<dyn Send + Sync>,
}

/// A record that is intact in the log, but is too large or malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode offset {offset} of partition {partition}: {reason}")]
pub struct Undecodable {
    /// The partition.
    pub partition: i32,
    /// The offset.
    pub offset: i64,
    /// The timestamp in Unix milliseconds, or -1 if it is unknown.
    pub timestamp: i64,
    /// A description of the cause.
    pub reason: String,
}

/// How a batch is decoded.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    /// There is no queue, and an undecodable record is an error.
    #[default]
    Unlimited,
    /// On the polling task, which may read this many more decompressed bytes.
    Inline(usize),
    /// On another thread.
    Queued,
}

/// What remains of a poll's limits.
#[derive(Clone, Copy, Default)]
struct Allowance {
    memory_bytes: usize,
    mode: Mode,
}

/// The outcome of reading a batch.
#[derive(PartialEq, Eq)]
enum Step {
    /// The next batch can be read.
    Continue,
    /// The response, the wanted offsets or the poll's memory are used up.
    Stop,
    /// The rest of the batch is too expensive for [`Mode::Inline`].
    Queue,
}

/// A consumer's decoding state.
#[derive(Default)]
pub(crate) struct Decoder {
    pub(crate) queue: Option<Arc<dyn DecodeQueue>>,
    workspace: Workspace,
    allowance: Allowance,
    /// [`DecodePermits::records`], if this poll has queued a batch.
    permit: Option<Box<dyn Send + Sync>>,
}

impl Decoder {
    /// Starts a poll whose records may take `bytes_max` of memory. Its first partition always makes
    /// progress.
    pub(crate) fn begin_poll(&mut self, bytes_max: usize) {
        self.permit = None;
        self.allowance = Allowance {
            memory_bytes: bytes_max.max(1),
            mode: match self.queue {
                Some(_) => Mode::Inline(INLINE_BYTES_MAX),
                None => Mode::Unlimited,
            },
        };
    }

    /// Frees the buffers and the permit.
    pub(crate) fn release(&mut self) {
        self.workspace = Workspace::new();
        self.permit = None;
    }

    /// Decodes as much of a partition as the poll's limits allow. The reader can be passed again in
    /// a later poll.
    pub(crate) async fn decode<S: Stream>(
        &mut self,
        topic: &str,
        mut reader: PartitionReader,
    ) -> Result<PartitionReader, Error> {
        let mut step = reader.read_batches(&mut self.allowance, &mut self.workspace);

        if step == Ok(Step::Queue) {
            if let Some(queue) = &self.queue
                && self.permit.is_none()
            {
                // Decode the expensive batch on another thread, once the queue admits it.
                let DecodePermits { thread, records } = queue.admit().await;
                let thread = ThreadPermit { _permit: thread };
                let mut allowance = Allowance {
                    memory_bytes: self.allowance.memory_bytes.max(QUEUED_MEMORY_BYTES_MIN),
                    mode: Mode::Queued,
                };
                let work = S::offload(move || {
                    let step = reader.read_batch(&mut allowance, &mut Workspace::new());
                    drop(thread);
                    (reader, step, allowance.memory_bytes)
                });
                (reader, step, self.allowance.memory_bytes) = work.await;

                // The task has yielded, so it can read the small batches of the other partitions.
                self.allowance.mode = Mode::Inline(INLINE_BYTES_MAX);
                self.permit = Some(records);
            } else {
                // A poll queues only one batch. End this poll, and leave the batch for the next.
                self.allowance.memory_bytes = 0;
            }
        }

        match step {
            Ok(_) => Ok(reader),
            Err(error) => Err(Error::Records {
                topic: topic.to_owned(),
                partition: reader.partition,
                offset: reader.next_offset,
                error,
            }),
        }
    }
}

/// Decodes the records at the ascending `offsets`. Also returns the offsets that were not reached.
pub(crate) fn select_records<'a>(
    bytes: &Bytes,
    offsets: &'a [i64],
    bytes_max: usize,
) -> Result<FoundRecords<'a>, RecordError> {
    // The partition index is only used to label results that are not returned here, so it is -1.
    let mut reader = PartitionReader::selecting(-1, bytes.clone(), offsets.to_vec());
    let mut allowance = Allowance {
        memory_bytes: bytes_max.max(1),
        mode: Mode::Unlimited,
    };
    reader.read_batches(&mut allowance, &mut Workspace::new())?;
    let reached = offsets.partition_point(|offset| *offset < reader.next_offset);
    Ok(FoundRecords {
        records: reader.records,
        pending: &offsets[reached..],
    })
}

/// The fetched batches of one partition, and the records decoded from them so far.
pub(crate) struct PartitionReader {
    pub(crate) records: Vec<Record>,
    pub(crate) undecodable: Vec<Undecodable>,
    /// The first offset that has not been read.
    pub(crate) next_offset: i64,
    /// The leader epoch of the last batch that was read, or -1. See [`Fetched::leader_epoch`].
    leader_epoch: i32,
    /// The offset from which compaction has removed no record, among the offsets read so far. See
    /// [`Fetched::uncompacted_from`].
    uncompacted_from: i64,
    stop_offset: i64,
    partition: i32,
    /// The batches that have not been read completely.
    batches: Bytes,
    /// The ascending offsets to decode, or `None` for all.
    selected: Option<Vec<i64>>,
    aborted: Aborted,
}

impl PartitionReader {
    /// Creates a reader of the records in `offsets` that are not aborted.
    pub(crate) fn new(
        partition: i32,
        batches: Bytes,
        offsets: Range<i64>,
        aborted: Vec<AbortedTransaction>,
    ) -> Self {
        Self {
            records: Vec::new(),
            undecodable: Vec::new(),
            next_offset: offsets.start,
            leader_epoch: -1,
            uncompacted_from: 0,
            stop_offset: offsets.end,
            partition,
            batches,
            selected: None,
            aborted: Aborted::new(aborted),
        }
    }

    /// Creates a reader of the records at the ascending `offsets`.
    pub(crate) fn selecting(partition: i32, batches: Bytes, offsets: Vec<i64>) -> Self {
        let range = match (offsets.first(), offsets.last()) {
            (Some(first), Some(last)) => *first..last.saturating_add(1),
            _ => 0..0,
        };
        Self {
            selected: Some(offsets),
            ..Self::new(partition, batches, range, Vec::new())
        }
    }

    /// Returns what has been decoded, for a partition that can be read up to `end_offset`.
    pub(crate) fn into_fetched(self, topic: &Arc<str>, end_offset: i64) -> Fetched {
        Fetched {
            topic: Arc::clone(topic),
            partition: self.partition,
            records: self.records,
            undecodable: self.undecodable,
            next_offset: self.next_offset,
            end_offset,
            leader_epoch: self.leader_epoch,
            uncompacted_from: self.uncompacted_from,
        }
    }

    /// Reads batches until one of them does not end with [`Step::Continue`].
    fn read_batches(
        &mut self,
        allowance: &mut Allowance,
        workspace: &mut Workspace,
    ) -> Result<Step, RecordError> {
        loop {
            match self.read_batch(allowance, workspace)? {
                Step::Continue => {}
                step => return Ok(step),
            }
        }
    }

    /// Reads the first remaining batch, and removes it from `batches` if it was read completely.
    fn read_batch(
        &mut self,
        allowance: &mut Allowance,
        workspace: &mut Workspace,
    ) -> Result<Step, RecordError> {
        let BatchRange { header, range } = match batches(&self.batches).next() {
            // A fetch response may end with a partial batch.
            None | Some(Err(RecordError::Truncated { .. })) => return Ok(Step::Stop),
            Some(_) if self.next_offset >= self.stop_offset => return Ok(Step::Stop),
            Some(batch) => batch?,
        };

        let batch = self.batches.slice(range);
        let computed = computed_crc(&batch).unwrap_or_default();
        if computed != header.crc {
            return Err(RecordError::ChecksumMismatch {
                stored: header.crc,
                computed,
            });
        }

        // Track where compaction may have removed records: inside this batch, or just before it. A
        // batch *has gaps* if it has fewer records than offsets, such as 3 records for offsets 10
        // to 14.
        let has_gaps = header.last_offset_delta.checked_add(1) != Some(header.record_count);
        if has_gaps {
            self.uncompacted_from = header.next_offset();
        } else if header.base_offset > self.next_offset {
            self.uncompacted_from = header.base_offset;
        }

        let is_in_range =
            header.next_offset() > self.next_offset && header.base_offset < self.stop_offset;
        if is_in_range {
            self.leader_epoch = header.partition_leader_epoch;
        }
        if is_in_range && !self.aborted.is_next_aborted(&header) && !header.attributes.is_control()
        {
            let read = self.read_records(&batch, &header, allowance, workspace);
            let step = match (read, allowance.mode) {
                // The error may only mean that the inline limits were too small.
                (Err(_), Mode::Inline(_)) => Step::Queue,
                // The batch is undecodable even with the full limits. Report each remaining offset.
                // This needs a batch without gaps, because only then is every offset known to be a
                // record.
                (Err(error), Mode::Queued) if !has_gaps => {
                    self.reject_rest(&header, &error, allowance)
                }
                (read, _) => read?,
            };
            if step != Step::Continue {
                return Ok(step);
            }
        }

        self.advance_to(header.next_offset());
        self.batches.advance(batch.len());
        Ok(Step::Continue)
    }

    /// Decodes the wanted records of one batch, until the batch ends or the allowance is used up.
    fn read_records(
        &mut self,
        batch: &[u8],
        header: &BatchHeader,
        allowance: &mut Allowance,
        workspace: &mut Workspace,
    ) -> Result<Step, RecordError> {
        // On the polling task, decompress no more than what remains of the inline allowance.
        let mut limits = Limits::default();
        match allowance.mode {
            _ if self.is_finished(allowance) => return Ok(Step::Stop),
            Mode::Inline(left) if batch.len() > left => return Ok(Step::Queue),
            Mode::Inline(left) => {
                limits.decompressed_bytes_max = left as u64;
                limits.record_bytes_max = left;
            }
            Mode::Unlimited | Mode::Queued => {}
        }

        let mut records = RecordStream::new(batch, header, &limits, workspace)?;
        let mut index = 0;
        while let Some(record) = records.next()? {
            if let Mode::Inline(left) = &mut allowance.mode {
                match left.checked_sub(encoded_bytes(&record)) {
                    Some(rest) => *left = rest,
                    None => return Ok(Step::Queue),
                }
            }

            let offset = header
                .base_offset
                .saturating_add(i64::from(record.offset_delta));
            if self.is_wanted(offset) {
                // Work out the record's size in memory. A header can take two bytes on the wire,
                // but takes far more once decoded.
                let headers_bytes = record.headers.len().saturating_mul(size_of::<Header>());
                let bytes = size_of::<Record>() + headers_bytes + encoded_bytes(&record);

                // Without a queue, only the headers count against the limit, and exceeding it fails
                // the poll. With a queue, the whole record counts, and is reported as undecodable.
                let is_unlimited = allowance.mode == Mode::Unlimited;
                let counted = if is_unlimited { headers_bytes } else { bytes };
                let bytes_max = if is_unlimited {
                    limits.record_bytes_max
                } else {
                    batch.len() + EXPANSION_BYTES_MAX
                };

                let timestamp = timestamp_of(header, &record);
                if counted <= bytes_max {
                    allowance.memory_bytes = allowance.memory_bytes.saturating_sub(bytes);
                    self.records.push(to_owned(offset, timestamp, &record));
                } else if is_unlimited {
                    return Err(RecordError::RecordTooLarge {
                        index,
                        bytes: counted as u64,
                        bytes_max: bytes_max as u64,
                    });
                } else {
                    let reason = format!("it needs {bytes} bytes, and the limit is {bytes_max}");
                    self.reject(offset, timestamp, reason, allowance);
                }
            }

            self.advance_to(offset.saturating_add(1));
            index += 1;

            // Stop early only if records remain, so that a finished batch is removed from the
            // reader.
            if self.is_finished(allowance) && i64::from(index) < i64::from(header.record_count) {
                return Ok(Step::Stop);
            }
        }
        Ok(Step::Continue)
    }

    /// Reports the unread records of a batch whose decompression or parsing has failed.
    fn reject_rest(
        &mut self,
        header: &BatchHeader,
        error: &RecordError,
        allowance: &mut Allowance,
    ) -> Step {
        for offset in self.next_offset.max(header.base_offset)..header.next_offset() {
            if self.is_finished(allowance) {
                return Step::Stop;
            }
            if self.is_wanted(offset) {
                self.reject(offset, -1, error.to_string(), allowance);
            }
            self.advance_to(offset + 1);
        }
        Step::Continue
    }

    /// Reports one record as undecodable, and charges the report to the allowance.
    fn reject(&mut self, offset: i64, timestamp: i64, reason: String, allowance: &mut Allowance) {
        let bytes = size_of::<Undecodable>() + reason.len();
        allowance.memory_bytes = allowance.memory_bytes.saturating_sub(bytes);
        self.undecodable.push(Undecodable {
            partition: self.partition,
            offset,
            timestamp,
            reason,
        });
    }

    fn is_wanted(&self, offset: i64) -> bool {
        let selected = self.selected.as_ref();
        (self.next_offset..self.stop_offset).contains(&offset)
            && selected.is_none_or(|offsets| offsets.binary_search(&offset).is_ok())
    }

    fn is_finished(&self, allowance: &Allowance) -> bool {
        allowance.memory_bytes == 0 || self.next_offset >= self.stop_offset
    }

    fn advance_to(&mut self, offset: i64) {
        if offset > self.next_offset {
            self.next_offset = offset.min(self.stop_offset);
        }
    }
}

/// Returns [`Record::bytes`] without copying the record.
fn encoded_bytes(record: &tailwater_record::Record<'_>) -> usize {
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let headers = record
        .headers
        .map(|header| HEADER_OVERHEAD_BYTES + header.key.len() + len(header.value));
    RECORD_OVERHEAD_BYTES + len(record.key) + len(record.value) + headers.sum::<usize>()
}

fn timestamp_of(header: &BatchHeader, record: &tailwater_record::Record<'_>) -> i64 {
    match header.attributes.timestamp_type() {
        TimestampType::CreateTime => header.base_timestamp.wrapping_add(record.timestamp_delta),
        TimestampType::LogAppendTime => header.max_timestamp,
    }
}

fn to_owned(offset: i64, timestamp: i64, record: &tailwater_record::Record<'_>) -> Record {
    let headers = record.headers.map(|header| Header {
        key: Bytes::copy_from_slice(header.key),
        value: header.value.map(Bytes::copy_from_slice),
    });
    Record {
        offset,
        timestamp,
        key: record.key.map(Bytes::copy_from_slice),
        value: record.value.map(Bytes::copy_from_slice),
        headers: headers.collect(),
    }
}

/// Tracks the aborted transactions listed in a fetch response. Each extends from its first offset
/// to its producer's next control batch.
struct Aborted {
    /// Aborted transactions not yet reached, in descending order of first offset.
    upcoming: Vec<AbortedTransaction>,
    /// The IDs of the producers whose aborted transaction has begun and has not reached its marker.
    open_producers: BTreeSet<i64>,
}

impl Aborted {
    fn new(mut upcoming: Vec<AbortedTransaction>) -> Self {
        upcoming.sort_unstable_by_key(|aborted| std::cmp::Reverse(aborted.first_offset));
        Self {
            upcoming,
            open_producers: BTreeSet::new(),
        }
    }

    /// Returns whether the next batch belongs to an aborted transaction.
    fn is_next_aborted(&mut self, header: &BatchHeader) -> bool {
        // Open the aborted transactions that begin in or before this batch.
        while let Some(next) = self.upcoming.last() {
            if next.first_offset > header.last_offset() {
                break;
            }
            self.open_producers.insert(next.producer_id.0);
            self.upcoming.pop();
        }

        if header.attributes.is_control() {
            // A control batch ends its producer's aborted transaction. For a commit marker the
            // producer is not in `open_producers`, so nothing is removed.
            return self.open_producers.remove(&header.producer_id);
        }
        header.attributes.is_transactional() && self.open_producers.contains(&header.producer_id)
    }
}

#[cfg(test)]
mod tests;
