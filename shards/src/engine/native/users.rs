//! Fair scheduling of client tasks on an overloaded shard. Each client IP address is one flow.
//!
//! There are two [`Line`]s. The *interactive* queue holds tasks that had run out of work at the end of their last poll.
//! The *bulk* queue holds tasks that yielded with work left. The interactive queue has priority, but leaves a fifth of
//! the time to the bulk queue. So request-response clients, however busy, rarely wait behind clients that send
//! continuously, and the latter still make progress.

use std::collections::BTreeMap;
use std::net::IpAddr;

use slab::Slab;

use super::line::Line;

pub(super) type Nanos = u64;

/// The most CPU time that other flows get ahead of a flow whose last poll was long. It is capped because the flow may
/// not be at fault: the machine can pause in the middle of a poll.
pub(super) const OWED_NANOS_MAX: Nanos = 20_000_000;

/// The ratio of interactive to bulk CPU time while both queues have tasks.
const FIRST_OVER_SECOND: Nanos = 4;

/// The scheduler for ready client tasks of type `T`.
pub(super) struct Users<T> {
    users: Slab<User>,
    ids: BTreeMap<IpAddr, usize>,
    first: Line<T>,
    second: Line<T>,
    /// CPU time left for the interactive queue before the bulk queue runs again.
    owed_first: Nanos,
    /// The flow being served, until its poll has been charged.
    served: Option<Served>,
}

struct User {
    address: IpAddr,
    /// Number of live tasks.
    tasks: usize,
}

#[derive(Clone, Copy)]
struct Served {
    user: usize,
    in_first: bool,
}

impl<T> Default for Users<T> {
    fn default() -> Self {
        Users {
            users: Slab::new(),
            ids: BTreeMap::new(),
            first: Line::default(),
            second: Line::default(),
            owed_first: 0,
            served: None,
        }
    }
}

impl<T> Users<T> {
    /// Registers a task for `address`. Returns the flow id, which is valid until [`Users::leave`].
    pub(super) fn join(&mut self, address: IpAddr) -> usize {
        let users = &mut self.users;
        let new = || users.insert(User { address, tasks: 0 });
        let id = *self.ids.entry(address).or_insert_with(new);
        self.users[id].tasks += 1;
        id
    }

    /// Unregisters a task that has finished and is no longer queued.
    pub(super) fn leave(&mut self, id: usize) {
        self.users[id].tasks -= 1;
        // A flow that is being served is removed only after its poll has been charged.
        if self.served.is_none_or(|served| served.user != id) {
            self.forget_if_gone(id);
        }
    }

    fn forget_if_gone(&mut self, id: usize) {
        if self.users[id].tasks == 0 {
            let user = self.users.remove(id);
            self.ids.remove(&user.address);
            self.first.forget(id);
            self.second.forget(id);
        }
    }

    /// Returns whether no flow is waiting. The flow being served is not counted.
    pub(super) fn is_empty(&self) -> bool {
        self.first.is_empty() && self.second.is_empty()
    }

    /// Queues a ready task. `more` means that it yielded with work left, and selects the bulk queue.
    pub(super) fn push(&mut self, id: usize, task: T, more: bool) {
        match more {
            false => self.first.push(id, task),
            true => self.second.push(id, task),
        }
    }

    /// Returns the next task to poll. The caller must charge its poll before popping again.
    pub(super) fn pop(&mut self) -> Option<T> {
        let in_first = !self.first.is_empty() && (self.owed_first > 0 || self.second.is_empty());
        let line = match in_first {
            true => &mut self.first,
            false => &mut self.second,
        };
        let (user, task) = line.pop()?;
        self.served = Some(Served { user, in_first });
        Some(task)
    }

    /// Calls [`Users::charge`] and then [`Users::pop`]. If no other flow is waiting, an interactive flow continues
    /// without being charged.
    pub(super) fn pop_after(&mut self, took: Nanos) -> Option<T> {
        let alone = self
            .served
            .filter(|served| served.in_first && self.is_empty());
        alone
            .and_then(|served| self.first.pop_of(served.user))
            .or_else(|| {
                self.charge(took);
                self.pop()
            })
    }

    /// Charges the most recently popped task's flow for a poll that took `took`.
    pub(super) fn charge(&mut self, took: Nanos) {
        let Some(Served { user, in_first }) = self.served.take() else {
            return;
        };
        if in_first {
            self.first.charge(user, took);
            self.owed_first = self.owed_first.saturating_sub(took);
        } else {
            self.second.charge(user, took);
            if !self.first.is_empty() {
                self.owed_first = took.saturating_mul(FIRST_OVER_SECOND).min(OWED_NANOS_MAX);
            }
        }
        self.forget_if_gone(user);
    }

    /// Removes all ready tasks, at shard shutdown.
    pub(super) fn drain(&mut self) -> Vec<T> {
        self.first.drain().chain(self.second.drain()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Nanos = 1000;

    fn address(number: u32) -> IpAddr {
        IpAddr::V4(number.into())
    }

    #[test]
    fn who_asks_often_goes_before_those_who_always_want_more_and_these_get_on() {
        // 200 always-busy flows, and one interactive flow that wants more CPU time than any of them gets.
        let mut users = Users::default();
        for number in 0..200 {
            let id = users.join(address(number));
            users.push(id, id, true);
        }
        let often = users.join(address(200));
        let mut served = [0; 201];
        for _ in 0..5_000 {
            users.push(often, often, false);
            let mut before = 0;
            loop {
                let user = users.pop().unwrap();
                served[user] += 1;
                users.charge(100 * US);
                if user == often {
                    break;
                }
                users.push(user, user, true);
                before += 1;
            }
            assert!(before <= 1, "waited for {before} polls");
        }
        let more: u32 = served[..200].iter().sum();
        assert!((1_200..=1_300).contains(&more), "bulk flows got {more} polls, expected a fifth of all");
        assert!(served[..200].iter().all(|polls| *polls >= 6), "{served:?}");
    }

    #[test]
    fn nothing_is_left_of_users_that_have_gone() {
        let mut users = Users::default();
        let (one, other) = (users.join(address(0)), users.join(address(1)));
        for (id, more) in [(one, false), (other, true), (one, true)] {
            users.push(id, id, more);
        }
        assert_eq!(users.drain().len(), 3);
        assert!(users.is_empty() && users.pop().is_none());
        users.leave(one);
        // The other flow's last task finishes while it is being polled.
        users.push(other, 0, false);
        assert_eq!(users.pop(), Some(0));
        users.leave(other);
        users.charge(10 * US);
        assert!(users.ids.is_empty() && users.users.is_empty());
        let id = users.join(address(9));
        users.push(id, 5, false);
        assert_eq!(users.pop(), Some(5));
        users.charge(10 * US);
        users.leave(id);
        assert!(users.is_empty() && users.pop().is_none());
    }
}
