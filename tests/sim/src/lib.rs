//! Deterministic simulation of the whole broker above the network layer. Several shards and their
//! storage serve producers, consumers and an admin client, while the simulator injects kills, power
//! losses, disk errors and delays. A history of such steps is generated from a seed. After each
//! step, the checks in `properties` run against a model that knows only client-visible results and
//! the durable disk contents.
//!
//! These histories must not depend on broker internals: they call only the API that
//! `tailwater-broker` offers to the server, plus `check_invariants`.
//!
//! [`cluster`] simulates several whole servers instead, with clients that use the Kafka protocol.

mod bucket;
mod checker;
mod choices;
mod clients;
pub mod cluster;
mod corruption;
mod disk_faults;
mod encryption;
mod event;
mod features;
mod groups;
mod history;
mod keyed;
mod machine;
mod model;
mod moves;
mod print;
mod properties;
mod runner;
mod shrink;
mod tiering;
mod transactions;
mod world;

use tailwater_shards::mutant::{self, Mutant};

pub use bucket::{BucketFault, SimBucket, TieringStats};
pub use encryption::check_disk_is_encrypted;
pub use features::Features;
pub use history::History;
pub use shrink::{Shrunk, shrink};

/// Options for running a history.
#[derive(Clone, Debug)]
pub struct Options {
    /// A deliberate broker bug to enable, to test that the property checks detect it. A release
    /// build has none.
    pub mutant: Option<Mutant>,
    /// Whether to print every event.
    pub print: bool,
    /// One in this many restarts corrupts a file.
    pub corrupt_one_in: u64,
    /// The optional features that the broker uses.
    pub features: Features,
}

/// The default corruption rate: one in this many restarts.
pub const CORRUPT_ONE_IN: u64 = 40;

impl Default for Options {
    fn default() -> Self {
        Self {
            mutant: None,
            print: false,
            corrupt_one_in: CORRUPT_ONE_IN,
            features: Features::default(),
        }
    }
}

/// Statistics of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// The number of client operations started.
    pub operations: u64,
    /// The number of disk operations submitted by the broker.
    pub ios: u64,
    /// The number of kills and power losses, excluding the final ones that every run ends with.
    pub cuts: u64,
    /// The number of successful startups, excluding the first and the last.
    pub recoveries: u64,
    /// The number of startups whose recovery reported that an unknown amount of data was lost.
    pub unknown_loss_startups: u64,
    /// The number of times that a partition moved to another shard.
    pub shard_moves: u64,
    /// The number of shards at the first startup.
    pub shards: u16,
    /// The number of clients that were given a command.
    pub clients: u16,
    /// Tiered storage statistics.
    pub tiering: TieringStats,
    /// A hash of the simulator's event trace.
    pub trace: u64,
}

impl Stats {
    /// Returns whether the run was large enough to count as meaningful coverage.
    pub fn counts(&self) -> bool {
        self.shards >= 2
            && self.clients >= 3
            && self.operations >= 100
            && self.cuts >= 1
            && self.recoveries >= 1
    }
}

/// A property violation.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The seed that reproduces the violation.
    pub seed: u64,
    /// The index of the step at which the violation was detected.
    pub step: usize,
    /// The name of the violated property.
    pub property: &'static str,
    /// A description of the violation.
    pub message: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Violation {
            seed,
            step,
            property,
            message,
        } = self;
        write!(f, "seed {seed}, step {step}: {property}: {message}")
    }
}

/// Generates and runs the history for `seed`.
///
/// # Errors
/// The first property violation.
pub fn run(seed: u64, options: &Options) -> Result<Stats, Violation> {
    run_history(&History::of_seed(seed, options), options)
}

/// Runs a history.
///
/// # Errors
/// The first property violation.
pub fn run_history(history: &History, options: &Options) -> Result<Stats, Violation> {
    mutant::set(options.mutant);
    let result = runner::run(history, options);
    mutant::set(None);
    result
}
