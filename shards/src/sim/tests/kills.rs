//! Tests of `kill -9`, and how it differs from a power loss.

use std::path::Path;
use std::time::Duration;

use super::{BLOCK, boot, create, durable_file, filled, flag, open, outcomes, write};
use crate::io_scheduler::IoClass;
use crate::sim::{IoKind, Matching, ProcessExit, Simulation};
use crate::{dir, now, sleep};

const SEEDS: u64 = 100;

fn first_byte(sim: &Simulation) -> u8 {
    sim.read_file(Path::new("/f")).expect("readable")[0]
}

/// Kills a process while it holds the lock on `/f` and has a slow write to it in flight.
fn killed_while_writing(seed: u64) -> Simulation {
    let mut sim = Simulation::new(seed);
    durable_file(&mut sim, 1, 1);
    sim.faults()
        .slow(Matching::kind(IoKind::Write), 1, Duration::from_secs(100));
    let process = boot(&mut sim, async {
        let file = open("/f").await;
        assert!(file.try_lock().expect("open"));
        write(&file, 0, 2).await;
        unreachable!("the write takes longer than the process lives");
    });
    sim.run_for(Duration::from_secs(1));
    sim.kill(process);
    sim
}

#[test]
fn completed_writes_survive_kill_but_not_always_later_power_cut() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        let (written, is_written) = flag();
        let process = boot(&mut sim, async move {
            let file = open("/f").await;
            write(&file, 0, 2).await;
            drop(create("/named").await);
            written.set(true);
            std::future::pending().await
        });
        sim.run_until(|| is_written.get());
        sim.kill(process);
        sim.run_until_idle();
        assert_eq!(first_byte(&sim), 2);
        assert!(sim.read_file(Path::new("/named")).is_ok());
        sim.power_cut();
        sim.read_file(Path::new("/f")).ok().map(|bytes| bytes[0])
    });
    assert!(
        seen.contains_key(&Some(1)) && seen.contains_key(&Some(2)),
        "{seen:?}"
    );
}

#[test]
fn write_in_flight_at_kill_completes_later_or_never() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = killed_while_writing(seed);
        assert_eq!(first_byte(&sim), 1, "it has not landed at the kill");
        sim.run_until_idle();
        first_byte(&sim)
    });
    assert_eq!(seen.into_keys().collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn orphaned_write_may_complete_after_restart() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = killed_while_writing(seed);
        let reads = sim.run(async {
            let file = open("/f").await;
            let mut reads = Vec::new();
            for _ in 0..2 {
                let read = file
                    .read(IoClass::ColdRead, 0, 4096)
                    .await
                    .expect("readable");
                reads.push(read[0]);
                sleep(Duration::from_secs(5)).await;
            }
            reads
        });
        (reads[0], reads[1])
    });
    assert!(seen.contains_key(&(1, 2)), "{seen:?}");
}

#[test]
fn lock_is_held_until_orphaned_writes_complete() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = killed_while_writing(seed);
        let (waited, byte) = sim.run(async {
            let begin = now();
            let file = open("/f").await;
            while !file.try_lock().expect("open") {
                sleep(Duration::from_millis(10)).await;
            }
            let locked_after = now() - begin;
            let read = file
                .read(IoClass::ColdRead, 0, 4096)
                .await
                .expect("readable");
            (locked_after, read[0])
        });
        assert!(
            waited < Duration::from_secs(5),
            "startup waits at most 5 s for the lock"
        );
        sim.run_for(Duration::from_secs(100));
        assert_eq!(
            first_byte(&sim),
            byte,
            "nothing lands after the lock is free"
        );
        waited > Duration::from_millis(10)
    });
    assert_eq!(seen.len(), 2, "at once, or later: {seen:?}");
}

#[test]
fn kill_releases_lock_immediately_without_in_flight_writes() {
    let mut sim = Simulation::new(1);
    durable_file(&mut sim, 1, 1);
    let process = boot(&mut sim, async {
        let file = open("/f").await;
        assert!(file.try_lock().expect("open"));
        std::future::pending().await
    });
    sim.run_until_idle();
    sim.kill(process);
    assert!(sim.run(async { open("/f").await.try_lock().expect("open") }));
}

#[test]
fn durable_write_interrupted_by_kill_is_not_synced() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        sim.faults()
            .slow(Matching::kind(IoKind::Write), 1, Duration::from_secs(100));
        let process = boot(&mut sim, async {
            let file = open("/f").await;
            let written = file.write_durable(IoClass::Wal, 0, &filled(2, 1)).await;
            unreachable!("killed before: {written:?}");
        });
        sim.run_for(Duration::from_secs(1));
        sim.kill(process);
        sim.run_until_idle();
        let landed = first_byte(&sim);
        sim.power_cut();
        sim.read_file(Path::new("/f"))
            .ok()
            .map(|bytes| (landed, bytes[0]))
    });
    for outcome in [(1, 1), (2, 1), (2, 2)] {
        assert!(seen.contains_key(&Some(outcome)), "{seen:?}");
    }
}

#[test]
fn removal_interrupted_by_kill_may_be_partial() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        sim.faults().slow(
            Matching::kind(IoKind::RemoveDirAll),
            1,
            Duration::from_secs(100),
        );
        let process = boot(&mut sim, async {
            dir::create_all(Path::new("/d")).await.expect("made");
            for name in ["/d/a", "/d/b", "/d/c"] {
                drop(create(name).await);
            }
            drop(dir::remove_dir_all(Path::new("/d")).await);
        });
        sim.run_for(Duration::from_secs(1));
        sim.kill(process);
        sim.run_until_idle();
        ["/d/a", "/d/b", "/d/c"]
            .iter()
            .filter(|path| sim.read_file(Path::new(path)).is_ok())
            .count()
    });
    assert!(
        seen.contains_key(&0) && seen.contains_key(&3) && seen.len() > 2,
        "{seen:?}"
    );
}

#[test]
fn power_cut_resolves_in_flight_and_orphaned_writes() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = killed_while_writing(seed);
        let process = boot(&mut sim, async {
            let file = create("/g").await;
            drop(file.write(IoClass::Wal, 0, &filled(1, 1)).await);
            std::future::pending().await
        });
        sim.power_cut();
        assert_eq!(sim.exit_reason(process), Some(ProcessExit::PowerCut));
        let at_cut = sim.read_file(Path::new("/f")).ok().map(|bytes| bytes[0]);
        sim.run_for(Duration::from_secs(100));
        let later = sim.read_file(Path::new("/f")).ok().map(|bytes| bytes[0]);
        assert_eq!(at_cut, later, "nothing lands after the power is gone");
        assert!(sim.disk_used_bytes() <= 2 * BLOCK);
        at_cut
    });
    assert!(
        seen.contains_key(&Some(1)) && seen.contains_key(&Some(2)),
        "{seen:?}"
    );
}
