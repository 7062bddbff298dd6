//! Read-ahead keeps sequential readers from waiting for the disk, within the read cache.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_shards::sim::Simulation;
use tailwater_shards::{IoClass, io_stats, now, sleep, sleep_until, timeout};
use tailwater_storage::{Log, LogConfig, ReadError, StorageConfig};

use crate::harness::{DATA, small};
use crate::single_shard::{Started, TOPIC, fill, solo};

const BATCH_BYTES: usize = 50_000;
const READ_BYTES: usize = 256 << 10;
/// Long enough for all read-ahead to complete.
const PAUSE: Duration = Duration::from_millis(100);

fn with_read_cache(bytes: usize) -> StorageConfig {
    StorageConfig {
        memory_bytes: 4 * bytes,
        wal_bytes: 16 << 20,
        wal_file_bytes: 4 << 20,
        ..small()
    }
}

fn open(started: &Started) -> Log {
    let config = LogConfig {
        segment_bytes: 2 << 20,
        retention_ms: -1,
        ..LogConfig::default()
    };
    started.log_with(0, config)
}

/// Returns a simulation whose disk has a log with these batches in its segments.
fn with_history(batches: usize, batch_bytes: usize) -> Simulation {
    add_history(Simulation::new(1), batches, batch_bytes)
}

fn add_history(mut sim: Simulation, batches: usize, batch_bytes: usize) -> Simulation {
    solo(
        &mut sim,
        &with_read_cache(4 << 20),
        move |started| async move {
            fill(&started, &open(&started), batches, batch_bytes).await;
            started.storage.shutdown().await;
        },
    );
    sim.run_until_idle();
    sim
}

fn disk_bytes() -> u64 {
    io_stats().class(IoClass::ColdRead).bytes_read
}

#[test]
fn sequential_reader_does_not_wait_at_segment_boundaries() {
    let mut sim = with_history(200, BATCH_BYTES);
    solo(&mut sim, &with_read_cache(4 << 20), |started| async move {
        let log = open(&started);
        let mut next = 0;
        for round in 0..35 {
            let began = now();
            let needs_prefetch = log.needs_prefetch(next, READ_BYTES);
            next = log
                .read(next, 200, READ_BYTES, usize::MAX)
                .await
                .unwrap()
                .next;
            assert_eq!(
                (needs_prefetch, now() > began),
                (round < 2, round < 2),
                "{round}"
            );
            sleep(PAUSE).await;
        }
    });
}

#[test]
fn window_grows_only_for_a_reader_that_waits() {
    let mut sim = with_history(300, BATCH_BYTES);
    let mut bytes_ahead = |pause| {
        solo(
            &mut sim,
            &with_read_cache(8 << 20),
            move |started| async move {
                let log = open(&started);
                let mut next = 0;
                let mut served = 0;
                for _ in 0..20 {
                    let read = log.read(next, 300, READ_BYTES, usize::MAX).await.unwrap();
                    next = read.next;
                    served += read.bytes as u64;
                    sleep(pause).await;
                }
                sleep(PAUSE).await;
                disk_bytes() - served
            },
        )
    };
    let slow = bytes_ahead(PAUSE);
    let fast = bytes_ahead(Duration::ZERO);
    assert!(slow < 1 << 20, "{slow}");
    assert!((1 << 20..=6 << 20).contains(&fast), "{fast}");
}

#[test]
fn fast_reader_does_not_evict_the_windows_of_slow_readers() {
    let mut sim = with_history(400, BATCH_BYTES);
    solo(&mut sim, &with_read_cache(4 << 20), |started| async move {
        let log = open(&started);
        let mut next = [0, 30, 60, 90, 120];
        let mut served = 0;
        for _ in 0..4 {
            for reader in [0, 1, 2, 3].into_iter().chain([4; 13]) {
                let read = log
                    .read(next[reader], 400, READ_BYTES, usize::MAX)
                    .await
                    .unwrap();
                (next[reader], served) = (read.next, served + read.bytes as u64);
                assert!(started.storage.cached_bytes() <= 4 << 20);
            }
        }
        // Besides what was served: the windows at the end, and each reader's first chunk and its
        // first eviction.
        let extra = disk_bytes() - served;
        assert!(extra <= (3 << 20) + 5 * (256 << 10), "{extra}");
    });
}

#[test]
fn readers_that_return_seldom_read_each_byte_once() {
    let mut sim = with_history(400, BATCH_BYTES);
    solo(&mut sim, &with_read_cache(4 << 20), |started| async move {
        let log = open(&started);
        let mut next = [0, 50, 100, 150, 200, 250, 300, 350];
        let mut served = 0;
        let mut first_round_bytes = 0;
        for round in 0..3 {
            for next in &mut next {
                let read = log.read(*next, 400, 3 * READ_BYTES, usize::MAX);
                let read = read.await.unwrap();
                *next = read.next;
                served += read.bytes as u64;
                sleep(Duration::from_secs(6)).await;
            }

            // The first round cannot know that the readers are slow.
            if round == 0 {
                first_round_bytes = disk_bytes();
                served = 0;
            }
        }

        let loaded = disk_bytes() - first_round_bytes;
        assert!(loaded <= served * 11 / 10, "{loaded} for {served}");
    });
}

/// What readers and a producer got from a device that they shared.
#[derive(Debug)]
struct SharedDevice {
    read_bytes_per_s: u64,
    /// The producer's 90th percentile without and with the readers.
    p90_alone: Duration,
    p90: Duration,
}

