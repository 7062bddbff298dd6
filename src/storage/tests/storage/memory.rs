//! The memory used by WAL batches stays within its limit, even with a slow disk or deferred fsyncs.

use std::time::Duration;

use tailwater_shards::sim::{IoKind, Matching, Simulation};
use tailwater_shards::{now, sleep};
use tailwater_storage::{Durability, Log, LogConfig, StorageConfig};

use crate::checks::read_all;
use crate::harness::small;
use crate::single_shard::{Started, append, one, solo};

/// Returns a configuration with much less memory than WAL space.
fn little() -> StorageConfig {
    StorageConfig {
        memory_bytes: 64 << 10,
        ..small()
    }
}

/// Appends for `time` as fast as backpressure allows. Returns the number of batches appended.
async fn append_for(
    started: &Started,
    config: LogConfig,
    sync: Durability,
    time: Duration,
) -> usize {
    let log = started.log_with(0, config);
    let until = now() + time;
    let mut count = 0;
    while now() < until {
        started.storage.wait_for_capacity().await;
        append(&log, one(1000, 0), sync).unwrap();
        count += 1;
        if count % 8 == 0 {
            sleep(Duration::from_micros(200)).await;
        }
        let held = started.storage.cached_bytes();
        let most = started.storage.cached_bytes_max();
        assert!(held <= most, "{held} bytes of {most} after {count} batches");
        if count == 2000 {
            break;
        }
    }
    count
}

fn kept() -> LogConfig {
    LogConfig {
        retention_ms: -1,
        ..LogConfig::default()
    }
}

#[test]
fn memory_stays_bounded_behind_slow_write() {
    let mut sim = Simulation::new(31);
    let faults = sim.faults();
    solo(&mut sim, &little(), |started| async move {
        sleep(Duration::from_millis(50)).await;
        faults.slow(
            Matching::kind(IoKind::Write).on(".wal"),
            1,
            Duration::from_secs(3),
        );
        let time = Duration::from_secs(2);
        append_for(&started, kept(), Durability::Durable, time).await;
        let log = started.log(0);
        log.wait_durable(log.log_end_offset().0).await.unwrap();
        let count = usize::try_from(log.durable_offset().0).unwrap();
        assert_eq!(read_all(&log).await.len(), count);
    });
}

#[test]
fn unsynced_write_cached_batches_can_be_evicted() {
    let mut sim = Simulation::new(32);
    solo(&mut sim, &little(), |started| async move {
        let never = LogConfig {
            flush_ms: 3_600_000,
            flush_bytes: 1 << 40,
            ..kept()
        };
        let time = Duration::from_secs(5);
        let count = append_for(&started, never, Durability::Cached, time).await;
        assert!(count > 500, "{count} batches of 1 KB in 64 KiB of memory");
        let log = started.log(0);
        log.wait_durable(log.log_end_offset().0).await.unwrap();
        assert_eq!(read_all(&log).await.len(), count);
    });
}

/// Appends a record batch in its own WAL batch and waits until it is durable.
async fn durably(started: &Started, log: &Log, bytes: usize) {
    started.storage.wait_for_capacity().await;
    let appended = append(log, one(bytes, 0), Durability::Durable).unwrap();
    log.wait_durable(appended.end_offset()).await.unwrap();
}

#[test]
fn small_batches_are_cached_without_block_padding() {
    let mut sim = Simulation::new(33);
    let config = StorageConfig {
        memory_bytes: 2 << 20,
        ..small()
    };
    solo(&mut sim, &config, |started| async move {
        let log = started.log_with(0, kept());
        let mut first_bytes = 0;
        for number in 0..2000i64 {
            durably(&started, &log, 100).await;
            started.storage.check_invariants();
            if number == 0 {
                first_bytes = started.storage.cached_bytes();
            }
        }
        // If each cached batch kept a whole block of memory, these batches would take 8 MiB.
        let all = log
            .try_read(0, 2000, 1 << 20, usize::MAX)
            .expect("in memory")
            .unwrap();
        assert_eq!(all.next, 2000);
        let held = started.storage.cached_bytes();
        assert!(held <= started.storage.cached_bytes_max());
        assert!(held - first_bytes >= all.bytes, "{held} for {}", all.bytes);
        // Above the limit, the oldest batches are evicted and read from disk.
        for _ in 0..4000 {
            durably(&started, &log, 300).await;
        }
        let held = started.storage.cached_bytes();
        assert!(held <= 2 << 20, "{held} bytes");
        assert!(log.try_read(0, 6000, 1, usize::MAX).is_none());
        assert!(log.try_read(5000, 6000, 1, usize::MAX).is_some());
        assert_eq!(read_all(&log).await.len(), 6000);
    });
}
