//! Reads return whole batches within their limits, whether from memory, the WAL or a segment.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::join;
use tailwater_record::{BatchHeader, batches};
use tailwater_shards::sim::{IoKind, Matching, Simulation};
use tailwater_shards::{IoClass, io_stats, sleep};
use tailwater_storage::{Durability, Log, LogConfig, ReadError, StorageConfig, verify};

use crate::checks::read_all;
use crate::harness::{DATA, small};
use crate::single_shard::{Started, TOPIC, append, fill, one, solo};

/// Returns a configuration with small caches, so that most reads go to disk.
fn tiny_memory() -> StorageConfig {
    StorageConfig {
        memory_bytes: 64 << 10,
        ..small()
    }
}

fn rolling() -> LogConfig {
    LogConfig {
        segment_bytes: 300 << 10,
        retention_ms: -1,
        ..LogConfig::default()
    }
}

async fn check_bounds(log: &Log) {
    let end = log.log_end_offset().0;
    for from in (0..end).step_by(37) {
        let first = log.read(from, end, 1, usize::MAX).await.unwrap();
        let bytes = first.slices.concat();
        let header = BatchHeader::parse(&bytes).unwrap();
        assert_eq!(
            header.total_bytes(),
            bytes.len(),
            "the first batch must be returned even above the size limit"
        );
        assert!(header.base_offset <= from && from < header.next_offset());
        assert_eq!(log.read(from, end, 1, 0).await.unwrap().bytes, 0);
        let some = log
            .read(from, (from + 5).min(end), 1 << 20, usize::MAX)
            .await
            .unwrap();
        let some = some.slices.concat();
        let last = batches(&some).last().unwrap().unwrap().header;
        assert!(
            last.next_offset() <= from + 5,
            "read must not pass the end offset"
        );
        let bounded = log.read(from, end, 10_000, 0).await.unwrap();
        assert!(bounded.bytes <= 10_000);
    }
    assert_eq!(log.read(end, end, 100, usize::MAX).await.unwrap().bytes, 0);
    assert!(matches!(
        log.read(end + 1, end + 1, 100, usize::MAX).await,
        Err(ReadError::OffsetOutOfRange { .. })
    ));
}

#[test]
fn reads_respect_limits_from_every_source() {
    let mut sim = Simulation::new(1);
    solo(&mut sim, &tiny_memory(), |started| async move {
        let log = started.log_with(0, rolling());
        fill(&started, &log, 700, 1500).await;
        check_bounds(&log).await;
        assert_eq!(read_all(&log).await.len(), 700);
        started.storage.shutdown().await;
    });
    // After a restart nothing is in memory, so reads come from segments and the WAL.
    solo(&mut sim, &tiny_memory(), |started| async move {
        let log = started.log_with(0, rolling());
        check_bounds(&log).await;
        assert_eq!(read_all(&log).await.len(), 700);
    });
}

#[test]
fn tail_reads_are_zero_copy() {
    let mut sim = Simulation::new(2);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        fill(&started, &log, 10, 1000).await;
        let before = io_stats().total().reads;
        let end = log.durable_offset().0;
        let read = log.try_read(0, end, 1 << 20, usize::MAX).unwrap().unwrap();
        let again = log.read(0, end, 1 << 20, usize::MAX).await.unwrap();
        assert_eq!(io_stats().total().reads, before);
        assert_eq!(read.slices.len(), again.slices.len());
        for (a, b) in read.slices.iter().zip(&again.slices) {
            assert_eq!(a.as_ptr(), b.as_ptr(), "reads must share the cached memory");
        }
    });
}

#[test]
fn consecutive_batches_are_read_as_one_slice() {
    let mut sim = Simulation::new(3);
    solo(&mut sim, &small(), |started| async move {
        let a = started.log(0);
        let b = started.log(1);
        sleep(Duration::from_millis(50)).await;
        let mut last = None;
        for _ in 0..10 {
            append(&a, one(100, 0), Durability::Durable).unwrap();
            last = Some(append(&b, one(100, 0), Durability::Durable).unwrap());
        }
        b.wait_durable(last.unwrap().end_offset()).await.unwrap();
        let read = a.try_read(0, 10, 1 << 20, usize::MAX).unwrap().unwrap();
        assert_eq!(
            read.slices.len(),
            1,
            "record batches of one WAL batch must form one slice"
        );
    });
}

