//! The hand-written decoder of Fetch requests, versions 4-18.
//!
//! [`FetchRequest::decode`] reads the body in one pass, and gives the fields that the version lacks
//! their defaults. The body is untrusted. Each `reader.count` call therefore checks an array's
//! count against the minimum encoded size of its elements, and charges their size in memory against
//! a limit, before anything is allocated.

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use smallvec::SmallVec;
use tailwater_codec::DecodeError;
use tailwater_codec::kafka::{LengthEncoding, Reader};

use crate::error::WireError;
use crate::fields::{TopicRef, read_nullable_str, read_str, read_topic};
use crate::prevalidate::decoded_bytes_max;

/// A fetch request. Its strings are slices of the request frame; copy any that must outlive the
/// request.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchRequest {
    /// The cluster ID that the client expects (version 12+).
    pub cluster_id: Option<StrBytes>,
    /// The follower's broker ID, or -1 for a consumer. Read from the `replica_state` tagged field
    /// in version 15+.
    pub replica_id: i32,
    /// The replica's broker epoch, -1 for a consumer.
    pub replica_epoch: i64,
    /// The maximum time to wait for `min_bytes` of records.
    pub max_wait_ms: i32,
    /// The number of record bytes to wait for before responding.
    pub min_bytes: i32,
    /// The maximum number of record bytes in the response.
    pub max_bytes: i32,
    /// 0 for read_uncommitted, 1 for read_committed. Not validated by the decoder.
    pub isolation_level: i8,
    /// The fetch session ID, or 0 for none (KIP-227).
    pub session_id: i32,
    /// The fetch session epoch: 0 requests a new session, -1 means no session.
    pub session_epoch: i32,
    /// The topics to fetch. In an incremental fetch, only the added or changed partitions.
    pub topics: SmallVec<FetchTopic, 1>,
    /// The partitions to remove from the fetch session.
    pub forgotten: Vec<ForgottenTopic>,
    /// The consumer's rack, empty if it has none.
    pub rack_id: StrBytes,
    /// The value of [`Self::WINDOW_END_TAG`], if this is a follower's streaming fetch.
    pub window_end: Option<i64>,
}

/// The partitions to fetch from one topic.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchTopic {
    /// The topic name up to version 12, the topic ID in version 13+.
    pub topic: TopicRef,
    /// The partitions to fetch.
    pub partitions: SmallVec<FetchPartition, 1>,
}

/// The fetch position and size limit for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchPartition {
    /// The partition index. Not validated by the decoder.
    pub partition: i32,
    /// The client's current leader epoch, or -1 if unknown.
    pub current_leader_epoch: i32,
    /// The offset to start reading from.
    pub fetch_offset: i64,
    /// The leader epoch of the last record that the client fetched, or -1 if none.
    pub last_fetched_epoch: i32,
    /// The follower's log start offset, or -1 for a consumer.
    pub log_start_offset: i64,
    /// The maximum number of record bytes to return for this partition.
    pub partition_max_bytes: i32,
}

/// One topic's partitions to remove from the fetch session.
#[derive(Debug, Clone, PartialEq)]
pub struct ForgottenTopic {
    /// The topic name up to version 12, the topic ID in version 13+.
    pub topic: TopicRef,
    /// The partition indexes.
    pub partitions: Vec<i32>,
}

/// The first Fetch version that identifies topics by ID.
pub(super) const TOPIC_IDS_FROM: i16 = 13;

/// The parts of the layout that depend on the version.
#[derive(Debug, Clone, Copy)]
struct Layout {
    version: i16,
    lengths: LengthEncoding,
    /// Whether topics are identified by ID instead of by name.
    by_id: bool,
    /// The size of an empty tagged-field section, or 0 if the version has none.
    tag_bytes: usize,
}

impl Layout {
    fn of(version: i16) -> Layout {
        let flexible = version >= 12;
        Layout {
            version,
            lengths: LengthEncoding::of(flexible),
            by_id: version >= TOPIC_IDS_FROM,
            tag_bytes: usize::from(flexible),
        }
    }

    /// Returns the minimum encoded size of a topic entry, in bytes.
    fn topic_bytes_min(self) -> usize {
        let name = if self.by_id {
            16
        } else {
            self.lengths.string_bytes_min()
        };
        name + self.lengths.array_bytes_min() + self.tag_bytes
    }

    /// Returns the minimum encoded size of a partition entry, in bytes.
    fn partition_bytes_min(self) -> usize {
        // Version 9 adds the current leader epoch, and version 12 the last fetched epoch.
        let epochs = match self.version {
            ..9 => 0,
            9..12 => 4,
            _ => 8,
        };
        let log_start = if self.version >= 5 { 8 } else { 0 };

        // Every version has the partition index, the fetch offset and the size limit: 16 bytes.
        16 + epochs + log_start + self.tag_bytes
    }
}

impl FetchRequest {
    /// The tag of Tailwater's tagged field that makes a follower's fetch a *streaming* one (version
    /// 15+). Such a fetch gets any number of responses, which continue after the records that the
    /// fetch session has already returned. Its fetch offsets only acknowledge what the follower has
    /// stored. For example, if the session has returned the offsets up to 199 and the fetch offset
    /// is 100, the next response starts at 200.
    ///
    /// The value is an INT64: the total bytes that the stream's responses may reach.
    pub const WINDOW_END_TAG: u16 = 10_004;

