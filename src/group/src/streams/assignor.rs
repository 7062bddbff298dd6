//! Divides the work of a Kafka Streams application among the members of its group (KIP-1071). The
//! assignor is sticky: it leaves work where it was, as far as the balance allows. Its result is the
//! group's target assignment.
//!
//! - A *member* is a stream thread. Members are identified by their index.
//! - A *process* is the members of one application instance.
//! - A *task* is one partition of one subtopology. It is *active* on one member.
//! - A *standby* is a further copy of a stateful task, which keeps the task's state warm.
//!
//! [`assign`] works in three passes. It first returns each task to a member that had it before, as
//! far as that member's quota allows, because such a member already has the task's state. That
//! includes a restarted member that reports state on its disk. It then gives the remaining tasks to
//! the least loaded members. Finally it places the standby copies.
//!
//! Invariants: each task is active on exactly one member, the members' active tasks differ by at
//! most one in number, and no process has two copies of a task.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tailwater_codec::kafka::flexible::Text;

use super::member::{Task, Tasks};
use super::topology::SubtopologyTasks;

/// The name of this assignor, which is the only one for streams groups.
pub const STREAMS_ASSIGNOR: &str = "sticky";

/// The assignor's view of a member.
pub(super) struct Assignee<'a> {
    pub(super) process_id: &'a Text,
    /// The member's previous target assignment.
    pub(super) previous: &'a Tasks,
    /// The tasks whose state the member has reported, each with the sum of its changelog offsets.
    pub(super) local_state: &'a BTreeMap<Task, i64>,
}

/// Returns the tasks of each of `members`, with up to `standbys` standby copies of each stateful
/// task.
pub(super) fn assign(
    subtopologies: &BTreeMap<Text, SubtopologyTasks>,
    members: &[Assignee<'_>],
    standbys: usize,
) -> Vec<Tasks> {
    if members.is_empty() {
        return Vec::new();
    }

    let mut tasks = Vec::new();
    for (id, subtopology) in subtopologies {
        tasks.extend((0..subtopology.count).map(|partition| Task::new(id, partition)));
    }
    // Interleave the subtopologies, so that a member that gives up tasks gives up some of each.
    tasks.sort_by_key(|task| task.partition);

    let mut draft = DraftAssignment::new(members);
    draft.keep_previous_tasks(&tasks);
    draft.assign_remaining_tasks(&tasks);
    draft.assign_standbys(subtopologies, standbys)
}

/// An assignment under construction.
struct DraftAssignment<'a> {
    members: &'a [Assignee<'a>],
    /// The members that had each task before: first as an active task, then as a standby, and then
    /// those that only report its state, with the most recent state first.
    holders: BTreeMap<&'a Task, Vec<usize>>,
    /// The member on which each task is now active.
    owners: BTreeMap<&'a Task, usize>,
    targets: Vec<Tasks>,
}

impl<'a> DraftAssignment<'a> {
    fn new(members: &'a [Assignee<'a>]) -> Self {
        let mut holders = BTreeMap::<&Task, Vec<usize>>::new();
        for (index, member) in members.iter().enumerate() {
            for task in &member.previous.active {
                holders.entry(task).or_default().push(index);
            }
        }
        for (index, member) in members.iter().enumerate() {
            for task in &member.previous.standby {
                holders.entry(task).or_default().push(index);
            }
        }

        let mut reported = Vec::new();
        for (index, member) in members.iter().enumerate() {
            let states = member.local_state.iter();
            reported.extend(states.map(|(task, offset)| (Reverse(*offset), index, task)));
        }
        reported.sort_unstable();
        for (_, index, task) in reported {
            holders.entry(task).or_default().push(index);
        }

        Self {
            members,
            holders,
            owners: BTreeMap::new(),
            targets: vec![Tasks::default(); members.len()],
        }
    }

    fn holders_of(&self, task: &Task) -> impl Iterator<Item = usize> {
        self.holders.get(task).into_iter().flatten().copied()
    }

    fn activate(&mut self, task: &'a Task, index: usize) {
        self.targets[index].active.insert(task.clone());
        self.owners.insert(task, index);
    }

    /// Makes tasks active on members that had them before, up to each member's quota.
    fn keep_previous_tasks(&mut self, tasks: &'a [Task]) {
        // Every member gets `quota` tasks, and `extras` members get one more.
        let quota = tasks.len() / self.members.len();
        let mut extras = tasks.len() % self.members.len();

        // Serve the members on which a task was active first, and then the other holders.
        for was_active in [true, false] {
            for task in tasks {
                if self.owners.contains_key(task) {
                    continue;
                }

                let limit = if extras > 0 { quota + 1 } else { quota };
                let holder = self.holders_of(task).find(|&index| {
                    self.members[index].previous.active.contains(task) == was_active
                        && self.targets[index].active.len() < limit
                });
                if let Some(index) = holder {
                    // A member that goes beyond the quota uses up one of the extras.
                    if self.targets[index].active.len() == quota {
                        extras -= 1;
                    }
                    self.activate(task, index);
                }
            }
        }
    }

    /// Makes each task without an owner active on the member that has the fewest active tasks.
    fn assign_remaining_tasks(&mut self, tasks: &'a [Task]) {
        let targets = self.targets.iter().enumerate();
        let mut by_load: BTreeSet<_> = targets
            .map(|(index, target)| (target.active.len(), index))
            .collect();

        // Go through one subtopology after the other, which spreads each over the members.
        for task in BTreeSet::from_iter(tasks) {
            if !self.owners.contains_key(task)
                && let Some((load, index)) = by_load.pop_first()
            {
                by_load.insert((load + 1, index));
                self.activate(task, index);
            }
        }
    }

    /// Gives each stateful task up to `standbys` copies in other processes, and returns the
    /// finished assignment.
    fn assign_standbys(
        mut self,
        subtopologies: &BTreeMap<Text, SubtopologyTasks>,
        standbys: usize,
    ) -> Vec<Tasks> {
        let members = self.members;
        let mut stateful = std::mem::take(&mut self.owners);
        stateful.retain(|task, _| subtopologies[&task.subtopology_id].is_stateful);
        let quota = (stateful.len() * standbys).div_ceil(members.len());

        let mut processes = Processes::new(members);
        for (task, owner) in stateful {
            // The processes that have a copy of this task.
            let mut used = vec![members[owner].process_id];
            while used.len() <= standbys {
                // Prefer a member that had the task before.
                let holder = self.holders_of(task).find(|&index| {
                    self.targets[index].standby.len() < quota
                        && !used.contains(&members[index].process_id)
                });
                let Some(index) = holder.or_else(|| processes.least_loaded(&used)) else {
                    break;
                };

                processes.add_task(members[index].process_id);
                used.push(members[index].process_id);
                self.targets[index].standby.insert(task.clone());
            }
        }
        self.targets
    }
}

