//! Simulated machines: each has its own disk, IP address, wall clock and power.
//!
//! [`MachineState`] lives in the simulation's shared state. A test holds a [`Machine`] handle, with
//! which it injects faults, schedules a crash (a *cut*), and inspects or replaces the disk.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use super::disk::Disk;
use super::durable_view::DurableView;
use super::engine::staging::Memory;
use super::faults::{EIO, FaultRules, Faults};
use super::io::{CutKind, CutMoment, CutPlan, IoCounts, IoState};
use super::net::{Party, Traffic};
use super::world::{CLIENTS, Shared};

/// The number of a machine. Added machines are counted from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct MachineId(u16);

impl MachineId {
    /// The machine that every simulation starts with.
    pub(crate) const FIRST: MachineId = MachineId(0);

    /// Returns the machine's number.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns the machine's address. Machine 1 has 10.200.0.1.
    pub(crate) fn ip(self) -> IpAddr {
        let [high, low] = self.0.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(10, 200, high, low))
    }

    /// Returns the machine that has, or would have, this address.
    pub(crate) fn with_ip(ip: IpAddr) -> Option<MachineId> {
        let IpAddr::V4(ip) = ip else { return None };
        let [10, 200, high, low] = ip.octets() else {
            return None;
        };
        Some(MachineId(u16::from_be_bytes([high, low])))
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "machine {}", self.0)
    }
}

/// The state of a machine that outlives its processes.
pub(crate) struct MachineState {
    pub(crate) disk: Disk,
    /// The disk operations in flight, their counts, and any scheduled crash.
    pub(crate) ios: IoState,
    pub(crate) faults: FaultRules,
    /// The staging memory regions, by path. They survive a process kill.
    pub(crate) staging: BTreeMap<PathBuf, Memory>,
    /// How far the wall clock is ahead of the true time.
    pub(crate) wall_offset_ms: i64,
    pub(crate) has_power: bool,
    pub(crate) has_lost_power: bool,
    pub(crate) traffic: Traffic,
}

impl MachineState {
    pub(crate) fn new() -> MachineState {
        MachineState {
            disk: Disk::new(),
            ios: IoState::default(),
            faults: FaultRules::default(),
            staging: BTreeMap::new(),
            wall_offset_ms: 0,
            has_power: true,
            has_lost_power: false,
            traffic: Traffic::default(),
        }
    }
}

/// A copy of a machine's disk; see [`Machine::back_up_disk`].
#[derive(Debug)]
pub struct DiskBackup(Disk);

/// A handle to a simulated machine; see `Simulation::add_machine`.
#[derive(Clone)]
pub struct Machine {
    shared: Arc<Shared>,
    id: MachineId,
}

impl Machine {
    pub(super) fn new(shared: Arc<Shared>, id: MachineId) -> Machine {
        Machine { shared, id }
    }

    pub(super) fn add(shared: &Arc<Shared>) -> Machine {
        let id = shared.world(|world| {
            world.machines.push(MachineState::new());
            u16::try_from(world.machines.len() - 1).expect("fewer than 65,536 machines")
        });
        Machine::new(Arc::clone(shared), MachineId(id))
    }

    fn state<R>(&self, act: impl FnOnce(&mut MachineState) -> R) -> R {
        self.shared.world(|world| act(world.machine(self.id)))
    }

    /// Returns the machine's number.
    pub fn id(&self) -> MachineId {
        self.id
    }

    /// Returns the address at which other machines and clients reach this one. Loopback addresses
    /// are private to each machine.
    pub fn ip(&self) -> IpAddr {
        self.id.ip()
    }

    /// Returns the machine as a party of a network partition.
    pub fn party(&self) -> Party {
        Party::Machine(self.id)
    }

    /// Returns whether the machine has power.
    pub fn has_power(&self) -> bool {
        self.state(|state| state.has_power)
    }

