//! The configuration of the [balancer](crate::balancer), and the switch of the shard balancer.

use std::collections::BTreeSet;
use std::time::Duration;

use super::BrokerSettings;
use super::broker_keys::{BrokerKey, dynamic};
use super::key::{ANY, BOOLEAN, Check, INT, Key, LIST, LONG, STRING, at_least, between};

/// The topic key for the rack in which its leaders should be.
pub const LEADER_RACK_CONFIG: &str = "leader.rack";

/// The keys, sorted by name.
pub(super) const BALANCER_KEYS: &[BrokerKey] = &[
    dynamic(Key::works(
        "balancer.cooldown.ms",
        INT,
        "600000",
        at_least(0),
        "Milliseconds over which the balancer averages traffic, and for which it makes no \
         optional move after an outage or after a partition has moved.",
    )),
    dynamic(Key::works(
        "balancer.dead.broker.timeout.ms",
        INT,
        "900000",
        at_least(0),
        "Milliseconds for which a broker must be down before the balancer replaces its replicas.",
    )),
    dynamic(Key::works(
        "balancer.disk.max.percent",
        INT,
        "85",
        between(1, 100),
        "Disk usage that the balancer does not exceed. In full mode, it also moves replicas off a \
         fuller disk.",
    )),
    dynamic(Key::works(
        "balancer.excluded.topics",
        LIST,
        "",
        ANY,
        "Topics that the balancer moves only off dead brokers.",
    )),
    dynamic(Key::works(
        "balancer.interval.ms",
        INT,
        "10000",
        between(100, 60_000),
        "Milliseconds between two rounds of the balancer.",
    )),
    dynamic(Key::works(
        "balancer.max.moves",
        INT,
        "100",
        between(1, 1000),
        "The most partitions that the balancer moves at a time.",
    )),
    dynamic(Key::works(
        "balancer.mode",
        STRING,
        "off",
        Check::OneOf(&["off", "repair", "full"]),
        "In a cluster, repair replaces the replicas of dead brokers and spreads replicas over \
         racks; full also evens out size and traffic.",
    )),
    dynamic(Key::works(
        "balancer.throttled.rate",
        LONG,
        "52428800",
        at_least(1024),
        "Bytes per second that each broker sends and receives for the balancer's moves, unless \
         the replication throttle has a rate of its own.",
    )),
    dynamic(Key::works(
        "balancer.tolerance.percent",
        INT,
        "10",
        between(1, 1000),
        "The difference between two brokers that the balancer leaves alone, relative to their \
         mean load.",
    )),
    dynamic(Key::works(
        "shard.balancer.enable",
        BOOLEAN,
        "true",
        ANY,
        "Whether topics get more or other shards when theirs are saturated, and fewer when they \
         are quiet. If false, each topic keeps its current shards unless shard.width changes.",
    )),
];

/// `balancer.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BalancerMode {
    /// Moves nothing, and cancels its unfinished moves.
    #[default]
    Off,
    /// Replaces the replicas of dead brokers, and enforces the rack constraints.
    Repair,
    /// Also evens out size and traffic.
    Full,
}

/// The `balancer.*` keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BalancerConfig {
    /// `balancer.mode`.
    pub mode: BalancerMode,
    /// `balancer.interval.ms`.
    pub interval: Duration,
    /// `balancer.throttled.rate`.
    pub(crate) bytes_per_s: u64,
    /// `balancer.cooldown.ms`.
    pub(crate) cooldown: Duration,
    /// `balancer.dead.broker.timeout.ms`.
    pub(crate) dead_broker_timeout: Duration,
    /// `balancer.disk.max.percent`, as a fraction.
    pub(crate) disk_ratio_max: f64,
    /// `balancer.excluded.topics`.
    pub(crate) excluded_topics: BTreeSet<String>,
    /// `balancer.max.moves`.
    pub(crate) moves_max: usize,
    /// `balancer.tolerance.percent`, as a fraction.
    pub(crate) tolerance: f64,
}

impl BalancerConfig {
    /// Returns `balancer.throttled.rate` in bytes per second, or `None` while the balancer is off.
    pub fn throttle(&self) -> Option<u64> {
        (self.mode != BalancerMode::Off).then_some(self.bytes_per_s)
    }

    pub(super) fn resolve(settings: &BrokerSettings) -> Self {
        let duration = |name| Duration::from_millis(settings.number(name));
        let ratio = |name| f64::from(settings.number::<i32>(name)) / 100.0;
        let excluded = settings.value("balancer.excluded.topics").unwrap_or("");
        Self {
            mode: match settings.value("balancer.mode") {
                Some("repair") => BalancerMode::Repair,
                Some("full") => BalancerMode::Full,
                _ => BalancerMode::Off,
            },
            interval: duration("balancer.interval.ms"),
            bytes_per_s: settings.number("balancer.throttled.rate"),
            cooldown: duration("balancer.cooldown.ms"),
            dead_broker_timeout: duration("balancer.dead.broker.timeout.ms"),
            disk_ratio_max: ratio("balancer.disk.max.percent"),
            excluded_topics: excluded.split_terminator(',').map(str::to_owned).collect(),
            moves_max: settings.number("balancer.max.moves"),
            tolerance: ratio("balancer.tolerance.percent"),
        }
    }
}
