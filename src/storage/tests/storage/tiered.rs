//! The local side of tiered storage: local retention, attaching remote records, and their recovery
//! after crashes.

use std::path::Path;
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::{CutKind, CutMoment, Simulation};
use tailwater_shards::{dir, sleep, wall_clock_ms};
use tailwater_storage::{
    Durability, EpochStart, LocalRetention, Log, LogConfig, ReadError, RemoteSummary,
    StorageConfig, verify,
};

use crate::cluster_node::{assert_verifies, node};
use crate::harness::{DATA, small};
use crate::single_shard::{Started, TOPIC, append, fill, one, solo, tp};

const KEEP_NOTHING: LocalRetention = LocalRetention { ms: -1, bytes: 0 };
const KEEP_ALL: LocalRetention = LocalRetention { ms: -1, bytes: -1 };
/// Five batches with this many value bytes fill a segment.
const BATCH_BYTES: usize = 3_000;
const CUTS: [(CutMoment, CutKind); 2] = [
    (CutMoment::Submitted, CutKind::PowerCut),
    (CutMoment::Completed, CutKind::Kill),
];

fn config() -> LogConfig {
    LogConfig {
        segment_bytes: 16_000,
        retention_ms: -1,
        ..LogConfig::default()
    }
}

fn open(started: &Started) -> Log {
    started.storage.open_log(tp(0), config(), -1).unwrap()
}

fn uploaded(end_offset: i64) -> RemoteSummary {
    RemoteSummary {
        manifest: 7,
        end_offset,
        bytes: 1_000,
        segments: 3,
        max_timestamp: 5,
    }
}

async fn offload(log: &Log, end_offset: i64) {
    log.set_remote(uploaded(end_offset));
    log.apply_local_retention(KEEP_NOTHING, wall_clock_ms())
        .await
        .unwrap();
}

/// Returns a simulation whose log has offsets 0..20 in four segment files.
fn with_segments(seed: u64) -> Simulation {
    let mut sim = Simulation::new(seed);
    node(&mut sim, &small(), |started| async move {
        fill(&started, &started.log_with(0, config()), 20, BATCH_BYTES).await;
        started.storage.shutdown().await;
    });
    sim
}

async fn segment_files() -> i64 {
    let entries = dir::list(Path::new(&format!("{DATA}/{TOPIC}/0")))
        .await
        .unwrap();
    entries
        .iter()
        .map(|entry| i64::from(entry.name.contains(".log")))
        .sum()
}

async fn assert_local_part_is_readable(log: &Log) {
    let from = log.local_log_start();
    let end = log.log_end_offset().0;
    assert_eq!(
        log.read_uncached(from, end, usize::MAX).await.unwrap().next,
        end
    );
    log.check_invariants();
}

#[test]
fn local_retention_deletes_only_whole_uploaded_segments() {
    node(&mut with_segments(1), &small(), |started| async move {
        let log = open(&started);
        log.apply_local_retention(KEEP_NOTHING, wall_clock_ms())
            .await
            .unwrap();
        assert_eq!(log.local_log_start(), 0);
        let by_size = LocalRetention {
            ms: -1,
            bytes: 40_000,
        };
        assert_eq!(log.locally_retained_from(by_size, 20, wall_clock_ms()), 5);
        offload(&log, 12).await;
        assert_eq!(
            (log.log_start(), log.local_log_start(), log.epoch_at(0)),
            (0, 10, Some(1))
        );
        assert_eq!(
            log.read(9, 20, 1, usize::MAX).await.unwrap_err(),
            ReadError::NotLocal
        );
        assert_eq!(
            log.offset_for_timestamp(0, 20)
                .await
                .unwrap()
                .unwrap()
                .offset,
            10
        );
        assert_eq!(log.upload_backlog(12).unwrap().first_end_offset, 15);
    });
}

#[test]
fn expired_local_segments_do_not_delete_remote_records() {
    let storage = StorageConfig {
        retention_interval_ms: 10,
        ..small()
    };
    node(&mut with_segments(1), &storage, |started| async move {
        let log = open(&started);
        offload(&log, 10).await;
        log.configure(LogConfig {
            retention_ms: 0,
            ..config()
        });
        sleep(Duration::from_millis(100)).await;
        assert_eq!(log.log_start(), 0);
        log.advance_log_start(10).unwrap();
        sleep(Duration::from_millis(100)).await;
        assert_eq!(log.log_start(), 20);
    });
}

#[test]
fn idle_segment_is_rolled_and_deleted_while_it_is_only_in_the_wal() {
    let mut sim = Simulation::new(1);
    for end in [2, 4, 6] {
        solo(&mut sim, &small(), move |started| async move {
            let log = started.log_with(0, config());
            assert_eq!((log.log_start(), log.local_log_start()), (0, end - 2));
            fill(&started, &log, 2, 100).await;
            assert_local_part_is_readable(&log).await;
            log.roll_for_upload(60_000, KEEP_ALL, wall_clock_ms());
            assert_eq!(log.upload_backlog(end - 2), None);
            log.roll_for_upload(60_000, KEEP_ALL, wall_clock_ms() + 60_000);
            offload(&log, end).await;
        });
        sim.power_cut();
    }
    assert_verifies(&mut sim);
}

