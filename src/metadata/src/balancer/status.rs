//! The status that the balancer reports to operators after each round: the brokers' loads, the
//! replicas that are moving, and the *obstacles* that prevent further moves.

use serde::{Deserialize, Serialize};

/// The result of the balancer's latest round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BalancerStatus {
    /// The summary.
    pub state: BalancerState,
    /// The registered brokers.
    pub brokers: Vec<BrokerLoad>,
    /// The balancer's reassignments that were in progress when the round began.
    pub moves: Vec<MoveStatus>,
    /// One entry for each kind of obstacle.
    pub obstacles: Vec<Obstacle>,
}

impl BalancerStatus {
    /// A read-only broker config with this status as JSON. Only the active controller returns it,
    /// and only if it is the only key requested.
    pub const CONFIG: &str = "balancer.status";
}

/// The summary of a [`BalancerStatus`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BalancerState {
    /// The first round has not finished.
    #[default]
    Starting,
    /// `balancer.mode` is `off`.
    Off,
    /// Nothing needs to move.
    Balanced,
    /// Replicas or leaderships are moving.
    Moving,
    /// There are obstacles, none of which needs an operator.
    Waiting,
    /// An obstacle needs an operator. Other moves continue.
    Blocked,
}

/// A broker's load once the ongoing reassignments are complete and the preferred leaders lead.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BrokerLoad {
    /// The broker's ID.
    pub broker: i32,
    /// The number of its replicas.
    pub replicas: usize,
    /// The local size of its replicas.
    pub size_bytes: u64,
    /// The traffic that its replicas receive and send, including replication.
    pub bytes_per_s: u64,
    /// The current usage of its disk, or `None` if it has not reported.
    pub disk_percent: Option<u8>,
}

/// One of the balancer's reassignments.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveStatus {
    /// The topic's name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The brokers that lose a replica.
    pub from: Vec<i32>,
    /// The brokers that gain a replica.
    pub to: Vec<i32>,
    /// The estimated amount that is still to be copied.
    pub remaining_bytes: u64,
}

/// A reason why something does not move.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Obstacle {
    /// A fixed name, such as `too_few_brokers`.
    pub kind: String,
    /// Whether it remains until an operator acts.
    pub is_blocking: bool,
    /// The number of partitions or brokers that it affects.
    pub count: usize,
    /// A description of the first affected partition or broker, and what to do.
    pub message: String,
}

/// The obstacles of a round. Only the first message of each kind is kept, which limits the size of
/// the status.
#[derive(Default)]
pub(super) struct Obstacles(Vec<Obstacle>);

impl Obstacles {
    /// Adds an obstacle that needs an operator.
    pub(super) fn block(&mut self, kind: &str, message: String) {
        self.add(kind, true, message);
    }

    /// Adds an obstacle that is temporary or harmless.
    pub(super) fn wait(&mut self, kind: &str, message: String) {
        self.add(kind, false, message);
    }

    /// Returns the number of distinct kinds of obstacles so far.
    pub(super) fn kind_count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn into_vec(self) -> Vec<Obstacle> {
        self.0
    }

    fn add(&mut self, kind: &str, is_blocking: bool, message: String) {
        match self.0.iter_mut().find(|obstacle| obstacle.kind == kind) {
            Some(known) => known.count += 1,
            None => self.0.push(Obstacle {
                kind: kind.to_owned(),
                is_blocking,
                count: 1,
                message,
            }),
        }
    }
}
