//! Tests of group coordinator snapshots: a load reads the snapshot and the log after it, and
//! ignores an invalid one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::compacting::{COMMITTED_AT_ONCE, commit_all};
use super::groups::{ask, commit, committed, settled};
use super::harness::SimMachine;
use crate::Broker;
use tailwater_group::{GroupError, Reply, Request};
use tailwater_metadata::OFFSETS_TOPIC;
use tailwater_metadata::config::BrokerSettings;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::{CutKind, CutMoment, IoKind, Matching};
use tailwater_shards::sleep;

/// The number of groups in a [`History`].
const GROUPS: usize = 5;

/// Starts a broker with one group coordinator, which takes a snapshot after at least `bytes_min`
/// bytes.
fn with_snapshots(seed: u64, shards: u16, bytes_min: u64) -> SimMachine {
    let mut machine = SimMachine::with_settings(seed, shards, settings(bytes_min));
    machine.create("t", 1, &[]);
    let ensured = machine.on(0, |broker| async move {
        broker.ensure_group_coordinators().await
    });
    ensured.unwrap();
    loaded(&mut machine, shards);
    machine
}

/// Returns settings for one group coordinator whose log is compacted as early as possible.
fn settings(bytes_min: u64) -> BrokerSettings {
    let pairs = [
        ("offsets.topic.num.partitions", "1"),
        ("offsets.topic.segment.bytes", "1048576"),
        ("log.cleaner.min.cleanable.ratio", "0.0"),
        ("log.cleaner.delete.retention.ms", "0"),
    ];
    let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut settings = BrokerSettings::from_pairs(&pairs.into()).unwrap();
    settings.groups.snapshot_bytes_min = bytes_min;
    settings
}

fn group(index: usize) -> String {
    format!("group-{index}")
}

/// Waits for the coordinator to load, and returns the snapshot bytes and log bytes that it read.
fn loaded(machine: &mut SimMachine, shards: u16) -> (u64, u64) {
    let found: Vec<_> = (0..shards)
        .map(|shard| {
            machine.on(shard, |broker| async move {
                let runtime = broker.inner.groups.find(0)?;
                while runtime.is_loading() {
                    sleep(Duration::from_millis(1)).await;
                }
                let loaded = runtime.loaded();
                Some((loaded.snapshot, loaded.log))
            })
        })
        .collect();
    found.into_iter().flatten().next().unwrap()
}

/// Builds a commit that is large enough to trigger a snapshot every few commits.
fn large_commit(group: &str, offset: i64) -> Request {
    let mut request = commit(group, -1, "", offset);
    if let Request::Commit(commit) = &mut request {
        commit.offsets[0].metadata = Some("m".repeat(2_000).into());
    }
    request
}

/// Returns the path of the coordinator's snapshot file.
fn path(machine: &mut SimMachine) -> PathBuf {
    let topic = machine.on(0, |broker| async move {
        broker.image().topic(OFFSETS_TOPIC).unwrap().id
    });
    PathBuf::from(format!("/data/{topic}/0/snapshot"))
}

#[test]
fn snapshot_bounds_load_after_many_commits() {
    const COMMITS: i64 = 100_000;
    let mut machine = with_snapshots(1, 1, 1 << 20);
    machine.on(0, |broker| async move {
        for round in 0..COMMITS / 1_000 {
            let asks = (0..1_000).map(|at| {
                let group = group(at as usize % 100);
                let request = commit(&group, -1, "", round * 1_000 + at);
                (Arc::from(group), request)
            });
            let budget = crate::ResponseBudget::new(1 << 20);
            for response in broker.call_group_coordinators(asks, &budget).await {
                assert_eq!(response, Ok(Reply::Committed(vec![Ok(())])));
            }
        }
    });
    let written = machine.on(0, |broker| async move {
        let runtime = broker.inner.groups.find(0).unwrap();
        runtime.partition().size_bytes()
    });
    machine.restart_after_kill(1);
    let (snapshot, log) = loaded(&mut machine, 1);
    println!("{written} bytes of log; read {snapshot} of a snapshot and {log} of the log");
    assert!(written > 10 << 20, "{written}");
    assert!(snapshot > 0 && snapshot < 64 << 10, "{snapshot}");
    assert!(log < 2 << 20, "{log}");
    machine.on(0, |broker| async move {
        for at in 0..100 {
            let last = COMMITS - 100 + at as i64;
            assert_eq!(committed(&broker, &group(at)).await, last);
        }
    });
}

