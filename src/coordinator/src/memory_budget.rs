//! Memory budgets for coordinator state.
//!
//! Each step receives the remaining budget ([`MemoryBudget`]). New entries are rejected first,
//! while existing entries may grow slightly further. Records replayed from the log are always
//! accepted.

/// The error returned when the memory budget is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryLimitExceeded;

/// The number of additional bytes that a coordinator may allocate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    /// Bytes available for new entries.
    pub new: u64,
    /// Bytes available for the growth of existing entries. At least `new`.
    pub old: u64,
}

impl MemoryBudget {
    /// An unlimited budget.
    pub const UNBOUNDED: MemoryBudget = MemoryBudget {
        new: u64::MAX,
        old: u64::MAX,
    };

    /// Returns what remains of `budget` when `used` bytes are in use. One eighth of the budget is
    /// reserved for the growth of existing entries.
    pub const fn remaining(used: u64, budget: u64) -> MemoryBudget {
        MemoryBudget {
            new: (budget - budget / 8).saturating_sub(used),
            old: budget.saturating_sub(used),
        }
    }

    /// Reserves memory for a new entry.
    ///
    /// # Errors
    /// Fails if fewer than `bytes` are available.
    pub fn reserve_new(&mut self, bytes: u64) -> Result<(), MemoryLimitExceeded> {
        self.take(bytes, self.new)
    }

    /// Reserves memory for the growth of an existing entry.
    ///
    /// # Errors
    /// Fails if fewer than `bytes` are available.
    pub fn reserve_growth(&mut self, bytes: u64) -> Result<(), MemoryLimitExceeded> {
        self.take(bytes, self.old)
    }

    fn take(&mut self, bytes: u64, available: u64) -> Result<(), MemoryLimitExceeded> {
        if bytes > available {
            return Err(MemoryLimitExceeded);
        }
        self.new = self.new.saturating_sub(bytes);
        self.old = self.old.saturating_sub(bytes);
        Ok(())
    }
}
