//! The controller, which decides every metadata change on shard 0.
//!
//! It is a deterministic state machine: a request comes with its external inputs (new IDs) and returns results plus the
//! records to log. The records are applied to the state immediately, because a snapshot must contain everything handed
//! to the log. Results may be sent only after the records are durable and every shard has the new image;
//! `metadata::service` ensures that, one request at a time.

mod configs;
mod create;
mod delete;
#[cfg(test)]
mod limit_tests;
mod partitions;
mod security;
mod shadow;
#[cfg(test)]
mod tests;

use super::limits::{TOPIC_CONFIG_BYTES_MAX, config_usage};
use super::record::MetadataRecord;
use super::state::MetadataState;
use crate::BrokerError;
use crate::config::Overrides;
use crate::nodes::Nodes;
pub(crate) use configs::{broker_scope, unexpected_broker_id, unknown_resource};
pub use security::{AlteredCredentials, SecurityError, SecurityResult, Upsertion};
pub use shadow::SourceTopic;
use std::collections::BTreeSet;
use tailwater_shards::mutant::{self, Mutant};
use uuid::Uuid;

/// The most partitions that one request may ask for, as in Kafka.
pub(crate) const REQUEST_PARTITIONS_MAX: usize = 10_000;
/// The maximum partition count of one topic.
pub(crate) const TOPIC_PARTITIONS_MAX: usize = 100_000;
/// The maximum partition count over all topics, because every partition permanently uses memory.
pub(crate) const ALL_PARTITIONS_MAX: usize = 200_000;
/// The number of producer IDs allocated per block.
pub(crate) const PRODUCER_ID_BLOCK: i64 = 1000;
/// The size of the producer ID range reserved for each generation (process run).
pub(crate) const PRODUCER_IDS_PER_GENERATION: i64 = 1 << 40;

/// A request's results, with the records that must be durable before the results are sent.
#[derive(Debug)]
pub(crate) struct Decision<T> {
    /// The results for the response.
    pub(crate) outcomes: T,
    /// The records to log, in order; empty if nothing changed.
    pub(crate) changes: Vec<MetadataRecord>,
}

impl<T> Decision<T> {
    /// Transforms the results, keeping the records.
    pub(crate) fn map<U>(self, outcomes: impl FnOnce(T) -> U) -> Decision<U> {
        Decision {
            outcomes: outcomes(self.outcomes),
            changes: self.changes,
        }
    }
}

/// The metadata state machine.
#[derive(Clone)]
pub(crate) struct Controller {
    state: MetadataState,
    generation: u64,
    nodes: Nodes,
}

impl Controller {
    /// Creates a controller from replayed state.
    pub(crate) fn new(state: MetadataState, generation: u64, nodes: Nodes) -> Self {
        Self {
            state,
            generation,
            nodes,
        }
    }

    /// Returns the state, including all changes decided so far.
    pub(crate) fn state(&self) -> &MetadataState {
        &self.state
    }

    /// Returns the first producer ID of this generation (process run). Each generation has its own ID range, because
    /// corruption may have lost earlier allocation records. A batch with a reused ID could be mistaken for a duplicate,
    /// and be acknowledged without being stored.
    fn first_producer_id(&self) -> i64 {
        if mutant::is(Mutant::ProducerIdsReused) {
            return 0;
        }
        let generation = i64::try_from(self.generation).unwrap_or(i64::MAX);
        generation.saturating_mul(PRODUCER_IDS_PER_GENERATION)
    }

    /// Allocates a block of producer IDs and returns the first.
    pub(crate) fn grant_producer_ids(&mut self) -> Decision<Result<i64, BrokerError>> {
        let first = self.state.next_producer_id().max(self.first_producer_id());
        let Some(end) = first.checked_add(PRODUCER_ID_BLOCK) else {
            let detail = "producer IDs are exhausted".to_owned();
            return self.take_all(Err(BrokerError::Unexpected { detail }), Vec::new());
        };
        self.take_all(Ok(first), vec![MetadataRecord::GrantProducerIds { end }])
    }

    /// Applies `changes` to the state and returns them as a decision.
    pub(crate) fn take_all<T>(&mut self, outcomes: T, changes: Vec<MetadataRecord>) -> Decision<T> {
        changes.iter().for_each(|change| self.take(change));
        Decision { outcomes, changes }
    }

