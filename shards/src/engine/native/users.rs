//! Whose ready tasks are polled next, when a shard has more to do than time.
//!
//! In the *first* [line](super::line) stand tasks that had done all they could when their last poll was
//! over, in the *second* those that had more to do. The first goes first, but leaves the second a fifth
//! of the time. So who asks now and then, however much in all, hardly waits for those who send without
//! end, and these get on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use slab::Slab;

use super::line::Line;

pub(super) type Nanos = u64;

/// What others are served at most before one whose last poll was long: it is not a user's to say how
/// long that was, as a machine may stop in the middle of one.
pub(super) const OWED_NANOS_MAX: Nanos = 20_000_000;

/// How much longer the first line is served than the second, while both wait.
const FIRST_OVER_SECOND: Nanos = 4;

/// See the module. `T` is a task that is ready.
pub(super) struct Users<T> {
    users: Slab<User>,
    ids: BTreeMap<IpAddr, usize>,
    first: Line<T>,
    second: Line<T>,
    /// How long the first line is served before it is the second's turn.
    owed_first: Nanos,
    /// Who is being served, until that is charged.
    served: Option<Served>,
}

struct User {
    address: IpAddr,
    /// As many as have not ended.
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
    /// A task begins for the user with that address; its number until [`Users::leave`].
    pub(super) fn join(&mut self, address: IpAddr) -> usize {
        let users = &mut self.users;
        let new = || users.insert(User { address, tasks: 0 });
        let id = *self.ids.entry(address).or_insert_with(new);
        self.users[id].tasks += 1;
        id
    }

    /// A task of the user has ended, and is not ready any more.
    pub(super) fn leave(&mut self, id: usize) {
        self.users[id].tasks -= 1;
        // What it is served now counts first.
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

    /// Whether nobody has anything ready, but perhaps the one that is being served.
    pub(super) fn is_empty(&self) -> bool {
        self.first.is_empty() && self.second.is_empty()
    }

    /// A task of the user is ready; with `more`, still.
    pub(super) fn push(&mut self, id: usize, task: T, more: bool) {
        match more {
            false => self.first.push(id, task),
            true => self.second.push(id, task),
        }
    }

    /// The task whose turn it is. What its poll took is to be charged before the next is taken.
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

    /// [`Users::charge`], then [`Users::pop`]. A user for whom nobody waits owes nothing, and keeps its turn.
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

    /// The poll of the task that was taken last took so long.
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

    /// All that are ready, when the shard ends.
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
        // Two hundred that never rest, and one that asks for more than any of them gets.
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
            assert!(before <= 1, "behind {before} polls");
        }
        let more: u32 = served[..200].iter().sum();
        assert!((1_200..=1_300).contains(&more), "{more} polls are a fifth");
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
        // The last task of the other ends while it is polled.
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
