//! The scheduler's properties, on a simulated volume with limited IOPS and bandwidth.

use std::cell::Cell;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};

use super::*;
use crate::sim::{Simulation, VolumeLimits, VolumeModel};
use crate::{random_u64, sleep, sleep_until, timeout};

const GP3: VolumeLimits = VolumeLimits::GP3;
const MS: Duration = Duration::from_millis(1);
const MIB: u64 = 1 << 20;
const SHARDS: u16 = 16;

/// Clients that each keep one operation in flight, on consecutive shards.
#[derive(Clone, Copy)]
struct Load {
    class: IoClass,
    bytes: usize,
    clients: usize,
}

const PRODUCER: Load = Load {
    class: IoClass::Wal,
    bytes: 4096,
    clients: 1,
};
const PRODUCERS: Load = Load {
    clients: 32,
    ..PRODUCER
};
const BULK: Load = Load {
    class: IoClass::Bypass,
    bytes: 256 << 10,
    clients: 16,
};

/// What one load got.
#[derive(Debug)]
struct Outcome {
    per_second: u64,
    mib_per_second: u64,
    /// Percentiles of the whole latency, and of the part in the device.
    p99: Duration,
    device_p90: Duration,
    device_p99: Duration,
}

struct Fixture {
    devices: IoDevices,
    shards: Vec<IoScheduler>,
    volume: RefCell<VolumeModel>,
    /// A delay of every operation that no limit causes, as on a busy host.
    extra_latency: Cell<Duration>,
    throttle: RefCell<Option<CgroupThrottle>>,
}

/// A limit as Linux enforces it for a cgroup. Each slice of 100 ms has an allowance, which can be
/// used at once. An operation that exceeds the allowance waits for the next slice.
struct CgroupThrottle {
    resource: IoResource,
    per_second: u64,
    /// The total that has been used or has expired.
    used: u64,
}

impl CgroupThrottle {
    const SLICE_NANOS: u64 = 100_000_000;

    /// Returns how long an operation is held back.
    fn delay(&mut self, bytes: usize) -> Duration {
        let allowance = self.per_second / 10;
        let now = now().as_nanos();
        self.used = self.used.max(now / Self::SLICE_NANOS * allowance);
        self.used += match self.resource {
            IoResource::Operations => 1,
            IoResource::Bytes => bytes as u64,
        };

        let slice = (self.used - 1) / allowance;
        Duration::from_nanos((slice * Self::SLICE_NANOS).saturating_sub(now))
    }
}

impl Fixture {
    /// Runs `test` on a volume that has been idle, as during a broker's startup.
    fn test(limits: VolumeLimits, test: impl AsyncFnOnce(Fixture) + 'static) {
        Simulation::new(1).run(async move {
            let devices = IoDevices::new(SHARDS);
            let shards = (0..SHARDS)
                .map(|id| IoScheduler::new(&devices, ShardId(id)))
                .collect();
            let fixture = Fixture {
                devices,
                shards,
                volume: VolumeModel::new(limits).into(),
                extra_latency: Cell::default(),
                throttle: RefCell::default(),
            };
            sleep(1000 * MS).await;
            fixture.write(0, PRODUCER).await;
            test(fixture).await;
        });
    }

    fn configure(&self, iops: u64, mib_per_second: u64) {
        self.devices.data.configure(IoLimits {
            operations: Some(iops),
            bytes: Some(mib_per_second * MIB),
        });
    }

    fn transfer(&self, bytes: usize) -> Duration {
        let mut throttle = self.throttle.borrow_mut();
        let held_back = throttle.as_mut().map(|throttle| throttle.delay(bytes));
        let in_volume = self.volume.borrow_mut().transfer(now().as_nanos(), bytes);
        held_back.unwrap_or_default() + in_volume + self.extra_latency.get()
    }

    /// Returns the time in the device.
    async fn write(&self, client: usize, load: Load) -> Duration {
        let shard = &self.shards[client % self.shards.len()];
        let admitted = shard
            .admit(Volume::Data, load.class, Operation::Write(load.bytes))
            .await;
        let latency = self.transfer(load.bytes);
        sleep(latency).await;
        admitted.finish(true);
        latency
    }

