//! Decides how a job reacts to deleted records, tombstones and a recreated topic, depending on its
//! kind of output.
//!
//! One loop, the *session*, copies a topic to the output of a sink, a search index or a pipeline.
//! Each [`JobType`](crate::JobType) names a [`SessionPolicy`], and the session asks the policy
//! wherever the outputs differ. A pipeline's *buffer* is the topic in which its results wait for an
//! external output.

use std::collections::BTreeMap;

use tailwater_analytics_api::JobSpec;
use tailwater_source::{LossPolicy, MissingRecord, TopicSnapshot};

/// The only partition of a pipeline's buffer.
pub(crate) const BUFFER_PARTITION: i32 = 0;

/// How a job's output relates to the topic that the job reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionPolicy {
    /// The output keeps every record, also after the topic has deleted it.
    Append,
    /// The output keeps the latest record of each key, so it must also get every tombstone.
    Merge,
    /// The output holds only what the topic currently holds. Deleted records and a recreated topic
    /// do not fail the job, and [`JobType::open`](crate::JobType::open) must discard an output that
    /// has another topic ID or is ahead of the log.
    Mirror,
    /// The topic is a pipeline's buffer. It has one partition, from which the session deletes the
    /// records that it has committed.
    DrainBuffer,
}

impl SessionPolicy {
    pub(crate) fn loss_policy(self) -> LossPolicy {
        match self {
            Self::Append | Self::Merge | Self::DrainBuffer => LossPolicy::Stop,
            Self::Mirror => LossPolicy::Mirror,
        }
    }

    /// Returns whether the output can be discarded and built again from the topic. Such an output
    /// may lack offsets even though the job has committed before.
    pub(crate) fn can_rebuild(self) -> bool {
        self == Self::Mirror
    }

    /// Returns whether the output stays wrong if the job misses a tombstone.
    pub(crate) fn needs_tombstones(self) -> bool {
        self == Self::Merge
    }

    /// Returns whether a capture's reload replaces all that the output has got from earlier records.
    pub(crate) fn applies_reloads(self) -> bool {
        self == Self::Merge
    }

    /// Returns whether the topic is a pipeline's buffer, and still had records below `offset` when
    /// the snapshot was taken.
    pub(crate) fn has_buffered_records_below(self, topic: &TopicSnapshot, offset: i64) -> bool {
        self == Self::DrainBuffer && offset > topic.partitions[&BUFFER_PARTITION].start
    }

    /// Keeps only the entries of `missing` that deserve a warning. Each entry is the last record
    /// that the job read from a partition, and that the log no longer has.
    pub(crate) fn retain_unexpected(
        self,
        missing: &mut BTreeMap<i32, MissingRecord>,
        topic: &TopicSnapshot,
    ) {
        match self {
            Self::Append | Self::Merge => {}
            // The output drops what retention has deleted.
            Self::Mirror => missing.retain(|partition, record| {
                let available = topic.partitions.get(partition);
                available.is_none_or(|available| available.start <= record.offset)
            }),
            // The session has deleted these records itself.
            Self::DrainBuffer => missing.clear(),
        }
    }

    /// Returns the advice for a job whose topic was deleted and created again.
    pub(crate) fn recreation_remedy(self, spec: &JobSpec) -> String {
        let remedy = format!("delete this {} and create a new one", spec.kind());
        if self == Self::Merge {
            remedy + " with a new or empty table"
        } else {
            remedy
        }
    }

    /// Returns the advice for a record that the output has rejected.
    pub(crate) fn rejection_remedy(self, spec: &JobSpec) -> String {
        const SKIP: &str = "set --on-error to skip or dead-letter";
        if spec.capture_sink().is_some() {
            return format!(
                "to get past it, correct the source table and read it again with `tailwater cdc \
                 snapshot`, or {SKIP}"
            );
        }
        if self != Self::DrainBuffer {
            return format!("to get past it, {SKIP}");
        }

        let remedy = format!(
            "buffered records keep their form when the source or the steps change, so make the \
             destination accept it and resume the job, or correct the job and {SKIP} until those \
             records have passed"
        );
        if spec.capture().is_none() {
            return remedy;
        }
        let name = &spec.name;
        format!("{remedy}, and then run `tailwater pipelines snapshot {name} --all`")
    }
}
