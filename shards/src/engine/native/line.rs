//! A line in which users are served alike, however many tasks each of them has: fair queueing (Demers,
//! Keshav and Shenker, 1989).
//!
//! On the line's clock a poll for a user begins where its last one ended, and who would end first goes
//! first. The clock is where the poll began that is made now: so who was away has missed nothing and
//! saved nothing. How long a poll takes is known when it is over: until then it is taken to be as long
//! as the last one of that user, and [`POLL_NANOS_MIN`] at least.
//!
//! Invariants: a user stands in the order, once, exactly while a task of it is ready here and none is
//! being polled; when nobody waits nobody owes anything.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::users::{Nanos, OWED_NANOS_MAX};

/// What the next poll for a user is taken to last at least.
const POLL_NANOS_MIN: Nanos = 25_000;

/// See the module. `T` is a task that is ready.
pub(super) struct Line<T> {
    /// By the number of the user.
    parties: Vec<Party<T>>,
    order: BinaryHeap<Reverse<Rank>>,
    clock: Nanos,
    /// Where the last poll for any user ended.
    furthest: Nanos,
    places: u64,
}

/// What a line knows of a user.
struct Party<T> {
    ready: VecDeque<T>,
    /// A task of it is being polled.
    is_served: bool,
    /// Where its last poll ended, or began while it is not over.
    upto: Nanos,
    /// What its last poll took.
    last: Nanos,
}

/// By where its next poll would end, then by when it came.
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
    /// Whether nobody waits, but perhaps the user that is being served.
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

    /// The next task, and whose it is. [`Line::charge`] is called before the next one is taken.
    pub(super) fn pop(&mut self) -> Option<(usize, T)> {
        let Reverse(next) = self.order.pop()?;
        self.clock = self.clock.max(next.begins);
        let party = &mut self.parties[next.user];
        party.is_served = true;
        let task = party.ready.pop_front();
        Some((next.user, task.expect("who stands in line has a task")))
    }

    /// Another task of the user that is being served.
    pub(super) fn pop_of(&mut self, user: usize) -> Option<T> {
        self.parties[user].ready.pop_front()
    }

    /// The poll for that user took so long. What it costs is bounded by what all others have before the
    /// next one: [`OWED_NANOS_MAX`], and a short poll each.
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

    /// The user has no tasks any more.
    pub(super) fn forget(&mut self, user: usize) {
        let party = self.parties.get_mut(user).map(std::mem::take);
        let party = party.unwrap_or_default();
        assert!(party.ready.is_empty(), "a task that has ended is not ready");
        // Or who comes anew for each poll would always begin before those that stay.
        self.clock = self.clock.max(party.upto);
    }

    /// All that are ready, when the shard ends.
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

    /// Polls so many tasks, each of which takes what its user's take and is ready again; whose they
    /// were, and when each began.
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
            assert!(before <= 2, "behind {before} polls");
            serve(&mut line, &costs, 100);
        }
    }

    #[test]
    fn what_a_user_owes_is_bounded_and_forgotten_when_nobody_waits() {
        let mut line = with_tasks(&[1, 1]);
        let (user, ()) = line.pop().unwrap();
        line.push(user, ());
        // The machine stood still for a second.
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