    /// Runs a load for `seconds`, and measures the last five.
    async fn run(&self, seconds: u32, load: Load) -> Outcome {
        let from = now() + (seconds - 5) * 1000 * MS;
        let end = now() + seconds * 1000 * MS;
        let client = async |client| {
            let mut samples = Vec::new();
            while now() < end {
                let began = now();
                let in_device = self.write(client, load).await;
                samples.extend((began >= from).then(|| (began.elapsed(), in_device)));
            }
            samples
        };
        let samples = join_all((0..load.clients).map(client)).await.concat();
        let (mut whole, mut in_device): (Vec<_>, Vec<_>) = samples.into_iter().unzip();
        whole.sort();
        in_device.sort();
        let count = whole.len();
        Outcome {
            per_second: count as u64 / 5,
            mib_per_second: (count * load.bytes) as u64 / 5 / MIB,
            p99: whole[count * 99 / 100],
            device_p90: in_device[count * 9 / 10],
            device_p99: in_device[count * 99 / 100],
        }
    }

    /// Asserts that a bulk load gets at least `mib_per_second`, and hardly delays a producer.
    async fn assert_isolated(&self, seconds: u32, mib_per_second: u64) {
        let (producer, bulk) = join(self.run(seconds, PRODUCER), self.run(seconds, BULK)).await;
        assert!(
            producer.p99 < 3 * GP3.latency && bulk.mib_per_second >= mib_per_second,
            "{producer:?} {bulk:?}"
        );
    }
}

#[test]
fn wal_overtakes_bulk_writes_with_right_wrong_or_no_limits() {
    for factor in [Some(1), Some(10), None] {
        Fixture::test(GP3, async move |fixture| {
            if let Some(factor) = factor {
                fixture.configure(factor * 3_000, factor * 125);
            }
            fixture.assert_isolated(20, 108).await;
        });
    }
}

#[test]
fn estimates_the_iops_of_different_volumes() {
    for iops in [500, 3_000, 12_000] {
        Fixture::test(VolumeLimits { iops, ..GP3 }, async move |fixture| {
            let got = fixture.run(8, PRODUCERS).await;
            assert!(
                got.per_second > iops * 9 / 10 && got.device_p90 < MS,
                "{iops}: {got:?}"
            );
            let usage = fixture.devices.data.usage(IoResource::Operations);
            assert!(
                usage.limit.unwrap().abs_diff(iops) < iops / 10 && usage.exhausted > 5_000 * MS,
                "{usage:?}"
            );
        });
    }
}

#[test]
fn stays_below_a_limit_that_is_enforced_in_bursts() {
    let ssd = VolumeLimits {
        iops: 100_000,
        bytes_per_s: 2_000 * MIB,
        latency: MS / 10,
    };
    let two_producers = Load {
        clients: 2,
        ..PRODUCER
    };
    let cases = [
        (IoResource::Operations, 100, PRODUCER),
        (IoResource::Operations, 100, two_producers),
        (IoResource::Operations, 1_000, two_producers),
        (IoResource::Bytes, 10 * MIB, Load { clients: 1, ..BULK }),
        (IoResource::Bytes, 10 * MIB, BULK),
        (IoResource::Bytes, 100 * MIB, Load { clients: 2, ..BULK }),
    ];
    for (resource, per_second, load) in cases {
        for volume in [ssd, GP3] {
            Fixture::test(volume, async move |fixture| {
                fixture.throttle.replace(Some(CgroupThrottle {
                    resource,
                    per_second,
                    used: 0,
                }));
                let got = fixture.run(30, load).await;

                let used = match resource {
                    IoResource::Operations => got.per_second,
                    IoResource::Bytes => got.per_second * load.bytes as u64,
                };
                let limit = fixture.devices.data.usage(resource).limit.unwrap_or(0);
                assert!(
                    limit.abs_diff(per_second) < per_second / 8
                        && used > per_second * 8 / 10
                        && got.device_p99 < 30 * MS,
                    "{resource:?} {per_second} on {volume:?}: limit {limit}, {got:?}"
                );
            });
        }
    }
}

#[test]
fn pauses_of_the_process_are_no_limit() {
    for is_reported in [false, true] {
        Fixture::test(GP3, async move |fixture| {
            let device = &fixture.devices.data;
            let mut has_had_limit = false;
            for _ in 0..50 {
                for _ in 0..40 {
                    fixture.write(0, PRODUCER).await;
                }
                fixture.extra_latency.set(75 * MS);
                fixture.write(0, PRODUCER).await;
                fixture.extra_latency.take();
                if is_reported {
                    device.record_pause();
                }
                has_had_limit |= device.is_limited();
            }
            assert_eq!(has_had_limit, !is_reported);
        });
    }
}

