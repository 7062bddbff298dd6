//! Tests of the parsers and thresholds, on files in the kernel's formats.

use super::*;
use crate::shortage::Shortage;

const MIB: u64 = 1 << 20;

/// One directory that stands for the device 8:1 and for a cgroup.
struct FakeHost(tempfile::TempDir);

impl FakeHost {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Writes the files, and reads the counters.
    fn read(&self, files: &[(&str, &str)]) -> HostCounters {
        let dir = self.0.path().to_owned();
        fs::write(dir.join("dev"), "8:1\n").unwrap();
        for (name, text) in files {
            fs::write(dir.join(name), text).unwrap();
        }

        let volume = Volume {
            name: "data",
            device_dir: dir.clone(),
        };
        let cgroups = [dir];
        let mut counters = HostCounters::default();
        counters.read_volume(&volume, &cgroups);
        counters.read_cpu_throttling(&cgroups);
        counters
    }
}

/// Returns the shortages and their levels between two readings that are one second apart.
fn found(before: &HostCounters, after: &HostCounters, own_fsyncs: u64) -> Vec<(Shortage, f64)> {
    let interval = HostInterval {
        before,
        after,
        lasted: Duration::from_secs(1),
        own_fsyncs,
    };
    let shortages = interval.shortages();
    let levels = shortages
        .iter()
        .map(|(kind, extent)| (kind, extent.level()));
    levels.collect()
}

fn io_limit(direction: Direction, resource: IoResource, per_second: u64) -> (Shortage, f64) {
    let limit = IoLimit {
        volume: "data",
        direction,
        resource,
        per_second,
    };
    (Shortage::CgroupIo(limit), 0.0)
}

#[test]
fn cgroup_v2_limit_counts_only_when_it_is_reached_on_the_volume() {
    let host = FakeHost::new();
    let limits = "8:16 rbps=1 wbps=1 riops=1 wiops=1\n8:1 rbps=1000 wbps=max riops=max wiops=100\n";
    let stat = |rbytes, wios| {
        format!(
            "8:16 rbytes=9 wbytes=9 rios=9 wios=9\n\
             8:1 rbytes={rbytes} wbytes=77 rios=3 wios={wios} dbytes=0 dios=0\n"
        )
    };
    let first = host.read(&[("io.max", limits)]);
    let second = host.read(&[("io.stat", &stat(500, 99))]);
    let third = host.read(&[("io.stat", &stat(1_500, 120))]);

    let writes = io_limit(Direction::Write, IoResource::Operations, 100);
    assert_eq!(found(&first, &second, 0), [writes]);
    let reads = io_limit(Direction::Read, IoResource::Bytes, 1_000);
    assert_eq!(found(&second, &third, 0), [reads]);
    assert_eq!(found(&third, &third, 0), []);
}

#[test]
fn cgroup_v1_limit_is_compared_with_its_own_direction() {
    let host = FakeHost::new();
    let counter = "blkio.throttle.io_service_bytes";
    let first = host.read(&[("blkio.throttle.write_bps_device", "8:16 5\n8:1 1000\n")]);
    let second = host.read(&[(counter, "8:1 Read 9000\n8:1 Write 10\nTotal 9010\n")]);
    let third = host.read(&[(counter, "8:1 Read 9000\n8:1 Write 1010\nTotal 10010\n")]);

    assert_eq!(found(&first, &second, 0), []);
    let writes = io_limit(Direction::Write, IoResource::Bytes, 1_000);
    assert_eq!(found(&second, &third, 0), [writes]);
}

#[test]
fn totals_of_another_cgroup_are_not_a_shortage() {
    let before = FakeHost::new().read(&[("io.max", "8:1 wiops=100\n")]);
    let moved = FakeHost::new().read(&[
        ("io.max", "8:1 wiops=100\n"),
        ("io.stat", "8:1 wios=90000\n"),
    ]);
    assert_eq!(found(&before, &moved, 0), []);
}

#[test]
fn cpu_throttling_is_read_in_the_unit_of_each_version() {
    for (key, half_second) in [("throttled_usec", 500_000), ("throttled_time", 500_000_000)] {
        let host = FakeHost::new();
        let before = host.read(&[("cpu.stat", &format!("nr_throttled 0\n{key} 0\n"))]);
        let stat = format!("nr_throttled 9\n{key} {half_second}\n");
        let mut after = host.read(&[("cpu.stat", &stat)]);
        after.cpu_quota = Some(0.25);
        assert_eq!(found(&before, &after, 0), [(Shortage::CpuQuota(250), 0.5)]);
    }
}

#[test]
fn device_is_shared_only_if_the_broker_did_not_cause_its_load() {
    let host = FakeHost::new();
    let mut before = host.read(&[("stat", "0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n")]);
    before.own_io_bytes = Some(0);

    // 1,000 writes of 20 MiB in all take 2 ms each.
    let mut after = host.read(&[("stat", "0 0 0 0 1000 0 40960 2000 1 900 2000\n")]);
    assert_eq!(found(&before, &after, 0), [], "own I/O is unknown");

    after.own_io_bytes = Some(4 * MIB);
    let shared = (Shortage::DiskShared("data"), (16 * MIB) as f64);
    assert_eq!(found(&before, &after, 0), [shared]);
    assert_eq!(found(&before, &after, 1_000), [], "the rest is the journal");

    after.own_io_bytes = Some(19 * MIB);
    assert_eq!(found(&before, &after, 0), []);
}

#[test]
fn busy_device_that_completes_little_is_slow() {
    let host = FakeHost::new();
    let before = host.read(&[("stat", "0 0 0 0 0 0 0 0 0 0 0\n")]);
    let slow = host.read(&[("stat", "0 0 0 0 4 0 32 1000 1 1000 1000\n")]);
    let stuck = host.read(&[("stat", "0 0 0 0 4 0 32 1000 1 2000 1000\n")]);
    assert_eq!(
        found(&before, &slow, 0),
        [(Shortage::DiskSlow("data"), 0.25)]
    );
    assert_eq!(found(&slow, &stuck, 0), [(Shortage::DiskSlow("data"), 1.0)]);
}

#[test]
fn stalls_steal_time_and_page_faults_have_their_levels() {
    let host = FakeHost::new();
    let read = |memory_us: u64, steal_ms: u64, major_faults: u64| {
        let pressure = |total| format!("some avg10=0.00 total={total}\nfull avg10=0.00 total=7\n");
        let mut counters = host.read(&[
            ("cpu.pressure", &pressure(0)),
            ("io.pressure", &pressure(0)),
            ("memory.pressure", &pressure(memory_us)),
        ]);
        counters.read_pressure(&[host.0.path().to_owned()]);
        counters.steal = vec![Duration::ZERO, Duration::from_millis(steal_ms)];
        counters.major_faults = Some(major_faults);
        counters
    };

    let before = read(0, 0, 0);
    assert_eq!(found(&before, &read(9_000, 10, 2), 0), []);
    assert_eq!(
        found(&before, &read(500_000, 250, 300), 0),
        [
            (Shortage::Stall(PressureFile::Memory), 0.5),
            (Shortage::MajorFaults, 300.0),
            (Shortage::Steal, 0.25),
        ]
    );
}

#[test]
fn unreadable_device_is_a_gap() {
    let counters = FakeHost::new().read(&[("stat", "1 2 3\n")]);
    assert!(counters.gaps().contains(&"the statistics of the disk"));
}
