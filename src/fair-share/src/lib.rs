//! The one rule by which owners, such as users, share a limited resource.
//!
//! A limit that is first come, first served lets one user block all others. A fixed share for each
//! user only raises the number of users that it takes. Here the share depends on what is left: *the
//! fuller a budget is, the less one owner may hold of it.* The largest holder is therefore always
//! the first to be rejected, and room remains for newcomers although nothing is ever taken away.
//!
//! The last sixteenth of a budget is a reserve for administrators and for the cluster itself. Of
//! the rest, an owner may hold the cube of twice the fraction that would remain free:
//!
//! | free after the request | one owner may hold |
//! |---|---|
//! | 1/2 | everything |
//! | 1/4 | 1/8 |
//! | 1/10 | 1/125 |
//! | 1/100 | 1/125,000 |
//!
//! This is the dynamic threshold of switches with shared buffers (Choudhury and Hahne, "Dynamic
//! queue length thresholds for shared-memory packet switches", 1998), with a cubic threshold in
//! place of their linear one. Their switch drops packets until a queue fits its threshold, whereas
//! acknowledged state cannot be dropped. With a linear threshold, each greedy owner would halve the
//! free space for good. With the cube, 3% is still free after 64 of them.
//!
//! ```
//! use tailwater_fair_share::{FairBudget, Priority};
//!
//! let mut budget = FairBudget::new(1600);
//! while budget.try_charge(&"greedy", 1, Priority::Normal).is_ok() {}
//! assert_eq!(budget.held_by(&"greedy"), 873);
//!
//! assert!(budget.try_charge(&"newcomer", 100, Priority::Normal).is_ok());
//! assert!(budget.try_charge(&"admin", 627, Priority::Reserved).is_ok());
//! ```

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;

/// The reserve is one part in this many of a limit, rounded up.
const RESERVE_DIVISOR: usize = 16;

/// Whether a request may use the reserve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// A request of an ordinary user, which is subject to the owner's share.
    #[default]
    Normal,
    /// A request of an administrator or of the cluster itself, which only has to fit in the limit.
    /// Where there is no access control, every request has this priority.
    Reserved,
}

/// The state of a budget as one owner sees it, in the budget's units, such as bytes.
///
/// Code that already counts what each owner holds calls [`Usage::check`]. Other code keeps the
/// counts in a [`FairBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The size of the budget.
    pub limit: usize,
    /// What all owners hold together. It can exceed a limit that has been lowered.
    pub total: usize,
    /// What this owner holds.
    pub owned: usize,
}

impl Usage {
    /// Decides whether the owner may take `units` more. A request for nothing always succeeds, and
    /// an owner's first unit only has to fit outside the reserve.
    ///
    /// # Errors
    /// The units do not fit in the budget, or in the owner's share of it.
    pub fn check(self, units: usize, priority: Priority) -> Result<(), Rejection> {
        if units == 0 {
            return Ok(());
        }

        let capacity = match priority {
            Priority::Normal => self.limit - self.limit.div_ceil(RESERVE_DIVISOR),
            Priority::Reserved => self.limit,
        };
        let Some(free) = capacity.checked_sub(self.total.saturating_add(units)) else {
            return Err(Rejection::Full(self));
        };

        if priority == Priority::Normal
            && self.owned.saturating_add(units) > share(capacity, free).max(1)
        {
            return Err(Rejection::ShareExceeded(self));
        }
        Ok(())
    }
}

/// Returns `capacity * (2 * free / capacity)^3`, for `free <= capacity` and `capacity > 0`.
fn share(capacity: usize, free: usize) -> usize {
    if free >= capacity.div_ceil(2) {
        return capacity;
    }

    // Each factor is below 2^64, and each quotient is below `capacity`.
    let twice_free = 2 * free as u128;
    let capacity = capacity as u128;
    let share = twice_free * twice_free / capacity * twice_free / capacity;
    usize::try_from(share).expect("a share is smaller than the capacity")
}

/// The reason why a request was rejected, with the usage before the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The request is larger than what is left for its [`Priority`].
    Full(Usage),
    /// The owner would hold too much of what is left.
    ShareExceeded(Usage),
}

impl fmt::Display for Rejection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full(usage) => write!(
                formatter,
                "the request does not fit: {} of {} are in use",
                usage.total, usage.limit
            ),
            Self::ShareExceeded(usage) => write!(
                formatter,
                "the request exceeds this user's share: the user holds {}, and {} of {} are in use",
                usage.owned, usage.total, usage.limit
            ),
        }
    }
}

impl std::error::Error for Rejection {}

/// A limit, and how much of it each owner holds. An owner that holds nothing takes no memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FairBudget<K> {
    limit: usize,
    total: usize,
    by_owner: BTreeMap<K, usize>,
}

impl<K: Ord> FairBudget<K> {
    /// Creates an unused budget of `limit` units.
    #[must_use]
    pub const fn new(limit: usize) -> Self {
        Self {
            limit,
            total: 0,
            by_owner: BTreeMap::new(),
        }
    }

