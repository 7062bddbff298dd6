//! The controller: decides every change of the metadata, on shard 0.
//!
//! A plain state machine. A request comes in with what it needs from outside (fresh ids), and
//! outcomes go out with the changes to be logged; the state has them already, because a snapshot
//! must hold all that was handed to the log. Outcomes may be told once the changes are durable and
//! every shard has the new image; the glue in `metadata::service` sees to it, one request at a
//! time.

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

use super::change::Change;
use super::limits::{TOPIC_CONFIG_BYTES_MAX, config_usage};
use super::state::MetadataState;
use crate::BrokerError;
use crate::config::Overrides;
use crate::nodes::Nodes;
pub(crate) use configs::{broker_scope, unexpected_broker_id, unknown_resource};
pub use security::{AlteredCredentials, Refusable, SecurityRefusal, Upsertion};
pub use shadow::SourceTopic;
use std::collections::BTreeSet;
use tailwater_shards::planted::{self, Planted};
use uuid::Uuid;

/// The most partitions that one request may ask for, as in Kafka.
pub(crate) const REQUEST_PARTITIONS_MAX: usize = 10_000;
/// The most partitions of one topic.
pub(crate) const TOPIC_PARTITIONS_MAX: usize = 100_000;
/// The most partitions of all topics: each costs memory for as long as the broker runs.
pub(crate) const ALL_PARTITIONS_MAX: usize = 200_000;
/// How many producer ids are granted at once.
pub(crate) const PRODUCER_ID_BLOCK: i64 = 1000;
/// How many producer ids a generation may grant before it comes to those of the next one.
pub(crate) const PRODUCER_IDS_OF_GENERATION: i64 = 1 << 40;

/// Outcomes, and the changes to log before they may be told.
#[derive(Debug)]
pub(crate) struct Decision<T> {
    /// What to answer.
    pub(crate) outcomes: T,
    /// What to log, in order. Empty: nothing changed.
    pub(crate) changes: Vec<Change>,
}

impl<T> Decision<T> {
    /// The same with other outcomes.
    pub(crate) fn map<U>(self, outcomes: impl FnOnce(T) -> U) -> Decision<U> {
        Decision {
            outcomes: outcomes(self.outcomes),
            changes: self.changes,
        }
    }
}

/// The metadata and what decides over it.
#[derive(Clone)]
pub(crate) struct Controller {
    state: MetadataState,
    generation: u64,
    nodes: Nodes,
}

impl Controller {
    /// A controller over replayed state.
    pub(crate) fn new(state: MetadataState, generation: u64, nodes: Nodes) -> Self {
        Self {
            state,
            generation,
            nodes,
        }
    }

    /// The state with all changes decided so far.
    pub(crate) fn state(&self) -> &MetadataState {
        &self.state
    }

    /// Where this generation's producer ids begin. Damage may have taken the grants of the ones
    /// before, and a batch under an id that is given again would pass for one sent twice: it would be
    /// acknowledged, and not be there.
    fn first_producer_id(&self) -> i64 {
        if planted::is(Planted::ProducerIdsReused) {
            return 0;
        }
        let generation = i64::try_from(self.generation).unwrap_or(i64::MAX);
        generation.saturating_mul(PRODUCER_IDS_OF_GENERATION)
    }

    /// Grants a block of producer ids: the first of it.
    pub(crate) fn grant_producer_ids(&mut self) -> Decision<Result<i64, BrokerError>> {
        let first = self.state.next_producer_id().max(self.first_producer_id());
        let Some(end) = first.checked_add(PRODUCER_ID_BLOCK) else {
            let detail = "all producer ids were granted".to_owned();
            return self.take_all(Err(BrokerError::Unexpected { detail }), Vec::new());
        };
        self.take_all(Ok(first), vec![Change::GrantProducerIds { end }])
    }

    /// Takes changes into the state, and decides for them.
    pub(crate) fn take_all<T>(&mut self, outcomes: T, changes: Vec<Change>) -> Decision<T> {
        changes.iter().for_each(|change| self.take(change));
        Decision { outcomes, changes }
    }

    /// Takes a change into the state.
    fn take(&mut self, change: &Change) {
        self.state
            .apply(change)
            .expect("the controller decides only what can be applied");
    }

    /// Checks brokers assigned by hand, in Kafka's order and words.
    fn check_assignment(
        &self,
        brokers: &[i32],
        replicas: Option<usize>,
    ) -> Result<(), BrokerError> {
        let refuse = |sentence: String| Err(BrokerError::InvalidReplicaAssignment(sentence));
        if brokers.is_empty() {
            return refuse(
                "The manual partition assignment includes an empty replica list.".to_owned(),
            );
        }
        let mut sorted = brokers.to_vec();
        sorted.sort_unstable();
        let mut previous = None;
        for broker in sorted {
            if !self.nodes.has(broker) {
                return refuse(format!(
                    "The manual partition assignment includes broker {broker}, but no such broker is registered."
                ));
            }
            if previous == Some(broker) {
                return refuse(format!(
                    "The manual partition assignment includes the broker {broker} more than once."
                ));
            }
            previous = Some(broker);
        }
        match replicas {
            Some(replicas) if replicas != brokers.len() => refuse(format!(
                "The manual partition assignment includes a partition with {} replica(s), but this is not consistent with previous partitions, which have {replicas} replica(s).",
                brokers.len()
            )),
            // Where a partition lives follows from its topic's id.
            _ if self.nodes.count() > 1 => refuse(
                "A manual partition assignment cannot be followed: the brokers are shards of one process, which places partitions itself.".to_owned(),
            ),
            _ => Ok(()),
        }
    }

    /// Checks that replacing a topic's `old` configs with `new` stays within the limit over all topics.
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

    /// Refuses more partitions than the broker shall hold.
    fn check_room(&self, topic_partitions: usize, added: usize) -> Result<(), BrokerError> {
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

/// The parts of a request whose key it names once, and the keys that it names more often.
fn sort_out<T, K: Ord>(parts: &[T], key: fn(&T) -> &K) -> (Vec<&T>, BTreeSet<&K>) {
    let mut seen = BTreeSet::new();
    let doubled: BTreeSet<&K> = parts.iter().map(key).filter(|k| !seen.insert(*k)).collect();
    let unique = parts.iter().filter(|part| !doubled.contains(key(part)));
    (unique.collect(), doubled)
}

/// One outcome for each key that a request names twice.
fn refuse_all<K: Clone, T>(
    doubled: BTreeSet<&K>,
    sentence: &str,
) -> Vec<(K, Result<T, BrokerError>)> {
    let refusal = || Err(BrokerError::InvalidRequest(sentence.to_owned()));
    doubled
        .iter()
        .map(|&key| (key.clone(), refusal()))
        .collect()
}

/// The sentence for a request that asks for too many partitions at once.
fn too_many_partitions() -> BrokerError {
    BrokerError::PolicyViolation("Excessively large number of partitions per request.".to_owned())
}

/// A source of fresh topic ids.
pub(crate) type FreshIds<'a> = &'a mut dyn FnMut() -> Uuid;
