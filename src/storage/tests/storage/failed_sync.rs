//! A failed fsync terminates the process. The affected data remains readable, but no later fsync
//! persists it. Everything served after the restart must be durable nonetheless.

use std::time::Duration;

use tailwater_shards::sim::{EIO, IoKind, Matching, ProcessExit, Simulation};
use tailwater_shards::{dir, sleep};
use tailwater_storage::{Durability, StorageConfig};

use crate::checks::read_all;
use crate::harness::{DATA, World, small};
use crate::single_shard::{append, boot, both, fill, one, solo};

fn large_wal() -> StorageConfig {
    StorageConfig {
        wal_bytes: 16 << 20,
        wal_first_file_bytes: 1 << 20,
        wal_file_bytes: 1 << 20,
        disk_reserve_bytes: 0,
        ..StorageConfig::new(DATA)
    }
}

#[test]
fn data_served_after_failed_fsync_is_durable() {
    for seed in 0..10 {
        let mut sim = Simulation::new(seed);
        let faults = sim.faults();
        let (process, _) = boot(&mut sim, &large_wal(), both(), |started| async move {
            let log = started.log(0);
            fill(&started, &log, 3, 100).await;
            sleep(Duration::from_secs(1)).await;
            faults.fail(Matching::kind(IoKind::Sync).on("/wal/"), 0, EIO);
            let last = append(&log, one(100, 0), Durability::Durable).unwrap();
            drop(log.wait_durable(last.end_offset()).await);
        });
        let exit = sim.run_until_ended(process);
        assert!(matches!(exit, ProcessExit::Fatal(_)), "{exit:?}");
        // Read the records after each of two restarts, as a consumer would.
        let mut seen = Vec::new();
        for start in 0..2 {
            let served = solo(&mut sim, &large_wal(), |started| async move {
                read_all(&started.log(0)).await
            });
            assert!(start == 0 || served == seen);
            seen = served;
        }
        assert_eq!(seen.len(), 4, "written records must be served");
        sim.power_cut();
        solo(&mut sim, &large_wal(), |started| async move {
            assert!(started.report.corruption.is_empty(), "{:?}", started.report);
            let log = started.log(0);
            assert_eq!(
                read_all(&log).await,
                seen,
                "records that were served must survive power loss"
            );
            fill(&started, &log, 1, 100).await;
            // Wait until the old WAL files are deleted.
            sleep(Duration::from_secs(10)).await;
            let wal = dir::list(&large_wal().wal_path()).await.unwrap();
            assert!(wal.iter().all(|file| file.name.starts_with("0000000004")));
        });
    }
}

/// A segment file grew in a process whose fsync then failed. Overwriting the same blocks makes
/// their data durable, but no later fsync persists the larger file size. The rewritten segment must
/// be durable nonetheless.
#[test]
fn segment_rewritten_after_failed_fsync_is_durable() {
    for seed in 0..20 {
        let mut sim = Simulation::new(seed);
        let faults = sim.faults();
        let batches = 28 + usize::try_from(seed % 4).unwrap();
        let (process, _) = boot(&mut sim, &small(), both(), move |started| async move {
            faults.fail(Matching::kind(IoKind::Sync).on(".log"), 0, EIO);
            // Use one WAL batch, so that the next process has the same amount to flush.
            fill(&started, &started.log(0), batches, 900).await;
            sleep(Duration::from_secs(10)).await;
        });
        let exit = sim.run_until_ended(process);
        assert!(matches!(exit, ProcessExit::Fatal(_)), "{exit:?}");
        let mut before = None;
        for start in 0..4 {
            let read = solo(&mut sim, &small(), move |started| async move {
                assert!(started.report.corruption.is_empty(), "{:?}", started.report);
                let log = started.log(0);
                let read = read_all(&log).await;
                // Cycle the WAL ring until the data exists only in the segment.
                let other = started.log(1);
                fill(&started, &other, if start == 0 { 1 } else { 200 }, 9000).await;
                sleep(Duration::from_secs(1)).await;
                read
            });
            assert!(!read.is_empty());
            assert_eq!(*before.get_or_insert_with(|| read.clone()), read);
            sim.power_cut();
        }
    }
}

/// Restarts repeatedly, each time running until an fsync fails, with random power loss in between.
fn fail_fsyncs_repeatedly(seed: u64) {
    let mut world = World::new(seed);
    let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = |n: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random % n
    };
    for _ in 0..6 {
        let shards = u16::try_from(next(3) + 1).unwrap();
        let process = world.boot(shards);
        let ready = world.ready.clone();
        world.sim.run_until(|| ready.get() == shards);
        let kind = match next(4) {
            0 => IoKind::SyncDir,
            _ => IoKind::Sync,
        };
        world
            .sim
            .faults()
            .fail(Matching::kind(kind), next(150), EIO);
        // Directory fsyncs are rare, so kill the process if none has failed by now.
        world.sim.run_for(Duration::from_secs(2));
        if world.sim.is_running(process) {
            world.sim.kill(process);
        }
        let exit = world.sim.run_until_ended(process);
        assert!(
            matches!(exit, ProcessExit::Fatal(_) | ProcessExit::Killed),
            "{exit:?}"
        );
        world.storages.borrow_mut().clear();
        world.sim.faults().clear();
        if next(2) == 0 {
            world.sim.power_cut();
            world.model.borrow_mut().power_was_cut = true;
        }
    }
    world.check(1);
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn durable_and_served_data_survives_failed_fsyncs_and_power_loss() {
    for seed in 0..30 {
        fail_fsyncs_repeatedly(seed);
    }
}
