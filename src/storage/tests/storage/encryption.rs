//! Encryption at rest: the other modules' histories on an encrypted directory, and the lifecycle of
//! its keys.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sim::{IoKind, Matching, ProcessExit, Simulation};
use tailwater_shards::{ShardId, dir, sleep};
use tailwater_storage::{
    LogConfig, MasterKey, MasterKeys, StorageConfig, StorageError, TopicPartition, owner,
    rotate_keys, verify_directory,
};

use crate::cluster_node::{CUTS, node, run_node};
use crate::harness::{DATA, below, small};
use crate::single_shard::{OTHER, Started, TOPIC, fill, rejected, solo, tp};
use crate::{compaction, crashes, many_partitions, returning_replicas, truncation};

thread_local! {
    static IS_ENCRYPTED: Cell<bool> = const { Cell::new(false) };
}

/// Returns the master keys of [`small`], which has some only within [`encrypted`].
pub fn default_keys() -> Option<MasterKeys> {
    IS_ENCRYPTED.get().then(|| keys(1, None))
}

/// Runs a history on an encrypted data directory.
pub fn encrypted(history: fn(u64), seed: u64) {
    IS_ENCRYPTED.set(true);
    let outcome = std::panic::catch_unwind(|| history(seed));
    IS_ENCRYPTED.set(false);
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

/// Set `ENCRYPTION_SEEDS=N` to run more seeds.
fn run_seeds(history: fn(u64), seeds: u64) {
    let seeds = std::env::var("ENCRYPTION_SEEDS").map_or(seeds, |seeds| seeds.parse().unwrap());
    (0..seeds).for_each(|seed| encrypted(history, seed));
}

fn keys(current: u8, previous: Option<u8>) -> MasterKeys {
    let key = |byte| MasterKey::from_bytes([byte; 32]);
    MasterKeys::new(key(current), Vec::from_iter(previous.map(key)))
}

fn config(current: u8, previous: Option<u8>) -> StorageConfig {
    StorageConfig {
        encryption: Some(keys(current, previous)),
        ..small()
    }
}

fn key_path() -> PathBuf {
    format!("{DATA}/{TOPIC}/key").into()
}

/// Returns a machine with two topics, each of which has a segment with 10 batches.
fn filled(seed: u64, config: &StorageConfig) -> Simulation {
    let mut sim = Simulation::new(seed);
    solo(&mut sim, config, |started| async move {
        for topic in [TOPIC, OTHER] {
            let log =
                started
                    .storage
                    .open_log(TopicPartition::new(topic, 0), LogConfig::default(), 1);
            fill(&started, &log.unwrap(), 10, 1001).await;
        }
        started.storage.shutdown().await;
    });
    sim
}

/// Asserts that the directory has no corruption, and returns the number of batches in its segments.
fn verified_batches(sim: &mut Simulation, config: StorageConfig) -> u64 {
    sim.run_until_idle();
    let report = sim.run(async move { verify_directory(&config).await });
    assert_eq!(report.problems, []);
    report.batches
}

fn files(sim: &mut Simulation) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut pending = vec![PathBuf::from(DATA)];
    while let Some(parent) = pending.pop() {
        let listed = parent.clone();
        for entry in sim.run(async move { dir::list(&listed).await.unwrap() }) {
            let path = parent.join(entry.name);
            if entry.is_dir {
                pending.push(path)
            } else {
                drop(found.insert(path.clone(), sim.read_file(&path).unwrap()))
            }
        }
    }
    found
}

/// Rotates from key 1 to key 2, and returns whether the process ran to completion.
fn rotate(sim: &mut Simulation) -> bool {
    let process = sim.boot(1, |_| async {
        rotate_keys(&config(2, Some(1))).await.unwrap();
    });
    let exit = sim.run_until_ended(process);
    sim.cancel_cut();
    matches!(exit, ProcessExit::Returned)
}

#[test]
fn data_survives_kills_and_power_loss() {
    run_seeds(crashes::history, 8);
}

#[test]
fn compaction_survives_crashes() {
    run_seeds(compaction::history, 3);
}

#[test]
fn truncation_survives_crashes() {
    run_seeds(truncation::history, 4);
}

#[test]
fn returning_replicas_survive_crashes() {
    run_seeds(returning_replicas::history, 8);
}

#[test]
fn group_flushes_survive_crashes() {
    run_seeds(many_partitions::history, 2);
    run_seeds(many_partitions::tails_history, 2);
}

#[test]
fn wrong_missing_or_unexpected_key_changes_nothing() {
    for (written, started, message) in [
        (config(1, None), config(2, Some(3)), "wrong encryption key"),
        (config(1, None), small(), "missing encryption key"),
        (small(), config(1, None), "is not encrypted"),
    ] {
        let mut sim = filled(1, &written);
        let before = files(&mut sim);
        let error = rejected(&mut sim, &started, 1);
        assert!(
            matches!(&error, StorageError::MasterKey { what, .. } if what.contains(message)),
            "{error}"
        );
        assert!(files(&mut sim) == before);
    }
}

