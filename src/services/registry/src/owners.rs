//! The owners of what the registry stores, and the budgets that they share.
//!
//! A version, configuration or mode belongs to the principal that created it. The owner is a header
//! of the record, so that keys and values stay in Confluent's format. The records of other
//! registries have no such header, and belong to the owner with the empty name.

use tailwater_client::{Header, Record};
use tailwater_fair_share::{FairBudget, Priority, Rejection, Usage};
use tailwater_service::StateKind;

use crate::error::ApiError;

const OWNER_HEADER: &str = "tailwater.owner";

/// The size of the index with which a broker validates schema ids (`schema_ids` in the broker). The
/// broker does not know owners, and rejects new ids of all users once its index is full, so the
/// registry admits to it.
const INDEX_BYTES_MAX: usize = 32 << 20;
/// The size of a subject in that index, without its name and versions.
const INDEX_SUBJECT_BYTES: usize = 320;
const INDEX_VERSION_BYTES: usize = 48;

/// The principal that sends a write.
#[derive(Debug, Clone, Default)]
pub(crate) struct Author {
    pub(crate) name: String,
    pub(crate) priority: Priority,
}

/// Returns the header that names a record's owner.
pub(crate) fn owner_header(owner: &str) -> Header {
    Header {
        key: OWNER_HEADER.into(),
        value: Some(owner.to_owned().into()),
    }
}

/// Returns the name of a record's owner, which is empty if the record has none.
pub(crate) fn owner_of(record: &Record) -> &str {
    let header = record
        .headers
        .iter()
        .find(|header| header.key == OWNER_HEADER);
    let name = header.and_then(|header| str::from_utf8(header.value.as_deref()?).ok());
    name.unwrap_or_default()
}

/// The bytes that something takes in each budget.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cost {
    memory: usize,
    index: usize,
}

impl Cost {
    /// Returns the cost of something that only the registry keeps.
    pub(crate) fn of_memory(memory: usize) -> Self {
        Self { memory, index: 0 }
    }

    /// Returns the cost of a version that takes `memory` in the registry.
    pub(crate) fn of_version(subject: &str, memory: usize) -> Self {
        let index = if is_indexed(subject) {
            INDEX_VERSION_BYTES
        } else {
            0
        };
        Self { memory, index }
    }

    /// Returns the cost of a subject without its versions.
    pub(crate) fn of_subject(subject: &str) -> Self {
        let index = if is_indexed(subject) {
            INDEX_SUBJECT_BYTES + subject.len()
        } else {
            0
        };
        Self { memory: 0, index }
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            memory: self.memory + other.memory,
            index: self.index + other.index,
        }
    }
}

/// Returns whether brokers index a subject, because it can belong to a topic.
fn is_indexed(subject: &str) -> bool {
    subject.ends_with("-key") || subject.ends_with("-value")
}

/// What each owner holds of the registry's memory and of the brokers' index, in bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Holdings {
    pub(crate) memory: FairBudget<String>,
    pub(crate) index: FairBudget<String>,
}

impl Default for Holdings {
    fn default() -> Self {
        Self {
            memory: FairBudget::new(StateKind::Schemas.bytes_max()),
            index: FairBudget::new(INDEX_BYTES_MAX),
        }
    }
}

impl Holdings {
    pub(crate) fn charge(&mut self, owner: &str, cost: Cost) {
        self.memory.charge(owner, cost.memory);
        self.index.charge(owner, cost.index);
    }

    pub(crate) fn release(&mut self, owner: &str, cost: Cost) {
        self.memory.release(owner, cost.memory);
        self.index.release(owner, cost.index);
    }

    /// Fails unless `author` may store something more, after the uncommitted writes in `pending`.
    pub(crate) fn check(
        &self,
        pending: &Self,
        author: &Author,
        cost: Cost,
    ) -> Result<(), ApiError> {
        let check = |stored: &FairBudget<String>, pending: &FairBudget<String>, bytes| {
            let usage = Usage {
                limit: stored.limit(),
                total: stored.total() + pending.total(),
                owned: stored.held_by(&author.name) + pending.held_by(&author.name),
            };
            usage.check(bytes, author.priority)
        };

        check(&self.memory, &pending.memory, cost.memory).map_err(|rejection| {
            no_room(
                "the registry's memory, a sixteenth of --services-memory",
                rejection,
            )
        })?;

        // The index matters only to clusters that validate ids, so an administrator may exceed it.
        if author.priority == Priority::Reserved {
            return Ok(());
        }
        check(&self.index, &pending.index, cost.index)
            .map_err(|rejection| no_room("the brokers' index of schema ids", rejection))
    }
}

fn no_room(budget: &str, rejection: Rejection) -> ApiError {
    ApiError::NotPermitted(format!(
        "There is no room in {budget}: {rejection} (bytes). Delete schemas permanently, or \
         configurations. An administrator can list their owners at /owners"
    ))
}
