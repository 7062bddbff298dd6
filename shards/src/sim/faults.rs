//! Fault injection for the simulated disk.
//!
//! A test uses [`Faults`] to add *rules*, each of which fails or delays the operations that match a
//! filter. The disk consults [`FaultRules::effect`] whenever an operation is submitted. Other
//! methods stall or limit the disk, or corrupt a file directly.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;

use super::disk::{FileImage, IoKind};
use super::machine::MachineId;
use super::volume::ChannelModel;
use super::world::Shared;
use super::{VolumeLimits, VolumeModel};

/// Input/output error.
pub const EIO: i32 = Errno::IO.raw_os_error();
/// No such file or directory.
pub const ENOENT: i32 = Errno::NOENT.raw_os_error();
/// No space left on device.
pub const ENOSPC: i32 = Errno::NOSPC.raw_os_error();

/// A filter that selects the operations affected by a fault. The default matches all.
#[derive(Clone, Default, Debug)]
pub struct Matching {
    /// If set, only operations of this kind match.
    pub kind: Option<IoKind>,
    /// If set, only paths that contain this text match.
    pub path_contains: Option<String>,
}

impl Matching {
    /// Matches all operations of one kind.
    pub fn kind(kind: IoKind) -> Matching {
        Matching {
            kind: Some(kind),
            path_contains: None,
        }
    }

    /// Restricts the filter to paths that contain `text`.
    pub fn on(mut self, text: &str) -> Matching {
        self.path_contains = Some(text.to_owned());
        self
    }

    fn matches(&self, kind: IoKind, path: &Path) -> bool {
        let text = self.path_contains.as_deref();
        self.kind.is_none_or(|wanted| wanted == kind)
            && text.is_none_or(|text| path.to_string_lossy().contains(text))
    }
}

/// A fault that applies to some of the matching operations.
#[derive(Debug)]
struct Rule {
    matching: Matching,
    /// Number of matching operations to skip before the rule applies.
    skip: u64,
    /// Number of operations that the rule still applies to.
    times: u64,
    effect: Effect,
}

/// The error and delay injected into one operation.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Effect {
    pub(crate) errno: Option<Errno>,
    pub(crate) delay: Duration,
}

impl Effect {
    fn error(errno: i32) -> Effect {
        Effect {
            errno: Some(Errno::from_raw_os_error(errno)),
            delay: Duration::ZERO,
        }
    }
}

/// The active fault rules.
#[derive(Debug, Default)]
pub(crate) struct FaultRules {
    rules: Vec<Rule>,
    /// Whether syncs report success without making anything durable. See [`Faults::fake_syncs`].
    pub(crate) fake_syncs: bool,
}

impl FaultRules {
    /// Returns the faults for an operation. Must be called exactly once, at its submission.
    pub(crate) fn effect(&mut self, kind: IoKind, path: &Path) -> Effect {
        let mut total = Effect::default();
        for rule in &mut self.rules {
            if !rule.matching.matches(kind, path) {
                continue;
            }
            if rule.skip > 0 {
                rule.skip -= 1;
            } else if rule.times > 0 {
                rule.times -= 1;
                total.errno = total.errno.or(rule.effect.errno);
                total.delay += rule.effect.delay;
            }
        }
        self.rules.retain(|rule| rule.times > 0);
        total
    }
}

/// A handle for injecting faults into one machine's disk; see `Machine::faults`. Faults persist
/// across process restarts.
#[derive(Clone)]
pub struct Faults {
    shared: Arc<Shared>,
    machine: MachineId,
}

impl Faults {
    pub(crate) fn new(shared: Arc<Shared>, machine: MachineId) -> Faults {
        Faults { shared, machine }
    }

    fn add(&self, matching: Matching, skip: u64, times: u64, effect: Effect) {
        let rule = Rule {
            matching,
            skip,
            times,
            effect,
        };
        self.shared
            .world(|world| world.machine(self.machine).faults.rules.push(rule));
    }

    /// Fails the `nth` matching operation from now, counted from 0, with `errno`. A failed write
    /// may have written a prefix. Data covered by a failed sync can never be made durable.
    pub fn fail(&self, matching: Matching, nth: u64, errno: i32) {
        self.add(matching, nth, 1, Effect::error(errno));
    }

