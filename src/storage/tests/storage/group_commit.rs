//! Group commit: one WAL batch serves all partitions of a shard with a single fsync.

use std::time::Duration;

use futures_util::FutureExt;
use tailwater_shards::sim::Simulation;
use tailwater_shards::{Counter, IoClass, counters, io_stats, sleep};
use tailwater_storage::{Durability, LogConfig};

use crate::corruption::large_wal;
use crate::harness::small;
use crate::single_shard::{append, one, solo};

#[test]
fn hundred_partitions_share_one_write_and_fsync() {
    let mut sim = Simulation::new(1);
    solo(&mut sim, &small(), |started| async move {
        let logs: Vec<_> = (0..100).map(|partition| started.log(partition)).collect();
        sleep(Duration::from_millis(100)).await;
        let before = io_stats().class(IoClass::Wal);
        for log in &logs {
            append(log, one(50, 0), Durability::Durable).unwrap();
        }
        for log in &logs {
            log.wait_durable(1).await.unwrap();
        }
        let after = io_stats().class(IoClass::Wal);
        assert_eq!(
            (after.writes - before.writes, after.syncs - before.syncs),
            (1, 1)
        );
        assert!(logs.iter().all(|log| log.durable_offset().0 == 1));
    });
}

#[test]
fn issues_at_most_one_fsync_per_wal_write() {
    let mut sim = Simulation::new(2);
    solo(&mut sim, &small(), |started| async move {
        let logs: Vec<_> = (0..20).map(|partition| started.log(partition)).collect();
        let before = io_stats().class(IoClass::Wal);
        let mut last = None;
        for round in 0..200 {
            for log in &logs {
                let sync = if round % 3 == 0 {
                    Durability::Cached
                } else {
                    Durability::Durable
                };
                last = Some((log, append(log, one(100, 0), sync).unwrap().end_offset()));
            }
            // Some rounds wait only for the write, as `acks=1` does.
            if round % 5 == 0 {
                let (log, end) = last.unwrap();
                log.wait_written(end).await.unwrap();
            }
            started.storage.wait_for_capacity().await;
            sleep(Duration::from_micros(round % 7 * 20)).await;
        }
        let (log, end) = last.unwrap();
        log.wait_durable(end).await.unwrap();
        let after = io_stats().class(IoClass::Wal);
        let writes = after.writes - before.writes;
        let syncs = after.syncs - before.syncs;
        assert!(syncs <= writes, "{syncs} fsyncs for {writes} WAL writes");
        assert!(writes < 4000 / 4, "{writes} WAL writes for 4000 appends");
    });
}

#[test]
fn idle_flusher_writes_one_noop_batch() {
    let mut sim = Simulation::new(3);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        sleep(Duration::from_millis(100)).await;
        let before = io_stats().class(IoClass::Wal).writes;
        let appended = append(&log, one(50, 0), Durability::Durable).unwrap();
        log.wait_durable(appended.end_offset()).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(
            io_stats().class(IoClass::Wal).writes - before,
            2,
            "expected one WAL batch and one no-op batch"
        );
    });
}

#[test]
fn slow_producer_causes_one_fsync_per_write() {
    const WRITES: u64 = 50;
    for writes_per_s in [3, 10, 20, 40] {
        let mut sim = Simulation::new(writes_per_s);
        solo(&mut sim, &large_wal(), move |started| async move {
            let log = started.log(0);
            sleep(Duration::from_secs(2)).await;
            let before = io_stats().class(IoClass::Wal).syncs;
            let syncs = move || io_stats().class(IoClass::Wal).syncs - before;

            for _ in 0..WRITES {
                sleep(Duration::from_millis(1000 / writes_per_s)).await;
                let appended = append(&log, one(50, 0), Durability::Durable).unwrap();
                log.wait_durable(appended.end_offset()).await.unwrap();
            }
            assert_eq!(syncs(), WRITES, "{writes_per_s} writes per second");

            // The no-op batch follows within the window that docs/guarantees.md states.
            sleep(Duration::from_millis(520)).await;
            assert_eq!(syncs(), WRITES + 1, "{writes_per_s} writes per second");
        });
    }
}

#[test]
fn commit_is_one_dsync_write_unless_an_earlier_write_is_unsynced() {
    for has_fua in [false, true] {
        let mut sim = Simulation::new(6);
        sim.set_disks_have_fua(has_fua);
        solo(&mut sim, &large_wal(), move |started| async move {
            let log = started.log(0);
            sleep(Duration::from_secs(2)).await;
            let commit = async || {
                let before = counters().total(Counter::WalDsyncWrites);
                let appended = append(&log, one(4000, 0), Durability::Durable).unwrap();
                log.wait_durable(appended.end_offset()).await.unwrap();
                counters().total(Counter::WalDsyncWrites) - before
            };

            // These commits fill the first file, and continue in the second.
            for _ in 0..150 {
                assert_eq!(commit().await, u64::from(has_fua));
            }

            let cached = append(&log, one(50, 0), Durability::Cached).unwrap();
            log.wait_written(cached.end_offset()).await.unwrap();
            assert_eq!(commit().await, 0, "only an fsync covers the cached write");
            assert_eq!(commit().await, u64::from(has_fua));
        });
    }
}

#[test]
fn write_cached_data_is_fsynced_only_when_due() {
    let mut sim = Simulation::new(4);
    solo(&mut sim, &small(), |started| async move {
        let config = LogConfig {
            flush_ms: 100,
            flush_bytes: 10_000,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        sleep(Duration::from_millis(100)).await;
        let before = io_stats().class(IoClass::Wal).syncs;
        let syncs = move || io_stats().class(IoClass::Wal).syncs - before;

        let appended = append(&log, one(50, 0), Durability::Cached).unwrap();
        log.wait_written(appended.end_offset()).await.unwrap();
        assert_eq!((log.written_offset().0, log.durable_offset().0), (1, 0));
        sleep(Duration::from_millis(90)).await;
        assert_eq!(
            (syncs(), log.durable_offset().0),
            (0, 0),
            "must not fsync before flush.ms"
        );
        sleep(Duration::from_millis(20)).await;
        assert_eq!(
            (syncs(), log.durable_offset().0),
            (1, 1),
            "must fsync after flush.ms"
        );

        append(&log, one(6_000, 0), Durability::Cached).unwrap();
        append(&log, one(6_000, 0), Durability::Cached).unwrap();
        sleep(Duration::from_millis(50)).await;
        assert_eq!(log.durable_offset().0, 3, "must fsync at flush.bytes");

        let appended = append(&log, one(50, 0), Durability::Cached).unwrap();
        log.wait_written(appended.end_offset()).await.unwrap();
        log.wait_durable(appended.end_offset()).await.unwrap();
        assert_eq!(
            log.durable_offset().0,
            4,
            "must fsync when a caller waits for durability"
        );
    });
}

#[test]
fn wait_is_pending_until_offset_is_durable() {
    let mut sim = Simulation::new(5);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let is_ready = |end| log.wait_durable(end).now_or_never().is_some();
        assert!(is_ready(0));
        let first = append(&log, one(50, 0), Durability::Durable).unwrap();
        assert!(is_ready(0) && !is_ready(1));
        log.wait_durable(first.end_offset()).await.unwrap();
        assert!(is_ready(1));
    });
}