    /// Returns the size of the budget.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Changes the size of the budget. Owners keep what they hold.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Returns what all owners hold together.
    #[must_use]
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns what `owner` holds.
    pub fn held_by<Q: Ord + ?Sized>(&self, owner: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        self.by_owner.get(owner).copied().unwrap_or(0)
    }

    /// Returns the state of the budget as `owner` sees it.
    pub fn usage<Q: Ord + ?Sized>(&self, owner: &Q) -> Usage
    where
        K: Borrow<Q>,
    {
        Usage {
            limit: self.limit,
            total: self.total,
            owned: self.held_by(owner),
        }
    }

    /// Returns each owner with what it holds, in the order of the owners.
    pub fn owners(&self) -> impl Iterator<Item = (&K, usize)> {
        self.by_owner.iter().map(|(owner, units)| (owner, *units))
    }

    /// Returns the owner that holds the most, whose connections, buffers or cache entries are the
    /// first to be evicted. This visits every owner.
    #[must_use]
    pub fn largest_owner(&self) -> Option<&K> {
        let (owner, _) = self.owners().max_by_key(|(_, units)| *units)?;
        Some(owner)
    }

    /// Charges `units` to `owner` if [`Usage::check`] allows it.
    ///
    /// # Errors
    /// The units do not fit in the budget, or in the owner's share of it.
    pub fn try_charge<Q: Ord + ToOwned<Owned = K> + ?Sized>(
        &mut self,
        owner: &Q,
        units: usize,
        priority: Priority,
    ) -> Result<(), Rejection>
    where
        K: Borrow<Q>,
    {
        self.usage(owner).check(units, priority)?;
        self.charge(owner, units);
        Ok(())
    }

    /// Charges `units` to `owner` without a check, for state that was admitted earlier and is being
    /// loaded.
    pub fn charge<Q: Ord + ToOwned<Owned = K> + ?Sized>(&mut self, owner: &Q, units: usize)
    where
        K: Borrow<Q>,
    {
        if units == 0 {
            return;
        }

        self.total += units;
        if let Some(held) = self.by_owner.get_mut(owner) {
            *held += units;
        } else {
            self.by_owner.insert(owner.to_owned(), units);
        }
    }

    /// Returns `units` of `owner` to the budget.
    ///
    /// # Panics
    /// The owner holds fewer units.
    pub fn release<Q: Ord + ?Sized>(&mut self, owner: &Q, units: usize)
    where
        K: Borrow<Q>,
    {
        if units == 0 {
            return;
        }

        let held = self.by_owner.get_mut(owner).filter(|held| **held >= units);
        let held = held.expect("an owner releases only what it was charged");
        *held -= units;
        self.total -= units;
        if *held == 0 {
            self.by_owner.remove(owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets `owner` take all that it can, in ever smaller requests.
    fn fill(budget: &mut FairBudget<u32>, owner: u32) {
        let mut units = budget.limit();
        while units > 0 {
            if budget.try_charge(&owner, units, Priority::Normal).is_err() {
                units /= 2;
            }
        }
    }

    #[test]
    fn greedy_owners_leave_room_for_a_newcomer() {
        let mut budget = FairBudget::new(64 << 20);
        for owner in 0..64 {
            fill(&mut budget, owner);
        }
        assert_eq!(budget.largest_owner(), Some(&0));
        assert_eq!(budget.try_charge(&64, 8 << 10, Priority::Normal), Ok(()));

        for owner in 65..1000 {
            fill(&mut budget, owner);
        }
        assert_eq!(budget.try_charge(&1000, 128, Priority::Normal), Ok(()));
    }

    #[test]
    fn smaller_holder_is_never_rejected_before_a_larger_one() {
        for total in 0..=200 {
            for owned in 1..=total {
                let is_admitted = |owned| {
                    let usage = Usage {
                        limit: 200,
                        total,
                        owned,
                    };
                    usage.check(1, Priority::Normal).is_ok()
                };
                assert!(is_admitted(owned - 1) || !is_admitted(owned));
            }
        }
    }

    #[test]
    fn only_reserved_requests_reach_the_reserve() {
        let mut budget = FairBudget::new(32);
        for owner in 0..100 {
            fill(&mut budget, owner);
        }
        assert_eq!(budget.total(), 30);

        assert_eq!(budget.try_charge(&0, 2, Priority::Reserved), Ok(()));
        let rejection = budget.try_charge(&0, 1, Priority::Reserved);
        assert!(matches!(rejection, Err(Rejection::Full(_))));
    }

    #[test]
    fn release_forgets_an_owner_that_holds_nothing() {
        let mut budget = FairBudget::<String>::new(10);
        budget.charge("alice", 20);
        assert!(budget.try_charge("alice", 0, Priority::Normal).is_ok());

        budget.release("alice", 20);
        assert_eq!(budget, FairBudget::new(10));
    }

    #[test]
    fn largest_limit_does_not_overflow() {
        let mut budget = FairBudget::new(usize::MAX);
        fill(&mut budget, 0);
        fill(&mut budget, 1);
        assert!(budget.held_by(&1) < budget.held_by(&0));
    }
}
