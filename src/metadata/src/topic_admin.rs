//! The per-topic entries of CreateTopics, DeleteTopics and CreatePartitions, and their results.

use crate::TopicKey;
use crate::config::Overrides;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use uuid::Uuid;

/// One topic of a CreateTopics request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreateTopic {
    /// The topic's name.
    pub name: String,
    /// The partition count; -1 to use `num.partitions` or `assignments`.
    pub num_partitions: i32,
    /// The replication factor; -1 to use the default or `assignments`.
    pub replication_factor: i16,
    /// The manual replica assignment: each partition with its broker IDs. Empty if there is none.
    pub assignments: Vec<(i32, Vec<i32>)>,
    /// The configuration overrides.
    pub configs: Vec<(String, Option<String>)>,
}

/// A topic that was created, or only validated (`validate_only`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedTopic {
    /// The topic's ID; nil with `validate_only`.
    pub id: Uuid,
    /// The partition count.
    pub partitions: i32,
    /// The replication factor.
    pub replication_factor: i16,
    /// The topic's configuration overrides.
    pub overrides: Overrides,
}

/// The outcome for one topic of DeleteTopics, with errors of type `E`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeletedTopic<E> {
    /// The name or ID from the request.
    pub key: TopicKey,
    /// The topic's name, if known.
    pub name: Option<Arc<str>>,
    /// The topic's ID, if known.
    pub id: Option<Uuid>,
    /// `Ok` if the topic was deleted.
    pub result: Result<(), E>,
}

impl<E> DeletedTopic<E> {
    /// Creates a result that contains only the name or ID that the request gave.
    pub fn from_key(key: TopicKey, result: Result<(), E>) -> Self {
        let (name, id) = match &key {
            TopicKey::Name(name) => (Some(name.clone()), None),
            TopicKey::Id(id) => (None, Some(*id)),
        };
        Self {
            key,
            name,
            id,
            result,
        }
    }

    /// Converts the error to another type.
    pub fn err_into<F: From<E>>(self) -> DeletedTopic<F> {
        DeletedTopic {
            key: self.key,
            name: self.name,
            id: self.id,
            result: self.result.map_err(F::from),
        }
    }
}

/// One topic of a CreatePartitions request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreatePartitions {
    /// The topic's name.
    pub name: String,
    /// The new total partition count.
    pub count: i32,
    /// The broker IDs of each new partition, if assigned manually.
    pub assignments: Option<Vec<Vec<i32>>>,
}
