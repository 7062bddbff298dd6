//! Hands a job's partitions over from its earlier tasks when the number of tasks changes.
//!
//! A transactional ID fences only earlier workers of the same task. After a change from two tasks
//! to three, a new task reads partitions that belonged to other IDs, and an instance that has not
//! seen the change may still start one of the old tasks. The state topic, which all tasks share,
//! settles that. It has an *announcement* for each change: the revision of the job's settings, and
//! the number of tasks. A worker that has fenced its own ID
//!
//! 1. reads the topic, and announces its number of tasks unless that is the latest already,
//! 2. fences the IDs of all other numbers that were ever announced, and
//! 3. reads the topic again, and takes each position from the last checkpoint that has it.
//!
//! **Invariant:** tasks of different numbers never commit concurrently. A worker of an old number
//! either began before step 2, and is fenced, or it began later, reads the announcement and ends.
//!
//! A job that has never had several tasks has no announcement, and skips all of this.
//!
//! Tasks have fixed partitions and use no consumer group, because a group would move partitions at
//! any time, and its offsets expire.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_analytics_api::{JobStatus, TASKS_MAX};
use tailwater_client::Record;

use super::checkpoint::Checkpoint;
use crate::task::{Task, merge_status};

const ANNOUNCEMENT_KEY_PREFIX: &str = "tasks/";

/// What a worker must do next, before it may read its inputs.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HandoverStep {
    /// Commit this announcement, and read the state topic again.
    Announce(Record),
    /// Fence these tasks, call [`TaskHistory::note_fenced`], and read the state topic again.
    Fence(Vec<Task>),
    /// End, because newer settings have another number of tasks.
    Superseded,
    Done,
}

/// The records that earlier tasks have committed, and that no current task counts as its own.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InheritedCounts {
    pub(super) written: u64,
    pub(super) rejected: u64,
}

/// The announcements and checkpoints in a state topic, as one task sees them.
pub(super) struct TaskHistory {
    task: Task,
    /// The revision of the settings with which the worker was started.
    revision: i64,
    /// The announced numbers of tasks, by revision.
    announcements: BTreeMap<i64, usize>,
    /// The last checkpoint of each task that the job has ever had.
    checkpoints: BTreeMap<Task, Record>,
    /// The latest announcement as of this worker's last [`HandoverStep::Fence`].
    fenced_for: Option<i64>,
}

impl TaskHistory {
    pub(super) fn new(task: Task, revision: i64) -> Self {
        Self {
            task,
            revision,
            announcements: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            fenced_for: None,
        }
    }

    /// Applies the next record of the state topic.
    pub(super) fn apply(&mut self, record: Record) {
        let key = record.key.as_deref().unwrap_or_default();
        if let Some(task) = Task::of_checkpoint_key(key) {
            self.checkpoints.insert(task, record);
        } else if let Some((revision, count)) = parse_announcement(&record) {
            self.announcements.insert(revision, count);
        }
    }

    pub(super) fn has_checkpoint(&self) -> bool {
        !self.checkpoints.is_empty()
    }

    /// Returns the revision of the latest announcement.
    fn latest_revision(&self) -> Option<i64> {
        self.announcements.keys().next_back().copied()
    }

    pub(super) fn next_step(&self) -> HandoverStep {
        let latest = self.latest_revision();
        let latest_count = latest.map_or(1, |revision| self.announcements[&revision]);
        if latest_count != self.task.count {
            if latest >= Some(self.revision) {
                return HandoverStep::Superseded;
            }
            let key = format!("{ANNOUNCEMENT_KEY_PREFIX}{}", self.revision);
            return HandoverStep::Announce(Record::new(self.task.count.to_string()).with_key(key));
        }

        if self.fenced_for == latest || self.has_committed_since(latest) {
            return HandoverStep::Done;
        }

        // Every job has one task until its first announcement.
        let mut counts = BTreeSet::from([1]);
        counts.extend(self.announcements.values());
        counts.remove(&self.task.count);
        HandoverStep::Fence(counts.into_iter().flat_map(Task::all).collect())
    }

