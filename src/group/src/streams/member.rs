//! A member of a streams group (KIP-1071): its tasks, how they move towards its target, and its
//! records.
//!
//! A *task* is one partition of one subtopology. A member runs its *active* tasks, and keeps a copy
//! of the state of its *standby* tasks. The assignor sets the member's `target`, and each heartbeat
//! calls [`Member::reconcile`]. That first moves the tasks outside the target from `assigned` to
//! `revoked`. Once the member reports that it has given them up, it enters the target's epoch and
//! gets the tasks that other members have released.
//!
//! A member never drops the state of a task that only changes its role. It keeps a standby until
//! the task becomes active, and gets the standby of an active task together with the revocation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tailwater_codec::kafka::flexible::Text;
use tailwater_codec::messages::{Endpoint, KeyValue, TaskAssignment, TaskIds};

use super::task_offsets::TaskOffsets;

/// The epoch of a static member that has stopped, and whose tasks are kept for its successor.
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;

/// A unit of work: one subtopology on one partition of its input topics.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Task {
    /// The subtopology's ID.
    pub(super) subtopology_id: Text,
    /// The partition index.
    pub(super) partition: i32,
}

impl Task {
    pub(super) fn new(subtopology_id: &Text, partition: i32) -> Self {
        Self {
            subtopology_id: subtopology_id.clone(),
            partition,
        }
    }
}

// Kafka's codes for a member's state in its current-assignment record.
const STABLE: i8 = 1;
const UNREVOKED_TASKS: i8 = 2;
const UNRELEASED_TASKS: i8 = 3;

tailwater_codec::flexible_structs! {
    /// The record value of a member's metadata.
    pub(super) struct MemberValue {
        instance_id: Option<Text>,
        rack_id: Option<Text>,
        client_id: Text,
        client_host: Text,
        rebalance_timeout_ms: i32,
        topology_epoch: i32,
        process_id: Text,
        user_endpoint: Option<Endpoint>,
        client_tags: Vec<KeyValue>,
    }

    /// The record value of a member's current assignment.
    pub(super) struct CurrentValue {
        epoch: i32,
        previous_epoch: i32,
        state: i8,
        active: Vec<ActiveTaskIds>,
        standby: Vec<TaskIds>,
        warmup: Vec<TaskIds>,
        revoked_active: Vec<ActiveTaskIds>,
        revoked_standby: Vec<TaskIds>,
        revoked_warmup: Vec<TaskIds>,
    }

    /// The active tasks of one subtopology, with the epoch at which each was assigned.
    pub(super) struct ActiveTaskIds {
        subtopology_id: Text,
        partitions: Vec<i32>,
        [tag 0] assignment_epochs: Vec<i32>,
    }
}

impl MemberValue {
    /// Returns whether `other` differs in anything that an assignor may take into account.
    pub(super) fn differs_for_assignor(&self, other: &Self) -> bool {
        self.topology_epoch != other.topology_epoch
            || self.process_id != other.process_id
            || self.rack_id != other.rack_id
            || self.client_tags != other.client_tags
    }
}

/// A set of active tasks and a set of standby tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Tasks {
    pub(super) active: BTreeSet<Task>,
    pub(super) standby: BTreeSet<Task>,
}

/// Converts the protocol's lists of partitions by subtopology to a set of tasks.
fn expand(lists: &[TaskIds]) -> BTreeSet<Task> {
    let mut tasks = BTreeSet::new();
    for ids in lists {
        for &partition in &ids.partitions {
            tasks.insert(Task::new(&ids.subtopology_id, partition));
        }
    }
    tasks
}

/// Converts a set of tasks to the protocol's lists of partitions by subtopology.
pub(super) fn task_ids(tasks: &BTreeSet<Task>) -> Vec<TaskIds> {
    let mut lists: Vec<TaskIds> = Vec::new();
    for Task {
        subtopology_id,
        partition,
    } in tasks
    {
        match lists.last_mut() {
            Some(last) if last.subtopology_id == *subtopology_id => {
                last.partitions.push(*partition)
            }
            _ => lists.push(TaskIds {
                subtopology_id: subtopology_id.clone(),
                partitions: vec![*partition],
            }),
        }
    }
    lists
}

