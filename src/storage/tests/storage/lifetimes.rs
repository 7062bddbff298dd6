//! Lifecycle of topics, segments, WAL files and checkpoints.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_shards::sim::{ENOENT, IoKind, Matching, Simulation};
use tailwater_shards::{Counter, IoClass, counters, dir, io_stats, sleep};
use tailwater_storage::{
    Durability, LogConfig, MetadataReplay, ReadError, RecoveryTopicInfo, StorageConfig,
    StorageError, TopicPartition, verify, verify_known,
};

use crate::checks::read_all;
use crate::harness::{DATA, small};
use crate::single_shard::{OTHER, TOPIC, append, boot, fill, one, solo, tp};

async fn names(path: PathBuf) -> Vec<String> {
    dir::list(&path)
        .await
        .unwrap_or_default()
        .into_iter()
        .map(|entry| entry.name)
        .collect()
}

fn directory(partition: i32) -> PathBuf {
    PathBuf::from(format!("{DATA}/{}/{partition}", TOPIC.as_hyphenated()))
}

#[test]
fn small_wal_is_recycled() {
    let mut sim = Simulation::new(1);
    solo(&mut sim, &small(), |started| async move {
        // Write many small logs, whose data is copied forward within the WAL, and a large one,
        // which is flushed to its segment.
        for _ in 0..150 {
            for partition in 0..60 {
                fill(&started, &started.log(partition), 1, 300).await;
            }
            fill(&started, &started.log(60), 2, 9000).await;
        }
        let files = names(PathBuf::from(format!("{DATA}/wal"))).await;
        assert!(files.len() <= 8, "{files:?}");
        started.storage.check_invariants();
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        for partition in 0..60 {
            assert_eq!(read_all(&started.log(partition)).await.len(), 150);
        }
        assert_eq!(read_all(&started.log(60)).await.len(), 300);
    });
}

#[test]
fn slow_disk_applies_backpressure_to_appends() {
    let mut sim = Simulation::new(2);
    sim.faults().slow(
        Matching::kind(IoKind::Write).on(".log"),
        10_000,
        Duration::from_millis(30),
    );
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        for _ in 0..1500 {
            started.storage.wait_for_capacity().await;
            append(&log, one(4000, 0), Durability::Durable).unwrap();
        }
        log.wait_durable(1500).await.unwrap();
        assert!(
            started.storage.backpressure_waits() > 0,
            "appending 6 MB to a 1 MiB WAL must cause backpressure"
        );
    });
}

#[test]
fn steady_appends_never_wait_for_wal_file() {
    let mut sim = Simulation::new(4);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        // Append 8 MB/s to a disk that sustains tens of MB/s.
        for _ in 0..2000 {
            append(&log, one(4000, 0), Durability::Durable).unwrap();
            sleep(Duration::from_micros(500)).await;
        }
        let waits = counters().total(Counter::BackpressureWalFile);
        assert_eq!(
            waits, 0,
            "appends must not wait while the 1 MiB WAL is recycled eight times"
        );
    });
}

#[test]
fn flushes_logs_concurrently() {
    let mut sim = Simulation::new(6);
    let slow = Matching::kind(IoKind::Sync).on(".log");
    sim.faults().slow(slow, 100, Duration::from_secs(1));
    solo(&mut sim, &small(), |started| async move {
        for partition in 0..6 {
            fill(&started, &started.log(partition), 8, 4000).await;
        }
        // The first flush started alone. Sequential flushes would only have reached the third log
        // by now.
        sleep(Duration::from_millis(2500)).await;
        let written = io_stats().class(IoClass::SegmentFlush).writes;
        assert!(
            written >= 5,
            "expected four concurrent flushes; writes: {written}"
        );
    });
}

#[test]
fn extents_relocated_from_disk_share_wal_batches() {
    let mut sim = Simulation::new(5);
    let config = StorageConfig {
        // The extents are evicted from the tail cache long before they are relocated.
        memory_bytes: 16 << 10,
        ..small()
    };
    solo(&mut sim, &config, |started| async move {
        for _ in 0..30 {
            for partition in 0..400 {
                append(&started.log(partition), one(20, 0), Durability::Durable).unwrap();
                started.storage.wait_for_capacity().await;
            }
        }
        started.log(399).wait_durable(30).await.unwrap();
    });
}