#[test]
fn finds_both_limits_at_once() {
    Fixture::test(GP3, async |fixture| {
        let (small, bulk) = join(fixture.run(9, PRODUCERS), fixture.run(9, BULK)).await;
        assert!(
            small.device_p90 < MS && small.per_second > 2_000 && bulk.mib_per_second > 90,
            "{small:?} {bulk:?}"
        );
    });
}

#[test]
fn limit_that_is_too_low_is_obeyed_and_starves_no_class() {
    Fixture::test(GP3, async |fixture| {
        fixture.configure(500, 125);
        let got =
            join_all(IoClass::ALL.map(|class| fixture.run(10, Load { class, ..PRODUCERS }))).await;
        let total: u64 = got.iter().map(|got| got.per_second).sum();
        assert!((450..=500).contains(&total), "{got:?}");
        assert!(
            got[0].per_second > 220 && got.iter().all(|got| got.per_second > 20),
            "{got:?}"
        );
    });
}

#[test]
fn follows_burst_credit_that_runs_out_and_returns() {
    Fixture::test(GP3, async |fixture| {
        fixture.assert_isolated(20, 108).await;
        fixture.volume.replace(VolumeModel::new(VolumeLimits {
            bytes_per_s: 50 * MIB,
            ..GP3
        }));
        fixture.assert_isolated(30, 38).await;
        fixture.volume.replace(VolumeModel::new(GP3));
        fixture.assert_isolated(52, 108).await;
    });
}

#[test]
fn leaves_room_for_another_process() {
    Fixture::test(GP3, async |fixture| {
        fixture.configure(3_000, 125);
        let began = now();
        let other = async {
            for tick in 0..15_000 {
                sleep_until(began + 2 * tick * MS).await;
                fixture.transfer(128 << 10);
            }
        };
        join(other, fixture.assert_isolated(30, 48)).await;
    });
}

#[test]
fn device_that_becomes_slow_without_a_limit_is_not_throttled() {
    Fixture::test(GP3, async |fixture| {
        fixture.volume.replace(VolumeModel::new(VolumeLimits {
            latency: 20 * MS,
            ..GP3
        }));
        let got = fixture.run(20, PRODUCERS).await;
        assert!(got.per_second > 32 * 48, "{got:?}");
    });
}

#[test]
fn episodes_of_high_latency_do_not_lower_the_limit() {
    let cases = [(8, 2_850), (25, 2_750), (80, 2_500)].map(|case| [(case, true), (case, false)]);
    for ((noise_ms_max, per_second_min), is_configured) in cases.concat() {
        Fixture::test(GP3, async move |fixture| {
            if is_configured {
                fixture.configure(3_000, 125);
            }
            let quiet_time = Cell::new(Duration::ZERO);
            let quiet_writes = Cell::new(0);
            let end = now() + 60_000 * MS;
            let client = async |client| {
                while now() < end {
                    fixture.write(client, PRODUCERS).await;
                    let is_quiet = fixture.extra_latency.get().is_zero();
                    quiet_writes.update(|count| count + u64::from(is_quiet));
                }
            };
            let noise = async {
                let millis =
                    |min: u64, max: u64| Duration::from_millis(min + random_u64() % (max - min));
                while now() < end {
                    let quiet = millis(500, 3_000).min(end - now());
                    sleep(quiet).await;
                    quiet_time.update(|time| time + quiet);
                    fixture.extra_latency.set(millis(1, 1 + noise_ms_max));
                    sleep(millis(100, 1_200)).await;
                    fixture.extra_latency.take();
                }
            };
            join(join_all((0..PRODUCERS.clients).map(client)), noise).await;
            let per_second = quiet_writes.get() as f64 / quiet_time.get().as_secs_f64();
            let usage = fixture.devices.data.usage(IoResource::Operations);
            assert!(
                per_second > f64::from(per_second_min) && usage.limit.unwrap() > 2_900,
                "episodes of up to {noise_ms_max} ms: {per_second} writes/s between them, {usage:?}"
            );
        });
    }
}

