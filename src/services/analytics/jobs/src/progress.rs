//! Updates the offsets and record counts in the status that users see for a job.
//!
//! A running job calls [`set_end_offsets`] when it refreshes a topic's metadata, and
//! [`set_committed_offsets`] after each commit. The difference is the job's lag. A status has one
//! list for the partitions of all the job's topics. The entries name their topic only if the job
//! can have several.

use tailwater_analytics_api::{JobOutput, JobSpec, JobStatus, PartitionProgress};
use tailwater_source::{Offsets, TopicSnapshot};

use crate::loss::{forget_missing, report_loss};

/// Returns whether an entry is for a partition of `topic`. An entry without a name is for the job's
/// only topic.
fn belongs_to(progress: &PartitionProgress, topic: &str) -> bool {
    progress.topic.as_ref().is_none_or(|name| name == topic)
}

/// Resets the counts of a job whose output is new, and warns if a sink's table should not be new.
pub(crate) fn reset_counts(status: &mut JobStatus, spec: &JobSpec) {
    const RESTARTED: &str = "the table lacks the sink's earlier commits, so the sink has started \
                             again; all instances of the service must see the same location";
    if status.records_written > 0 {
        if matches!(spec.output, JobOutput::Sink(_)) {
            report_loss(status, &RESTARTED);
        }
        forget_missing(status, &spec.topic);
    }

    status.records_written = 0;
    status.records_rejected = 0;
    status.records_overflowed = 0;
}

/// Replaces a topic's progress with a warning that says what has happened to the topic.
pub(crate) fn forget_topic(status: &mut JobStatus, topic: &str, event: &str) {
    let removed = status
        .partitions
        .extract_if(.., |progress| belongs_to(progress, topic));
    let lag: i64 = removed.map(|progress| progress.lag()).sum();
    let loss = format!(
        "topic {topic} {event}, so its last records may be missing; the last known lag was {lag}"
    );
    report_loss(status, &loss);
    forget_missing(status, topic);
}

/// Lists a topic's current partitions and end offsets in a status. A partition that the status did
/// not have gets its committed offset from `start`.
pub(crate) fn set_end_offsets(
    status: &mut JobStatus,
    spec: &JobSpec,
    topic: &TopicSnapshot,
    start: &Offsets,
) {
    let topic_name = spec.has_several_topics().then(|| topic.name.to_string());
    let topic_id = spec.has_several_topics().then(|| topic.id.to_string());
    let is_recreated = status
        .partitions
        .iter()
        .any(|progress| belongs_to(progress, &topic.name) && progress.topic_id != topic_id);
    if is_recreated {
        forget_topic(status, &topic.name, "was recreated");
    }

    // Replace the topic's entries, but keep their committed offsets.
    let mut committed = start.clone();
    let removed = status
        .partitions
        .extract_if(.., |progress| belongs_to(progress, &topic.name));
    committed.extend(removed.map(|progress| (progress.partition, progress.committed_offset)));
    for (&partition, available) in &topic.partitions {
        status.partitions.push(PartitionProgress {
            topic: topic_name.clone(),
            topic_id: topic_id.clone(),
            partition,
            committed_offset: committed.get(&partition).copied().unwrap_or(0),
            start_offset: available.start,
            end_offset: available.end,
        });
    }

    status
        .partitions
        .sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
}

/// Sets the committed offsets of a topic's partitions in a status.
pub(crate) fn set_committed_offsets(status: &mut JobStatus, topic: &str, committed: &Offsets) {
    for progress in &mut status.partitions {
        if belongs_to(progress, topic) {
            progress.committed_offset = committed.get(&progress.partition).copied().unwrap_or(0);
            // The job may have read past the end offset of the last refresh.
            progress.end_offset = progress.end_offset.max(progress.committed_offset);
        }
    }
}