    /// Applies a record to the state.
    fn take(&mut self, change: &MetadataRecord) {
        self.state
            .apply(change)
            .expect("controller produced a record that cannot be applied");
    }

    /// Validates a manual replica assignment, with Kafka's order of checks and messages.
    fn check_assignment(
        &self,
        brokers: &[i32],
        replicas: Option<usize>,
    ) -> Result<(), BrokerError> {
        let reject = |message: String| Err(BrokerError::InvalidReplicaAssignment(message));
        if brokers.is_empty() {
            return reject(
                "The manual partition assignment includes an empty replica list.".to_owned(),
            );
        }
        let mut sorted = brokers.to_vec();
        sorted.sort_unstable();
        let mut previous = None;
        for broker in sorted {
            if !self.nodes.has(broker) {
                return reject(format!(
                    "The manual partition assignment includes broker {broker}, but no such broker is registered."
                ));
            }
            if previous == Some(broker) {
                return reject(format!(
                    "The manual partition assignment includes the broker {broker} more than once."
                ));
            }
            previous = Some(broker);
        }
        match replicas {
            Some(replicas) if replicas != brokers.len() => reject(format!(
                "The manual partition assignment includes a partition with {} replica(s), but this is not consistent with previous partitions, which have {replicas} replica(s).",
                brokers.len()
            )),
            // A partition's shard is derived from its topic ID and cannot be chosen.
            _ if self.nodes.count() > 1 => reject(
                "A manual partition assignment cannot be followed: the brokers are shards of one process, which places partitions itself.".to_owned(),
            ),
            _ => Ok(()),
        }
    }

    /// Checks that replacing a topic's `old` configs with `new` keeps the total config size of all topics within its
    /// limit.
    fn check_topic_config_size(&self, old: &Overrides, new: &Overrides) -> Result<(), BrokerError> {
        let added = config_usage(new)
            .bytes
            .saturating_sub(config_usage(old).bytes);
        if added > 0 && self.state.image().topic_config_bytes() + added > TOPIC_CONFIG_BYTES_MAX {
            return Err(BrokerError::PolicyViolation(format!(
                "This broker keeps at most {TOPIC_CONFIG_BYTES_MAX} bytes of topic configs."
            )));
        }
        Ok(())
    }

    /// Checks the per-topic and broker-wide partition limits.
    fn check_partition_limits(
        &self,
        topic_partitions: usize,
        added: usize,
    ) -> Result<(), BrokerError> {
        if topic_partitions > TOPIC_PARTITIONS_MAX {
            return Err(BrokerError::PolicyViolation(format!(
                "A topic may have at most {TOPIC_PARTITIONS_MAX} partitions."
            )));
        }
        if self.state.image().partition_count() + added > ALL_PARTITIONS_MAX {
            return Err(BrokerError::PolicyViolation(format!(
                "This broker holds at most {ALL_PARTITIONS_MAX} partitions."
            )));
        }
        Ok(())
    }
}

/// Splits a request into the entries whose key occurs once, and the keys that are repeated.
fn split_duplicates<T, K: Ord>(parts: &[T], key: fn(&T) -> &K) -> (Vec<&T>, BTreeSet<&K>) {
    let mut seen = BTreeSet::new();
    let duplicates: BTreeSet<&K> = parts.iter().map(key).filter(|k| !seen.insert(*k)).collect();
    let unique = parts.iter().filter(|part| !duplicates.contains(key(part)));
    (unique.collect(), duplicates)
}

/// Returns one INVALID_REQUEST result for each repeated key.
fn reject_duplicates<K: Clone, T>(
    duplicates: BTreeSet<&K>,
    message: &str,
) -> Vec<(K, Result<T, BrokerError>)> {
    let rejection = || Err(BrokerError::InvalidRequest(message.to_owned()));
    duplicates
        .iter()
        .map(|&key| (key.clone(), rejection()))
        .collect()
}

/// Returns the error for a request that creates too many partitions.
fn too_many_partitions() -> BrokerError {
    BrokerError::PolicyViolation("Excessively large number of partitions per request.".to_owned())
}

/// A source of new topic IDs.
pub(crate) type TopicIdSource<'a> = &'a mut dyn FnMut() -> Uuid;
