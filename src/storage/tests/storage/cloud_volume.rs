//! Storage on a volume with limited IOPS and bandwidth.

use std::path::Path;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_shards::sim::{Simulation, VolumeLimits};
use tailwater_shards::{IoClass, dir, io_stats, now, sleep, sleep_until};
use tailwater_storage::{Durability, Log, LogConfig, StorageConfig};

use crate::checks::read_all;
use crate::cluster_node::assert_verifies;
use crate::harness::DATA;
use crate::single_shard::{Started, append, fill, one, solo};

const SECOND: Duration = Duration::from_secs(1);

/// A small volume, which keeps the simulated data small.
const VOLUME: VolumeLimits = VolumeLimits {
    bytes_per_s: 24 << 20,
    ..VolumeLimits::GP3
};

fn config() -> StorageConfig {
    StorageConfig {
        disk_reserve_bytes: 0,
        wal_bytes: 32 << 20,
        wal_first_file_bytes: 2 << 20,
        ..StorageConfig::new(DATA)
    }
}

fn on_volume(seed: u64) -> Simulation {
    let sim = Simulation::new(seed);
    sim.faults().volume_limits(Some(VOLUME));
    sim
}

/// Runs `clients` producers with one batch in flight each, and returns the latencies in ascending
/// order.
async fn produce(
    started: &Started,
    partition: i32,
    clients: usize,
    bytes: usize,
    duration: Duration,
) -> Vec<Duration> {
    let log = started.log(partition);
    let end = now() + duration;
    let client = async |_| {
        let mut latencies = Vec::new();
        while now() < end {
            let began = now();
            fill(started, &log, 1, bytes).await;
            latencies.push(began.elapsed());
        }
        latencies
    };
    let mut latencies = join_all((0..clients).map(client)).await.concat();
    latencies.sort();
    latencies
}

/// Appends `per_second` batches of `bytes` to `logs` in turn, whether or not the earlier ones are
/// durable. Returns the 99th percentile of their latencies.
async fn produce_at_rate(
    started: &Started,
    logs: &[Log],
    per_second: u32,
    bytes: usize,
    seconds: u32,
) -> Duration {
    const CLIENTS: u32 = 32;
    let batch = one(bytes, 0);
    let began = now();
    let client = async |first: u32| {
        let log = &logs[first as usize % logs.len()];
        let mut latencies = Vec::new();
        for count in (first..per_second * seconds).step_by(CLIENTS as usize) {
            let due = began + SECOND * count / per_second;
            sleep_until(due).await;
            started.storage.wait_for_capacity().await;
            let appended = append(log, batch.clone(), Durability::Durable).unwrap();
            log.wait_durable(appended.end_offset()).await.unwrap();
            latencies.push(due.elapsed());
        }
        latencies
    };

    let mut latencies = join_all((0..CLIENTS).map(client)).await.concat();
    latencies.sort();
    latencies[latencies.len() * 99 / 100]
}

/// Returns the 99th percentile of a steady producer beside 100 MiB/s of large batches on a gp3
/// volume, divided by that without them. The broker has yet to find the volume's limits.
fn slowdown_beside_bulk_producer(seed: u64) -> f64 {
    let mut sim = Simulation::new(seed);
    sim.faults().volume_limits(Some(VolumeLimits::GP3));
    let config = StorageConfig {
        disk_reserve_bytes: 0,
        ..StorageConfig::new(DATA)
    };
    solo(&mut sim, &config, |started| async move {
        let steady = [started.log(0)];
        let bulk: Vec<_> = (1..=8).map(|partition| started.log(partition)).collect();
        sleep(2 * SECOND).await;

        let alone = produce_at_rate(&started, &steady, 2_000, 1_024, 2).await;
        let (beside, bulk_p99) = join(
            produce_at_rate(&started, &steady, 2_000, 1_024, 5),
            produce_at_rate(&started, &bulk, 400, 256 << 10, 5),
        )
        .await;
        assert!(bulk_p99 < SECOND / 2, "the bulk producer must get its rate");
        beside.div_duration_f64(alone)
    })
}

