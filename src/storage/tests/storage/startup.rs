//! A failed startup reports a one-line error and modifies nothing.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_shards::sim::{ProcessExit, Simulation};
use tailwater_shards::{DmaBuf, File, IoClass, OpenOptions, dir, now, sleep};
use tailwater_storage::{StorageConfig, StorageError, verify};

use crate::checks::read_all;
use crate::cluster_node::node;
use crate::harness::{DATA, small};
use crate::single_shard::{boot, both, fill, rejected, solo};

/// Returns the path and contents of every file.
fn snapshot(sim: &mut Simulation) -> Vec<(PathBuf, Vec<u8>)> {
    let names = sim.run(async {
        let mut pending = vec![PathBuf::from("/")];
        let mut names = Vec::new();
        while let Some(next) = pending.pop() {
            for entry in dir::list(&next).await.unwrap_or_default() {
                let path = next.join(entry.name);
                if entry.is_dir {
                    pending.push(path)
                } else {
                    names.push(path)
                }
            }
        }
        names
    });
    names
        .into_iter()
        .map(|name| (name.clone(), sim.read_file(&name).unwrap()))
        .collect()
}

fn prepared(seed: u64, config: &StorageConfig) -> Simulation {
    let mut sim = Simulation::new(seed);
    solo(&mut sim, config, |started| async move {
        fill(&started, &started.log(0), 5, 100).await;
        started.storage.shutdown().await;
    });
    sim.run_until_idle();
    sim
}

fn startup_error_without_changes(
    sim: &mut Simulation,
    config: &StorageConfig,
    node_id: i32,
) -> String {
    let before = snapshot(sim);
    let error = rejected(sim, config, node_id);
    assert!(
        snapshot(sim) == before,
        "a failed startup must not modify any file: {error}"
    );
    let message = error.to_string();
    assert!(!message.contains('\n'));
    message
}

#[test]
fn rejects_other_node_id() {
    let mut sim = prepared(1, &small());
    let message = startup_error_without_changes(&mut sim, &small(), 2);
    assert_eq!(
        message,
        "/data/root: the data directory belongs to node 1, not 2; check --node-id"
    );
}

#[test]
fn rejects_corrupt_or_missing_root_file() {
    let mut sim = prepared(2, &small());
    sim.faults()
        .corrupt(Path::new("/data/root"), 50, 1)
        .unwrap();
    let message = startup_error_without_changes(&mut sim, &small(), 1);
    assert!(
        message.starts_with("/data/root is corrupt at byte 0"),
        "{message}"
    );
    sim.run(async { dir::remove_file(Path::new("/data/root")).await.unwrap() });
    let message = startup_error_without_changes(&mut sim, &small(), 1);
    assert!(
        message.contains("it has no root file and is not empty"),
        "{message}"
    );
}

#[test]
fn rejects_emptied_wal_directory() {
    let mut sim = Simulation::new(20);
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 1, 100).await;
    });
    sim.run_until_idle();
    let wal = small().wal_path();
    sim.run(async move {
        for entry in dir::list(&wal).await.unwrap() {
            dir::remove_file(&wal.join(entry.name)).await.unwrap();
        }
    });
    let message = startup_error_without_changes(&mut sim, &small(), 1);
    assert!(message.contains("found no WAL files"), "{message}");
}

#[test]
fn rejects_non_empty_foreign_directory() {
    let mut sim = Simulation::new(3);
    sim.run(async {
        dir::create_all(Path::new("/data/photos")).await.unwrap();
    });
    let message = startup_error_without_changes(&mut sim, &small(), 1);
    assert!(message.contains("photos"), "{message}");
}

#[test]
fn recovers_from_wal_when_shutdown_checkpoint_is_invalid() {
    let mut sim = prepared(4, &small());
    sim.faults()
        .corrupt(Path::new("/data/checkpoint/0000000001-00000.a"), 4200, 1)
        .unwrap();
    // This is the only checkpoint. Recovery treats it as torn by an interrupted shutdown, and the
    // WAL has all the data.
    solo(&mut sim, &small(), |started| async move {
        assert_eq!(read_all(&started.log(0)).await.len(), 5);
    });
}