#[test]
fn only_first_batch_of_an_extent_exceeds_the_limit() {
    let mut sim = Simulation::new(3);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        sleep(Duration::from_millis(50)).await;
        for _ in 0..10 {
            append(&log, one(100, 0), Durability::Durable).unwrap();
        }
        log.wait_durable(10).await.unwrap();
        assert_eq!(log.try_read(0, 10, 1, usize::MAX).unwrap().unwrap().next, 1);
        assert_eq!(log.read(0, 10, 1, usize::MAX).await.unwrap().next, 1);
    });
}

#[test]
fn finds_offsets_by_timestamp() {
    let mut sim = Simulation::new(4);
    let check = |started: Started| async move {
        let log = started.log_with(0, rolling());
        let end = log.durable_offset().0;
        for wanted in [0, 1, 500, 999, 1333, 1398] {
            let hit = log
                .offset_for_timestamp(10_000 + wanted, end)
                .await
                .unwrap()
                .unwrap();
            assert_eq!(hit.timestamp, 10_000 + (wanted + 1) / 2 * 2);
            assert_eq!(hit.offset, (wanted + 1) / 2);
            assert_eq!(hit.leader_epoch, 1);
        }
        assert_eq!(
            log.offset_for_timestamp(10_000 + 1399, end).await.unwrap(),
            None
        );
        assert_eq!(log.max_timestamp(end).await.unwrap().unwrap().offset, 699);
        assert_eq!(log.max_timestamp(300).await.unwrap().unwrap().offset, 299);
    };
    solo(&mut sim, &tiny_memory(), move |started| async move {
        let log = started.log_with(0, rolling());
        for i in 0..700 {
            started.storage.wait_for_capacity().await;
            append(&log, one(1500, 10_000 + i * 2), Durability::Durable).unwrap();
        }
        log.wait_durable(700).await.unwrap();
        check(started.clone()).await;
        started.storage.shutdown().await;
    });
    solo(&mut sim, &tiny_memory(), check);
}

