//! The controller, which decides every metadata change.
//!
//! It is a state machine without I/O: a request comes with its external inputs (new topic IDs, the
//! time) and returns a response plus the records to log.
//!
//! [`Controller::handle`] passes each request to the submodule for its subject. A handler validates
//! the request against the current image, and then calls `write` for each record. `write` applies
//! the record immediately, so the next item of the same request is validated against the result of
//! the items before it.

mod admission;
#[cfg(test)]
mod admission_tests;
mod cluster;
mod configs;
mod create;
mod delete;
mod features;
#[cfg(test)]
mod limit_tests;
mod links;
mod mirrors;
mod partitions;
mod read_only;
mod security;
mod shard_placement;
#[cfg(test)]
mod tests;
mod tiering;

use super::record::MetadataRecord;
use super::state::MetadataState;
use crate::nodes::Nodes;
use crate::placement::balancer::ShardBalancer;
use crate::{BudgetRejection, ControllerRequest, ControllerResponse, MetadataError};
pub use cluster::ControllerConfig;
pub use configs::{broker_scope, unexpected_broker_id, unknown_resource};
pub use mirrors::{SourceEpoch, SourceTopic};
pub use security::{AlteredCredentials, QuotaAlteration, SecurityError, SecurityResult, Upsertion};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use tailwater_mutant::{self as mutant, Mutant};
pub use tiering::REMOTE_DELETIONS_MAX;
use uuid::Uuid;

/// The most partitions that one request may ask for, as in Kafka.
pub(crate) const REQUEST_PARTITIONS_MAX: usize = 10_000;
/// The maximum partition count of one topic.
pub(crate) const TOPIC_PARTITIONS_MAX: usize = 100_000;
/// The number of producer IDs allocated per block.
pub const PRODUCER_ID_BLOCK: i64 = 1000;
/// The size of the producer ID range reserved for each generation (process run).
pub const PRODUCER_IDS_PER_GENERATION: i64 = 1 << 40;

/// A response, with the records that must be durable before it is sent.
#[derive(Debug)]
pub struct Decision<T> {
    /// The response.
    pub response: T,
    /// The records to log, in order; empty if nothing changed.
    pub records: Vec<MetadataRecord>,
}

impl<T> Decision<T> {
    /// Transforms the response, keeping the records.
    fn map<U>(self, transform: impl FnOnce(T) -> U) -> Decision<U> {
        Decision {
            response: transform(self.response),
            records: self.records,
        }
    }
}

/// The state machine that validates metadata changes and turns them into records.
///
/// A clone is cheap, because it shares most of its state with the original.
#[derive(Clone)]
pub struct Controller {
    state: MetadataState,
    generation: u64,
    /// The cluster ID, which selects where producer IDs start. See [`Self::with_cluster_id`].
    cluster_id: Uuid,
    nodes: Nodes,
    /// The number of log shards of a standalone broker. See [`Self::with_log_shards`].
    log_shards: u16,
    /// The value at which the search for the next topic's `Placement::first` starts.
    next_first: u16,
    /// The state of the shard balancer, which clones of the controller share until it changes.
    shard_balancer: Arc<ShardBalancer>,
    /// The state that only a cluster's controller has, such as broker sessions. `None` on a
    /// standalone broker.
    control: Option<Box<cluster::ClusterControl>>,
    /// The latest rejection by a budget, until [`Self::take_rejection`] returns it.
    rejection: RefCell<Option<BudgetRejection>>,
    /// See [`Self::set_wall_clock_ms`].
    wall_clock_ms: i64,
}

impl Controller {
    /// Creates a standalone broker's controller from replayed state. `generation` identifies this
    /// run of the process and must increase with each restart.
    pub fn new(state: MetadataState, generation: u64, nodes: Nodes) -> Self {
        let cluster = state.image().cluster();
        let topics = state.image().topics().filter(|topic| !topic.is_internal());
        let first_max = topics.map(|topic| topic.placement.first).max();
        Self {
            log_shards: 1,
            shard_balancer: Arc::default(),
            next_first: first_max.map_or(0, |first| first.wrapping_add(1)),
            cluster_id: cluster.map_or(Uuid::nil(), |cluster| cluster.id()),
            state,
            generation,
            nodes,
            control: None,
            rejection: RefCell::default(),
            wall_clock_ms: 0,
        }
    }

    /// Sets the cluster ID of a standalone broker, whose metadata does not have it. Producer IDs
    /// depend on it.
    #[must_use]
    pub fn with_cluster_id(self, cluster_id: Uuid) -> Self {
        Self { cluster_id, ..self }
    }

    /// Sets the number of a standalone broker's shards that have a WAL, over which new topics are
    /// spread. The default is 1. The brokers of a cluster register their numbers instead.
    #[must_use]
    pub fn with_log_shards(self, log_shards: u16) -> Self {
        Self { log_shards, ..self }
    }

    /// Sets the Unix time that is recorded with the deletion of a topic. No decision depends on it.
    pub fn set_wall_clock_ms(&mut self, now_ms: i64) {
        self.wall_clock_ms = now_ms;
    }

