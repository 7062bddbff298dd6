//! A limit on the total cost of an operation, which keeps a hostile schema or record from using
//! unlimited time or memory.
//!
//! Loading, validation and comparison each create a [`Budget`], and call [`Budget::spend`] as they
//! work. The unit is the caller's choice: bytes of memory, or *steps* of roughly constant CPU time.

use tailwater_schema_format::{SchemaError, check_limit};

/// A counter that fails once it passes its limit.
pub(crate) struct Budget {
    /// The name of the limited quantity, for the error message.
    what: &'static str,
    limit: usize,
    spent: usize,
}

impl Budget {
    pub(crate) fn new(what: &'static str, limit: usize) -> Self {
        Self {
            what,
            limit,
            spent: 0,
        }
    }

    pub(crate) fn spent(&self) -> usize {
        self.spent
    }

    pub(crate) fn spend(&mut self, cost: usize) -> Result<(), SchemaError> {
        self.spent = self.spent.saturating_add(cost);
        check_limit(self.what, self.spent, self.limit)
    }
}
