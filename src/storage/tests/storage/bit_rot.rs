//! Bit rot in durable data while the machine is off is reported and contained, and no corrupt data
//! is served.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_shards::dir;

use crate::harness::{DATA, World};

/// Returns the files to corrupt. Checkpoints and the `root` file are excluded, because their
/// corruption fails startup.
fn files(world: &mut World) -> Vec<PathBuf> {
    world.sim.run(async {
        let mut pending = vec![PathBuf::from(DATA)];
        let mut files = Vec::new();
        while let Some(next) = pending.pop() {
            for entry in dir::list(&next).await.unwrap() {
                let path = next.join(&entry.name);
                if entry.is_dir {
                    pending.push(path);
                } else if ["wal", "log", "index"]
                    .iter()
                    .any(|end| entry.name.ends_with(end))
                {
                    files.push(path);
                }
            }
        }
        files.sort();
        files
    })
}

/// Flips one bit in a non-zero byte of the file. Zero bytes are skipped because most of a WAL file
/// is empty.
fn flip(world: &mut World, path: &Path, chance: u64) -> bool {
    let bytes = world.sim.read_file(path).unwrap();
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    if used.is_empty() {
        return false;
    }
    let at = used[(chance >> 8) as usize % used.len()] as u64;
    world
        .sim
        .faults()
        .corrupt(path, at, 1 << (chance % 8))
        .unwrap();
    true
}

/// A WAL file and the byte range of each of its batches.
type WalBatches = (PathBuf, Vec<Range<u64>>);

/// Returns the batches of the newest WAL file in use.
fn last_wal_batches(world: &mut World) -> Option<WalBatches> {
    let files = files(world);
    let wal = files
        .iter()
        .filter(|path| path.extension().unwrap() == "wal");
    let mut best: Option<((u64, u64), WalBatches)> = None;
    for path in wal {
        let bytes = world.sim.read_file(path).unwrap();
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let generation = u64_at(36);
        let start_lsn = u64_at(58);
        let mut wal_batches = Vec::new();
        let mut at = 4096;
        while at + 4096 <= bytes.len() {
            let here = start_lsn + at as u64 - 4096;
            if !bytes[at..].starts_with(b"MCWT") || u64_at(at + 16) != here {
                break;
            }
            let length = u32::from_le_bytes(bytes[at + 44..at + 48].try_into().unwrap());
            wal_batches.push(at as u64..at as u64 + u64::from(length));
            at += length as usize;
        }
        let order = (generation, start_lsn);
        if !wal_batches.is_empty()
            && best
                .as_ref()
                .is_none_or(|(best_order, _)| *best_order < order)
        {
            best = Some((order, (path.clone(), wal_batches)));
        }
    }
    best.map(|(_, wal_batches)| wal_batches)
}

/// Makes the last WAL batches unreadable, including the trailing no-op batch that proves they were
/// durable.
fn lose_end(world: &mut World, chance: u64) -> bool {
    let Some((path, wal_batches)) = last_wal_batches(world) else {
        return false;
    };
    let count = 1 + chance as usize % wal_batches.len().min(12);
    let begin = wal_batches[wal_batches.len() - count].start;
    let end = wal_batches.last().unwrap().end;
    for at in (begin..end).step_by(4096) {
        world.sim.faults().unreadable(&path, at).unwrap();
    }
    true
}

/// Runs a workload, idles until the no-op batch is written, crashes, flips one bit and restarts.
pub fn history(seed: u64) {
    corrupted(seed, |world, chance| {
        let mut files = files(world);
        let kinds = [".wal", ".log", ".index"];
        let kind = kinds[chance as usize % kinds.len()];
        files.retain(|path| path.to_string_lossy().ends_with(kind));
        if files.is_empty() {
            return false;
        }
        world.model.borrow_mut().corruption_is_recoverable = kind == ".index";
        let path = &files[(chance >> 8) as usize % files.len()];
        flip(world, path, chance >> 16)
    });
}

/// Runs like [`history`], but destroys the end of a WAL, including everything after the last
/// acknowledged batches.
pub fn end_is_lost(seed: u64) {
    corrupted(seed, lose_end);
}

fn corrupted(seed: u64, corruption: impl FnOnce(&mut World, u64) -> bool) {
    let mut world = World::new(seed);
    world.load.steps = Some(if seed.is_multiple_of(2) { 60 } else { 400 });
    world.load.log.segment_bytes = 24 << 10;
    world.load.stays = Duration::from_secs(3600);
    let process = world.boot(2);
    world.sim.run_for(Duration::from_secs(3));
    assert!(world.sim.is_running(process));
    if seed.is_multiple_of(3) {
        world.sim.power_cut();
    } else {
        world.sim.kill(process);
    }
    let exit = world.ended(process);
    drop(exit);
    world.sim.run_until_idle();
    let chance = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8;
    if !corruption(&mut world, chance) {
        return;
    }
    world.model.borrow_mut().corruption_expected = true;
    world.load.steps = Some(0);
    world.load.stays = Duration::ZERO;
    for shards in [1, 3] {
        let process = world.boot(shards);
        world.ended(process);
        if world.model.borrow().startup_failed {
            break;
        }
    }
}

#[test]
fn lost_wal_tail_is_reported_and_contained() {
    for seed in 0..60 {
        end_is_lost(seed);
    }
}

#[test]
fn bit_flip_is_reported_contained_and_never_served() {
    for seed in 0..60 {
        history(seed);
    }
}