    /// Decodes a Fetch request body. `version` must be supported.
    pub fn decode(version: i16, body: &Bytes) -> Result<FetchRequest, WireError> {
        let layout = Layout::of(version);
        let mut reader = Reader::with_limit(body, decoded_bytes_max(body.len()));

        // From version 15, the replica ID is in a tagged field.
        let replica_id = if version < 15 { reader.i32()? } else { -1 };
        let max_wait_ms = reader.i32()?;
        let min_bytes = reader.i32()?;
        let max_bytes = reader.i32()?;
        let isolation_level = reader.i8()?;

        // Versions without fetch sessions (KIP-227) get the values that mean "no session".
        let session_id = if version >= 7 { reader.i32()? } else { 0 };
        let session_epoch = if version >= 7 { reader.i32()? } else { -1 };

        let topics = fetch_topics(&mut reader, layout, body)?;
        let forgotten = if version >= 7 {
            forgotten_topics(&mut reader, layout, body)?
        } else {
            Vec::new()
        };
        let rack_id = if version >= 11 {
            read_str(&mut reader, layout.lengths, body)?
        } else {
            StrBytes::new()
        };

        // Start with the defaults of the tagged fields, which come last.
        let mut request = FetchRequest {
            cluster_id: None,
            replica_id,
            replica_epoch: -1,
            max_wait_ms,
            min_bytes,
            max_bytes,
            isolation_level,
            session_id,
            session_epoch,
            topics,
            forgotten,
            rack_id,
            window_end: None,
        };
        if version >= 12 {
            request.read_tagged(&mut reader, version, body)?;
        }
        Ok(request)
    }

    /// Reads the request's top-level tagged fields into `self`. The closure returns `true` if it
    /// has read a field's value, and `false` to have the field skipped.
    fn read_tagged(
        &mut self,
        reader: &mut Reader<'_>,
        version: i16,
        body: &Bytes,
    ) -> Result<(), DecodeError> {
        reader.tagged(|reader, tag| {
            match tag {
                0 => {
                    self.cluster_id = read_nullable_str(reader, LengthEncoding::Compact, body)?;
                }
                // Tag 1 is ReplicaState.
                1 if version >= 15 => {
                    self.replica_id = reader.i32()?;
                    self.replica_epoch = reader.i64()?;
                    reader.skip_tagged(LengthEncoding::Compact)?;
                }
                _ if version >= 15 && tag == u32::from(Self::WINDOW_END_TAG) => {
                    self.window_end = Some(reader.i64()?);
                }
                _ => return Ok(false),
            }
            Ok(true)
        })
    }
}

fn fetch_topics(
    reader: &mut Reader<'_>,
    layout: Layout,
    body: &Bytes,
) -> Result<SmallVec<FetchTopic, 1>, DecodeError> {
    let Layout { lengths, by_id, .. } = layout;
    let count = reader.count(lengths, layout.topic_bytes_min(), size_of::<FetchTopic>())?;
    let mut topics = SmallVec::with_capacity(count);
    for _ in 0..count {
        let topic = read_topic(reader, lengths, by_id, body)?;

        let count = reader.count(
            lengths,
            layout.partition_bytes_min(),
            size_of::<FetchPartition>(),
        )?;
        let mut partitions = SmallVec::with_capacity(count);
        for _ in 0..count {
            partitions.push(fetch_partition(reader, layout)?);
        }

        reader.skip_tagged(lengths)?;
        topics.push(FetchTopic { topic, partitions });
    }
    Ok(topics)
}

fn fetch_partition(reader: &mut Reader<'_>, layout: Layout) -> Result<FetchPartition, DecodeError> {
    let version = layout.version;
    let partition = FetchPartition {
        partition: reader.i32()?,
        current_leader_epoch: if version >= 9 { reader.i32()? } else { -1 },
        fetch_offset: reader.i64()?,
        last_fetched_epoch: if version >= 12 { reader.i32()? } else { -1 },
        log_start_offset: if version >= 5 { reader.i64()? } else { -1 },
        partition_max_bytes: reader.i32()?,
    };
    if version >= 12 {
        // Skip the tagged fields that only followers send: the replica's directory ID and high
        // watermark.
        reader.tagged(|reader, tag| match tag {
            0 if version >= 17 => reader.uuid().map(|_| true),
            1 if version >= 18 => reader.i64().map(|_| true),
            _ => Ok(false),
        })?;
    }
    Ok(partition)
}

fn forgotten_topics(
    reader: &mut Reader<'_>,
    layout: Layout,
    body: &Bytes,
) -> Result<Vec<ForgottenTopic>, DecodeError> {
    let Layout { lengths, by_id, .. } = layout;
    let count = reader.count(
        lengths,
        layout.topic_bytes_min(),
        size_of::<ForgottenTopic>(),
    )?;
    let mut topics = Vec::with_capacity(count);
    for _ in 0..count {
        let topic = read_topic(reader, lengths, by_id, body)?;
        let count = reader.count(lengths, 4, size_of::<i32>())?;
        let mut partitions = Vec::with_capacity(count);
        for _ in 0..count {
            partitions.push(reader.i32()?);
        }
        reader.skip_tagged(lengths)?;
        topics.push(ForgottenTopic { topic, partitions });
    }
    Ok(topics)
}
