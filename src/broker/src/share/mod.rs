//! The partition leaders' part of share groups (KIP-932).
//!
//! The members of a share group read the same partitions. The leader locks (*acquires*) records for
//! one member at a time, and the member acknowledges them. A *share partition* is one group's
//! delivery state in one partition. The leader keeps that state in memory and stores it through the
//! group coordinator.
//!
//! - `session` runs on a connection's shard, and turns its requests into calls to the partitions'
//!   shards. `held_records` limits the locks of a session.
//! - `partition` keeps a share partition on the leader's shard. There, `acquire` reads and locks
//!   records, and `acknowledge` ends the locks.
//! - `dead_letters` copies failed records to another topic, and `status` reports a group's
//!   progress.
//! - `moving` hands share partitions to another shard, together with their partition.
//! - `peer` reaches the group coordinator and other leaders, on whichever node they are.

mod acknowledge;
mod acquire;
mod dead_letters;
mod held_records;
mod moving;
mod partition;
mod peer;
mod session;
mod status;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{CoordinatorError, Owner};
use tailwater_fair_share::{FairBudget, Priority};
use tailwater_group::{DeliveryRules, GroupError};
use tailwater_metadata::MetadataImage;
use tailwater_metadata::config::{DEAD_LETTER_TOPIC_CONFIG, ResourceKind};
use tailwater_partition::{Isolation, PartitionError};
use tailwater_shards::sync::Semaphore;
use tailwater_storage::TopicPartition;

pub use self::dead_letters::encode_owner;
pub use self::held_records::HELD_RECORDS_MAX;
pub(crate) use self::moving::MovedShares;
use self::partition::SharePartition;
pub use self::peer::{ShareChannel, ShareLane, ShareMessageError};
pub use self::session::{DetachedShareSessions, ShareOutcome, ShareSessions};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::coordinator::MemoryReservation;
use crate::cross_shard::ShardStopped;
use crate::placement::ErrorCode;

/// The most cross-shard calls that wait for a commit, so that they cannot fill the queues between
/// the shards. Further calls wait.
const WAITING_CALLS_MAX: u64 = 64;
/// The most batches of dead letters that a shard has in memory. Further batches wait.
const DEAD_LETTER_BATCHES_MAX: u64 = 4;

/// An error of a share session or one of its partitions, which may come from another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ShareError {
    /// Kafka's error code.
    pub code: i16,
    /// The message for the client.
    pub message: Arc<str>,
}

impl ErrorCode for ShareError {
    fn error_code(&self) -> i16 {
        self.code
    }
}

impl From<BrokerError> for ShareError {
    fn from(error: BrokerError) -> Self {
        Self {
            code: error.code(),
            message: error.to_string().into(),
        }
    }
}

impl From<GroupError> for ShareError {
    fn from(error: GroupError) -> Self {
        Self {
            code: error.code(),
            message: error.to_string().into(),
        }
    }
}

impl From<CoordinatorError> for ShareError {
    fn from(error: CoordinatorError) -> Self {
        GroupError::from(error).into()
    }
}

impl From<PartitionError> for ShareError {
    fn from(error: PartitionError) -> Self {
        BrokerError::from(error).into()
    }
}

impl From<ShardStopped> for ShareError {
    fn from(error: ShardStopped) -> Self {
        BrokerError::from(error).into()
    }
}

/// The identity of a share partition. The keys of one partition are adjacent in their order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ShareKey {
    tp: TopicPartition,
    group: Arc<str>,
}

impl ShareKey {
    fn new(group: &Arc<str>, tp: TopicPartition) -> Self {
        Self {
            tp,
            group: Arc::clone(group),
        }
    }
}

/// The state of a shard's share partitions and sessions.
pub(crate) struct Shares {
    partitions: RefCell<BTreeMap<ShareKey, Rc<SharePartition>>>,
    /// The number of each principal's sessions on this shard. Only memory limits their total.
    session_counts: RefCell<FairBudget<Arc<str>>>,
    /// The sequence number of this shard's latest read or write of a share partition's stored
    /// state. It is at least that of any shard from which a partition has moved here.
    sequence: Cell<i64>,
    /// The memory of all share partitions and sessions, which is part of the coordinators' memory.
    pub(crate) bytes: Rc<Cell<u64>>,
    /// The number of times that a group has skipped records because they were deleted.
    pub(crate) gaps: Cell<u64>,
    /// Limits the acknowledgements that are forwarded to other shards.
    waiting_calls: Semaphore,
    /// Limits the calls to group coordinators. The limit is separate, because the acknowledgements
    /// in `waiting_calls` wait for these calls.
    coordinator_calls: Semaphore,
    dead_letter_batches: Semaphore,
    peers: peer::Peers,
}