#[test]
fn rotation_rewrites_only_keys() {
    let mut sim = filled(1, &config(1, None));
    let before = files(&mut sim);
    assert!(rotate(&mut sim));
    for (path, bytes) in files(&mut sim) {
        let has_key = path.ends_with("key") || path.ends_with("root");
        assert_eq!(bytes != before[&path], has_key, "{path:?}");
    }
    let error = rejected(&mut sim, &config(1, None), 1);
    assert!(matches!(error, StorageError::MasterKey { .. }), "{error}");
}

#[test]
fn repeated_rotation_is_durable_after_crash_at_every_io() {
    for (moment, kind) in CUTS {
        let is_cut = |nth: &u64| {
            let mut sim = filled(*nth, &config(1, None));
            sim.cut_at_io(*nth, moment, kind);
            let completed = rotate(&mut sim);
            assert!(rotate(&mut sim));
            sim.power_cut();
            assert_eq!(verified_batches(&mut sim, config(2, None)), 20);
            !completed
        };
        assert!((1..).take_while(is_cut).count() > 20);
    }
}

#[test]
fn startup_with_previous_key_rotates() {
    let mut sim = filled(1, &config(1, None));
    solo(&mut sim, &config(2, Some(1)), |_| async {});
    sim.power_cut();
    assert_eq!(verified_batches(&mut sim, config(2, None)), 20);
}

#[test]
fn startup_repairs_one_damaged_copy_of_topic_key() {
    let mut sim = filled(1, &config(1, None));
    sim.faults().unreadable(&key_path(), 0).unwrap();
    solo(&mut sim, &config(1, None), |_| async {});
    sim.faults().corrupt(&key_path(), 4096 + 3, 1).unwrap();
    solo(&mut sim, &config(1, None), |_| async {});
    assert_eq!(verified_batches(&mut sim, config(1, None)), 20);
}

#[test]
fn lost_topic_key_fails_startup_until_topic_is_moved_aside() {
    let mut sim = filled(1, &config(1, None));
    let assert_rejected = |sim: &mut Simulation| {
        let error = rejected(sim, &config(1, None), 1);
        assert!(
            matches!(&error, StorageError::Corrupt(found) if found.file == key_path()),
            "{error}"
        );
    };
    for position in [50, 4096 + 50] {
        sim.faults().corrupt(&key_path(), position, 1).unwrap();
    }
    assert_rejected(&mut sim);
    sim.run(async { dir::remove_file(&key_path()).await.unwrap() });
    assert_rejected(&mut sim);
    sim.run(async {
        dir::remove_dir_all(key_path().parent().unwrap())
            .await
            .unwrap()
    });
    solo(&mut sim, &config(1, None), |_| async {});
}

#[test]
fn key_creation_is_retried_after_full_disk() {
    const ENOSPC: i32 = 28;
    // The first write to the segment is a WAL bypass or a flush.
    for bypass_bytes_min in [0, usize::MAX] {
        let config = StorageConfig {
            bypass_bytes_min,
            ..config(1, None)
        };
        let mut sim = Simulation::new(1);
        sim.faults()
            .fail(Matching::kind(IoKind::Write).on("key.new"), 0, ENOSPC);
        solo(&mut sim, &config, |started| async move {
            fill(&started, &started.log(0), 1, 30_000).await;
            sleep(Duration::from_secs(5)).await;
            started.storage.shutdown().await;
        });
        assert!(!sim.faults().errors_left());
        assert_eq!(verified_batches(&mut sim, config), 1);
    }
}

#[test]
fn key_is_removed_with_last_partition() {
    let body = |started: Started| async move {
        for partition in 0..3 {
            fill(&started, &started.log(partition), 2, 9000).await;
        }
        for (partitions, is_kept) in [(0..1, true), (1..3, false)] {
            for partition in partitions {
                started.storage.drop_log(tp(partition)).await;
            }
            sleep(Duration::from_secs(1)).await;
            assert_eq!(dir::exists(&key_path()).await.unwrap(), is_kept);
        }
    };
    solo(&mut Simulation::new(1), &config(1, None), body);
    assert!(node(&mut Simulation::new(1), &config(1, None), body));
}

/// One shard drops a topic's only replica while another writes its first segment of that topic.
#[test]
fn key_removal_races_with_new_replica_on_another_shard() {
    async fn body(shard: ShardId, started: Started) {
        let partition = (0..).find(|index| owner(tp(*index), 2) == shard).unwrap();
        for round in 0..4 {
            let log = started.log(partition);
            sleep(Duration::from_micros(below(10_000))).await;
            fill(&started, &log, 1, 9000).await;
            assert!(dir::exists(&key_path()).await.unwrap());
            if round < 3 {
                started.storage.drop_log(tp(partition)).await;
            }
        }
    }
    for seed in 0..60 {
        let mut sim = Simulation::new(seed);
        assert!(run_node(
            &mut sim,
            &config(1, None),
            2,
            Rc::new(|shard, started| Box::pin(body(shard, started)))
        ));
        sim.power_cut();
        assert_eq!(verified_batches(&mut sim, config(1, None)), 2);
    }
}