    /// Returns whether an earlier worker of this task has completed the handover of `announcement`.
    fn has_committed_since(&self, announcement: Option<i64>) -> bool {
        let own = self.checkpoints.get(&self.task).map(parse_checkpoint);
        matches!(own, Some(Ok(checkpoint)) if checkpoint.announcement == announcement)
    }

    pub(super) fn note_fenced(&mut self) {
        self.fenced_for = self.latest_revision();
    }

    /// Returns the checkpoint from which the task continues, and the counts that it must add to its
    /// status. The checkpoint can also have the positions of other tasks.
    pub(super) fn resume(&self) -> serde_json::Result<(Checkpoint, InheritedCounts)> {
        let announcement = self.latest_revision();
        let mut in_log_order = Vec::from_iter(&self.checkpoints);
        in_log_order.sort_by_key(|(_, record)| record.offset);

        let mut resumed = Checkpoint::default();
        let mut own_status = JobStatus::default();
        let mut earlier_status = JobStatus::default();
        for (&task, record) in in_log_order {
            let checkpoint = parse_checkpoint(record)?;
            if task == self.task && checkpoint.announcement == announcement {
                // The task's own checkpoint is the last with its partitions, and is complete.
                return Ok((checkpoint, self.inherited_counts()?));
            }

            resumed.take_positions(&checkpoint);
            if task == self.task {
                own_status = checkpoint.status.clone();
            } else if task.count == self.task.count {
                continue;
            }
            resumed.output_ids = checkpoint.output_ids;
            merge_status(&mut earlier_status, checkpoint.status);
        }

        // Keep the warnings of the earlier tasks, but not their counts.
        resumed.announcement = announcement;
        resumed.status = JobStatus {
            records_written: own_status.records_written,
            records_rejected: own_status.records_rejected,
            ..earlier_status
        };
        Ok((resumed, self.inherited_counts()?))
    }

    /// Returns the counts of all tasks of other numbers if this task is the first, so that the sum
    /// over the current tasks is the job's total.
    fn inherited_counts(&self) -> serde_json::Result<InheritedCounts> {
        let mut counts = InheritedCounts::default();
        for (task, record) in &self.checkpoints {
            if self.task.is_first() && task.count != self.task.count {
                let status = parse_checkpoint(record)?.status;
                counts.written += status.records_written;
                counts.rejected += status.records_rejected;
            }
        }
        Ok(counts)
    }
}

fn parse_checkpoint(record: &Record) -> serde_json::Result<Checkpoint> {
    serde_json::from_slice(record.value.as_deref().unwrap_or_default())
}

