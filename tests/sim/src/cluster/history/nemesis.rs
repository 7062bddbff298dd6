//! The seeded choice of faults. Most hit a current leader, and the next often follows as soon as it
//! is replaced.

use std::time::Duration;

use tailwater_shards::sim::{CutKind, CutMoment};

use super::Run;
use super::topics::{ALL, CACHED, PLAIN};
use crate::bucket::{BucketFault, SERVER_TASK_INTERVAL_MS};

/// Long enough for a silent node to be fenced and replaced.
const FAILOVER_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    KillAll,
    /// A kill or power cut at one of the next disk operations.
    CrashAtIo,
    Pause,
    Stop,
    PowerOff,
    PowerOffAll,
    Isolate,
    Partition,
    BlockOutgoing,
    BlockIncoming,
    /// A firewall blocks the connections to or from a node.
    Firewall,
    PartitionFromClients,
    SlowLink,
    Reset,
    Stall,
    StallAll,
    FillDisk,
    /// All disks are so small that the clients fill them.
    ShrinkDisks,
    /// All disks fill, and all but one are freed.
    FillAllDisks,
    Corrupt,
    Wipe,
    ClockOffset,
    /// A clock is wrong by more than the topics' retention, for a moment or until the repairs.
    ClockSkew,
    ReadError,
    RemoveSegment,
    /// A node is started from an earlier copy of its disk.
    RestoreDisk,
    /// All disks are copied, for a restore drill at the end of the history.
    SnapshotAll,
    ChangeAddresses,
    SlowLookups,
    LongRoundTrips,
    LongAbsence,
    ChangeVoters,
    /// All nodes crash, and the last write of one is damaged.
    DamageLastWrite,
    /// All nodes crash, and one starts from an earlier copy of its disk without being told.
    StaleDirectory,
    /// A process is paused repeatedly, for about as long as its session.
    BoundedPauses,
    DiskPauses,
    DiskPausesOnAll,
    /// A live leader gets a reason to hand over.
    Handover,
}

const FAULTS: [Fault; 39] = {
    use Fault::*;
    [
        Kill,
        KillAll,
        CrashAtIo,
        Pause,
        Stop,
        PowerOff,
        PowerOffAll,
        Isolate,
        Partition,
        BlockOutgoing,
        BlockIncoming,
        Firewall,
        PartitionFromClients,
        SlowLink,
        Reset,
        Stall,
        StallAll,
        FillDisk,
        ShrinkDisks,
        FillAllDisks,
        Corrupt,
        Wipe,
        ClockOffset,
        ClockSkew,
        ReadError,
        RemoveSegment,
        RestoreDisk,
        SnapshotAll,
        ChangeAddresses,
        SlowLookups,
        LongRoundTrips,
        LongAbsence,
        ChangeVoters,
        DamageLastWrite,
        StaleDirectory,
        BoundedPauses,
        DiskPauses,
        DiskPausesOnAll,
        Handover,
    ]
};

/// Related faults, on which a history can concentrate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    /// All nodes crash, and one returns with a damaged last write or a stale directory.
    UnnoticedLoss,
    /// Processes and disks pause.
    Pauses,
    /// Live leaders hand over.
    Handovers,
}

impl Theme {
    fn faults(self) -> &'static [Fault] {
        use Fault::*;
        match self {
            Self::UnnoticedLoss => &[DamageLastWrite, StaleDirectory],
            Self::Pauses => &[BoundedPauses, BoundedPauses, DiskPauses, DiskPausesOnAll],
            Self::Handovers => &[Handover],
        }
    }
}

impl Run {
    /// Injects a random sequence of faults, and then repairs all of them. Returns their number.
    pub(super) fn inject_faults(&mut self) -> u64 {
        // Each history uses a subset of the faults, so that rare combinations become likely in
        // some.
        let mut mix = vec![Fault::Kill];
        mix.extend(FAULTS.into_iter().filter(|_| self.rng.one_in(3)));
        mix.extend(self.features.is_balanced.then_some(Fault::LongAbsence));
        if self.rng.one_in(3) {
            // About half of the faults then belong to one theme.
            let themes = [Theme::UnnoticedLoss, Theme::Pauses, Theme::Handovers];
            let faults = self.rng.pick(&themes).faults();
            mix.extend(faults.iter().cycle().take(mix.len()));
        }
        if self.rng.one_in(12) {
            let node = self.any_node();
            self.check_mild_trouble(node);
        }
        self.force_leader_change();
        let count = self.rng.between(4, 12);
        self.inject_from(&mix, count);
        count + 1
    }

    /// Injects a few faults of one theme, and then repairs them. Returns their number.
    pub(super) fn inject_theme(&mut self, theme: Theme) -> u64 {
        let count = match theme {
            // A history damages only one node.
            Theme::UnnoticedLoss => 1,
            Theme::Pauses => 2,
            Theme::Handovers => 4,
        };
        self.inject_from(theme.faults(), count);
        count
    }

