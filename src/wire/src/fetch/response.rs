//! A fetch answer, versions 4-18, as pieces: small ones that we make, and records as they are.

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::request::TOPIC_IDS_FROM;
use crate::error::WireError;
use crate::header::RequestHeader;
use crate::primitives::{
    Lengths, NodeEndpoint, TopicNamed, TopicRef, Write, put_current_leader, put_node_endpoints,
};
use crate::produce::CurrentLeader;
use crate::response::{Encoded, set_length};

/// A fetch answer. What a version cannot carry is left out of it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FetchResponse {
    /// How long the client was throttled.
    pub throttle_time_ms: i32,
    /// Kafka's error code for all of the request (from version 7 on), 0 for none.
    pub error_code: i16,
    /// The fetch session, 0 for none (from version 7 on).
    pub session_id: i32,
    /// The topics.
    pub topics: Vec<FetchTopicResponse>,
    /// Where the brokers named in `current_leader` are (from version 16 on).
    pub node_endpoints: Vec<NodeEndpoint>,
}

/// One topic of a fetch answer.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchTopicResponse {
    /// By name up to version 12, by id from 13 on.
    pub topic: TopicRef,
    /// Its partitions.
    pub partitions: Vec<FetchPartitionResponse>,
}

/// What was fetched of one partition.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchPartitionResponse {
    /// The partition's number.
    pub index: i32,
    /// Kafka's error code, 0 for none.
    pub error_code: i16,
    /// The high watermark, -1 if unknown.
    pub high_watermark: i64,
    /// The last stable offset, -1 if unknown.
    pub last_stable_offset: i64,
    /// The log start offset (from version 5 on), -1 if unknown.
    pub log_start_offset: i64,
    /// The transactions that a read_committed consumer is to drop; `None` is null. A 4.3.0 broker
    /// says null under read_uncommitted and when a read fails, and an empty list under
    /// read_committed and for a topic that it does not have.
    pub aborted: Option<Vec<AbortedTransaction>>,
    /// Where to read instead (from version 11 on), -1 for here.
    pub preferred_read_replica: i32,
    /// The records, as the slices that they are; they are never copied.
    pub records: SmallVec<[Bytes; 1]>,
    /// Where the caller's log left ours (from version 12 on).
    pub diverging_epoch: Option<DivergingEpoch>,
    /// Who leads the partition instead (from version 12 on).
    pub current_leader: Option<CurrentLeader>,
}

impl FetchPartitionResponse {
    /// The answer for a partition that cannot be read.
    pub fn refused(index: i32, error_code: i16) -> Self {
        FetchPartitionResponse {
            index,
            error_code,
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            aborted: None,
            preferred_read_replica: -1,
            records: SmallVec::new(),
            diverging_epoch: None,
            current_leader: None,
        }
    }
}

/// A transaction that was aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// Whose.
    pub producer_id: i64,
    /// Its first record here.
    pub first_offset: i64,
}

/// The largest epoch at or below the caller's, and where it ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DivergingEpoch {
    /// The epoch.
    pub epoch: i32,
    /// Its end offset.
    pub end_offset: i64,
}

/// What one answer can hold of records: a length on the wire has 31 bits, and this leaves room for
/// the rest. More is an error; the broker's own limits are far below.
pub const RECORD_BYTES_MAX: usize = 1 << 30;

/// Room that a partition's fixed fields and tags take at most.
const PARTITION_BYTES: usize = 112;

/// Room for the header, and for a topic with its name.
const TOPIC_BYTES: usize = 64;

/// A fetch answer that is written as its outcomes are walked. All that is not records is written into one
/// buffer, which is cut where records come between.
#[derive(Debug)]
pub struct FetchAnswer {
    header: RequestHeader,
    lengths: Lengths,
    out: Pieces,
}

impl FetchAnswer {
    /// Begins the answer to the request of `header`, with so many topics.
    pub fn new(
        header: &RequestHeader,
        throttle_time_ms: i32,
        error_code: i16,
        session_id: i32,
        topics: usize,
    ) -> Self {
        let lengths = Lengths::of(header.version >= 12);
        let mut out = Pieces::default();
        out.buffer.reserve(2 * TOPIC_BYTES + PARTITION_BYTES);
        header.begin_answer(&mut out.buffer);
        out.buffer.put_i32(throttle_time_ms);
        if header.version >= 7 {
            out.buffer.put_i16(error_code);
            out.buffer.put_i32(session_id);
        }
        out.buffer.put_count(lengths, topics);
        Self {
            header: *header,
            lengths,
            out,
        }
    }