    /// Returns whether an injected error has yet to hit an operation.
    pub fn errors_left(&self) -> bool {
        self.shared.world(|world| {
            let rules = &world.machine(self.machine).faults.rules;
            rules.iter().any(|rule| rule.effect.errno.is_some())
        })
    }

    /// Fails all matching operations from now on.
    pub fn fail_all(&self, matching: Matching, errno: i32) {
        self.add(matching, 0, u64::MAX, Effect::error(errno));
    }

    /// Delays each of the next `times` matching operations by `delay`.
    pub fn slow(&self, matching: Matching, times: u64, delay: Duration) {
        self.add(matching, 0, times, Effect { errno: None, delay });
    }

    /// Stalls the disk for `length`: no operation completes, including those already in flight.
    pub fn stall(&self, length: Duration) {
        self.shared
            .world(|world| world.io_stall(self.machine, Some(length)));
    }

    /// Stalls the disk until [`Self::release`] is called.
    pub fn stall_until_released(&self) {
        self.shared
            .world(|world| world.io_stall(self.machine, None));
    }

    /// Ends a stall, if there is one.
    pub fn release(&self) {
        self.shared
            .world(|world| world.io_release_stall(self.machine));
    }

    /// Removes all fault rules. Existing corruption and a stall remain.
    pub fn clear(&self) {
        self.shared
            .world(|world| world.machine(self.machine).faults = FaultRules::default());
    }

    /// Removes the long tail of the disk's latency, in which one operation in 20 takes up to 8 ms
    /// longer.
    pub fn disable_latency_tail(&self) {
        self.shared
            .world(|world| world.machine(self.machine).ios.is_tail_disabled = true);
    }

    /// Limits the disk's IOPS and bandwidth like a cloud volume's, or removes the limits.
    pub fn volume_limits(&self, limits: Option<VolumeLimits>) {
        self.shared
            .world(|world| world.machine(self.machine).ios.volume = limits.map(VolumeModel::new));
    }

    /// Makes the disk serve only `channels` reads and writes in parallel, each at `bytes_per_s`.
    /// Both must be positive.
    pub fn channels(&self, channels: usize, bytes_per_s: u64) {
        let model = ChannelModel::new(channels, bytes_per_s);
        self.shared
            .world(|world| world.machine(self.machine).ios.channels = Some(model));
    }

    /// Sets the disk's capacity. Allocations beyond it fail with ENOSPC.
    pub fn disk_bytes(&self, total: u64) {
        self.shared
            .world(|world| world.machine(self.machine).disk.set_capacity(total));
    }

    /// Calls `change` on the file at `path`, or fails with `NotFound`.
    fn with_file<R>(&self, path: &Path, change: impl FnOnce(&mut FileImage) -> R) -> io::Result<R> {
        let result = self
            .shared
            .world(|world| world.machine(self.machine).disk.inspect(path, change));
        result.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Flips the `mask` bits of the byte at `offset`, in both the visible and the durable contents.
    pub fn corrupt(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        let is_within_file = self.with_file(path, |file| file.corrupt(offset, mask))?;
        if !is_within_file {
            return Err(beyond_end_of_file());
        }
        Ok(())
    }

    /// Makes reads of the 4 KiB block at `offset` fail with EIO until it is rewritten.
    pub fn unreadable(&self, path: &Path, offset: u64) -> io::Result<()> {
        self.with_file(path, |file| file.make_unreadable(offset))
    }

    /// Makes the 4 KiB block at `offset` readable again, with `bytes` (at most one block) padded
    /// with zeros.
    pub fn restore(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let is_within_file = self.with_file(path, |file| file.restore(offset, bytes))?;
        if !is_within_file {
            return Err(beyond_end_of_file());
        }
        Ok(())
    }

    /// Injects a fault: syncs report success without making anything durable. A durability test
    /// that still passes with this fault is ineffective.
    pub fn fake_syncs(&self, enabled: bool) {
        self.shared
            .world(|world| world.machine(self.machine).faults.fake_syncs = enabled);
    }
}

fn beyond_end_of_file() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "offset is beyond the end of the file",
    )
}
