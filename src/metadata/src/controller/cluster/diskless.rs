//! The placement of diskless partitions. Each has one replica, which any active broker can replace at once.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;

use smallvec::smallvec;

use super::brokers::{ActiveBrokers, Health};
use super::partition_change::without;
use crate::{BrokerIds, CreateTopic, MetadataError, MetadataImage, PartitionState};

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
        Some(Health::Healthy) => Ok(()),
        _ => Err(MetadataError::InvalidReplicaAssignment(format!(
            "Broker {} cannot take a diskless partition while it is fenced, degraded or in maintenance.",
            target[0]
        ))),
    }
}

/// Chooses the brokers for the diskless partitions that one decision moves.
#[derive(Default)]
pub(super) struct DisklessPlacer {
    image: Option<MetadataImage>,
    /// The brokers that may still be waiting for their claim of the bucket.
    starting: Vec<i32>,
    /// The number of diskless partitions on each broker. Most decisions do not need it.
    loads: OnceCell<RefCell<BTreeMap<i32, usize>>>,
}

impl DisklessPlacer {
    pub(super) fn new(image: &MetadataImage, starting: Vec<i32>) -> Self {
        Self {
            image: Some(image.clone()),
            starting,
            loads: OnceCell::new(),
        }
    }

    /// Completes any reassignment of `state`, and moves it if another broker is healthier. Returns its leader.
    /// `rack` is the topic's `leader.rack`.
    pub(super) fn place(
        &self,
        state: &mut PartitionState,
        brokers: &ActiveBrokers,
        rack: Option<&str>,
    ) -> Option<i32> {
        let wanted = without(&state.replicas, &state.removing_replicas);
        let best_health = brokers.iter().map(|(_, health)| health).min();
        let kept = brokers.best(wanted.iter().copied());
        let leader = kept.filter(|id| brokers.health(*id) == best_health);
        let leader = leader.or_else(|| self.choose(brokers, rack));
        let replicas = leader.map_or(wanted, |id| smallvec![id]);
        *state = PartitionState {
            partition_epoch: state.partition_epoch,
            reset: state.reset,
            ..PartitionState::new(replicas, BrokerIds::from_iter(leader), state.leader_epoch)
        };
        leader
    }

    fn choose(&self, brokers: &ActiveBrokers, rack: Option<&str>) -> Option<i32> {
        let image = self.image.as_ref()?;
        let cluster = image.cluster()?;
        let mut loads = self
            .loads
            .get_or_init(|| Self::count_loads(image).into())
            .borrow_mut();
        let (id, _) = brokers.iter().min_by_key(|(id, health)| {
            let (is_starting, load) = (self.starting.contains(id), loads.get(id).copied());
            (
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