#[test]
fn dropped_topic_is_removed_and_new_id_starts_empty() {
    let mut sim = Simulation::new(3);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        fill(&started, &log, 60, 1000).await;
        let mut written = names(directory(0)).await;
        while written.is_empty() {
            sleep(Duration::from_millis(10)).await;
            written = names(directory(0)).await;
        }
        started.storage.drop_log(tp(0)).await;
        assert!(matches!(
            log.read(0, 9, 100, usize::MAX).await,
            Err(ReadError::Dropped)
        ));
        let rejected = append(&log, one(10, 0), Durability::Durable);
        assert!(matches!(rejected, Err(StorageError::Dropped)));
        sleep(Duration::from_secs(1)).await;
        assert!(!dir::exists(&directory(0)).await.unwrap());
        // A topic with a new ID starts empty.
        let other = TopicPartition::new(OTHER, 0);
        let log = started
            .storage
            .open_log(other, LogConfig::default(), 1)
            .unwrap();
        assert_eq!(log.log_end_offset().0, 0);
        fill(&started, &log, 3, 100).await;
    });
    sim.power_cut();
    let other = BTreeMap::from([(OTHER, RecoveryTopicInfo { partitions: 1 })]);
    let (process, output) = boot(&mut sim, &small(), other, |started| async move {
        assert_eq!(
            started.storage.recovered_logs(),
            [TopicPartition::new(OTHER, 0)]
        );
        sleep(Duration::from_secs(1)).await;
        assert!(!dir::exists(directory(0).parent().unwrap()).await.unwrap());
    });
    sim.run_until_ended(process);
    output.borrow_mut().take().unwrap();
}

#[test]
fn flush_survives_concurrent_topic_directory_removal() {
    let mut sim = Simulation::new(6);
    // Slow down directory removal, so that the other partition's first segment is created while the
    // removal runs.
    for kind in [IoKind::RemoveDir, IoKind::RemoveDirAll] {
        let removals = Matching::kind(kind);
        sim.faults().slow(removals, 9, Duration::from_millis(20));
    }
    solo(&mut sim, &small(), |started| async move {
        let dropped = started.log(0);
        let written = started.log(1);
        fill(&started, &dropped, 60, 1000).await;
        while names(directory(0)).await.is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
        started.storage.drop_log(tp(0)).await;
        while dir::exists(&directory(0)).await.unwrap() {
            sleep(Duration::from_micros(100)).await;
        }
        fill(&started, &written, 60, 1000).await;
        sleep(Duration::from_secs(1)).await;
        assert!(!names(directory(1)).await.is_empty());
        assert_eq!(read_all(&written).await.len(), 60);
    });
}

#[test]
fn retries_directory_creation_on_enoent() {
    let mut sim = Simulation::new(7);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        fill(&started, &log, 1, 100).await;
        append(&log, one(9000, 0), Durability::Durable).unwrap();
    });
    let creations = Matching::kind(IoKind::CreateDirs).on(&TOPIC.as_hyphenated().to_string());
    for skip in 0..3 {
        sim.faults().fail(creations.clone(), skip, ENOENT);
    }
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 60, 1000).await;
        while names(directory(0)).await.is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn verify_ignores_dropped_log() {
    // Eighty checkpoints are enough to switch to the other file, which starts with a full
    // checkpoint.
    for checkpoints in [1, 80] {
        let mut sim = Simulation::new(5);
        solo(&mut sim, &small(), move |started| async move {
            let large = started.log(0);
            let little = started.log(1);
            for _ in 0..60 {
                fill(&started, &little, 1, 100).await;
                fill(&started, &large, 3, 8_000).await;
            }
            started.storage.drop_log(tp(1)).await;
            fill(&started, &large, 20, 8_000).await;
            for _ in 0..checkpoints {
                fill(&started, &large, 1, 10).await;
                assert!(started.storage.checkpoint_now().await.unwrap());
            }
        });
        sim.run_until_idle();
        let checked = sim.run(async { verify(Path::new(DATA), None).await });
        assert!(checked.problems.is_empty(), "{:?}", checked.problems);
        assert_eq!(checked.partitions, 1);
    }
}

