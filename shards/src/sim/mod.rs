//! The deterministic simulator: many shards on one thread, in virtual time, driven by one seed.
//!
//! A [`Simulation`] starts as one machine with a disk and a network. Processes can be started
//! sequentially or concurrently and then killed, or the machine can lose power; the disk persists.
//! Client tasks run outside any process. The seed determines everything: the same seed and test
//! give the same [`Simulation::trace_hash`].
//!
//! ```
//! use std::time::Duration;
//! use tailwater_shards::{sim::Simulation, sleep};
//!
//! let mut sim = Simulation::new(7);
//! let process = sim.boot(2, |_shard| async { sleep(Duration::from_secs(3600)).await });
//! sim.run_for(Duration::from_millis(10));
//! sim.power_cut();
//! assert!(!sim.is_running(process));
//! ```
//!
//! [`Simulation::add_machine`] adds a [`Machine`] with its own disk, IP address, wall clock and
//! power:
//!
//! ```
//! use std::time::Duration;
//! use tailwater_shards::{sim::Simulation, sleep};
//!
//! let mut sim = Simulation::new(7);
//! let a = sim.add_machine();
//! let b = sim.add_machine();
//! let process = sim.boot_on(&a, 1, |_shard| sleep(Duration::from_secs(3600)));
//! sim.network().partition(a.party(), b.party());
//! sim.power_off(&b);
//! assert!(sim.is_running(process));
//! ```
//!
//! This module models time, the disk and the network, and is independent of the code that runs on
//! it.

mod client;
mod control;
mod disk;
mod durable_view;
pub(crate) mod engine;
mod executor;
mod faults;
mod io;
mod machine;
mod net;
mod object_store;
mod rng;
mod simulation;
mod trace;
mod volume;
mod world;

#[cfg(test)]
mod tests;

pub use self::client::ClientTask;
pub use self::control::{current_machine, work_for};
pub use self::disk::IoKind;
pub use self::durable_view::DurableView;
pub use self::faults::{EIO, ENOENT, ENOSPC, Faults, Matching};
pub use self::io::{CutKind, CutMoment, IoCounts};
pub use self::machine::{DiskBackup, Machine, MachineId};
pub use self::net::{Network, Party, Traffic};
pub use self::object_store::{ObjectFaults, ObjectRequestCounts, SimObjectStore};
pub use self::simulation::{Process, Simulation, Step, StepKind};
pub use self::volume::{VolumeLimits, VolumeModel};
pub use self::world::ProcessExit;
