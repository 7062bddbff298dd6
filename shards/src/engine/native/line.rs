//! A fair queue that gives each flow (a client IP address) equal CPU time, however many tasks it has (Demers, Keshav
//! and Shenker, 1989).
//!
//! In virtual time, a flow's next task poll starts where its previous one ended, and the flow with the earliest finish
//! time runs first. The virtual clock is the start time of the current poll, so an idle flow gains neither credit nor
//! debt. A poll's cost is known only afterwards. Until then it is estimated as the cost of the flow's previous poll,
//! and at least [`POLL_NANOS_MIN`].
//!
//! Invariants: a flow is in the heap exactly once while it has a ready task here and none being polled, and otherwise
//! not at all. When no flow is waiting, all debt is cleared.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::users::{Nanos, OWED_NANOS_MAX};

/// The minimum estimated cost of a flow's next poll.
const POLL_NANOS_MIN: Nanos = 25_000;

/// A fair queue of ready tasks of type `T`.
pub(super) struct Line<T> {
    /// Per-flow state, indexed by flow id.
    parties: Vec<Party<T>>,
    order: BinaryHeap<Reverse<Rank>>,
    clock: Nanos,
    /// The latest virtual finish time of any flow.
    furthest: Nanos,
    places: u64,
}

/// The queue's state for one flow.
struct Party<T> {
    ready: VecDeque<T>,
    /// Whether one of the flow's tasks is being polled.
    is_served: bool,
    /// The virtual finish time of the flow's last poll, or its start time while that poll is queued or running.
    upto: Nanos,
    /// The cost of the flow's last poll.
    last: Nanos,
}

/// A heap entry, ordered by estimated virtual finish time and then by arrival.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    ends: Nanos,
    number: u64,
    begins: Nanos,
    user: usize,
}

impl<T> Default for Line<T> {
    fn default() -> Self {
        Line {
            parties: Vec::new(),
            order: BinaryHeap::new(),
            clock: 0,
            furthest: 0,
            places: 0,
        }
    }
}

impl<T> Default for Party<T> {
    fn default() -> Self {
        Party {
            ready: VecDeque::new(),
            is_served: false,
            upto: 0,
            last: 0,
        }
    }
}

impl<T> Line<T> {
    /// Returns whether no flow is waiting. The flow being served is not counted.
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn push(&mut self, user: usize, task: T) {
        if user >= self.parties.len() {
            self.parties.resize_with(user + 1, Party::default);
        }
        let party = &mut self.parties[user];
        party.ready.push_back(task);
        if party.ready.len() == 1 && !party.is_served {
            self.line_up(user);
        }
    }

    fn line_up(&mut self, user: usize) {
        let party = &mut self.parties[user];
        party.upto = party.upto.max(self.clock);
        self.places += 1;
        self.order.push(Reverse(Rank {
            ends: party.upto + party.last.max(POLL_NANOS_MIN),
            number: self.places,
            begins: party.upto,
            user,
        }));
    }

    /// Returns the next task and its flow. The caller must call [`Line::charge`] before popping again.
    pub(super) fn pop(&mut self) -> Option<(usize, T)> {
        let Reverse(next) = self.order.pop()?;
        self.clock = self.clock.max(next.begins);
        let party = &mut self.parties[next.user];
        party.is_served = true;
        let task = party.ready.pop_front();
        Some((next.user, task.expect("a queued flow has a ready task")))
    }

    /// Returns another ready task of the flow being served.
    pub(super) fn pop_of(&mut self, user: usize) -> Option<T> {
        self.parties[user].ready.pop_front()
    }

    /// Charges the flow for a poll that took `took`. The cost is capped, so that before this flow runs again the others
    /// get at most [`OWED_NANOS_MAX`] in total, or one short poll each.
    pub(super) fn charge(&mut self, user: usize, took: Nanos) {
        let others = self.order.len() as u64 + 1;
        let cost = took.min((OWED_NANOS_MAX / others).max(POLL_NANOS_MIN));
        let party = &mut self.parties[user];
        party.is_served = false;
        party.upto += cost;
        party.last = cost;
        let has_more = !party.ready.is_empty();
        self.furthest = self.furthest.max(party.upto);
        if self.order.is_empty() {
            self.clock = self.furthest;
        }
        if has_more {
            self.line_up(user);
        }
    }

