//! The offsets that the members of a streams group report for the state on their disks (KIP-1071).
//!
//! The assignor uses them to return a task to a restarted member that still has its state, and
//! StreamsGroupDescribe shows them. They are only hints, so they are not stored, and a report
//! that does not fit in memory is forgotten instead of failing its heartbeat.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_codec::messages::{StreamsGroupHeartbeatRequest as Request, TaskOffset};

use super::StreamsGroup;
use super::member::Task;
use crate::GroupError;
use crate::modern::require;
use crate::step::Step;

/// The estimated memory of one offset, without the text of its subtopology's ID.
const OFFSET_BYTES: u64 = 128;
/// The most memory for the offsets of one group. This also limits the assignor's work.
const GROUP_BYTES_MAX: u64 = 8 << 20;

/// The latest report of one member. Each offset is the sum over a task's changelog partitions.
#[derive(Debug, Default)]
pub(super) struct TaskOffsets {
    /// How far the member's copy of each task's state reaches.
    pub(super) local: BTreeMap<Task, i64>,
    /// The end offsets of the changelogs.
    pub(super) end: BTreeMap<Task, i64>,
}

impl TaskOffsets {
    /// Returns the estimated memory usage in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let tasks = self.local.keys().chain(self.end.keys());
        tasks
            .map(|task| OFFSET_BYTES + task.subtopology_id.len() as u64)
            .sum()
    }
}

/// Converts the protocol's list of offsets to a map.
fn by_task(list: &[TaskOffset]) -> BTreeMap<Task, i64> {
    list.iter()
        .map(|entry| {
            (
                Task::new(&entry.subtopology_id, entry.partition),
                entry.offset,
            )
        })
        .collect()
}

/// Converts a map of offsets to the protocol's list.
pub(super) fn to_list(offsets: &BTreeMap<Task, i64>) -> Vec<TaskOffset> {
    let entries = offsets.iter().map(|(task, offset)| TaskOffset {
        subtopology_id: task.subtopology_id.clone(),
        partition: task.partition,
        offset: *offset,
    });
    entries.collect()
}

/// Checks that neither list of offsets in a heartbeat has a task twice. The tasks need not be in
/// the topology, because a disk may have the state of an earlier version of the application.
pub(super) fn check(request: &Request) -> Result<(), GroupError> {
    for list in request.task_offsets.iter().chain(&request.task_end_offsets) {
        let tasks = list
            .iter()
            .map(|entry| (&entry.subtopology_id, entry.partition));
        require(
            tasks.collect::<BTreeSet<_>>().len() == list.len(),
            "A list of task offsets has a task twice.",
        )?;
    }
    Ok(())
}

impl StreamsGroup {
    /// Stores the offsets in a member's heartbeat. An omitted list keeps its value.
    pub(super) fn update_task_offsets(&mut self, step: &mut Step<'_>, request: &Request) {
        if request.task_offsets.is_none() && request.task_end_offsets.is_none() {
            return;
        }
        let Some(member) = self.members.get_mut(&request.member_id) else {
            return;
        };

        let mut offsets = std::mem::take(&mut member.offsets);
        let bytes_before = offsets.bytes();
        self.base.transient_bytes -= bytes_before;
        if let Some(list) = &request.task_offsets {
            offsets.local = by_task(list);
        }
        if let Some(list) = &request.task_end_offsets {
            offsets.end = by_task(list);
        }

        let bytes = offsets.bytes();
        let growth = bytes.saturating_sub(bytes_before);
        if self.base.transient_bytes + bytes <= GROUP_BYTES_MAX
            && step.memory_budget.reserve_new(growth).is_ok()
        {
            self.base.transient_bytes += bytes;
            member.offsets = offsets;
        }
    }
}