/// A process that is killed while removing a deleted topic leaves some of its partitions behind.
#[test]
fn verify_ignores_missing_files_of_deleted_topic() {
    let mut sim = Simulation::new(5);
    solo(&mut sim, &small(), |started| async move {
        for partition in 0..2 {
            fill(&started, &started.log(partition), 100, 8_000).await;
        }
        started.storage.shutdown().await;
        dir::remove_dir_all(&directory(1)).await.unwrap();
    });
    let mut problems = |topics: Option<i32>| {
        let known = move |_: &MetadataReplay| {
            let topic_info = |partitions| (TOPIC, RecoveryTopicInfo { partitions });
            Ok(topics.map(topic_info).into_iter().collect())
        };
        let report = sim.run(verify_known(Path::new(DATA), None, known));
        (report.partitions, report.problems.len())
    };
    assert_eq!(problems(None), (0, 0), "the topic is deleted");
    assert_eq!(
        problems(Some(1)),
        (1, 0),
        "the topic has only one partition"
    );
    assert_eq!(
        problems(Some(2)),
        (2, 1),
        "a missing partition of an existing topic must be reported"
    );
    check_missing_topic_directory_is_reported(&mut sim);
}

/// Checks that missing files are reported even if the topic's whole directory is missing.
fn check_missing_topic_directory_is_reported(sim: &mut Simulation) {
    let topic = directory(0).parent().unwrap().to_path_buf();
    sim.run(async move { dir::remove_dir_all(&topic).await.unwrap() });
    let known = |_: &MetadataReplay| {
        Ok(BTreeMap::from([(
            TOPIC,
            RecoveryTopicInfo { partitions: 1 },
        )]))
    };
    let report = sim.run(verify_known(Path::new(DATA), None, known));
    assert_eq!(report.problems.len(), 1, "{report:?}");
}

#[test]
fn directories_of_unknown_topics_are_removed() {
    let mut sim = Simulation::new(4);
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 60, 1000).await;
        started.storage.shutdown().await;
        assert!(dir::exists(&directory(0)).await.unwrap());
    });
    let (process, _) = boot(&mut sim, &small(), BTreeMap::new(), |started| async move {
        assert!(started.storage.recovered_logs().is_empty());
        sleep(Duration::from_secs(1)).await;
        assert!(!dir::exists(directory(0).parent().unwrap()).await.unwrap());
    });
    sim.run_until_ended(process);
}