    /// Removes the state of a flow that has no tasks left.
    pub(super) fn forget(&mut self, user: usize) {
        let party = self.parties.get_mut(user).map(std::mem::take);
        let party = party.unwrap_or_default();
        assert!(party.ready.is_empty(), "a task that has ended is not ready");
        // Advance the clock. Otherwise a flow that is recreated for every poll would always start ahead of long-lived
        // flows.
        self.clock = self.clock.max(party.upto);
    }

    /// Removes all ready tasks, at shard shutdown.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.order.clear();
        self.parties
            .iter_mut()
            .flat_map(|party| party.ready.drain(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Nanos = 1000;

    /// Runs `count` polls of always-ready tasks with the given per-flow costs. Returns the flow and start time of each
    /// poll.
    fn serve(line: &mut Line<()>, costs: &[Nanos], count: usize) -> Vec<(usize, Nanos)> {
        let mut now = 0;
        let serve = |_| {
            let (user, ()) = line.pop().expect("all are always ready");
            let began = now;
            now += costs[user];
            line.push(user, ());
            line.charge(user, costs[user]);
            (user, began)
        };
        (0..count).map(serve).collect()
    }

    fn with_tasks(counts: &[usize]) -> Line<()> {
        let mut line = Line::default();
        for (user, count) in counts.iter().enumerate() {
            (0..*count).for_each(|_| line.push(user, ()));
        }
        line
    }

    #[test]
    fn users_are_served_alike_whatever_their_polls_take_and_however_many_tasks_they_have() {
        let mut line = with_tasks(&[2_000, 1, 3]);
        let costs = [10 * US, 200 * US, 50 * US];
        let served = serve(&mut line, &costs, 20_000);
        let had = |user| served.iter().filter(|(of, _)| *of == user).count() as u64 * costs[user];
        let all = had(0) + had(1) + had(2);
        for user in 0..3 {
            assert!(had(user).abs_diff(all / 3) <= 400 * US, "{}", had(user));
        }
    }

    #[test]
    fn who_asks_for_little_goes_before_those_who_want_more_than_their_share() {
        let mut line = with_tasks(&[10; 200]);
        let costs = [100 * US; 201];
        serve(&mut line, &costs, 5_000);
        for _ in 0..50 {
            line.push(200, ());
            let mut before = 0;
            loop {
                let (user, ()) = line.pop().unwrap();
                line.charge(user, costs[user] / 4);
                if user == 200 {
                    break;
                }
                line.push(user, ());
                before += 1;
            }
            assert!(before <= 2, "waited for {before} polls");
            serve(&mut line, &costs, 100);
        }
    }

    #[test]
    fn what_a_user_owes_is_bounded_and_forgotten_when_nobody_waits() {
        let mut line = with_tasks(&[1, 1]);
        let (user, ()) = line.pop().unwrap();
        line.push(user, ());
        // The machine paused for a second.
        line.charge(user, 1_000_000 * US);
        let served = serve(&mut line, &[100 * US; 2], 300);
        let next = served.iter().find(|(of, _)| *of == user).unwrap();
        assert!((9_000 * US..=21_000 * US).contains(&next.1), "{}", next.1);

        let mut line = with_tasks(&[1, 0]);
        for cost in [20_000 * US, 100 * US] {
            let (first, ()) = line.pop().unwrap();
            line.charge(first, cost);
            line.push(first, ());
        }
        line.push(1, ());
        let served = serve(&mut line, &[100 * US; 2], 10);
        for user in 0..2 {
            assert!(served.iter().take(3).any(|(of, _)| *of == user));
        }
    }
}