/// A workload that commits to groups round-robin and tracks each group's last sent and last
/// acknowledged offset.
struct History {
    machine: SimMachine,
    acknowledged: Vec<i64>,
    sent: Vec<i64>,
    turn: usize,
}

impl History {
    fn new(seed: u64, shards: u16) -> Self {
        let mut machine = with_snapshots(seed, shards, 600);
        // Let WAL preallocation finish, so that its I/O is not among the crash points.
        machine.sim.run_for(Duration::from_millis(100));
        Self {
            machine,
            acknowledged: vec![-1; GROUPS],
            sent: vec![-1; GROUPS],
            turn: 0,
        }
    }

    /// Commits `count` times, or until the process dies.
    fn commit(&mut self, count: usize) {
        for _ in 0..count {
            self.turn = (self.turn + 1) % GROUPS;
            let index = self.turn;
            let offset = self.sent[index] + 1;
            self.sent[index] = offset;
            let name = group(index);
            let call = self.machine.begin(0, move |broker: Broker| async move {
                ask(&broker, &name, large_commit(&name, offset)).await
            });
            let Some(response) = self.machine.finish_while_running(call) else {
                return;
            };
            match response {
                Ok(reply) => {
                    assert_eq!(reply, Reply::Committed(vec![Ok(())]));
                    self.acknowledged[index] = offset;
                }
                Err(error) => assert_eq!(error, GroupError::CoordinatorNotAvailable),
            }
        }
    }

    /// Checks that no acknowledged commit is lost and that no unsent offset appears.
    fn check(&mut self) {
        for index in 0..GROUPS {
            let name = group(index);
            let found = self.machine.on(
                0,
                move |broker| async move { committed(&broker, &name).await },
            );
            let least = self.acknowledged[index];
            let most = self.sent[index];
            assert!(
                (least..=most).contains(&found),
                "{}: {found} is committed, {least} was acknowledged, {most} sent",
                group(index)
            );
            // An offset that was returned must be durable from now on.
            self.acknowledged[index] = found;
            self.sent[index] = found;
        }
    }
}

/// The number of crash scenarios: four variants for each disk operation, from the twentieth commit
/// until a snapshot has been written and used.
const HISTORIES: u64 = 320;