impl Tasks {
    pub(super) fn new(active: &[TaskIds], standby: &[TaskIds]) -> Self {
        Self {
            active: expand(active),
            standby: expand(standby),
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Task> {
        self.active.iter().chain(&self.standby)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    /// Returns the tasks that `other` does not have in the same role.
    pub(super) fn without(&self, other: &Self) -> Self {
        Self {
            active: &self.active - &other.active,
            standby: &self.standby - &other.standby,
        }
    }

    pub(super) fn is_disjoint(&self, other: &Self) -> bool {
        self.active.is_disjoint(&other.active) && self.standby.is_disjoint(&other.standby)
    }

    pub(super) fn to_assignment(&self) -> TaskAssignment {
        TaskAssignment {
            active_tasks: task_ids(&self.active),
            standby_tasks: task_ids(&self.standby),
            warmup_tasks: Vec::new(),
        }
    }
}

/// A member of a streams group.
#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) metadata: MemberValue,
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    pub(super) target: Tasks,
    pub(super) assigned: Tasks,
    /// The tasks that the member has been told to give up, and may still run.
    pub(super) revoked: Tasks,
    /// The epoch since which the member has had each active task, assigned or revoked (KIP-1251).
    pub(super) active_since: BTreeMap<Task, i32>,
    /// When the member is removed unless it has given up its revoked tasks.
    pub(super) revocation_deadline: Option<Duration>,
    pub(super) offsets: TaskOffsets,
}

impl Member {
    /// Returns whether this is a static member that has stopped.
    pub(super) fn has_departed(&self) -> bool {
        self.epoch == STATIC_LEAVE_EPOCH
    }

    /// Marks a static member as stopped. It keeps its assignment, but runs no task any more, so its
    /// revocation is complete.
    pub(super) fn depart(&mut self) {
        self.epoch = STATIC_LEAVE_EPOCH;
        self.previous_epoch = STATIC_LEAVE_EPOCH;
        self.revoked = Tasks::default();
        self.revocation_deadline = None;
        self.active_since
            .retain(|task, _| self.assigned.active.contains(task));
    }

    pub(super) fn is_reconciled(&self, target_epoch: i32) -> bool {
        self.epoch == target_epoch && self.revoked.is_empty() && self.assigned == self.target
    }

    /// Takes the next step towards the target. `owned` has the tasks that the member reports, or is
    /// `None` if the heartbeat omits them. `blocked` has the tasks that the member must not get
    /// yet.
    pub(super) fn reconcile(&mut self, target_epoch: i32, owned: Option<&Tasks>, blocked: &Tasks) {
        // The member may still run some of `tasks` unless it reports that it owns none of them.
        let may_run = |tasks: &Tasks| {
            !tasks.is_empty() && owned.is_none_or(|owned| !owned.is_disjoint(tasks))
        };

        // Wait until the member has confirmed the previous revocation.
        if may_run(&self.revoked) {
            return;
        }

        // Revoke the tasks that are not in the target, except for standbys that will become active.
        // An active task that will become a standby does so at once.
        let promoted = &self.assigned.standby & &self.target.active;
        let demoted = &self.assigned.active & &self.target.standby;
        self.revoked = self.assigned.without(&self.target);
        self.revoked.standby.retain(|task| !promoted.contains(task));
        self.assigned = self.assigned.without(&self.revoked);
        self.assigned.standby.extend(demoted);
        self.revocation_deadline = None;

        // With nothing left to revoke, enter the target epoch and take the tasks that are free.
        if !may_run(&self.revoked) {
            self.revoked = Tasks::default();

            // Assign the whole target, except for blocked tasks that the member does not have
            // already.
            self.assigned = self.target.without(&blocked.without(&self.assigned));
            let still_standby = &promoted - &self.assigned.active;
            self.assigned.standby.extend(still_standby);
            if self.epoch != target_epoch {
                self.previous_epoch = std::mem::replace(&mut self.epoch, target_epoch);
            }
        }

        // Active tasks that are new to the member date from the target epoch.
        let active = self.assigned.active.union(&self.revoked.active);
        let active_since = active.map(|task| {
            let since = self.active_since.get(task).copied().unwrap_or(target_epoch);
            (task.clone(), since)
        });
        self.active_since = active_since.collect();
    }

    /// Returns the value of the member's current-assignment record.
    pub(super) fn to_value(&self) -> CurrentValue {
        let state = if !self.revoked.is_empty() {
            UNREVOKED_TASKS
        } else if self.assigned == self.target {
            STABLE
        } else {
            UNRELEASED_TASKS
        };

        CurrentValue {
            epoch: self.epoch,
            previous_epoch: self.previous_epoch,
            state,
            active: self.with_epochs(&self.assigned.active),
            standby: task_ids(&self.assigned.standby),
            revoked_active: self.with_epochs(&self.revoked.active),
            revoked_standby: task_ids(&self.revoked.standby),
            ..CurrentValue::default()
        }
    }

    /// Converts some of the member's active tasks to their form in a record.
    fn with_epochs(&self, tasks: &BTreeSet<Task>) -> Vec<ActiveTaskIds> {
        let lists = task_ids(tasks).into_iter().map(|ids| {
            let since =
                |&partition: &i32| self.active_since[&Task::new(&ids.subtopology_id, partition)];
            let epochs = ids.partitions.iter().map(since).collect();
            ActiveTaskIds {
                subtopology_id: ids.subtopology_id,
                partitions: ids.partitions,
                assignment_epochs: Some(epochs),
            }
        });
        lists.collect()
    }

    /// Applies the value of the member's current-assignment record.
    pub(super) fn restore(&mut self, value: CurrentValue) {
        self.epoch = value.epoch;
        self.previous_epoch = value.previous_epoch;
        self.assigned = Tasks::new(&[], &value.standby);
        self.revoked = Tasks::new(&[], &value.revoked_standby);

        // Restore the active tasks. A task without an assignment epoch gets the member's epoch.
        self.active_since.clear();
        for (tasks, stored) in [
            (&mut self.assigned, value.active),
            (&mut self.revoked, value.revoked_active),
        ] {
            for ids in stored {
                let epochs = ids
                    .assignment_epochs
                    .into_iter()
                    .flatten()
                    .chain(std::iter::repeat(value.epoch));
                for (partition, epoch) in ids.partitions.into_iter().zip(epochs) {
                    tasks
                        .active
                        .insert(Task::new(&ids.subtopology_id, partition));
                    self.active_since
                        .insert(Task::new(&ids.subtopology_id, partition), epoch);
                }
            }
        }
    }
}