    /// Returns whether the machine has ever lost power, however briefly.
    pub fn has_lost_power(&self) -> bool {
        self.state(|state| state.has_lost_power)
    }

    /// Returns the wall clock's time, in Unix milliseconds.
    pub fn wall_clock_ms(&self) -> i64 {
        self.shared.world(|world| world.wall_clock_ms(self.id))
    }

    /// Sets how far the wall clock is ahead of the true time. The monotonic clock is unaffected.
    pub fn set_wall_clock_offset_ms(&self, offset_ms: i64) {
        self.state(|state| state.wall_offset_ms = offset_ms);
    }

    /// Returns a handle for injecting disk faults.
    pub fn faults(&self) -> Faults {
        Faults::new(Arc::clone(&self.shared), self.id)
    }

    /// Returns a live view of the data that would survive a power loss.
    pub fn durable_view(&self) -> DurableView {
        DurableView::new(Arc::clone(&self.shared), self.id)
    }

    /// Schedules a crash at the `nth` disk-modifying or sync operation from now, counted from 1.
    /// After a [`CutKind::PowerCut`], the machine stays off until it is powered on.
    pub fn cut_at_io(&self, nth: u64, moment: CutMoment, kind: CutKind) {
        assert!(nth > 0, "operations are counted from 1");
        self.state(|state| {
            let nth = state.ios.counts.changes + nth;
            state.ios.plan = Some(CutPlan { nth, moment, kind });
        });
    }

    /// Cancels a crash scheduled by [`Self::cut_at_io`] that has not happened yet.
    pub fn cancel_cut(&self) {
        self.state(|state| state.ios.plan = None);
    }

    /// Replaces the disk with an empty one of the same capacity.
    ///
    /// # Panics
    /// If a process is running on the machine.
    pub fn wipe_disk(&self) {
        self.shared.world(|world| {
            let is_idle = world.processes.iter().all(|(id, process)| {
                *id == CLIENTS || process.machine != self.id || process.exit.is_some()
            });
            assert!(is_idle, "a process is running on {}", self.id);

            // Remove the operations that killed processes left in flight.
            world.io_power_cut(self.id);
            let state = world.machine(self.id);
            state.disk.replace_with(Disk::new());
            state.staging.clear();
        });
    }

    /// Returns a copy of the disk.
    ///
    /// # Panics
    /// If the machine has power, because operations could then be in flight.
    pub fn back_up_disk(&self) -> DiskBackup {
        assert!(!self.has_power(), "{} has power", self.id);
        DiskBackup(self.state(|state| state.disk.clone()))
    }

    /// Replaces the disk's contents with those of a backup.
    ///
    /// # Panics
    /// If a process is running on the machine.
    pub fn restore_disk(&self, backup: &DiskBackup) {
        self.wipe_disk();
        self.state(|state| state.disk.replace_with(backup.0.clone()));
    }

    /// Returns the disk operation counts of the machine's processes so far.
    pub fn io_counts(&self) -> IoCounts {
        self.state(|state| state.ios.counts)
    }

    /// Returns the network traffic of the machine's processes so far.
    pub fn traffic(&self) -> Traffic {
        self.state(|state| state.traffic)
    }

    /// Returns the disk space used by files, in bytes.
    pub fn disk_used_bytes(&self) -> u64 {
        self.state(|state| state.disk.used_bytes())
    }

    /// Returns the path and length of every file, sorted by path.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        self.state(|state| state.disk.files())
    }

    /// Returns a file's contents as a process would see them now.
    pub fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        let read = self.state(|state| {
            state.disk.inspect(path, |file| {
                let len = usize::try_from(file.bytes()).expect("it fits in memory");
                file.read(0, len)
            })
        });
        let bytes = read.ok_or(io::ErrorKind::NotFound)?;
        bytes.ok_or_else(|| io::Error::from_raw_os_error(EIO))
    }
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)
    }
}