/// Runs three readers of a backlog beside a producer of 1,000 records per second, on a device with
/// `channels` channels of `bytes_per_s` each.
fn share_device(seed: u64, channels: usize, bytes_per_s: u64) -> SharedDevice {
    const BATCHES: i64 = 480;
    const SECOND: Duration = Duration::from_secs(1);

    let mut sim = add_history(Simulation::new(seed), BATCHES as usize, 250_000);
    sim.faults().channels(channels, bytes_per_s);
    solo(&mut sim, &with_read_cache(32 << 20), |started| async move {
        let backlog = open(&started);
        let live = started.log(1);
        let produce = async |duration| {
            let end = now() + duration;
            let mut latencies = Vec::new();
            while now() < end {
                let began = now();
                fill(&started, &live, 1, 1_000).await;
                latencies.push(began.elapsed());
                sleep_until(began + SECOND / 1_000).await;
            }
            latencies.sort();
            latencies[latencies.len() * 9 / 10]
        };
        sleep(2 * SECOND).await;
        let p90_alone = produce(SECOND / 2).await;

        // Give the depth time to rise, and measure the last second.
        let end = now() + 5 * SECOND / 2;
        let read = async |mut next| {
            while now() < end {
                let read = backlog.read(next, BATCHES, 1 << 20, usize::MAX);
                next = read.await.unwrap().next % BATCHES;
            }
        };
        let measure = async {
            produce(3 * SECOND / 2).await;
            let before = disk_bytes();
            let p90 = produce(SECOND).await;
            SharedDevice {
                read_bytes_per_s: disk_bytes() - before,
                p90_alone,
                p90,
            }
        };
        join(measure, join_all([0, 160, 320].map(read))).await.0
    })
}

#[test]
fn backlog_beside_a_producer_gets_most_of_32_channels() {
    let channel_bytes_per_s = 10_000_000;
    let runs = [1, 2, 3, 4, 5].map(|seed| share_device(seed, 32, channel_bytes_per_s));
    println!("{runs:?}");

    // A few slow writes in a row hold the depth back for a while, so one schedule says little.
    let meeting_both = runs.iter().filter(|got| {
        got.read_bytes_per_s >= 32 * channel_bytes_per_s * 7 / 10 && got.p90 <= 2 * got.p90_alone
    });
    assert!(meeting_both.count() > runs.len() / 2);
}

#[test]
fn backlog_leaves_a_channel_to_the_producer() {
    let channel_bytes_per_s = 40_000_000;
    let got = share_device(1, 4, channel_bytes_per_s);
    println!("{got:?}");

    // The readers need more than two of the channels, and must not have all four.
    assert!(got.read_bytes_per_s > 2 * channel_bytes_per_s);
    assert!(got.p90 <= 2 * got.p90_alone);
}

#[test]
fn batch_larger_than_the_read_cache_is_read_once() {
    let mut sim = with_history(3, 1_500_000);
    solo(
        &mut sim,
        &with_read_cache(256 << 10),
        |started| async move {
            let read = open(&started).read(0, 1, 1, usize::MAX).await.unwrap();
            assert!(tailwater_record::crc_is_valid(&read.slices.concat()));
            assert!(disk_bytes() < 1_600_000, "{}", disk_bytes());
        },
    );
}

#[test]
fn prefetched_batches_are_validated_by_the_read() {
    let mut sim = with_history(50, BATCH_BYTES);
    let path = format!("{DATA}/{}/0/{:020}.log", TOPIC.as_hyphenated(), 0);
    let path = PathBuf::from(path);
    sim.faults().corrupt(&path, 1_000_000, 1).unwrap();
    solo(&mut sim, &with_read_cache(4 << 20), |started| async move {
        let log = open(&started);
        let prefetch = log.prefetch(0, 1 << 20).await;
        assert!((20 * BATCH_BYTES..1 << 20).contains(&prefetch.bytes()));
        log.wait_prefetched(prefetch).await;
        assert!(!log.needs_prefetch(0, 1 << 20));
        log.health().unwrap();
        let read = log.read(0, 50, 1 << 20, usize::MAX).await;
        assert!(matches!(read, Err(ReadError::Corrupt(_))), "{read:?}");
    });
}

const HUGE_BYTES: usize = 9 << 20;

#[test]
fn oversized_first_batch_is_not_loaded() {
    let mut sim = Simulation::new(1);
    let config = with_read_cache(1 << 20);
    // Without a clean shutdown, the last batch ends in the WAL.
    solo(&mut sim, &config, |started| async move {
        fill(&started, &open(&started), 2, HUGE_BYTES).await;
    });
    solo(&mut sim, &config, |started| async move {
        let log = open(&started);
        for offset in [1, 0] {
            let before = io_stats().total().bytes_read;
            let empty = log.read(offset, 2, READ_BYTES, 1 << 20).await.unwrap();
            assert_eq!((empty.bytes, empty.next), (0, offset));
            assert!(io_stats().total().bytes_read - before < 1 << 20);
            let read = log
                .read(offset, 2, 1, empty.oversized_batch_bytes)
                .await
                .unwrap();
            assert_eq!(
                (read.bytes, read.next),
                (empty.oversized_batch_bytes, offset + 1)
            );
        }
    });
}

#[test]
fn lookups_hold_one_huge_batch_at_a_time() {
    let mut sim = with_history(2, HUGE_BYTES);
    solo(&mut sim, &with_read_cache(1 << 20), |started| async move {
        let log = open(&started);
        let held = log.scan_step(1, 2).await.unwrap();
        assert_eq!(held.next, 2);
        let mut lookup = log.offset_for_timestamp(0, 2);
        assert!(timeout(100 * PAUSE, &mut lookup).await.is_err());
        drop(held);
        assert_eq!(lookup.await.unwrap().unwrap().offset, 0);
    });
}
