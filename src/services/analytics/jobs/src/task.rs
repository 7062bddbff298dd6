//! The division of a job into *tasks*, which can run on different instances of the service.
//!
//! Most jobs have one task. A transform can have several, and each then reads a fixed share of the
//! input partitions. With three tasks:
//!
//! ```text
//! partition   0  1  2  3  4  5  6
//! task        0  1  2  0  1  2  0
//! ```
//!
//! The scheduler treats a task as it treats a job: the task has its own claim, status and worker.
//! It also has its own transactional ID and checkpoint, so tasks never coordinate while they run.
//! `processing::task_history` hands the partitions over when the number of tasks changes.

use std::cmp::{Ordering, Reverse};

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{JobState, JobStatus, MissingRecords};
use uuid::Uuid;

use crate::loss::add_warning;

const CHECKPOINT_KEY: &str = "checkpoint";

/// One of the `count` tasks of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Task {
    pub(crate) count: usize,
    pub(crate) index: usize,
}

impl Task {
    /// The task of a job that is not divided.
    pub(crate) const ONLY: Self = Self { count: 1, index: 0 };

    /// Returns the tasks of a job that has `count` of them.
    pub(crate) fn all(count: usize) -> impl Iterator<Item = Self> {
        (0..count).map(move |index| Self { count, index })
    }

    pub(crate) fn is_first(self) -> bool {
        self.index == 0
    }

    /// Returns the ID under which the jobs topic has the task's claim and status. The first task
    /// has the ID of its job.
    pub(crate) fn id(self, job_id: Uuid) -> Uuid {
        let (high, low) = job_id.as_u64_pair();
        Uuid::from_u64_pair(high ^ self.index as u64, low)
    }

    /// Returns whether the task reads a partition. `topic_index` is the topic's position among the
    /// job's inputs in the order of their names, which spreads topics that have few partitions.
    pub(crate) fn reads(self, topic_index: usize, partition: i32) -> bool {
        (topic_index + partition.unsigned_abs() as usize) % self.count == self.index
    }

    /// Returns the task's transactional ID. It includes the number of tasks, so one ID always
    /// stands for the same partitions.
    pub(crate) fn transactional_id(self, state_topic: &str) -> String {
        self.qualify(state_topic)
    }

    /// Returns the key of the task's checkpoint in the state topic.
    pub(crate) fn checkpoint_key(self) -> String {
        self.qualify(CHECKPOINT_KEY)
    }

    /// Returns the task whose checkpoint has this key, or `None` for any other key.
    pub(crate) fn of_checkpoint_key(key: &[u8]) -> Option<Self> {
        let suffix = key.strip_prefix(CHECKPOINT_KEY.as_bytes())?;
        if suffix.is_empty() {
            return Some(Self::ONLY);
        }

        let suffix = str::from_utf8(suffix).ok()?.strip_prefix('.')?;
        let (index, count) = suffix.split_once("-of-")?;
        Some(Self {
            count: count.parse().ok()?,
            index: index.parse().ok()?,
        })
    }

    fn qualify(self, name: &str) -> String {
        if self == Self::ONLY {
            name.to_owned()
        } else {
            format!("{name}.{}-of-{}", self.index, self.count)
        }
    }
}

/// Returns a number that is higher for a state that needs more attention.
pub(crate) fn severity(state: JobState) -> u8 {
    match state {
        JobState::Running | JobState::Paused => 0,
        JobState::Starting => 1,
        JobState::Retrying => 2,
        JobState::Failed => 3,
    }
}

/// Adds the status of a further task to that of its job. The job has the worst state of its tasks,
/// the sum of their counts, and all their partitions.
pub(crate) fn merge_status(job: &mut JobStatus, task: JobStatus) {
    if severity(task.state) > severity(job.state) {
        job.state = task.state;
        job.error = task.error;
    }

    job.records_written += task.records_written;
    job.records_rejected += task.records_rejected;
    job.last_commit_ms = job.last_commit_ms.max(task.last_commit_ms);

    job.warning = task.warning.or(job.warning.take());
    if let Some(loss) = task.loss
        && job.loss.as_ref() != Some(&loss)
    {
        job.loss = Some(add_warning(job.loss.as_deref(), loss));
    }
    if let Some(missing) = task.missing_records {
        merge_missing_records(job.missing_records.get_or_insert_default(), *missing);
    }

    // Keep the later position of a partition that is listed twice. That happens after the number of
    // tasks has changed, until each task has reported again.
    job.omitted_partitions += task.omitted_partitions;
    job.partitions.extend(task.partitions);
    job.partitions.sort_by_cached_key(|progress| {
        let position = Reverse(progress.committed_offset);
        (progress.topic.clone(), progress.partition, position)
    });
    job.partitions.dedup_by(|later, earlier| {
        later.topic == earlier.topic && later.partition == earlier.partition
    });
}

fn merge_missing_records(job: &mut MissingRecords, task: MissingRecords) {
    for (topic, offsets) in task.known {
        job.known.entry(topic).or_default().extend(offsets);
    }

    // A dismissal also covers the warnings of a task that has not seen it.
    match task.dismissed_ms.cmp(&job.dismissed_ms) {
        Ordering::Less => {}
        Ordering::Equal => job.unverified.extend(task.unverified),
        Ordering::Greater => {
            job.unverified = task.unverified;
            job.dismissed_ms = task.dismissed_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_analytics_api::PartitionProgress;

    use super::*;

    #[test]
    fn each_partition_has_exactly_one_task() {
        for count in 1..6 {
            for topic_index in 0..3 {
                for partition in 0..20 {
                    let readers =
                        Task::all(count).filter(|task| task.reads(topic_index, partition));
                    assert_eq!(readers.count(), 1);
                }
            }
        }
    }

    #[test]
    fn checkpoint_key_names_its_task() {
        for task in Task::all(1).chain(Task::all(12)) {
            let key = task.checkpoint_key();
            assert_eq!(Task::of_checkpoint_key(key.as_bytes()), Some(task));
        }
        assert_eq!(Task::of_checkpoint_key(b"checkpoints"), None);
    }

    #[test]
    fn job_has_the_worst_state_and_the_latest_positions_of_its_tasks() {
        let status = |state, positions: &[(i32, i64)]| {
            let progress = |&(partition, committed_offset): &(i32, i64)| PartitionProgress {
                topic: None,
                topic_id: None,
                partition,
                committed_offset,
                start_offset: 0,
                end_offset: 10,
            };
            JobStatus {
                state,
                records_written: 5,
                partitions: positions.iter().map(progress).collect(),
                ..JobStatus::default()
            }
        };

        let mut job = status(JobState::Running, &[(0, 4), (1, 2)]);
        merge_status(&mut job, status(JobState::Failed, &[(1, 7)]));
        merge_status(&mut job, status(JobState::Starting, &[(2, 10)]));

        assert_eq!(job.state, JobState::Failed);
        assert_eq!(job.records_written, 15);
        assert_eq!(job.lag(), 6 + 3);
    }
}