    fn inject_from(&mut self, mix: &[Fault], count: u64) {
        let mut tp = PLAIN;
        for _ in 0..count {
            self.repair_some();
            self.disturb_bucket();
            if self.rng.one_in(3) {
                tp = self.rng.pick(&ALL);
            }
            let leader = self.cluster.leader(tp.0, tp.1);
            let node = leader
                .filter(|_| !self.rng.one_in(4))
                .unwrap_or_else(|| self.any_node());
            let fault = self.rng.pick(mix);
            self.inject(fault, node);
            if leader == Some(node) && !self.rng.one_in(4) {
                self.wait(FAILOVER_MAX, |cluster| {
                    cluster.leader(tp.0, tp.1).is_some_and(|new| new != node)
                });
            }
            self.pause_randomly();
        }
        self.repair_all();
    }

    fn disturb_bucket(&mut self) {
        if let Some(bucket) = self.cluster.bucket.clone()
            && self.rng.one_in(2)
        {
            let fault = BucketFault::choose(&mut self.rng, SERVER_TASK_INTERVAL_MS);
            self.cluster
                .note(format!("the bucket is {fault:?} until the network heals"));
            bucket.inject(fault);
        }
    }

    fn force_leader_change(&mut self) {
        let leader = self.cluster.wait_for_leader(PLAIN.0, PLAIN.1, &[]);
        self.cluster.kill(leader);
        self.cluster.wait_for_leader(PLAIN.0, PLAIN.1, &[leader]);
    }

    fn pause_randomly(&mut self) {
        let most_ms = self.rng.pick(&[5, 30, 30, 300, 1_500]);
        let pause = Duration::from_millis(self.rng.below(most_ms));
        self.wait(pause, |_| false);
    }

    pub(super) fn any_node(&mut self) -> i32 {
        self.rng.pick(&self.cluster.node_ids().collect::<Vec<_>>())
    }

    fn inject(&mut self, fault: Fault, node: i32) {
        let all = self.cluster.node_ids();
        let others: Vec<i32> = all.clone().filter(|other| *other != node).collect();
        let other = self.rng.pick(&others);
        if matches!(fault, Fault::PowerOff | Fault::PowerOffAll) {
            self.allow_cached_loss();
        }
        let stall = Some(Duration::from_millis(self.rng.between(50, 3_000)));
        let cluster = &mut self.cluster;
        match fault {
            Fault::Kill => cluster.kill(node),
            Fault::KillAll => all.for_each(|node| cluster.kill(node)),
            Fault::CrashAtIo => self.crash_at_io(node),
            Fault::Pause => cluster.pause(node),
            Fault::Stop => cluster.begin_stop(node),
            Fault::PowerOff => cluster.power_off(node),
            Fault::PowerOffAll => cluster.power_off_all(),
            Fault::Isolate => cluster.isolate(node),
            Fault::Partition => cluster.partition(node, other),
            Fault::BlockOutgoing if self.rng.one_in(2) => cluster.block(node, other),
            Fault::BlockOutgoing => others.iter().for_each(|to| cluster.block(node, *to)),
            Fault::BlockIncoming => others.iter().for_each(|from| cluster.block(*from, node)),
            Fault::Firewall => match self.rng.below(3) {
                0 => cluster.block_connections(other, node),
                1 => (others.iter()).for_each(|from| cluster.block_connections(*from, node)),
                _ => (others.iter()).for_each(|to| cluster.block_connections(node, *to)),
            },
            Fault::PartitionFromClients => cluster.partition_from_clients(node),
            Fault::SlowLink => {
                let most = Duration::from_millis(self.rng.pick(&[5, 50, 300]));
                cluster.note(format!("delay {node} -> {other} by up to {most:?}"));
                if most > Duration::from_millis(50) {
                    cluster.mark_cut_off([node, other]);
                }
                cluster.sim.network().link_delay(
                    cluster.party(node),
                    cluster.party(other),
                    Some(most / 2..most),
                );
            }
            Fault::Reset => cluster.reset_connections(node),
            Fault::Stall => cluster.stall_disk(node, stall.filter(|_| self.rng.one_in(2))),
            Fault::StallAll => all.for_each(|node| cluster.stall_disk(node, stall)),
            Fault::FillDisk => {
                // A failed write terminates the process.
                cluster.allow_exit(node, true);
                cluster.fill_disk(node, self.rng.pick(&[0, 64 << 10, 900 << 10]));
            }
            Fault::ShrinkDisks => self.shrink_disks(),
            Fault::FillAllDisks => self.fill_all_disks(node),
            Fault::Corrupt
            | Fault::Wipe
            | Fault::ReadError
            | Fault::RemoveSegment
            | Fault::RestoreDisk
            | Fault::DamageLastWrite
            | Fault::StaleDirectory => self.damage(node, fault),
            Fault::SnapshotAll => self.snapshot_all(),
            Fault::ChangeAddresses => self.change_addresses(),
            Fault::SlowLookups => {
                // A node that has to reconnect is cut off for longer than its session.
                cluster.mark_cut_off(all);
                let delay = Duration::from_millis(1_500);
                cluster.sim.network().lookup_delay(delay);
            }
            Fault::LongRoundTrips => self.lengthen_round_trips(node),
            Fault::LongAbsence => self.stay_away(node),
            Fault::ChangeVoters => self.change_voters(node),
            Fault::BoundedPauses => self.pause_repeatedly(node),
            Fault::DiskPauses => self.pause_disks(&[node]),
            Fault::DiskPausesOnAll => self.pause_disks(&Vec::from_iter(all)),
            Fault::Handover => self.hand_over(),
            Fault::ClockSkew => self.skew_clock(node),
            Fault::ClockOffset => cluster
                .set_clock_offset_ms(node, self.rng.pick(&[-3_600_000, -2_000, 2_000, 3_600_000])),
        }
    }

