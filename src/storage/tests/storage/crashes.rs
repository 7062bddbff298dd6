//! Data acknowledged as durable survives any crash: completely, exactly once and in order.

use std::time::Duration;

use tailwater_shards::sim::{CutKind, CutMoment, ProcessExit};

use crate::harness::World;

const HOUR_MS: u64 = 3_600_000;

/// Selects one of three workloads by seed: the default; frequent log start changes over small
/// segments; or idle periods with one-hour retention. Returns `true` for the last, which runs with
/// the clock set back.
fn vary(world: &mut World, seed: u64) -> bool {
    match seed / 4 % 3 {
        0 => {}
        1 => {
            world.load.log_starts = 100;
            world.load.log.segment_bytes = 24 << 10;
        }
        _ => {
            world.load.log.retention_ms = HOUR_MS as i64;
            world.load.idle_per_mille = 10;
        }
    }
    seed / 4 % 3 == 2
}

/// Restarts repeatedly, each time with a crash at a random I/O operation and a random shard count.
fn crash_repeatedly(seed: u64, kinds: &[CutKind], starts: u32) {
    let mut world = World::new(seed);
    let jumps = vary(&mut world, seed);
    if seed % 5 == 4 {
        // The workload saturates this volume, so WAL writes wait and runs of small batches bypass
        // the WAL.
        world.config.disk_limits.bytes = Some(4 << 20);
    }
    if seed % 7 < 2 {
        // With only write-cached topics, a WAL batch often stays open for several appends.
        world.topic(1, 3, true);
        world.config.staging_bytes = 64 << 10;
    }
    let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = |n: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random % n
    };
    for _ in 0..starts {
        let kind = kinds[next(kinds.len() as u64) as usize];
        let moment = if next(2) == 0 {
            CutMoment::Submitted
        } else {
            CutMoment::Completed
        };
        // An early crash interrupts recovery itself, and a late one happens after WAL files have
        // been recycled.
        let nth = match next(3) {
            0 => next(60) + 1,
            1 => next(400) + 1,
            _ => next(3000) + 1,
        };
        world.sim.cut_at_io(nth, moment, kind);
        if jumps {
            // Only jump backwards: records with future timestamps must not be treated as expired.
            world.sim.jump_wall_clock(-(next(3 * HOUR_MS) as i64));
        }
        let shards = u16::try_from(next(3) + 1).unwrap();
        let process = world.boot(shards);
        let exit = world.ended(process);
        assert!(
            matches!(exit, ProcessExit::Killed | ProcessExit::PowerCut),
            "{exit:?}"
        );
        if next(2) == 0 {
            world.sim.run_for(Duration::from_millis(next(3000)));
        }
        if next(3) == 0 {
            world.verify_if_initialized();
        }
    }
    world.check(1);
}

#[test]
fn clean_shutdown_loses_no_data() {
    for seed in 0..5 {
        let mut world = World::new(seed);
        for shards in [2, 3, 1] {
            world.load.steps = Some(300);
            let process = world.boot(shards);
            let exit = world.ended(process);
            assert!(matches!(exit, ProcessExit::Returned), "{exit:?}");
        }
        world.check(2);
    }
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn written_data_survives_kills() {
    for seed in 0..40 {
        crash_repeatedly(seed, &[CutKind::Kill], 6);
    }
}

#[test]
fn durable_data_survives_power_loss() {
    for seed in 0..40 {
        crash_repeatedly(1000 + seed, &[CutKind::PowerCut], 6);
    }
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn durable_data_survives_mixed_kills_and_power_loss() {
    for seed in 0..40 {
        crash_repeatedly(2000 + seed, &[CutKind::Kill, CutKind::PowerCut], 8);
    }
}

/// Runs additional seeds: `STORAGE_SEEDS=from..to cargo test ... more_seeds`.
#[test]
fn more_seeds_from_environment() {
    let Ok(range) = std::env::var("STORAGE_SEEDS") else {
        return;
    };
    let (from, to) = range.split_once("..").unwrap();
    for seed in from.parse::<u64>().unwrap()..to.parse::<u64>().unwrap() {
        history(seed);
        crate::rounds::history(seed);
    }
}

/// Runs one crash history, with the crash kinds chosen by the seed.
pub fn history(seed: u64) {
    let kinds: &[CutKind] = match seed % 4 {
        0 => &[CutKind::Kill],
        1 => &[CutKind::PowerCut],
        _ => &[CutKind::Kill, CutKind::PowerCut],
    };
    crash_repeatedly(seed, kinds, 10);
}
