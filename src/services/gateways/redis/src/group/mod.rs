//! Redis consumer groups. A group has a cursor in its stream, and a list of *pending* entries,
//! which have been delivered to a consumer and not yet acknowledged.
//!
//! The groups of a stream are a replicated state machine, whose log is a second topic. A command
//! chooses its entries from the gateway's copy of the `state`, appends an `operation` to the `log`,
//! and replies with what that operation does at its place in the log. Every gateway applies the
//! same operations in the same order, so all agree on who got an entry, and none has to own a
//! group.
//!
//! Kafka's own mechanisms do not fit. Share groups have no named consumers, claims or unlimited
//! pending list, and committed offsets have no conditional write. One topic for all streams would
//! need a user of the gateway's own, and would make every gateway hold every tenant's groups.

mod claim;
mod commands;
mod inspection;
mod log;
mod operation;
mod read;
mod record;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use claim::{ClaimRequest, Selection};
pub(crate) use commands::{Acknowledgements, GroupAction, GroupCommand, StartId};
pub(crate) use inspection::{Inspection, PendingQuery};
pub(crate) use log::SharedReplica;
pub(crate) use operation::{ClaimTerms, DeliveryTime};
pub(crate) use read::GroupReader;