#[test]
fn second_process_times_out_on_directory_lock() {
    let mut sim = Simulation::new(5);
    let (first, _) = boot(&mut sim, &small(), both(), |started| async move {
        let log = started.log(0);
        loop {
            fill(&started, &log, 1, 100).await;
            sleep(Duration::from_millis(100)).await;
        }
    });
    sim.run_for(Duration::from_secs(1));
    let start = sim.now();
    let error = rejected(&mut sim, &small(), 1);
    assert!(matches!(error, StorageError::Locked { .. }), "{error}");
    let waited = sim.now() - start;
    assert!(
        (Duration::from_secs(5)..Duration::from_secs(6)).contains(&waited),
        "{waited:?}"
    );
    assert!(sim.is_running(first));
    sim.run_for(Duration::from_secs(1));
    sim.kill(first);
    solo(&mut sim, &small(), |started| async move {
        assert!(started.log(0).durable_offset().0 >= 60);
        let _ = now();
    });
}

#[test]
fn rejects_mismatched_wal_directory() {
    let with_wal_dir = |path: &str| StorageConfig {
        wal_dir: Some(path.into()),
        ..small()
    };
    let mut sim = prepared(6, &with_wal_dir("/fast"));
    let message = startup_error_without_changes(&mut sim, &small(), 1);
    assert!(
        message.contains("uses a separate WAL directory"),
        "{message}"
    );
    let message = startup_error_without_changes(&mut sim, &with_wal_dir("/slow"), 1);
    assert!(
        message.contains("the WAL directory is missing"),
        "{message}"
    );
    sim.run(async { dir::create_all(Path::new("/slow")).await.unwrap() });
    let message = startup_error_without_changes(&mut sim, &with_wal_dir("/slow"), 1);
    assert!(
        message.contains("not the WAL directory of this data directory"),
        "{message}"
    );
    // Another data directory must not use this WAL directory either.
    let other = StorageConfig {
        data_dir: "/other".into(),
        ..with_wal_dir("/fast")
    };
    let error = rejected(&mut sim, &other, 1);
    assert!(
        error
            .to_string()
            .contains("belongs to another data directory"),
        "{error}"
    );
    solo(&mut sim, &with_wal_dir("/fast"), |started| async move {
        assert_eq!(read_all(&started.log(0)).await.len(), 5);
    });
}

#[test]
fn rejects_wal_directory_when_wal_is_internal() {
    let mut sim = prepared(7, &small());
    let external = StorageConfig {
        wal_dir: Some("/fast".into()),
        ..small()
    };
    let message = startup_error_without_changes(&mut sim, &external, 1);
    assert!(
        message.contains("is stored inside the data directory"),
        "{message}"
    );
}

#[test]
fn clean_shutdown_is_fast_and_completes_segments() {
    let mut sim = Simulation::new(8);
    let elapsed = solo(&mut sim, &small(), |started| async move {
        for partition in 0..200 {
            fill(&started, &started.log(partition), 3, 500).await;
        }
        let start = now();
        started.storage.shutdown().await;
        now() - start
    });
    assert!(elapsed < Duration::from_secs(1), "{elapsed:?}");
    sim.run_until_idle();
    let report = sim.run(async { verify(Path::new(DATA), None).await });
    assert!(report.problems.is_empty(), "{report:?}");
    assert!(report.segments > 10, "{report:?}");
    let replayed = solo(&mut sim, &small(), |started| async move {
        for partition in 0..200 {
            assert_eq!(read_all(&started.log(partition)).await.len(), 3);
        }
        started.report.replayed_bytes
    });
    // Data that shutdown had time to flush is in segments and is not replayed.
    assert!(replayed < 200 * 3 * 600);
}