#[test]
fn sequential_cold_read_reads_each_chunk_once() {
    let config = StorageConfig {
        memory_bytes: 8 << 20,
        wal_bytes: 16 << 20,
        ..small()
    };
    let mut sim = Simulation::new(8);
    solo(&mut sim, &config, |started| async move {
        let config = LogConfig {
            retention_ms: -1,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        fill(&started, &log, 1200, 10_000).await;
        let before = io_stats().class(IoClass::ColdRead).bytes_read;
        let mut next = 0;
        let mut came = 0;
        while came < 4 << 20 {
            let read = log.read(next, i64::MAX, 1 << 20, usize::MAX).await.unwrap();
            next = read.next;
            came += read.bytes as u64;
        }
        let read = io_stats().class(IoClass::ColdRead).bytes_read - before;
        assert!(read > 3 << 20, "data must be read from disk");
        let read_ahead_max = 3 << 19;
        assert!(
            read <= came + read_ahead_max,
            "{read} bytes read for {came}"
        );
    });
}

fn first_segment(extension: &str) -> PathBuf {
    PathBuf::from(format!(
        "{DATA}/{}/0/{:020}.{extension}",
        TOPIC.as_hyphenated(),
        0
    ))
}

#[test]
fn corrupt_index_is_rebuilt() {
    check_index_bit_flip(5);
}

/// Flips one seed-selected bit in an index file and checks that reads are unaffected.
pub fn check_index_bit_flip(seed: u64) {
    let mut sim = Simulation::new(seed);
    solo(&mut sim, &tiny_memory(), |started| async move {
        let log = started.log_with(0, rolling());
        fill(&started, &log, 700, 1500).await;
        started.storage.shutdown().await;
    });
    sim.run_until_idle();
    let at = 4096 + 4 * (seed % 16);
    let bit = 1 << (seed % 7);
    let path = first_segment("index");
    sim.faults().corrupt(&path, at, bit).unwrap();
    solo(&mut sim, &tiny_memory(), |started| async move {
        let log = started.log_with(0, rolling());
        // The flipped bit is in one of the first four entries, and only a read that starts at such
        // an entry uses it. Descend, so that no read continues from the one before.
        let end = log.log_end_offset().0;
        for from in (0..40).rev() {
            let read = log.read(from, end, 1, usize::MAX).await.unwrap();
            let header = BatchHeader::parse(&read.slices.concat()).unwrap();
            assert_eq!(header.base_offset, from);
        }
        check_bounds(&log).await;
    });
}

#[test]
fn corrupt_leader_epoch_is_never_served() {
    let mut sim = Simulation::new(7);
    solo(&mut sim, &tiny_memory(), |started| async move {
        fill(&started, &started.log_with(0, rolling()), 400, 1500).await;
        started.storage.shutdown().await;
    });
    sim.run_until_idle();
    let path = first_segment("log");
    sim.faults().corrupt(&path, 15, 0x04).unwrap();
    let checked = sim.run(async { verify(std::path::Path::new(DATA), None).await });
    assert!(
        matches!(checked.problems.as_slice(), [corruption] if corruption.file == path && corruption.position == 0),
        "{checked:?}"
    );
    solo(&mut sim, &tiny_memory(), move |started| async move {
        let log = started.log_with(0, rolling());
        let read = log.read(0, log.durable_offset().0, 2000, usize::MAX).await;
        assert!(
            matches!(&read, Err(ReadError::Corrupt(corruption)) if corruption.file == path && corruption.position == 0),
            "{read:?}"
        );
        log.health().unwrap_err();
    });
}

#[test]
fn corrupt_segment_is_never_served_and_takes_log_offline() {
    for unreadable in [false, true] {
        let mut sim = Simulation::new(6);
        solo(&mut sim, &tiny_memory(), |started| async move {
            let log = started.log_with(0, rolling());
            fill(&started, &log, 400, 1500).await;
            fill(&started, &started.log(1), 4, 1500).await;
            started.storage.shutdown().await;
        });
        sim.run_until_idle();
        if unreadable {
            sim.faults()
                .unreadable(&first_segment("log"), 40_960)
                .unwrap();
        } else {
            sim.faults()
                .corrupt(&first_segment("log"), 40_961, 0x04)
                .unwrap();
        }
        solo(&mut sim, &tiny_memory(), move |started| async move {
            let log = started.log_with(0, rolling());
            let end = log.durable_offset().0;
            let mut at = 0;
            let error = loop {
                match log.read(at, end, 2000, usize::MAX).await {
                    Ok(read) => {
                        let bytes = read.slices.concat();
                        for batch in batches(&bytes) {
                            at = batch.unwrap().header.next_offset();
                        }
                        assert!(
                            tailwater_record::crc_is_valid(&bytes),
                            "corrupt data was served"
                        );
                    }
                    Err(error) => break error,
                }
            };
            if unreadable {
                assert!(matches!(error, ReadError::Io { .. }), "{error}");
            } else {
                assert!(matches!(&error, ReadError::Corrupt(corruption)
                    if corruption.file == first_segment("log") && corruption.position < 40_961));
                log.health().unwrap_err();
                assert!(append(&log, one(10, 0), Durability::Durable).is_err());
            }
            assert_eq!(
                read_all(&started.log(1)).await.len(),
                4,
                "other partitions must stay readable"
            );
            assert!(io_stats().class(IoClass::ColdRead).reads > 0);
        });
    }
}

/// As in Kafka, a consumer must learn that the requested offset was deleted.
#[test]
fn read_of_concurrently_deleted_records_is_out_of_range() {
    let mut sim = Simulation::new(8);
    let faults = sim.faults();
    solo(&mut sim, &tiny_memory(), |started| async move {
        let log = started.log(0);
        fill(&started, &log, 4, 1000).await;
        // Evict the four batches from memory, so that they are only in the WAL.
        fill(&started, &started.log(1), 100, 1500).await;
        sleep(Duration::from_secs(1)).await;
        assert!(log.try_read(0, 4, 1 << 20, usize::MAX).is_none());
        let slow = Matching::kind(IoKind::Read).on(".wal");
        faults.slow(slow, 1, Duration::from_secs(2));
        let (read, ()) = join!(log.read(0, 4, 1 << 20, usize::MAX), async {
            log.advance_log_start(4).unwrap();
            log.wait_log_start_durable(4).await.unwrap();
        });
        let read = read.map(|read| read.bytes);
        assert!(
            matches!(&read, Err(ReadError::OffsetOutOfRange { log_start: 4, .. })),
            "{read:?}"
        );
    });
}