    /// Returns the state, including all changes decided so far.
    pub fn state(&self) -> &MetadataState {
        &self.state
    }

    /// Validates a request and applies the resulting records to the state.
    ///
    /// The records are applied immediately, because a snapshot must contain everything handed to
    /// the log. The caller must log them before it takes the next snapshot, and may send the
    /// response only after they are durable and every shard has the new image.
    pub fn handle(&mut self, request: ControllerRequest) -> Decision<ControllerResponse> {
        use {ControllerRequest as Request, ControllerResponse as Response};
        match request {
            Request::CreateTopics(request) => self
                .create_topics(&request.topics, request.validate_only, &request.requester)
                .map(Response::CreateTopics),
            Request::DeleteTopics(request) => self
                .delete_topics(&request.topics, &request.requester)
                .map(Response::DeleteTopics),
            Request::FinishRemoteDeletions(request) => self
                .decide(|this, records| this.finish_remote_deletions(&request.topic_ids, records))
                .map(Response::FinishRemoteDeletions),
            Request::ShortenGracePeriods(request) => self
                .decide(|this, records| this.shorten_grace_periods(&request.remaining_ms, records))
                .map(Response::ShortenGracePeriods),
            Request::SetJournalMarks(request) => self
                .decide(|this, records| this.set_journal_marks(&request.updates, records))
                .map(Response::SetJournalMarks),
            Request::PlaceTopic(request) => self
                .decide(|this, records| this.set_placement(&request, records))
                .map(Response::PlaceTopic),
            Request::ReportShardLoad(request) => self
                .decide(|this, records| this.balance_shards(request, records))
                .map(Response::ReportShardLoad),
            Request::CreatePartitions(request) => self
                .create_partitions(&request.topics, request.validate_only, &request.requester)
                .map(Response::CreatePartitions),
            Request::AlterConfigs(request) => self
                .alter_configs(&request.changes, request.validate_only, &request.requester)
                .map(Response::AlterConfigs),
            Request::AllocateProducerIds(_) => self
                .allocate_producer_ids()
                .map(Response::AllocateProducerIds),
            Request::CreateAcls(request) => self
                .change_security(|this, changes| this.create_acls(request.acls, changes))
                .map(Response::CreateAcls),
            Request::DeleteAcls(request) => self
                .change_security(|this, changes| this.delete_acls(&request.filters, changes))
                .map(Response::DeleteAcls),
            Request::AlterCredentials(request) => self
                .change_security(|this, changes| {
                    this.alter_credentials(request.deletions, request.upsertions, changes)
                })
                .map(Response::AlterCredentials),
            Request::AlterQuotas(request) => self
                .decide(|this, records| this.alter_all_quotas(request, records))
                .map(Response::AlterQuotas),
            Request::CreateToken(request) => self
                .decide(|this, records| this.create_token(request, records))
                .map(Response::CreateToken),
            Request::SetTokenExpiry(request) => self
                .change_security(|this, changes| this.set_token_expiry(&request, changes))
                .map(Response::SetTokenExpiry),
            Request::RemoveExpiredTokens(request) => self
                .decide(|this, records| this.remove_expired_tokens(request.now_ms, records))
                .map(Response::RemoveExpiredTokens),
            Request::Mirror(request) => self
                .decide(|this, records| this.change_mirrors(request, records))
                .map(Response::Mirror),
            Request::MirrorBatch(batch) => self
                .decide(|this, records| this.change_mirrors_in_batch(batch, records))
                .map(Response::MirrorBatch),
            Request::RegisterBroker(request) => self
                .decide_in_cluster(|this, records| this.register_broker(request, records))
                .map(Response::RegisterBroker),
            Request::BrokerHeartbeat(request) => self
                .decide_in_cluster(|this, records| this.handle_heartbeat(&request, records))
                .map(Response::BrokerHeartbeat),
            Request::AlterPartition(request) => self
                .decide_in_cluster(|this, records| this.alter_partition(&request, records))
                .map(Response::AlterPartition),
            Request::ReportLostReplicas(request) => self
                .decide_in_cluster(|this, records| this.report_lost_replicas(&request, records))
                .map(Response::ReportLostReplicas),
            Request::ReportBucketConflict(request) => self
                .decide(|this, records| this.report_bucket_conflict(&request, records))
                .map(Response::ReportBucketConflict),
            Request::UnregisterBroker(request) => self
                .decide(|this, records| this.unregister_broker(request.broker_id, records))
                .map(Response::UnregisterBroker),
            Request::ElectLeaders(request) => self
                .decide(|this, records| this.elect_leaders(request, records))
                .map(Response::ElectLeaders),
            Request::AlterReassignments(request) => self
                .decide(|this, records| Ok(this.alter_reassignments(&request, records)))
                .map(Response::AlterReassignments),
            Request::UpdateFeatures(request) => self
                .decide(|this, records| this.update_features(&request, records))
                .map(Response::UpdateFeatures),
            Request::DescribeQuorum(_) => {
                self.decide(|this, _| Response::DescribeQuorum(this.describe_quorum()))
            }
            Request::AddVoter(_) => {
                self.decide(|this, _| Response::AddVoter(this.reject_voter_change()))
            }
            Request::RemoveVoter(_) => {
                self.decide(|this, _| Response::RemoveVoter(this.reject_voter_change()))
            }
        }
    }

