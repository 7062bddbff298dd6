//! The placement of diskless partitions.
//!
//! A *diskless* partition has one replica, which is its leader. Its records are in the *bucket*
//! (the object store), so any active broker can replace that replica at once, without copying.
//! [`DisklessPlacer::place`] therefore takes the place of the election rules for these partitions.
//!
//! A partition moves when its broker is no longer active, is less healthy than another, or cannot
//! reach the bucket. Brokers report their access to the bucket in their heartbeats.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::brokers::{ActiveBrokers, Health};
use super::partition_change::without;
use super::sessions::Sessions;
use crate::cluster_request::BucketAccess;
use crate::{BrokerIds, CreateTopic, MetadataError, MetadataImage, PartitionState};

/// Returns the request for a diskless topic with its replication factor set to 1. A higher factor
/// is accepted and ignored, because applications such as Kafka Streams always ask for one, and the
/// bucket already provides the durability.
pub(in crate::controller) fn with_one_replica(
    topic: &CreateTopic,
) -> Result<CreateTopic, MetadataError> {
    let mut topic = topic.clone();
    for (_, replicas) in &topic.assignments {
        check_one_replica(replicas)?;
    }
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
    if brokers.diskless.is_starting(target[0]) {
        return Err(MetadataError::InvalidReplicaAssignment(format!(
            "Broker {} cannot take a diskless partition until it may write to the bucket. Wait for \
             its /readyz/in-sync.",
            target[0]
        )));
    }
    match brokers.health(target[0]) {
        Some(Health::Healthy) if !brokers.diskless.failing.contains(&target[0]) => Ok(()),
        _ => Err(MetadataError::InvalidReplicaAssignment(format!(
            "Broker {} cannot take a diskless partition while it is fenced, degraded or in \
             maintenance, or cannot reach the bucket.",
            target[0]
        ))),
    }
}

/// Chooses the brokers for the diskless partitions that one decision moves.
#[derive(Default)]
pub(super) struct DisklessPlacer {
    image: Option<MetadataImage>,
    /// The brokers that may not write to the bucket yet, and so could not serve a partition. A new
    /// process must first know that it does not belong to a copy of a running cluster.
    starting: Vec<i32>,
    /// The brokers that report [`BucketAccess::Failing`]. Both lists are normally empty, because
    /// brokers probe the bucket only during an outage.
    failing: Vec<i32>,
    /// The brokers that report [`BucketAccess::Working`].
    working: Vec<i32>,
    /// The number of diskless partitions on each broker. It is counted on first use, since most
    /// decisions do not need it.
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

    /// Returns whether broker `id` may not write to the bucket yet.
    pub(super) fn is_starting(&self, id: i32) -> bool {
        self.starting.contains(&id)
    }

    /// Completes any reassignment of `state`, and moves the partition if another broker is more
    /// suitable. Returns its leader. `rack` is the topic's `leader.rack`.
    pub(super) fn place(
        &self,
        state: &mut PartitionState,
        brokers: &ActiveBrokers,
        rack: Option<&str>,
    ) -> Option<i32> {
        let wanted = without(&state.replicas, &state.removing_replicas);
        let current = brokers.best(wanted.iter().copied());
        let leader = self.choose(brokers, current, rack).or(current);

        // Without an active broker, the partition keeps its replica and has no leader.
        let replicas = leader.map_or(wanted, |id| SmallVec::from([id]));
        *state = PartitionState {
            partition_epoch: state.partition_epoch,
            reset: state.reset,
            ..PartitionState::new(replicas, BrokerIds::from_iter(leader), state.leader_epoch)
        };
        leader
    }

    /// Returns whether a partition should move from the active broker `current` to broker `id`.
    ///
    /// If `current` cannot reach the bucket, it can at least serve its cached records. The
    /// partition then moves only to a broker that has shown that the outage does not affect it.
    /// Otherwise it moves only to a healthier broker.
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

    /// Returns the best of the brokers that should replace `current`, and counts the partition
    /// towards that broker's load. Returns `None` if no broker should.
    fn choose(
        &self,
        brokers: &ActiveBrokers,
        current: Option<i32>,
        rack: Option<&str>,
    ) -> Option<i32> {
        let mut candidates = brokers
            .iter()
            .filter(|candidate| {
                current.is_none_or(|current| self.should_replace(brokers, current, *candidate))
            })
            .peekable();
        candidates.peek()?;

        let image = self.image.as_ref()?;
        let cluster = image.cluster()?;
        let mut loads = self
            .loads
            .get_or_init(|| Self::count_loads(image).into())
            .borrow_mut();

        // The criteria are in order of importance, and `false` sorts first.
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