#[test]
fn brief_episodes_of_high_latency_do_not_throttle_a_fast_volume() {
    let volume = VolumeLimits {
        iops: 16_000,
        bytes_per_s: 1_000 * MIB,
        ..GP3
    };
    Fixture::test(volume, async |fixture| {
        // The load is 100 MiB/s, which looks like a limit whenever all its writes are slow.
        let began = now();
        let late_writes = Cell::new(0);
        let client = async |client| {
            for write in (client..24_000).step_by(BULK.clients) {
                let due = began + write as u32 * Duration::from_micros(2_500);
                sleep_until(due).await;
                let in_device = fixture.write(client, BULK).await;
                late_writes.update(|count| count + u32::from(due.elapsed() > in_device + 5 * MS));
            }
        };
        let noise = async {
            for _ in 0..30 {
                sleep(1_950 * MS).await;
                fixture.extra_latency.set(3 * MS);
                sleep(40 * MS).await;
                fixture.extra_latency.take();
            }
        };
        join(join_all((0..BULK.clients).map(client)), noise).await;
        assert!(late_writes.get() < 480, "{late_writes:?} of 24,000");
    });
}

#[test]
fn cold_reads_do_not_yield_to_wal_writes_that_nothing_awaits() {
    Simulation::new(1).run(async {
        let scheduler = IoScheduler::new(&IoDevices::new(1), ShardId(0));
        let admit = |class| scheduler.admit(Volume::Data, class, Operation::Sync);
        scheduler.is_wal_awaited.set(false);
        let _write = admit(IoClass::Wal).await;
        let reads: Vec<_> =
            std::iter::from_fn(|| admit(IoClass::ColdRead).now_or_never()).collect();
        assert_eq!(reads.len(), 32);
    });
}

#[test]
fn limit_from_one_load_does_not_throttle_another() {
    for loads in [[BULK, PRODUCERS], [PRODUCERS, BULK]] {
        Fixture::test(GP3, async move |fixture| {
            for load in loads {
                let got = fixture.run(7, load).await;
                assert!(
                    got.per_second > 2_700 || got.mib_per_second > 112,
                    "{got:?}"
                );
            }
        });
    }
}

#[test]
fn cancelled_operations_do_not_lengthen_the_queue() {
    Fixture::test(GP3, async |fixture| {
        fixture.configure(3_000, 10);
        for _ in 0..1_000 {
            let _is_done = timeout(MS, fixture.write(0, BULK)).await;
        }
        assert!(timeout(100 * MS, fixture.write(0, BULK)).await.is_ok());
    });
}

#[test]
fn cold_read_waits_for_wal_gap_up_to_previous_read_time() {
    Simulation::new(1).run(async {
        let scheduler = IoScheduler::new(&IoDevices::new(1), ShardId(0));
        let ms = Duration::from_millis;
        // Runs one operation and returns how long it waited for admission.
        let operation = async |class, takes| {
            let requested = now();
            let _admitted = scheduler.admit(Volume::Data, class, Operation::Sync).await;
            let waited = now() - requested;
            sleep(takes).await;
            waited.as_millis()
        };
        for (read_takes, commit_takes, waits) in [(4, 2, 2), (4, 50, 4), (30, 50, 10)] {
            assert_eq!(operation(IoClass::ColdRead, ms(read_takes)).await, 0);
            let commit = operation(IoClass::Wal, ms(commit_takes));
            let read = operation(IoClass::ColdRead, ms(1));
            assert_eq!(join(commit, read).await, (0, waits));
        }
    });
}

#[test]
fn cold_reads_are_serialized_while_wal_is_active() {
    Simulation::new(1).run(async {
        let scheduler = IoScheduler::new(&IoDevices::new(1), ShardId(0));
        let begins = || {
            scheduler
                .admit(Volume::Data, IoClass::ColdRead, Operation::Sync)
                .now_or_never()
        };
        let both = (begins(), begins());
        assert!(both.0.is_some() && both.1.is_some());
        drop(both);
        drop(
            scheduler
                .admit(Volume::Data, IoClass::Wal, Operation::Sync)
                .await,
        );
        let first = begins();
        assert!(first.is_some() && begins().is_none());
        drop(first);
        assert!(begins().is_some(), "the next read is admitted");
        sleep(Duration::from_secs(1)).await;
        let both = (begins(), begins());
        assert!(both.0.is_some() && both.1.is_some());
    });
}
