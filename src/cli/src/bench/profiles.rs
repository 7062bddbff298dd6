//! The *profiles* of `tailwater bench`: named loads from which the user chooses one. The command's
//! flags can override a profile's parameters.

use std::time::Duration;

use tailwater_client::Acks;

/// The parameters of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Load {
    /// The number of producers, each with its own thread and connections.
    pub(super) producers: u32,
    /// Records per second over all producers, or `None` to send as fast as the broker acknowledges.
    pub(super) rate: Option<u64>,
    /// The size of a record's value.
    pub(super) record_bytes: usize,
    pub(super) acks: Acks,
    pub(super) partitions: i32,
    /// Whether consumers read the records and measure end-to-end latency.
    pub(super) consumes: bool,
    pub(super) warm_up: Duration,
    pub(super) duration: Duration,
}

/// A named load.
#[derive(Debug)]
pub(super) struct Profile {
    pub(super) name: &'static str,
    pub(super) purpose: &'static str,
    pub(super) load: Load,
}

const LIGHT: Load = Load {
    producers: 1,
    rate: Some(500),
    record_bytes: 1024,
    acks: Acks::All,
    partitions: 1,
    consumes: false,
    warm_up: Duration::from_secs(2),
    duration: Duration::from_secs(10),
};

pub(super) static PROFILES: [Profile; 4] = [
    Profile {
        name: "latency",
        purpose: "produce latency at a low rate",
        load: LIGHT,
    },
    Profile {
        name: "throughput",
        purpose: "highest rate with full batches",
        load: Load {
            producers: 8,
            rate: None,
            partitions: 8,
            ..LIGHT
        },
    },
    Profile {
        name: "many-producers",
        purpose: "small unbatched records",
        load: Load {
            producers: 100,
            rate: Some(5_000),
            record_bytes: 100,
            partitions: 16,
            ..LIGHT
        },
    },
    Profile {
        name: "end-to-end",
        purpose: "latency from producer to consumer",
        load: Load {
            partitions: 3,
            consumes: true,
            ..LIGHT
        },
    },
];