    pub(super) fn allow_cached_loss(&mut self) {
        self.ledger.borrow_mut().cached_may_lose = true;
        self.cluster.allow_data_loss(CACHED.0);
    }

    fn crash_at_io(&mut self, node: i32) {
        let kind = self.rng.pick(&[CutKind::Kill, CutKind::PowerCut]);
        if kind == CutKind::PowerCut {
            self.allow_cached_loss();
        }
        let nth = self.rng.between(1, 40);
        let moment = self.rng.pick(&[CutMoment::Submitted, CutMoment::Completed]);
        self.cluster.note(format!(
            "{kind:?} of node {node} when disk operation {nth} is {moment:?}"
        ));
        self.cluster.machine(node).cut_at_io(nth, moment, kind);
    }

    /// Destroys data on one node, once in a history, at a time when all replicas are in sync.
    fn damage(&mut self, node: i32, fault: Fault) {
        if self.damaged.is_some() {
            return;
        }
        self.repair_all();
        self.wait_until_recovered();
        self.damaged = Some(node);
        // The other replicas of that topic are not eligible leaders after a kill.
        self.allow_cached_loss();
        match fault {
            Fault::Wipe => return self.cluster.wipe(node),
            Fault::RestoreDisk => return self.restore_disk(node),
            Fault::RemoveSegment => return self.remove_segment(node),
            Fault::DamageLastWrite => return self.damage_last_write(node),
            Fault::StaleDirectory => return self.use_stale_directory(node),
            _ => {}
        }
        // Corruption of some files ends in a startup error, after which the disk is replaced.
        self.cluster.allow_exit(node, true);
        if self.rng.one_in(2) {
            self.cluster.kill(node);
        }
        let machine = self.cluster.machine(node).clone();
        let files = machine.files();
        let (path, _) = self.rng.pick(
            &files
                .iter()
                .filter(|(_, bytes)| *bytes > 0)
                .collect::<Vec<_>>(),
        );
        let bytes = machine.read_file(path).expect("the file exists");
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let offset = self.rng.between(0, used as u64);
        if fault == Fault::ReadError {
            self.cluster.note(format!(
                "fail reads of {} at {offset} on node {node}",
                path.display()
            ));
            return machine
                .faults()
                .unreadable(path, offset)
                .expect("the file exists");
        }
        self.cluster.corrupt(node, path, offset);
    }

    pub(super) fn repair_all(&mut self) {
        self.correct_skewed_clock();
        self.repair_network();
        self.cluster.node_ids().for_each(|node| self.repair(node));
    }

    fn repair_some(&mut self) {
        if self.rng.one_in(2) {
            self.repair_network();
        }
        for node in self.cluster.node_ids() {
            if !self.rng.one_in(4) {
                self.repair(node);
            }
        }
        self.pause_randomly();
    }

    fn repair_network(&mut self) {
        self.cluster.heal();
        if let Some(bucket) = &self.cluster.bucket {
            bucket.heal();
        }
        self.cluster.sim.network().lookup_delay(Duration::ZERO);
        self.cluster
            .node_ids()
            .for_each(|node| self.cluster.delay_links(node, None));
    }

    fn repair(&mut self, node: i32) {
        self.cluster.machine(node).cancel_cut();
        self.cluster.repair_disk(node);
        self.cluster.resume(node);
        if !self.cluster.is_running(node) {
            if self.rng.one_in(4) {
                self.cluster.config_mut(node).cpus = (0..self.rng.pick(&[1, 2, 3])).collect();
            }
            self.cluster.start(node);
        }
    }
}
