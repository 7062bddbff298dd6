//! Memory budgets for coordinator state.
//!
//! State is charged to an [`Owner`], and each step receives the [`MemoryBudget`] of the owner that
//! pays for it. Owners share the limit by the rule of [`tailwater_fair_share`], so the largest
//! holder is rejected first. New entries are rejected before existing entries stop growing, and
//! ordinary users before administrators. The rule is applied to these parts of the limit:
//!
//! | | new entries | growth of existing entries |
//! |---|---|---|
//! | ordinary users | 13/16 | 14/16 |
//! | administrators and the cluster | 14/16 | 16/16 |
//!
//! Records replayed from the log are always accepted.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_fair_share::{Priority, Rejection, Usage};

/// A principal to which state is charged.
///
/// Where an owner is optional, `None` stands for the cluster itself, and for every client if ACLs
/// are not enforced. Such state counts only towards the total, and may use the reserve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The principal, such as `User:alice`.
    pub principal: Arc<str>,
    /// Whether the principal may use the reserve.
    pub priority: Priority,
}

/// The error returned when the memory budget, or the owner's share of it, is exhausted. The amounts
/// are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryLimitExceeded(pub Rejection);

/// The memory that one step of a coordinator may allocate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    usage: Usage,
    priority: Priority,
}

impl MemoryBudget {
    /// An unlimited budget.
    pub const UNBOUNDED: MemoryBudget = MemoryBudget {
        usage: Usage {
            limit: usize::MAX,
            total: 0,
            owned: 0,
        },
        priority: Priority::Reserved,
    };

    /// Returns what remains of `budget` for state without an owner, when `used` bytes are in use.
    pub fn remaining(used: u64, budget: u64) -> MemoryBudget {
        MemoryBudget {
            usage: Usage {
                limit: to_units(budget),
                total: to_units(used),
                owned: 0,
            },
            priority: Priority::Reserved,
        }
    }

    /// Returns this budget as it applies to `owner`, given the `charges` of all owners.
    #[must_use]
    pub fn for_owner(self, owner: Option<&Owner>, charges: &Charges) -> MemoryBudget {
        let Some(owner) = owner else {
            return self;
        };
        MemoryBudget {
            usage: Usage {
                owned: to_units(charges.held_by(&owner.principal)),
                ..self.usage
            },
            priority: owner.priority,
        }
    }

    /// Counts `bytes` that are charged to another account towards the owner's share.
    pub fn count_as_owned(&mut self, bytes: u64) {
        self.usage.owned = self.usage.owned.saturating_add(to_units(bytes));
    }

    /// Reserves memory for a new entry.
    ///
    /// # Errors
    /// Fails if `bytes` do not fit in the budget, or in the owner's share of it.
    pub fn reserve_new(&mut self, bytes: u64) -> Result<(), MemoryLimitExceeded> {
        let withheld_sixteenths = match self.priority {
            Priority::Normal => 3,
            Priority::Reserved => 2,
        };
        self.take(bytes, withheld_sixteenths)
    }

    /// Reserves memory for the growth of an existing entry.
    ///
    /// # Errors
    /// Fails if `bytes` do not fit in the budget, or in the owner's share of it.
    pub fn reserve_growth(&mut self, bytes: u64) -> Result<(), MemoryLimitExceeded> {
        let withheld_sixteenths = match self.priority {
            Priority::Normal => 2,
            Priority::Reserved => 0,
        };
        self.take(bytes, withheld_sixteenths)
    }

    fn take(&mut self, bytes: u64, withheld_sixteenths: usize) -> Result<(), MemoryLimitExceeded> {
        let bytes = to_units(bytes);
        let usage = Usage {
            limit: self.usage.limit - self.usage.limit / 16 * withheld_sixteenths,
            ..self.usage
        };
        usage
            .check(bytes, self.priority)
            .map_err(MemoryLimitExceeded)?;

        self.usage.total = self.usage.total.saturating_add(bytes);
        self.usage.owned = self.usage.owned.saturating_add(bytes);
        Ok(())
    }
}

fn to_units(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Bytes by principal: either what each one holds, or by how much that has changed.
///
/// A state machine collects its changes in one instance. The broker moves them to the totals that
/// all coordinators of a shard share, so a step costs nothing for the owners that it leaves alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Charges(BTreeMap<Arc<str>, i64>);

impl Charges {
    /// Records that something of `principal` has changed its size from `before` to `after` bytes.
    pub fn resize(&mut self, principal: &Arc<str>, before: u64, after: u64) {
        self.add(principal, after.cast_signed() - before.cast_signed());
    }

    /// Adds `bytes`, which may be negative, to the amount of `principal`.
    pub fn add(&mut self, principal: &Arc<str>, bytes: i64) {
        if bytes == 0 {
            return;
        }
        let amount = self.0.entry(Arc::clone(principal)).or_default();
        *amount += bytes;
        if *amount == 0 {
            self.0.remove(principal);
        }
    }

    /// Returns the amount of `principal`, or 0 if the amount is negative.
    pub fn held_by(&self, principal: &str) -> u64 {
        let amount = self.0.get(principal).copied().unwrap_or(0);
        u64::try_from(amount).unwrap_or(0)
    }

    /// Returns each principal whose amount is not 0, with that amount.
    pub fn amounts(&self) -> impl Iterator<Item = (&Arc<str>, i64)> {
        self.0.iter().map(|(principal, bytes)| (principal, *bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_of_ordinary_users_leaves_room_for_an_administrators_new_entries() {
        const LIMIT: u64 = 16_000;
        let mut charges = Charges::default();
        let mut used = 0;
        for number in 0..5_000 {
            let owner = Owner {
                principal: format!("User:{number}").into(),
                priority: Priority::Normal,
            };
            let mut budget = MemoryBudget::remaining(used, LIMIT).for_owner(Some(&owner), &charges);
            while budget.reserve_growth(1).is_ok() {
                charges.add(&owner.principal, 1);
                used += 1;
            }
        }
        assert_eq!(used, 13_125);

        let mut budget = MemoryBudget::remaining(used, LIMIT);
        assert_eq!(budget.reserve_new(875), Ok(()));
        assert!(budget.reserve_new(1).is_err());
        assert_eq!(budget.reserve_growth(2_000), Ok(()));
    }
}