#[test]
fn retention_by_size_and_time_removes_whole_segments() {
    let mut sim = Simulation::new(5);
    solo(&mut sim, &small(), |started| async move {
        let config = LogConfig {
            segment_bytes: 50_000,
            retention_bytes: 120_000,
            retention_ms: 60_000,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        fill(&started, &log, 300, 1000).await;
        sleep(Duration::from_secs(2)).await;
        assert!(log.log_start() > 0);
        assert!(
            (120_000..=170_000 + 50_000).contains(&log.bytes()),
            "{}",
            log.bytes()
        );
        let before = log.log_start();
        assert!(matches!(
            log.read(before - 1, 300, 100, usize::MAX).await,
            Err(ReadError::OffsetOutOfRange { .. })
        ));
        let first = names(directory(0)).await.into_iter().next().unwrap();
        assert!(
            first.as_str() >= format!("{:020}", before - 60).as_str(),
            "{first}"
        );
        sleep(Duration::from_secs(62)).await;
        assert_eq!(log.log_start(), 300, "all segments must have expired");
        assert_eq!(log.bytes(), 0);
        fill(&started, &log, 1, 100).await;
        assert_eq!(log.log_end_offset().0, 301);
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        assert_eq!((log.log_start(), log.log_end_offset().0), (300, 301));
        assert_eq!(read_all(&log).await.len(), 1);
    });
}

#[test]
fn segment_without_timestamps_ages_from_last_append_across_restarts() {
    for is_clean in [false, true] {
        let mut sim = Simulation::new(9);
        let config = LogConfig {
            retention_ms: 60_000,
            ..LogConfig::default()
        };
        let before = config.clone();
        solo(&mut sim, &small(), move |started| async move {
            let log = started.log_with(0, before);
            append(&log, one(100, -1), Durability::Durable).unwrap();
            sleep(Duration::from_secs(30)).await;
            let last = append(&log, one(100, -1), Durability::Durable).unwrap();
            log.wait_durable(last.end_offset()).await.unwrap();
            if is_clean {
                started.storage.shutdown().await;
            }
        });
        sim.power_cut();
        sim.run_for(Duration::from_secs(25));
        solo(&mut sim, &small(), move |started| async move {
            let log = started.log_with(0, config);
            sleep(Duration::from_secs(30)).await;
            assert_eq!(log.log_start(), 0, "55 s after the last append");
            sleep(Duration::from_secs(10)).await;
            assert_eq!(log.log_start(), 2, "65 s after the last append");
        });
    }
}

#[test]
fn record_without_timestamp_does_not_block_retention() {
    let mut sim = Simulation::new(10);
    solo(&mut sim, &small(), |started| async move {
        let config = LogConfig {
            retention_ms: 2_000,
            segment_ms: 1_000,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        append(&log, one(100, -1), Durability::Durable).unwrap();
        sleep(Duration::from_millis(1_300)).await;
        fill(&started, &log, 1, 100).await;
        sleep(Duration::from_millis(1_000)).await;
        assert_eq!(log.log_start(), 1, "segments must expire independently");
        sleep(Duration::from_millis(1_500)).await;
        assert_eq!(log.log_start(), 2);
    });
}

#[test]
fn future_timestamp_delays_retention() {
    let mut sim = Simulation::new(11);
    solo(&mut sim, &small(), |started| async move {
        let config = LogConfig {
            retention_ms: 2_000,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        let in_a_minute = tailwater_shards::wall_clock_ms() + 60_000;
        append(&log, one(100, in_a_minute), Durability::Durable).unwrap();
        sleep(Duration::from_secs(61)).await;
        assert_eq!(log.log_start(), 0);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(log.log_start(), 1);
    });
}

#[test]
fn checkpoint_files_alternate_and_stay_small() {
    let mut sim = Simulation::new(7);
    solo(&mut sim, &small(), |started| async move {
        for partition in 0..500 {
            fill(&started, &started.log(partition), 1, 50).await;
        }
        for round in 0..40 {
            for partition in 0..100 {
                fill(
                    &started,
                    &started.log((round * 37 + partition) % 500),
                    1,
                    50,
                )
                .await;
            }
            while !started.storage.checkpoint_now().await.unwrap() {
                sleep(Duration::from_millis(1)).await;
            }
        }
    });
    sim.power_cut();
    let report = sim.run(async { verify(Path::new(DATA), None).await });
    assert!(report.problems.is_empty(), "{report:?}");
    let sizes = ["a", "b"].map(|slot| {
        let path = PathBuf::from(format!("{DATA}/checkpoint/0000000001-00000.{slot}"));
        sim.read_file(&path).unwrap().len()
    });
    assert!(sizes.iter().all(|size| *size < 1 << 20), "{sizes:?}");
    solo(&mut sim, &small(), |started| async move {
        let mut batches = 0;
        for partition in 0..500 {
            batches += read_all(&started.log(partition)).await.len();
        }
        assert_eq!(batches, 500 + 4000);
    });
}

#[test]
fn startup_with_many_idle_partitions_needs_few_reads() {
    let mut sim = Simulation::new(8);
    let config = StorageConfig {
        disk_reserve_bytes: 0,
        ..StorageConfig::new(DATA)
    };
    let config = StorageConfig {
        wal_first_file_bytes: 4 << 20,
        wal_file_bytes: 4 << 20,
        ..config
    };
    solo(&mut sim, &config, |started| async move {
        for partition in 0..10_000 {
            append(&started.log(partition), one(20, 0), Durability::Durable).unwrap();
            started.storage.wait_for_capacity().await;
        }
        started.log(9_999).wait_durable(1).await.unwrap();
        started.storage.shutdown().await;
    });
    sim.run_until_idle();
    let before = sim.io_counts();
    solo(&mut sim, &config, move |started| async move {
        assert_eq!(started.storage.recovered_logs().len(), 10_000);
        assert_eq!(started.report.partitions, 10_000);
        let stats = io_stats();
        assert!(stats.class(IoClass::Maintenance).reads < 200, "{stats:?}");
        assert_eq!(stats.class(IoClass::ColdRead).reads, 0);
    });
    assert!(sim.io_counts().submitted - before.submitted < 400);
}