#[test]
fn finding_the_limits_hardly_delays_a_steady_producer() {
    let slowdown = slowdown_beside_bulk_producer(1);
    assert!(slowdown <= 3.0, "{slowdown}");
}

#[test]
fn small_batches_are_written_once_while_bandwidth_is_scarce() {
    let mut sim = on_volume(1);
    let end = solo(&mut sim, &config(), |started| async move {
        produce(&started, 0, 16, 16_000, 3 * SECOND).await;
        let batches = produce(&started, 0, 16, 16_000, SECOND).await.len() as u64;
        assert!(
            batches * 16_000 > VOLUME.bytes_per_s * 7 / 10,
            "{batches} batches"
        );
        let before = io_stats().class(IoClass::Bypass);
        fill(&started, &started.log(1), 100, 1_000).await;
        assert_eq!(
            io_stats().class(IoClass::Bypass),
            before,
            "a burst of unbatched records is no run"
        );
        sleep(2 * SECOND).await;
        let before = io_stats().class(IoClass::Bypass);
        fill(&started, &started.log(0), 16, 16_000).await;
        assert_eq!(
            io_stats().class(IoClass::Bypass),
            before,
            "the WAL is faster on an idle volume"
        );
        started.log(0).durable_offset()
    });
    sim.power_cut();
    assert_verifies(&mut sim);
    solo(&mut sim, &config(), move |started| async move {
        assert_eq!(started.log(0).durable_offset(), end);
    });
}

#[test]
fn small_appends_overtake_the_pieces_of_huge_batches() {
    let mut sim = on_volume(2);
    let mut config = config();
    config.disk_limits.bytes = Some(VOLUME.bytes_per_s);
    config.wal_bytes = 128 << 20;
    let written = solo(&mut sim, &config, |started| async move {
        sleep(2 * SECOND).await;
        let (small, _) = join(
            produce(&started, 0, 1, 100, SECOND),
            produce(&started, 1, 1, 3 << 20, SECOND),
        )
        .await;
        // Written at once, each batch would occupy the volume for 125 ms.
        assert!(small.last() < Some(&(SECOND / 25)), "{:?}", small.last());
        read_all(&started.log(1)).await
    });
    sim.power_cut();
    solo(&mut sim, &config, |started| async move {
        assert_eq!(read_all(&started.log(1)).await, written);
    });
}

/// A cluster node whose disk has stalled for 500 ms gives up its partitions.
#[test]
fn overloaded_volume_does_not_look_stalled() {
    let mut sim = on_volume(3);
    let mut config = config();
    config.disk_limits.bytes = Some(VOLUME.bytes_per_s);
    config.wal_bytes = 128 << 20;
    solo(&mut sim, &config, |started| async move {
        sleep(2 * SECOND).await;
        let producers = (0..8).map(|partition| produce(&started, partition, 2, 1 << 20, SECOND));
        let longest_stall = async {
            let mut longest = Duration::ZERO;
            for _ in 0..100 {
                sleep(SECOND / 100).await;
                longest = longest.max(started.storage.wal_stall());
            }
            longest
        };

        let (latencies, longest_stall) = join(join_all(producers), longest_stall).await;
        assert!(latencies.concat().into_iter().max() > Some(SECOND / 2));
        assert!(longest_stall < SECOND / 10, "{longest_stall:?}");
    });
}

#[test]
fn space_of_many_deleted_segments_is_freed() {
    solo(&mut Simulation::new(3), &config(), |started| async move {
        let free = async || dir::free_bytes(Path::new(DATA)).await.unwrap().free_bytes;
        let log = started.log_with(
            0,
            LogConfig {
                segment_bytes: 1 << 20,
                ..LogConfig::default()
            },
        );
        fill(&started, &log, 41, 1_000_000).await;

        // A log that is still busy would keep the files for reuse.
        sleep(61 * SECOND).await;
        let before = free().await;
        log.advance_log_start(40).unwrap();
        sleep(2 * SECOND).await;
        assert!(free().await - before >= 39_000_000);
    });
}