    /// Runs `decide`, which applies and collects records, and returns them with its response.
    fn decide<T>(
        &mut self,
        decide: impl FnOnce(&mut Self, &mut Vec<MetadataRecord>) -> T,
    ) -> Decision<T> {
        let mut records = Vec::new();
        let response = decide(self, &mut records);
        Decision { response, records }
    }

    /// Applies a record to the state and adds it to `records`.
    fn write(&mut self, record: MetadataRecord, records: &mut Vec<MetadataRecord>) {
        self.apply(&record);
        records.push(record);
    }

    /// Returns the first producer ID of this generation (process run).
    ///
    /// Each generation has its own ID range, because corruption may have lost earlier allocation
    /// records. A batch with a reused ID could be mistaken for a duplicate, and be acknowledged
    /// without being stored.
    ///
    /// After generation 0, the cluster ID selects a starting point in the first half of the range,
    /// so that two clusters are unlikely to use the same IDs. This matters because batches that are
    /// mirrored from another cluster keep their producer IDs. They can stay in a topic that is no
    /// longer known as a mirror, for example after a restore from object storage.
    fn first_producer_id(&self) -> i64 {
        // A deliberate bug, which only the simulator's self-test enables.
        if mutant::is_injected(Mutant::ProducerIdsReused) {
            return 0;
        }

        // The nodes of a cluster have different generations, so never go below the generation of
        // the last allocation.
        let own_generation = i64::try_from(self.generation).unwrap_or(i64::MAX);
        let allocated_generation =
            self.state.image().next_producer_id() / PRODUCER_IDS_PER_GENERATION;
        let generation = own_generation.max(allocated_generation);
        if generation == 0 {
            return 0;
        }

        let (_, low_bits) = self.cluster_id.as_u64_pair();
        let start = low_bits
            .cast_signed()
            .rem_euclid(PRODUCER_IDS_PER_GENERATION / 2);
        generation
            .saturating_mul(PRODUCER_IDS_PER_GENERATION)
            .saturating_add(start)
    }

    /// Allocates a block of producer IDs and returns the first.
    fn allocate_producer_ids(&mut self) -> Decision<Result<i64, MetadataError>> {
        let first = self
            .state
            .image()
            .next_producer_id()
            .max(self.first_producer_id());
        let Some(end) = first.checked_add(PRODUCER_ID_BLOCK) else {
            return self.apply_all(Err(MetadataError::ProducerIdsExhausted), Vec::new());
        };
        self.apply_all(Ok(first), vec![MetadataRecord::GrantProducerIds { end }])
    }

    /// Applies `records` to the state and returns them as a decision.
    fn apply_all<T>(&mut self, response: T, records: Vec<MetadataRecord>) -> Decision<T> {
        for record in &records {
            self.apply(record);
        }
        Decision { response, records }
    }

    /// Applies a record to the state.
    fn apply(&mut self, record: &MetadataRecord) {
        self.state
            .apply(record)
            .expect("controller produced a record that cannot be applied");
    }

    /// Validates the manual assignment of one partition, with Kafka's order of checks and messages.
    /// `replicas` is the replica count of the topic's other partitions, if it has any.
    fn check_assignment(
        &self,
        brokers: &[i32],
        replicas: Option<usize>,
    ) -> Result<(), MetadataError> {
        let reject = |message: String| Err(MetadataError::InvalidReplicaAssignment(message));
        if brokers.is_empty() {
            return reject(
                "The manual partition assignment includes an empty replica list.".to_owned(),
            );
        }

        let mut sorted = brokers.to_vec();
        sorted.sort_unstable();
        let mut previous = None;
        for broker in sorted {
            if !self.has_broker(broker) {
                return reject(format!(
                    "The manual partition assignment includes broker {broker}, but no such broker \
                     is registered."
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
                "The manual partition assignment includes a partition with {} replica(s), but \
                 this is not consistent with previous partitions, which have {replicas} \
                 replica(s).",
                brokers.len()
            )),
            // Each shard (one thread per core) is advertised as a broker here. A partition's shard
            // follows from its topic's placement and cannot be chosen.
            _ if self.nodes.count() > 1 => reject(
                "A manual partition assignment cannot be followed: the brokers are shards of one \
                 process, which places partitions itself."
                    .to_owned(),
            ),
            _ => Self::check_replica_count(brokers),
        }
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
) -> Vec<(K, Result<T, MetadataError>)> {
    let rejection = || Err(MetadataError::InvalidRequest(message.to_owned()));
    duplicates
        .iter()
        .map(|&key| (key.clone(), rejection()))
        .collect()
}

/// Returns the error for a request that creates too many partitions.
fn too_many_partitions() -> MetadataError {
    MetadataError::PolicyViolation(format!(
        "One request can create at most {REQUEST_PARTITIONS_MAX} partitions. Create fewer, and \
         add the rest afterwards."
    ))
}
