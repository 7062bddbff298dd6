//! The sticky task assignor.
//!
//! Invariants: each task is active on exactly one member, the members' active tasks differ by at most one in number, and no
//! process has two copies of a task.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_codec::kafka::flexible::Text;

use super::member::{Task, Tasks};

/// Returns the tasks of each of `members`, which are given as their process IDs and previous tasks.
pub(super) fn assign(
    subtopologies: &BTreeMap<Text, (i32, bool)>,
    members: &[(&Text, &Tasks)],
    standbys: usize,
) -> Vec<Tasks> {
    let mut targets = vec![Tasks::default(); members.len()];
    if members.is_empty() {
        return targets;
    }
    let mut tasks = Vec::from_iter(
        subtopologies
            .iter()
            .flat_map(|(id, (count, _))| (0..*count).map(|it| (id.clone(), it))),
    );
    // A member that gives up tasks then gives up some of each subtopology.
    tasks.sort_by_key(|(_, partition)| *partition);
    let mut holders = BTreeMap::<&Task, Vec<usize>>::new();
    for is_active in [true, false] {
        for (index, (_, previous)) in members.iter().enumerate() {
            let held = if is_active {
                &previous.active
            } else {
                &previous.standby
            };
            held.iter()
                .for_each(|task| holders.entry(task).or_default().push(index));
        }
    }
    let holders_of = |task: &Task| holders.get(task).into_iter().flatten().copied();
    let quota = tasks.len() / members.len();
    let mut extras = tasks.len() % members.len();
    let mut owners = BTreeMap::new();
    for is_active in [true, false] {
        for task in &tasks {
            let mut candidates =
                holders_of(task).filter(|it| members[*it].1.active.contains(task) == is_active);
            if !owners.contains_key(task)
                && let Some(index) = candidates
                    .find(|it| targets[*it].active.len() < quota + usize::from(extras > 0))
            {
                extras -= usize::from(targets[index].active.len() == quota);
                targets[index].active.insert(task.clone());
                owners.insert(task, index);
            }
        }
    }
    let mut by_load = BTreeSet::from_iter(targets.iter().map(|it| it.active.len()).zip(0..));
    for task in BTreeSet::from_iter(&tasks) {
        if !owners.contains_key(task)
            && let Some((load, index)) = by_load.pop_first()
        {
            by_load.insert((load + 1, index));
            owners.insert(task, index);
            targets[index].active.insert(task.clone());
        }
    }
    owners.retain(|task, _| subtopologies[&task.0].1);
    let mut processes = Processes::new(members);
    let quota = (owners.len() * standbys).div_ceil(members.len());
    for (task, owner) in owners {
        let mut used = vec![members[owner].0];
        while used.len() <= standbys {
            let previous = holders_of(task)
                .find(|it| targets[*it].standby.len() < quota && !used.contains(&members[*it].0));
            let Some(index) = previous.or_else(|| processes.least_loaded(&used)) else {
                break;
            };
            processes.add_task(members[index].0);
            used.push(members[index].0);
            targets[index].standby.insert(task.clone());
        }
    }
    targets
}

/// The members and the number of standby tasks of each process.
#[derive(Default)]
struct Processes<'a> {
    by_id: BTreeMap<&'a Text, (Vec<usize>, usize)>,
    /// By tasks per member.
    by_load: BTreeSet<(usize, &'a Text)>,
}

impl<'a> Processes<'a> {
    fn new(members: &[(&'a Text, &Tasks)]) -> Self {
        let mut all = Self::default();
        for (index, (id, _)) in members.iter().enumerate() {
            all.by_id.entry(id).or_default().0.push(index);
            all.by_load.insert((0, id));
        }
        all
    }

    fn least_loaded(&self, excluded: &[&Text]) -> Option<usize> {
        let (members, tasks) = &self.by_id[self
            .by_load
            .iter()
            .find(|(_, id)| !excluded.contains(id))?
            .1];
        Some(members[tasks % members.len()])
    }

    fn add_task(&mut self, id: &'a Text) {
        let (members, tasks) = self.by_id.entry(id).or_default();
        self.by_load.remove(&(*tasks / members.len(), id));
        *tasks += 1;
        self.by_load.insert((*tasks / members.len(), id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_group_stays_balanced_and_moves_tasks_only_to_the_new_member() {
        let subtopologies = BTreeMap::from([("0".into(), (7, false)), ("1".into(), (12, true))]);
        let processes = ["a", "a", "b", "c", "b", "d"].map(Text::from);
        let mut targets = Vec::new();
        for count in 1..=processes.len() {
            targets.push(Tasks::default());
            let next = assign(
                &subtopologies,
                &Vec::from_iter(processes.iter().zip(&targets)),
                2,
            );
            assert!(
                next.iter()
                    .all(|it| (19 / count..=19_usize.div_ceil(count)).contains(&it.active.len()))
            );
            assert!(
                next.iter()
                    .zip(&targets)
                    .take(count - 1)
                    .all(|(new, old)| new.active.is_subset(&old.active))
            );
            assert_eq!(
                BTreeSet::from_iter(next.iter().flat_map(|it| &it.active)).len(),
                19
            );
            let copies = Vec::from_iter(
                processes
                    .iter()
                    .zip(&next)
                    .flat_map(|(id, it)| it.all().map(move |task| (id, task))),
            );
            let expected = 19 + 12 * (BTreeSet::from_iter(&processes[..count]).len() - 1).min(2);
            assert_eq!(
                (copies.len(), BTreeSet::from_iter(copies).len()),
                (expected, expected)
            );
            targets = next;
        }
    }
}
