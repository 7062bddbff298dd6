//! Object names. Numbers are zero-padded, so that names sort in numeric order.
//!
//! ```text
//!   CLUSTER_ID/keys/TOPIC_ID
//!   CLUSTER_ID/topics/TOPIC_ID/PARTITION/
//!       manifests/NUMBER
//!       pages/OBJECT_ID
//!       segments/BASE_OFFSET-OBJECT_ID/{0.log, 1.log, ..., index, producers}
//! ```
//!
//! A *manifest* lists a partition's segments, the older ones through *pages*. The files `0.log`,
//! `1.log` and so on are a segment's *pieces*: consecutive parts of its record bytes.

use std::fmt;

use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::RemoteSegment;

/// The width to which manifest numbers are padded.
const NUMBER_DIGITS: usize = 20;

/// The identifier of a segment or page within its partition. It is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    /// The number of the first manifest of the leader that wrote the object (its
    /// [session](crate::Manifest::session)).
    pub session: u64,
    /// A counter that starts at a random value in each session.
    pub sequence: u64,
}

impl ObjectId {
    fn parse(text: &str) -> Option<Self> {
        let (session, sequence) = text.split_once('-')?;
        Some(Self {
            session: session.parse().ok()?,
            sequence: u64::from_str_radix(sequence, 16).ok()?,
        })
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.session, self.sequence)
    }
}

/// The names of one cluster's objects.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Names {
    pub(crate) cluster_id: Uuid,
}

impl Names {
    pub(crate) fn cluster_object(self, name: &str) -> String {
        format!("{}/{name}", self.cluster_id)
    }

    pub(crate) fn key(self, topic: Uuid) -> String {
        format!("{}/keys/{topic}", self.cluster_id)
    }

    pub(crate) fn topic(self, topic: Uuid) -> String {
        format!("{}/topics/{topic}", self.cluster_id)
    }

    pub(crate) fn partition(self, tp: TopicPartition) -> PartitionNames {
        let directory = format!("{}/{}", self.topic(tp.topic), tp.partition);
        PartitionNames { directory }
    }
}

/// The kind of an object in a partition's directory, according to its name.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PartitionObject {
    Manifest(u64),
    /// A page, or one of a segment's objects.
    Data(ObjectId),
}

/// The names of one partition's objects.
#[derive(Debug)]
pub(crate) struct PartitionNames {
    pub(crate) directory: String,
}

impl PartitionNames {
    pub(crate) fn manifests(&self) -> String {
        format!("{}/manifests", self.directory)
    }

    pub(crate) fn manifest(&self, number: u64) -> String {
        format!("{}/{number:0NUMBER_DIGITS$}", self.manifests())
    }

    pub(crate) fn page(&self, id: ObjectId) -> String {
        format!("{}/pages/{id}", self.directory)
    }

    pub(crate) fn segment(&self, segment: &RemoteSegment) -> String {
        format!(
            "{}/segments/{:020}-{}",
            self.directory, segment.base_offset, segment.id
        )
    }

    pub(crate) fn piece(&self, segment: &RemoteSegment, number: u64) -> String {
        format!("{}/{number}.log", self.segment(segment))
    }

    pub(crate) fn index(&self, segment: &RemoteSegment) -> String {
        format!("{}/index", self.segment(segment))
    }

    pub(crate) fn producers(&self, segment: &RemoteSegment) -> String {
        format!("{}/producers", self.segment(segment))
    }

    /// Returns the names of all of a segment's objects.
    pub(crate) fn objects(&self, segment: RemoteSegment) -> impl Iterator<Item = String> {
        (0..segment.bytes.div_ceil(segment.piece_bytes))
            .map(move |number| self.piece(&segment, number))
            .chain([self.index(&segment), self.producers(&segment)])
    }

    /// Classifies a listed name. Returns `None` if it is not part of the format.
    pub(crate) fn parse(&self, name: &str) -> Option<PartitionObject> {
        let relative = name.strip_prefix(&self.directory)?.strip_prefix('/')?;
        match relative.split_once('/')? {
            ("manifests", number) if number.len() == NUMBER_DIGITS => {
                number.parse().ok().map(PartitionObject::Manifest)
            }
            ("pages", id) => ObjectId::parse(id).map(PartitionObject::Data),
            ("segments", rest) => {
                let (segment, _object) = rest.split_once('/')?;
                let (_base_offset, id) = segment.split_once('-')?;
                ObjectId::parse(id).map(PartitionObject::Data)
            }
            _ => None,
        }
    }
}
