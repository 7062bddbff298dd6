//! Changes a running view, because its query was replaced, because its input needs wider types, or
//! because a new release plans the query so differently that it cannot use the state.
//!
//! A view has one *current* version, which serves lookups and writes the view's topic. A change
//! produces a new version in the cheapest of three ways:
//!
//! | Method | When | What happens |
//! |---|---|---|
//! | keep | the state means the same to the new version | it takes the old one's place at once |
//! | replay | only the part above the last `GROUP BY` differs | it gets a copy of the state, and computes its rows from that |
//! | rebuild | otherwise | it reads the input again, beside the current version |
//!
//! In the last two cases the new version is the *successor*, and goes through these stages:
//!
//! ```text
//!   copy or catch up ──► compare with the topic ──► switch ──► write the difference ──► clean up
//!   └────── a failure leaves the current version as it is ┘
//! ```
//!
//! Each version has its own namespace in the view's store, and the [`ledger`] says which versions
//! exist. All of that is committed in the view's transactions, so a change continues after a crash.
//!
//! A second job would isolate the new query's memory, but would need a handover between two
//! transactional IDs. The new rows are compared with the topic and not with the old state, which
//! lacks closed windows and appended rows.

pub(crate) mod dependants;
pub(super) mod drift;
pub(super) mod ledger;
pub(super) mod planning;
pub(super) mod staging;
pub(super) mod successor;
#[cfg(test)]
mod tests;
pub(super) mod versions;