impl Shares {
    pub(crate) fn new() -> Self {
        Self {
            partitions: RefCell::default(),
            session_counts: RefCell::new(FairBudget::new(usize::MAX)),
            sequence: Cell::new(0),
            bytes: Rc::default(),
            gaps: Cell::new(0),
            waiting_calls: Semaphore::new(WAITING_CALLS_MAX),
            coordinator_calls: Semaphore::new(WAITING_CALLS_MAX),
            dead_letter_batches: Semaphore::new(DEAD_LETTER_BATCHES_MAX),
            peers: peer::Peers::default(),
        }
    }

    /// Returns a share partition, unless its leader epoch has ended.
    fn find(&self, key: &ShareKey) -> Option<Rc<SharePartition>> {
        self.partitions
            .borrow()
            .get(key)
            .filter(|share| !share.is_closed())
            .cloned()
    }

    /// Closes all share partitions at shutdown.
    pub(crate) fn stop(&self) {
        for share in self.partitions.take().values() {
            share.close();
        }
    }
}

/// The memory of a session or a share partition, released on drop. A share partition is charged to
/// the principal that opened it.
struct ShareMemory {
    reservation: MemoryReservation,
    /// The shard's [`Shares::bytes`].
    total: Rc<Cell<u64>>,
    owner: Option<Owner>,
}

impl ShareMemory {
    fn new(broker: &BrokerShard, owner: Option<Owner>) -> Self {
        Self {
            reservation: MemoryReservation::new(broker.coordinator_memory.clone()),
            total: broker.shares.bytes.clone(),
            owner,
        }
    }

    /// Records the current size in the shard's total and in the coordinators' budget.
    fn set(&self, bytes: usize) {
        let old_bytes = self.reservation.bytes();
        let new_bytes = bytes as u64;
        self.total.update(|total| total - old_bytes + new_bytes);
        self.reservation.set(new_bytes);
        if let Some(owner) = &self.owner {
            let growth = new_bytes.cast_signed() - old_bytes.cast_signed();
            self.reservation.charge(&owner.principal, growth);
        }
    }

    /// Checks that the owner has room for a new allocation of `bytes`.
    ///
    /// Without an owner, no share keeps share groups from crowding out the other coordinators. The
    /// free memory must then also cover what all share groups use.
    fn check_room(&self, bytes: usize) -> Result<(), GroupError> {
        let memory = self.reservation.memory();
        let owner = self.owner.as_ref();
        let margin = if owner.is_some() { 0 } else { self.total.get() };
        memory
            .room_for(owner)
            .reserve_new(margin + bytes as u64)
            .map_err(|_| {
                memory.record_rejection(owner);
                GroupError::ShareSessionLimitReached
            })
    }

    /// Returns whether a share partition may grow. Every member of the group can cause that, so
    /// even an administrator's share partition does not grow into the reserve.
    fn may_grow(&self) -> bool {
        let payer = self.owner.clone().map(|owner| Owner {
            priority: Priority::Normal,
            ..owner
        });
        let mut room = self.reservation.memory().room_for(payer.as_ref());
        room.reserve_growth(1).is_ok()
    }
}

impl Drop for ShareMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Returns the value of the configuration `key` of `group`.
fn group_value<T: std::str::FromStr>(image: &MetadataImage, group: &str, key: &str) -> T {
    image
        .resource_value(ResourceKind::GROUP, group, key)
        .expect("the key has a default, and stored values are checked")
}

/// The configurations of a group that every request needs.
#[derive(Debug, Clone, Copy)]
struct ShareSettings {
    rules: DeliveryRules,
    isolation: Isolation,
    allows_renewal: bool,
}

/// A cache of [`ShareSettings`], with the metadata version that they are from.
#[derive(Default)]
struct SettingsCache(Cell<Option<(u64, ShareSettings)>>);

impl SettingsCache {
    /// Returns the settings of `group`, reading them again if the metadata has changed.
    fn get(&self, image: &MetadataImage, group: &str) -> ShareSettings {
        if let Some((version, settings)) = self.0.get()
            && version == image.version()
        {
            return settings;
        }

        let lock_duration_ms = group_value(image, group, "share.record.lock.duration.ms");
        let dead_letter_topic: String = group_value(image, group, DEAD_LETTER_TOPIC_CONFIG);
        let isolation: String = group_value(image, group, "share.isolation.level");
        let settings = ShareSettings {
            rules: DeliveryRules {
                lock_duration: Duration::from_millis(lock_duration_ms),
                deliveries_max: group_value(image, group, "share.delivery.count.limit"),
                locks_max: group_value(image, group, "share.partition.max.record.locks"),
                has_dead_letter_topic: !dead_letter_topic.is_empty(),
            },
            isolation: match isolation.as_str() {
                "read_committed" => Isolation::ReadCommitted,
                _ => Isolation::ReadUncommitted,
            },
            allows_renewal: group_value(image, group, "share.renew.acknowledge.enable"),
        };

        self.0.set(Some((image.version(), settings)));
        settings
    }
}