    /// The next topic, as the version names it, and what was fetched of its partitions.
    pub fn topic(
        &mut self,
        topic: TopicNamed<'_>,
        partitions: impl ExactSizeIterator<Item = FetchPartitionResponse>,
    ) {
        let (version, lengths) = (self.header.version, self.lengths);
        let buffer = &mut self.out.buffer;
        buffer.reserve(TOPIC_BYTES + partitions.len() * PARTITION_BYTES);
        buffer.put_topic(lengths, version >= TOPIC_IDS_FROM, topic);
        buffer.put_count(lengths, partitions.len());
        for partition in partitions {
            partition.put(&mut self.out, version, lengths);
        }
        self.out.buffer.put_no_tags(lengths);
    }

    /// Ends it with where the brokers are that are named in `current_leader` (from version 16 on).
    ///
    /// # Errors
    /// More records than one answer holds: [`RECORD_BYTES_MAX`].
    pub fn end(mut self, node_endpoints: &[NodeEndpoint]) -> Result<Encoded, WireError> {
        if self.header.version >= 16 && !node_endpoints.is_empty() {
            self.out.buffer.put_varint(1);
            put_node_endpoints(&mut self.out.buffer, node_endpoints);
        } else {
            self.out.buffer.put_no_tags(self.lengths);
        }
        let record_bytes = self.out.record_bytes;
        if record_bytes > RECORD_BYTES_MAX {
            return Err(WireError::Encode {
                api: self.header.api,
                version: self.header.version,
                reason: format!("{record_bytes} bytes of records exceed {RECORD_BYTES_MAX}"),
            });
        }
        Ok(self.out.finish())
    }
}

impl FetchResponse {
    /// Length, header and body, in pieces.
    pub(crate) fn encode(self, header: &RequestHeader) -> Result<Encoded, WireError> {
        let mut answer = FetchAnswer::new(
            header,
            self.throttle_time_ms,
            self.error_code,
            self.session_id,
            self.topics.len(),
        );
        for topic in self.topics {
            answer.topic((&topic.topic).into(), topic.partitions.into_iter());
        }
        answer.end(&self.node_endpoints)
    }
}

impl FetchPartitionResponse {
    fn put(self, out: &mut Pieces, version: i16, lengths: Lengths) {
        let buffer = &mut out.buffer;
        buffer.put_i32(self.index);
        buffer.put_i16(self.error_code);
        buffer.put_i64(self.high_watermark);
        buffer.put_i64(self.last_stable_offset);
        if version >= 5 {
            buffer.put_i64(self.log_start_offset);
        }
        match &self.aborted {
            None => buffer.put_null_array(lengths),
            Some(aborted) => {
                buffer.put_count(lengths, aborted.len());
                for transaction in aborted {
                    buffer.put_i64(transaction.producer_id);
                    buffer.put_i64(transaction.first_offset);
                    buffer.put_no_tags(lengths);
                }
            }
        }
        if version >= 11 {
            buffer.put_i32(self.preferred_read_replica);
        }
        // What is too much for one answer is an error at its end.
        let bytes: usize = self.records.iter().map(Bytes::len).sum();
        buffer.put_count(lengths, bytes.min(RECORD_BYTES_MAX));
        out.put_records(self.records);
        if version >= 12 {
            put_tags(&mut out.buffer, self.diverging_epoch, self.current_leader);
        }
    }
}

fn put_tags(
    buffer: &mut BytesMut,
    diverging: Option<DivergingEpoch>,
    leader: Option<CurrentLeader>,
) {
    buffer.put_varint(u32::from(diverging.is_some()) + u32::from(leader.is_some()));
    if let Some(diverging) = diverging {
        // Tag 0, thirteen bytes: epoch, offset, no tags of its own.
        buffer.put_varint(0);
        buffer.put_varint(13);
        buffer.put_i32(diverging.epoch);
        buffer.put_i64(diverging.end_offset);
        buffer.put_varint(0);
    }
    if let Some(leader) = leader {
        put_current_leader(buffer, 1, leader);
    }
}

/// One buffer for all that is written, and the places in it where records come between.
#[derive(Debug, Default)]
struct Pieces {
    buffer: BytesMut,
    records: SmallVec<[(usize, Bytes); 1]>,
    record_bytes: usize,
}

impl Pieces {
    fn put_records(&mut self, records: impl IntoIterator<Item = Bytes>) {
        for slice in records {
            if !slice.is_empty() {
                self.record_bytes += slice.len();
                self.records.push((self.buffer.len(), slice));
            }
        }
    }

    fn finish(mut self) -> Encoded {
        let total_bytes = self.buffer.len() + self.record_bytes;
        set_length(&mut self.buffer, total_bytes);
        let mut rest = self.buffer.freeze();
        let mut pieces = SmallVec::with_capacity(2 * self.records.len() + 1);
        let mut cut = 0;
        for (at, slice) in self.records {
            if at > cut {
                pieces.push(rest.split_to(at - cut));
                cut = at;
            }
            pieces.push(slice);
        }
        if !rest.is_empty() {
            pieces.push(rest);
        }
        Encoded {
            pieces,
            total_bytes,
        }
    }
}