/// Runs a workload that crashes at a disk operation chosen by `seed`. Returns the snapshot bytes
/// read by recovery.
fn cut(seed: u64) -> u64 {
    let shards = 1 + (seed % 3) as u16;
    let mut history = History::new(seed, shards);
    history.commit(20);
    // Slow down WAL writes so that one commit outlasts a whole snapshot, or snapshot writes so that
    // several commits happen during one snapshot.
    let slow = [Some(("/wal/", 20)), Some(("/snapshot", 2)), None];
    if let Some((path, ms)) = slow[seed as usize % 3] {
        let matching = Matching::kind(IoKind::Write).on(path);
        let faults = history.machine.sim.faults();
        faults.slow(matching, 1_000, Duration::from_millis(ms));
    }
    let moment = match seed % 2 {
        0 => CutMoment::Submitted,
        _ => CutMoment::Completed,
    };
    let kind = match seed / 2 % 2 {
        0 => CutKind::PowerCut,
        _ => CutKind::Kill,
    };
    history.machine.sim.cut_at_io(1 + seed / 4, moment, kind);
    history.commit(100);
    if history.machine.is_running() {
        history.machine.sim.power_cut();
    }
    history.machine.sim.faults().clear();
    let mut read = 0;
    for shards in [1 + (seed / 3 % 3) as u16, shards] {
        history.machine.start(shards);
        read += loaded(&mut history.machine, shards).0;
        history.check();
        history.commit(1 + seed as usize % 20);
        history.machine.sim.power_cut();
    }
    history.machine.start(2);
    history.check();
    read
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn acknowledged_commits_survive_crash_at_any_disk_operation() {
    let read: Vec<u64> = (0..HISTORIES).map(cut).collect();
    let with_snapshot = read.iter().filter(|read| **read > 0).count();
    assert!(with_snapshot > 200, "only {with_snapshot} read a snapshot");
}

#[test]
fn corrupt_or_unreadable_snapshot_is_ignored() {
    let mut machine = {
        let mut history = History::new(3, 1);
        history.commit(150);
        history.machine
    };
    let path = path(&mut machine);
    machine.restart_after_kill(1);
    assert!(loaded(&mut machine, 1).0 > 0);
    let size = machine.sim.read_file(&path).unwrap().len() as u64;
    // Flip a bit in the file header, in a chunk header, and in chunk data.
    for at in [9, 40, 4096 + 3, 4096 + 12, 4096 + 100] {
        assert!(at < size);
        let faults = machine.sim.faults();
        faults.corrupt(&path, at, 4).unwrap();
        machine.restart_after_kill(1);
        let (snapshot, log) = loaded(&mut machine, 1);
        assert!(snapshot == 0 && log > 0, "bit at {at}: {snapshot}, {log}");
        machine.on(0, |broker| async move {
            assert_eq!(committed(&broker, &group(1)).await, 29);
        });
        faults.corrupt(&path, at, 4).unwrap();
    }
    let faults = machine.sim.faults();
    faults.unreadable(Path::new(&path), 4096).unwrap();
    machine.restart_after_kill(1);
    assert_eq!(loaded(&mut machine, 1).0, 0);
}

#[test]
fn stale_snapshot_does_not_restore_compacted_records() {
    let mut machine = with_snapshots(8, 1, 1);
    machine.create("u", COMMITTED_AT_ONCE, &[]);
    machine.on(0, |broker| async move {
        let response = ask(&broker, "old", commit("old", -1, "", 7)).await;
        assert_eq!(response, Ok(Reply::Committed(vec![Ok(())])));
    });
    machine.sim.run_for(Duration::from_secs(1));
    machine.set_settings(settings(1 << 40));
    machine.restart_after_kill(1);
    assert!(loaded(&mut machine, 1).0 > 0);
    machine.on(0, |broker| async move {
        let deleted = ask(&broker, "old", Request::Delete("old".into())).await;
        assert_eq!(deleted, Ok(Reply::Deleted(Ok(()))));
    });
    for round in 0..3 {
        machine.on(0, move |broker| async move {
            for offset in 0..10 {
                let request = commit_all(10 * round + offset);
                ask(&broker, "g", request).await.unwrap();
            }
        });
        machine.sim.run_for(Duration::from_secs(60));
    }
    machine.restart_after_kill(1);
    let (snapshot, log) = loaded(&mut machine, 1);
    assert!(snapshot == 0 && log > 0, "{snapshot}, {log}");
    machine.on(0, |broker| async move {
        assert_eq!(committed(&broker, "old").await, -1);
        assert_eq!(committed(&broker, "g").await, 29);
    });
}

#[test]
fn snapshot_includes_group_members() {
    let mut machine = with_snapshots(5, 2, 600);
    for round in 0..10 {
        machine.on(round % 2, move |broker| async move {
            settled(&broker, &format!("g{round}"), i64::from(round)).await;
        });
    }
    machine.restart_after_power_cut(1);
    assert!(loaded(&mut machine, 1).0 > 0);
    machine.on(0, |broker| async move {
        for round in 0..10_i64 {
            assert_eq!(committed(&broker, &format!("g{round}")).await, round);
        }
        let listed = broker.list_groups(Default::default()).await.unwrap();
        assert!(listed.iter().all(|group| group.state == "Stable"));
    });
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn snapshot_mutants_are_detected() {
    for bug in [Mutant::SnapshotSkipsRecords, Mutant::SnapshotAheadOfLog] {
        mutant::set(Some(bug));
        let caught = (0..HISTORIES).find(|seed| {
            let ran = catch_unwind(AssertUnwindSafe(|| cut(*seed)));
            ran.is_err()
        });
        mutant::set(None);
        assert!(caught.is_some(), "{bug:?} was not caught");
        println!("{bug:?}: seed {caught:?}");
    }
}