#[test]
fn simulation_is_deterministic() {
    let hash = |seed| {
        let mut world = crate::harness::World::new(seed);
        world.load.steps = Some(200);
        let process = world.boot(2);
        assert!(matches!(world.ended(process), ProcessExit::Returned));
        world.check(3);
        world.sim.trace_hash()
    };
    assert_eq!(hash(11), hash(11));
    assert_ne!(hash(11), hash(12));
}

/// Changes the root file, and corrects its checksum.
fn edit_root(sim: &mut Simulation, edit: impl FnOnce(&mut [u8]) + Send + 'static) {
    sim.run(async move {
        let path = Path::new("/data/root");
        let file = File::open(path, OpenOptions::WRITE).await.unwrap();
        let bytes = file.read(IoClass::Maintenance, 0, 4096).await.unwrap();
        let mut block = DmaBuf::zeroed(4096);
        block.copy_from_slice(&bytes);
        edit(&mut block);
        let sum = tailwater_record::crc32c(&block[..4092]);
        block[4092..].copy_from_slice(&sum.to_le_bytes());
        file.write_durable(IoClass::Maintenance, 0, &block.freeze())
            .await
            .unwrap();
    });
}

const VERSION_AT: usize = 8;

fn root_version(sim: &mut Simulation) -> u8 {
    sim.run_until_idle();
    sim.read_file(Path::new("/data/root")).unwrap()[VERSION_AT]
}

/// The versions of the root file at feature levels 1 and 2.
const LEVEL_1_VERSION: u8 = 10;
const LEVEL_2_VERSION: u8 = 11;

fn with_level_2() -> StorageConfig {
    StorageConfig {
        feature_level_max: 2,
        ..small()
    }
}

#[test]
fn startup_rejects_directory_of_an_unknown_format() {
    let version = LEVEL_1_VERSION - 1;
    let mut sim = prepared(9, &small());
    edit_root(&mut sim, move |block| block[VERSION_AT] = version);
    let message = startup_error_without_changes(&mut sim, &small(), 1);
    assert!(message.contains("format version 9"), "{message}");
}

#[test]
fn startup_rejects_directory_of_higher_feature_level() {
    for version in [LEVEL_2_VERSION, LEVEL_2_VERSION + 1] {
        let mut sim = prepared(9, &small());
        edit_root(&mut sim, move |block| block[VERSION_AT] = version);
        let message = startup_error_without_changes(&mut sim, &small(), 1);
        assert!(message.contains("use a newer version"), "{message}");
    }
}

#[test]
fn standalone_startup_requires_highest_feature_level() {
    let mut sim = prepared(9, &small());
    assert_eq!(root_version(&mut sim), LEVEL_1_VERSION);
    solo(&mut sim, &with_level_2(), |_| async {});
    assert_eq!(root_version(&mut sim), LEVEL_2_VERSION);
}

#[test]
fn cluster_node_keeps_highest_required_feature_level() {
    let mut sim = Simulation::new(9);
    assert!(node(&mut sim, &small(), |_| async {}));
    for (level, version) in [
        (1, LEVEL_1_VERSION),
        (2, LEVEL_2_VERSION),
        (1, LEVEL_2_VERSION),
    ] {
        assert!(node(&mut sim, &with_level_2(), move |started| async move {
            let storage = &started.storage;
            storage.set_loss_mark(true).await.unwrap();
            storage.require_feature_level(level).await.unwrap();
            storage.require_feature_level(3).await.unwrap_err();
            assert!(storage.has_loss_mark());
        }));
        assert_eq!(root_version(&mut sim), version);
    }
}

#[test]
fn startup_rejects_unknown_feature_bit() {
    let mut sim = prepared(9, &small());
    edit_root(&mut sim, |block| block[16] |= 0b10_0000);
    let message = startup_error_without_changes(&mut sim, &small(), 1);
    assert_eq!(
        message,
        "/data/root requires unsupported feature bit 5 (file format 10); use a newer version of Tailwater"
    );
}