#[test]
fn idle_segment_is_rolled_after_the_clock_was_set_back() {
    solo(&mut Simulation::new(1), &small(), |started| async move {
        let log = started.log_with(0, config());
        fill(&started, &log, 2, 100).await;
        log.roll_for_upload(60_000, KEEP_ALL, wall_clock_ms() - 3_600_000);
        assert!(log.upload_backlog(0).is_some());
    });
}

#[test]
fn local_deletion_survives_a_crash_at_every_io() {
    for (nth, (moment, kind)) in (1..).flat_map(|nth| CUTS.map(|cut| (nth, cut))) {
        let mut sim = with_segments(nth);
        sim.cut_at_io(nth, moment, kind);
        let completed = node(&mut sim, &small(), |started| async move {
            let log = open(&started);
            offload(&log, 10).await;
            offload(&log, 20).await;
            sleep(Duration::from_millis(50)).await;
        });
        sim.cancel_cut();
        let storage = StorageConfig {
            cleaner_interval_ms: 100,
            ..small()
        };
        node(&mut sim, &storage, move |started| async move {
            let log = open(&started);
            let local_start = log.local_log_start();
            assert_eq!((log.log_start(), log.log_end_offset().0), (0, 20));
            assert_eq!(
                log.remote(),
                (local_start > 0).then(|| uploaded(local_start))
            );
            assert_local_part_is_readable(&log).await;
            sleep(Duration::from_millis(300)).await;
            assert_eq!(
                segment_files().await,
                (20 - local_start) / 5,
                "cut at {nth}"
            );
        });
        if completed {
            break;
        }
        assert_verifies(&mut sim);
    }
}

#[test]
fn deletion_before_the_checkpoint_is_detected() {
    for injected in [None, Some(Mutant::LocalDeletionBeforeCheckpoint)] {
        let mut sim = with_segments(1);
        mutant::set(injected);
        node(&mut sim, &small(), |started| async move {
            sleep(Duration::from_millis(200)).await;
            offload(&open(&started), 10).await;
            sleep(Duration::from_millis(200)).await;
        });
        mutant::set(None);
        sim.run_until_idle();
        let problems = sim.run(verify(Path::new(DATA), None)).problems;
        assert_eq!(problems.is_empty(), injected.is_none(), "{problems:?}");
    }
}

#[test]
fn attach_is_atomic_at_every_io() {
    for (nth, (moment, kind)) in (1..).flat_map(|nth| CUTS.map(|cut| (nth, cut))) {
        let mut sim = with_segments(nth);
        sim.cut_at_io(nth, moment, kind);
        let completed = node(&mut sim, &small(), |started| async move {
            let log = open(&started);
            let epochs = [
                EpochStart::new(1, 0),
                EpochStart::new(4, 50),
                EpochStart::new(6, 100),
            ];
            log.attach_remote(3, &epochs, uploaded(100), drop)
                .await
                .unwrap();
            fill(&started, &log, 1, 100).await;
        });
        sim.cancel_cut();
        node(&mut sim, &small(), |started| async move {
            let log = open(&started);
            let state = (
                log.log_start(),
                log.local_log_start(),
                log.recovered_high_watermark(),
                log.epochs(),
            );
            match log.remote() {
                None => assert_eq!(
                    (state, log.log_end_offset().0),
                    ((0, 0, 0, vec![EpochStart::new(1, 0)]), 20)
                ),
                Some(_) => assert_eq!(
                    state,
                    (
                        3,
                        100,
                        100,
                        vec![EpochStart::new(1, 3), EpochStart::new(4, 50)]
                    )
                ),
            }
            assert_local_part_is_readable(&log).await;
        });
        if completed {
            break;
        }
    }
}

#[test]
fn truncation_keeps_remote_records_unless_it_reaches_into_them() {
    let mut sim = with_segments(1);
    node(&mut sim, &small(), |started| async move {
        let log = open(&started);
        offload(&log, 12).await;
        assert_eq!(log.truncate_to(10, drop).await.unwrap(), 10);
    });
    sim.power_cut();
    node(&mut sim, &small(), |started| async move {
        let log = open(&started);
        assert_eq!(
            (log.log_start(), log.local_log_start(), log.remote()),
            (0, 10, Some(uploaded(10)))
        );
        assert_eq!(log.truncate_to(9, drop).await.unwrap(), 0);
        fill(&started, &log, 7, BATCH_BYTES).await;
    });
    sim.power_cut();
    node(&mut sim, &small(), |started| async move {
        let log = open(&started);
        assert_eq!(
            (log.local_log_start(), log.log_end_offset().0, log.remote()),
            (0, 7, None)
        );
        assert_local_part_is_readable(&log).await;
    });
}

#[test]
fn local_retention_frees_a_full_disk() {
    let mut sim = Simulation::new(6);
    sim.faults().disk_bytes(10 << 20);
    let storage = StorageConfig {
        disk_reserve_bytes: 4 << 20,
        ..small()
    };
    solo(&mut sim, &storage, |started| async move {
        let log = started.log_with(
            0,
            LogConfig {
                segment_bytes: 500_000,
                ..config()
            },
        );
        while let Ok(appended) = append(&log, one(30_000, wall_clock_ms()), Durability::Durable) {
            log.wait_durable(appended.end_offset()).await.unwrap();
            sleep(Duration::from_millis(20)).await;
        }
        assert!(started.storage.is_full());
        offload(&log, log.log_end_offset().0).await;
        sleep(Duration::from_secs(3)).await;
        fill(&started, &log, 30, 30_000).await;
    });
}