/// The members of one process, and the number of their standby tasks.
#[derive(Default)]
struct Process {
    members: Vec<usize>,
    standby_tasks: usize,
}

impl Process {
    /// Returns the number of standby tasks per member.
    fn load(&self) -> usize {
        self.standby_tasks / self.members.len()
    }
}

/// The processes of a group, for balancing standby tasks.
#[derive(Default)]
struct Processes<'a> {
    by_id: BTreeMap<&'a Text, Process>,
    /// The process IDs, ordered by [`Process::load`].
    by_load: BTreeSet<(usize, &'a Text)>,
}

impl<'a> Processes<'a> {
    fn new(members: &[Assignee<'a>]) -> Self {
        let mut processes = Self::default();
        for (index, member) in members.iter().enumerate() {
            processes
                .by_id
                .entry(member.process_id)
                .or_default()
                .members
                .push(index);
            processes.by_load.insert((0, member.process_id));
        }
        processes
    }

    /// Returns a member of the least loaded process that is not `excluded`. A process's members
    /// take turns.
    fn least_loaded(&self, excluded: &[&Text]) -> Option<usize> {
        let (_, id) = self.by_load.iter().find(|(_, id)| !excluded.contains(id))?;
        let process = &self.by_id[id];
        Some(process.members[process.standby_tasks % process.members.len()])
    }

    fn add_task(&mut self, id: &'a Text) {
        let process = self.by_id.entry(id).or_default();
        self.by_load.remove(&(process.load(), id));
        process.standby_tasks += 1;
        self.by_load.insert((process.load(), id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_group_stays_balanced_and_moves_tasks_only_to_the_new_member() {
        let stateless = SubtopologyTasks {
            count: 7,
            is_stateful: false,
        };
        let stateful = SubtopologyTasks {
            count: 12,
            is_stateful: true,
        };
        let subtopologies = BTreeMap::from([("0".into(), stateless), ("1".into(), stateful)]);
        let processes = ["a", "a", "b", "c", "b", "d"].map(Text::from);

        let no_state = BTreeMap::new();
        let mut targets = Vec::new();
        for count in 1..=processes.len() {
            targets.push(Tasks::default());
            let members = processes.iter().zip(&targets);
            let members = members.map(|(process_id, previous)| Assignee {
                process_id,
                previous,
                local_state: &no_state,
            });
            let next = assign(&subtopologies, &Vec::from_iter(members), 2);

            // The active tasks are balanced, and the existing members get no new ones.
            let balanced = 19 / count..=19_usize.div_ceil(count);
            assert!(
                next.iter()
                    .all(|tasks| balanced.contains(&tasks.active.len()))
            );
            let mut existing = next.iter().zip(&targets).take(count - 1);
            assert!(existing.all(|(new, old)| new.active.is_subset(&old.active)));
            let active = BTreeSet::from_iter(next.iter().flat_map(|tasks| &tasks.active));
            assert_eq!(active.len(), 19);

            // Each stateful task has up to two standbys, and no process has a task twice.
            let copies = Vec::from_iter(
                processes
                    .iter()
                    .zip(&next)
                    .flat_map(|(id, tasks)| tasks.all().map(move |task| (id, task))),
            );
            let expected = 19 + 12 * (BTreeSet::from_iter(&processes[..count]).len() - 1).min(2);
            assert_eq!(copies.len(), expected);
            assert_eq!(BTreeSet::from_iter(copies).len(), expected);

            targets = next;
        }
    }
}
