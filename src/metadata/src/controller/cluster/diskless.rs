//! The placement of diskless partitions. Each has one replica, which any active broker can replace at once.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;

use smallvec::smallvec;

use super::Records;
use super::brokers::{ActiveBrokers, Health};
use super::partition_change::without;
use super::sessions::Sessions;
use crate::cluster_request::BucketAccess;
use crate::{BrokerIds, Controller, CreateTopic, MetadataError, MetadataImage, PartitionState};

/// Returns the request for a diskless topic with a replication factor of 1. Applications such as Kafka Streams ask for
/// their usual factor, whose purpose the bucket serves.
pub(in crate::controller) fn with_one_replica(
    topic: &CreateTopic,
) -> Result<CreateTopic, MetadataError> {
    let mut topic = topic.clone();
    (topic.assignments.iter()).try_for_each(|(_, replicas)| check_one_replica(replicas))?;
    if topic.assignments.is_empty() && matches!(topic.replication_factor, -1 | 2..) {
        topic.replication_factor = 1;
    }
    Ok(topic)
}

fn check_one_replica(replicas: &[i32]) -> Result<(), MetadataError> {
    match replicas {
        [_] => Ok(()),
        _ => Err(MetadataError::InvalidReplicaAssignment(format!(
            "A diskless partition has exactly one replica, but {replicas:?} was specified."
        ))),
    }
}

/// Checks the target of a diskless partition's reassignment, which completes at once.
pub(super) fn check_target(target: &[i32], brokers: &ActiveBrokers) -> Result<(), MetadataError> {
    check_one_replica(target)?;
    match brokers.health(target[0]) {
        Some(Health::Healthy) if !brokers.diskless.failing.contains(&target[0]) => Ok(()),
        _ => Err(MetadataError::InvalidReplicaAssignment(format!(
            "Broker {} cannot take a diskless partition while it is fenced, degraded or in maintenance, or cannot reach the bucket.",
            target[0]
        ))),
    }
}

impl Controller {
    /// Moves the diskless partitions of broker `id` if another broker is more suitable.
    pub(super) fn review_diskless_leader(&mut self, id: i32, records: &mut Records) {
        let brokers = self.active_brokers();
        let has_target = brokers
            .iter()
            .any(|it| brokers.diskless.should_replace(&brokers, id, it));
        let leads_any = || DisklessPlacer::count_loads(self.state.image()).contains_key(&id);
        if has_target && leads_any() {
            self.change_partitions(
                |topic, state| topic.config.is_diskless && state.leader == id,
                |_| {},
                records,
            );
        }
    }
}

/// Chooses the brokers for the diskless partitions that one decision moves.
#[derive(Default)]
pub(super) struct DisklessPlacer {
    image: Option<MetadataImage>,
    /// The brokers that may still be waiting for their claim of the bucket.
    starting: Vec<i32>,
    /// The brokers that report each kind of [`BucketAccess`]. Normally none probes the bucket.
    failing: Vec<i32>,
    working: Vec<i32>,
    /// The number of diskless partitions on each broker. Most decisions do not need it.
    loads: OnceCell<RefCell<BTreeMap<i32, usize>>>,
}

impl DisklessPlacer {
    pub(super) fn new(image: &MetadataImage, sessions: &Sessions) -> Self {
        Self {
            image: Some(image.clone()),
            starting: sessions.starting(),
            failing: sessions.with_bucket(BucketAccess::Failing),
            working: sessions.with_bucket(BucketAccess::Working),
            loads: OnceCell::new(),
        }
    }

    /// Completes any reassignment of `state`, and moves it if another broker is more suitable. Returns its leader.
    /// `rack` is the topic's `leader.rack`.
    pub(super) fn place(
        &self,
        state: &mut PartitionState,
        brokers: &ActiveBrokers,
        rack: Option<&str>,
    ) -> Option<i32> {
        let wanted = without(&state.replicas, &state.removing_replicas);
        let current = brokers.best(wanted.iter().copied());
        let leader = self.choose(brokers, current, rack).or(current);
        let replicas = leader.map_or(wanted, |id| smallvec![id]);
        *state = PartitionState {
            partition_epoch: state.partition_epoch,
            reset: state.reset,
            ..PartitionState::new(replicas, BrokerIds::from_iter(leader), state.leader_epoch)
        };
        leader
    }

    /// Returns whether a partition should move from the active broker `current` to another. Without the bucket, only
    /// `current` can serve the cached records, so the other must have shown that the outage does not affect it.
    fn should_replace(
        &self,
        brokers: &ActiveBrokers,
        current: i32,
        (id, health): (i32, Health),
    ) -> bool {
        if self.failing.contains(&current) {
            self.working.contains(&id) && health != Health::Degraded
        } else {
            !self.failing.contains(&id) && Some(health) < brokers.health(current)
        }
    }

    /// Returns the best broker among those that should replace `current`.
    fn choose(
        &self,
        brokers: &ActiveBrokers,
        current: Option<i32>,
        rack: Option<&str>,
    ) -> Option<i32> {
        let mut candidates = brokers
            .iter()
            .filter(|it| current.is_none_or(|current| self.should_replace(brokers, current, *it)))
            .peekable();
        candidates.peek()?;
        let image = self.image.as_ref()?;
        let cluster = image.cluster()?;
        let mut loads = self
            .loads
            .get_or_init(|| Self::count_loads(image).into())
            .borrow_mut();
        let (id, _) = candidates.min_by_key(|(id, health)| {
            let is_starting = self.starting.contains(id);
            let load = loads.get(id).copied();
            (
                self.failing.contains(id),
                *health,
                cluster.is_cordoned(*id),
                is_starting,
                !brokers.is_in_rack(*id, rack),
                load,
            )
        })?;
        *loads.entry(id).or_default() += 1;
        Some(id)
    }

    fn count_loads(image: &MetadataImage) -> BTreeMap<i32, usize> {
        let mut loads = BTreeMap::new();
        let topics = image.topics().filter(|topic| topic.config.is_diskless);
        for state in topics.flat_map(|topic| &topic.states) {
            *loads.entry(state.leader).or_default() += 1;
        }
        loads
    }
}
