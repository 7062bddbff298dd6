//! A member of a streams group, and its records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tailwater_codec::kafka::flexible::Text;
use tailwater_codec::messages::{Endpoint, KeyValue, TaskAssignment, TaskIds};

/// A subtopology's ID and a partition.
pub(super) type Task = (Text, i32);

tailwater_codec::flexible_structs! {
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

    pub(super) struct ActiveTaskIds {
        subtopology_id: Text,
        partitions: Vec<i32>,
        [tag 0] assignment_epochs: Vec<i32>,
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Tasks {
    pub(super) active: BTreeSet<Task>,
    pub(super) standby: BTreeSet<Task>,
}

fn expand(ids: &[TaskIds]) -> BTreeSet<Task> {
    ids.iter()
        .flat_map(|it| {
            it.partitions
                .iter()
                .map(|partition| (it.subtopology_id.clone(), *partition))
        })
        .collect()
}

pub(super) fn task_ids(tasks: &BTreeSet<Task>) -> Vec<TaskIds> {
    let tasks = Vec::from_iter(tasks);
    let parts = tasks.chunk_by(|a, b| a.0 == b.0);
    parts
        .map(|part| TaskIds {
            subtopology_id: part[0].0.clone(),
            partitions: part.iter().map(|it| it.1).collect(),
        })
        .collect()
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

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) metadata: MemberValue,
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    pub(super) target: Tasks,
    pub(super) assigned: Tasks,
    /// The tasks that it has been told to give up, and may still run.
    pub(super) revoked: Tasks,
    /// The epoch since which it has had each active task, assigned or revoked (KIP-1251).
    pub(super) active_since: BTreeMap<Task, i32>,
    pub(super) revocation_deadline: Option<Duration>,
}

impl Member {
    pub(super) fn is_reconciled(&self, target_epoch: i32) -> bool {
        self.epoch == target_epoch && self.revoked.is_empty() && self.assigned == self.target
    }

    /// Takes the next step towards the target. `owned` is what the member reports, and `blocked` has the tasks that it must not
    /// get yet.
    pub(super) fn reconcile(&mut self, target_epoch: i32, owned: Option<&Tasks>, blocked: &Tasks) {
        let may_run = |tasks: &Tasks| {
            !tasks.is_empty() && owned.is_none_or(|owned| !owned.is_disjoint(tasks))
        };
        if may_run(&self.revoked) {
            return;
        }
        self.revoked = self.assigned.without(&self.target);
        self.assigned = self.assigned.without(&self.revoked);
        self.revocation_deadline = None;
        if !may_run(&self.revoked) {
            self.revoked = Tasks::default();
            self.assigned = self.target.without(&blocked.without(&self.assigned));
            if self.epoch != target_epoch {
                self.previous_epoch = std::mem::replace(&mut self.epoch, target_epoch);
            }
        }
        let since = |task: &Task| {
            (
                task.clone(),
                self.active_since.get(task).copied().unwrap_or(target_epoch),
            )
        };
        self.active_since = self
            .assigned
            .active
            .union(&self.revoked.active)
            .map(since)
            .collect();
    }

    pub(super) fn to_value(&self) -> CurrentValue {
        let with_epochs = |TaskIds {
                               subtopology_id,
                               partitions,
                           }| ActiveTaskIds {
            assignment_epochs: Some(
                partitions
                    .iter()
                    .map(|it| self.active_since[&(subtopology_id.clone(), *it)])
                    .collect(),
            ),
            subtopology_id,
            partitions,
        };
        CurrentValue {
            epoch: self.epoch,
            previous_epoch: self.previous_epoch,
            // Kafka's STABLE, UNREVOKED_TASKS and UNRELEASED_TASKS.
            state: match (self.revoked.is_empty(), self.assigned == self.target) {
                (true, true) => 1,
                (false, _) => 2,
                (true, false) => 3,
            },
            active: task_ids(&self.assigned.active)
                .into_iter()
                .map(with_epochs)
                .collect(),
            standby: task_ids(&self.assigned.standby),
            revoked_active: task_ids(&self.revoked.active)
                .into_iter()
                .map(with_epochs)
                .collect(),
            revoked_standby: task_ids(&self.revoked.standby),
            ..CurrentValue::default()
        }
    }

    pub(super) fn restore(&mut self, value: CurrentValue) {
        self.epoch = value.epoch;
        self.previous_epoch = value.previous_epoch;
        self.assigned = Tasks::new(&[], &value.standby);
        self.revoked = Tasks::new(&[], &value.revoked_standby);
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
                    tasks.active.insert((ids.subtopology_id.clone(), partition));
                    self.active_since
                        .insert((ids.subtopology_id.clone(), partition), epoch);
                }
            }
        }
    }
}