/// Returns the revision and the number of tasks, if the record is an announcement.
fn parse_announcement(record: &Record) -> Option<(i64, usize)> {
    let key = record.key.as_deref()?;
    let revision = key.strip_prefix(ANNOUNCEMENT_KEY_PREFIX.as_bytes())?;
    let revision = str::from_utf8(revision).ok()?.parse().ok()?;
    let count = str::from_utf8(record.value.as_deref()?)
        .ok()?
        .parse()
        .ok()?;
    (1..=TASKS_MAX)
        .contains(&count)
        .then_some((revision, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITIONS: i32 = 6;

    /// A state topic, the epochs of the transactional IDs, and the output of a job that copies.
    #[derive(Default)]
    struct Cluster {
        log: Vec<Record>,
        epochs: BTreeMap<Task, u64>,
        copied: BTreeMap<i32, i64>,
    }

    impl Cluster {
        fn fence(&mut self, task: Task) -> u64 {
            let epoch = self.epochs.entry(task).or_default();
            *epoch += 1;
            *epoch
        }

        fn append(&mut self, record: Record) {
            let offset = self.log.len() as i64;
            self.log.push(Record { offset, ..record });
        }

        fn read(&self, history: &mut TaskHistory) {
            for record in &self.log {
                history.apply(record.clone());
            }
        }
    }

    /// A worker that can be suspended between any two of its requests.
    struct Worker {
        history: TaskHistory,
        epoch: Option<u64>,
        must_read: bool,
        checkpoint: Option<Checkpoint>,
    }

    impl Worker {
        fn new(task: Task, revision: i64) -> Self {
            Self {
                history: TaskHistory::new(task, revision),
                epoch: None,
                must_read: true,
                checkpoint: None,
            }
        }

        /// Makes the next request. Returns whether the worker is still alive.
        fn advance(&mut self, cluster: &mut Cluster) -> bool {
            let task = self.history.task;
            let epoch = *self.epoch.get_or_insert_with(|| cluster.fence(task));
            let is_fenced = cluster.epochs[&task] != epoch;
            if std::mem::take(&mut self.must_read) {
                cluster.read(&mut self.history);
                return true;
            }

            match self.history.next_step() {
                HandoverStep::Superseded => return false,
                HandoverStep::Fence(tasks) => {
                    for other in tasks {
                        cluster.fence(other);
                    }
                    self.history.note_fenced();
                    self.must_read = true;
                }
                _ if is_fenced => return false,
                HandoverStep::Announce(record) => {
                    cluster.append(record);
                    self.must_read = true;
                }
                HandoverStep::Done => self.copy(cluster),
            }
            true
        }

        /// Copies one record of each of the task's partitions.
        fn copy(&mut self, cluster: &mut Cluster) {
            let task = self.history.task;
            let resume = || self.history.resume().unwrap().0;
            let checkpoint = self.checkpoint.get_or_insert_with(resume);
            let positions = checkpoint.offsets.entry("input".to_owned()).or_default();
            positions.retain(|partition, _| task.reads(0, *partition));

            for partition in (0..PARTITIONS).filter(|partition| task.reads(0, *partition)) {
                let position = positions.entry(partition).or_default();
                let copied = cluster.copied.entry(partition).or_default();
                assert_eq!(position, copied, "a record is repeated or skipped");
                *position += 1;
                *copied += 1;
                checkpoint.status.records_written += 1;
            }

            let json = serde_json::to_vec(checkpoint).unwrap();
            cluster.append(Record::new(json).with_key(task.checkpoint_key()));
        }
    }

    #[test]
    fn stale_workers_never_repeat_or_skip_a_record() {
        for seed in 1..=200_u64 {
            let mut state = seed;
            let mut random = |end: usize| {
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                (state >> 33) as usize % end
            };

            // Start workers for any revision so far, and let them take turns at random.
            let mut cluster = Cluster::default();
            let mut counts = vec![1 + random(3)];
            let mut workers = Vec::new();
            for _ in 0..300 {
                if random(40) == 0 {
                    counts.push(1 + random(3));
                } else if workers.is_empty() || random(8) == 0 {
                    let revision = random(counts.len());
                    let count = counts[revision];
                    let index = random(count);
                    workers.push(Worker::new(Task { count, index }, revision as i64));
                } else {
                    let chosen = random(workers.len());
                    if !workers[chosen].advance(&mut cluster) {
                        workers.swap_remove(chosen);
                    }
                }
            }

            // The tasks of the latest settings can run, and their counts add up to the output.
            let revision = counts.len() - 1;
            let mut written = 0;
            for task in Task::all(counts[revision]) {
                let mut worker = Worker::new(task, revision as i64);
                while worker.checkpoint.is_none() {
                    assert!(worker.advance(&mut cluster), "seed {seed}");
                }
                written += worker.checkpoint.unwrap().status.records_written;
                written += worker.history.inherited_counts().unwrap().written;
            }
            assert_eq!(written as i64, cluster.copied.values().sum::<i64>());
        }
    }

    #[test]
    fn job_that_never_had_several_tasks_needs_no_handover() {
        assert_eq!(
            TaskHistory::new(Task::ONLY, 7).next_step(),
            HandoverStep::Done
        );
    }
}
