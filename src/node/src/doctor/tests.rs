//! Tests of the `doctor` checks against fake /proc and /sys trees.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::*;

/// A host on which every check passes. The shards use two of four CPUs; one of those handles the
/// disk's interrupts, and a third CPU handles the network's.
const GOOD: &[(&str, &str)] = &[
    ("proc/sys/kernel/osrelease", "6.8.0-41-generic\n"),
    (
        "sys/devices/system/clocksource/clocksource0/current_clocksource",
        "tsc\n",
    ),
    (
        "sys/devices/system/clocksource/clocksource0/available_clocksource",
        "tsc hpet acpi_pm\n",
    ),
    (
        "proc/self/limits",
        "Limit                     Soft Limit           Hard Limit           Units\n\
         Max open files            1024                 524288               files\n\
         Max locked memory         8388608              8388608              bytes\n",
    ),
    (
        "proc/self/status",
        "Name:\ttailwater\nCpus_allowed_list:\t0-3\nCapEff:\t0000000000000000\n",
    ),
    (
        "sys/devices/system/cpu/cpu0/topology/thread_siblings_list",
        "0,2\n",
    ),
    (
        "sys/devices/system/cpu/cpu1/topology/thread_siblings_list",
        "1,3\n",
    ),
    (
        "sys/devices/system/cpu/cpu0/cpufreq/scaling_governor",
        "performance\n",
    ),
    (
        "sys/devices/system/cpu/cpu1/cpufreq/scaling_governor",
        "performance\n",
    ),
    (
        "proc/interrupts",
        "           CPU0       CPU1       CPU2       CPU3\n \
         35:          1          0          0          0 PCI-MSIX-0000:00:02.0 0-edge virtio1-config\n \
         36:          0   21185845          0          0 PCI-MSIX-0000:00:02.0 1-edge virtio1-req.0\n \
         41:          0          0      29441          7 PCI-MSIX-0000:00:04.0 1-edge virtio3-rx\n\
         NMI:         0          0          0          0 Non-maskable interrupts\n",
    ),
    (
        "proc/self/mountinfo",
        "27 1 8:2 / / rw,relatime shared:1 - ext4 /dev/vda2 rw,discard\n\
         28 27 8:1 / /data rw,relatime shared:2 - ext4 /dev/vda1 rw,lazytime\n\
         29 27 0:23 / /dev/shm rw,nosuid - tmpfs tmpfs rw\n",
    ),
    ("sys/devices/pci0/0000:00:02.0/msi_irqs/35", "msix\n"),
    ("sys/devices/pci0/0000:00:02.0/msi_irqs/36", "msix\n"),
    (
        "sys/devices/pci0/0000:00:02.0/virtio1/block/vda/queue/scheduler",
        "[none] mq-deadline\n",
    ),
    (
        "sys/devices/pci0/0000:00:02.0/virtio1/block/vda/queue/write_cache",
        "write back\n",
    ),
    (
        "sys/devices/pci0/0000:00:02.0/virtio1/block/vda/queue/logical_block_size",
        "512\n",
    ),
    (
        "sys/devices/pci0/0000:00:02.0/virtio1/block/vda/vda1/partition",
        "1\n",
    ),
    ("sys/devices/pci0/0000:00:04.0/msi_irqs/41", "msix\n"),
    ("sys/devices/pci0/0000:00:04.0/virtio3/vendor", "0x1af4\n"),
    (
        "proc/meminfo",
        "MemTotal: 16000000 kB\nMemAvailable: 8000000 kB\n",
    ),
    (
        "proc/self/cgroup",
        "4:cpu,cpuacct:/slice/broker\n0::/slice/broker\n",
    ),
    (
        "proc/self/net/unix",
        "Num RefCount Protocol Flags Type St Inode Path\n",
    ),
    ("proc/sys/net/core/netdev_max_backlog", "1000\n"),
    ("proc/swaps", "Filename Type Size Used Priority\n"),
    (
        "sys/kernel/mm/transparent_hugepage/enabled",
        "always [madvise] never\n",
    ),
];

struct FakeHost {
    root: tempfile::TempDir,
    inputs: CheckInputs,
    probes: Probes,
}

fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn space(free_bytes: u64) -> Option<shards::Space> {
    Some(shards::Space {
        total_bytes: 100 << 30,
        free_bytes,
    })
}

impl FakeHost {
    fn empty() -> Self {
        Self {
            root: tempfile::tempdir().unwrap(),
            inputs: CheckInputs {
                data_dir: PathBuf::from("/data/tailwater"),
                directory_id: 7,
                wal_dir: None,
                staging_dir: PathBuf::from("/dev/shm"),
                wal_bytes: 256 << 20,
                log_shards: 2,
                reserve_bytes: 1 << 30,
                cpus: vec![0, 1],
                is_pinned: true,
                allows_pinning: true,
                is_in_pod: false,
                poll: PollMode::Park,
                engine: None,
                napi_busy_poll_us: None,
                memory_bytes: 4 << 30,
                connections_max: None,
                listeners: Vec::new(),
                is_admin_api_open_locally: false,
                keys: Vec::new(),
            },
            probes: Probes {
                io_uring: Ok(()),
                direct_io: Some(true),
                wal_direct_io: None,
                space: space(50 << 30),
                staging: space(1 << 30),
            },
        }
    }

    fn good() -> Self {
        let host = Self::empty();
        let root = host.root.path();
        for (path, text) in GOOD {
            write(root, path, text);
        }
        for dir in ["sys/dev/block", "sys/class/net/eth0", "sys/class/net/lo"] {
            fs::create_dir_all(root.join(dir)).unwrap();
        }
        let vda1 = "../../devices/pci0/0000:00:02.0/virtio1/block/vda/vda1";
        symlink(vda1, root.join("sys/dev/block/8:1")).unwrap();
        let virtio3 = "../../../devices/pci0/0000:00:04.0/virtio3";
        symlink(virtio3, root.join("sys/class/net/eth0/device")).unwrap();
        host
    }

    fn findings_of(&self) -> Vec<Finding> {
        run_checks(&System::at(self.root.path()), &self.inputs, &self.probes)
    }

    fn finding(&self, check: &str) -> Finding {
        let mut findings = self.findings_of().into_iter();
        findings.find(|finding| finding.check == check).unwrap()
    }

    /// Returns the checks whose status is not ok.
    fn failed_checks(&self) -> Vec<(&'static str, CheckStatus)> {
        let findings = self.findings_of();
        let failed_checks = findings
            .iter()
            .filter(|finding| finding.status != CheckStatus::Ok);
        failed_checks
            .map(|finding| (finding.check, finding.status))
            .collect()
    }
}

#[test]
fn well_configured_host_passes_all_checks() {
    let findings = FakeHost::good().findings_of();
    for finding in &findings {
        assert_eq!(finding.status, CheckStatus::Ok, "{finding:?}");
        assert!(!finding.observed.is_empty() && finding.change.is_empty());
    }
    let observed = |check| {
        let of = findings.iter().find(|finding| finding.check == check);
        of.map_or("", |finding| finding.observed.as_str())
    };
    assert_eq!(observed("disk interrupts"), "vda on CPUs 1; shards on 0,1");
    assert_eq!(
        observed("network interrupts"),
        "eth0 on CPUs 2; shards on 0,1"
    );
    assert_eq!(
        observed("file system"),
        "ext4 on /dev/vda1, mounted at /data",
        "the deepest mount counts"
    );
}

#[test]
#[expect(clippy::too_many_lines, reason = "one flat table of cases")]
fn each_misconfiguration_fails_only_its_own_check() {
    use CheckStatus::{Advice, NotReadable, Problem};
    const QUEUE: &str = "sys/devices/pci0/0000:00:02.0/virtio1/block/vda/queue";
    const CLOCK: &str = "sys/devices/system/clocksource/clocksource0/current_clocksource";
    let mount = |kind: &str, options: &str| {
        format!(
            "28 27 8:1 / /data rw - {kind} /dev/vda1 {options}\n29 27 0:23 / /dev/shm rw - tmpfs tmpfs rw\n"
        )
    };
    let limits = |files: u32, locked: u32| {
        format!("Max open files {files} {files} files\nMax locked memory {locked} {locked} bytes\n")
    };
    let queue = |name: &str| format!("{QUEUE}/{name}");
    let cases: &[(String, String, &str, CheckStatus)] = &[
        (
            "proc/sys/kernel/osrelease".into(),
            "5.4.0".into(),
            "kernel",
            Advice,
        ),
        (
            "proc/sys/kernel/osrelease".into(),
            "5.10.1".into(),
            "kernel",
            Advice,
        ),
        (
            "proc/sys/kernel/osrelease".into(),
            "none".into(),
            "kernel",
            NotReadable,
        ),
        (CLOCK.into(), "hpet".into(), "clock source", Advice),
        (
            "proc/self/limits".into(),
            limits(20_000, 8 << 20),
            "open files",
            CheckStatus::Ok,
        ),
        (
            "proc/self/limits".into(),
            limits(4096, 8 << 20),
            "open files",
            Advice,
        ),
        (
            "proc/self/limits".into(),
            limits(400, 8 << 20),
            "open files",
            Problem,
        ),
        (
            "proc/self/limits".into(),
            limits(20_000, 65_536),
            "locked memory",
            Advice,
        ),
        (
            "sys/devices/system/cpu/cpu1/cpufreq/scaling_governor".into(),
            "powersave".into(),
            "CPU governor",
            Advice,
        ),
        (
            "sys/devices/system/cpu/cpu0/topology/thread_siblings_list".into(),
            "0-1".into(),
            "hyperthreads",
            Advice,
        ),
        (
            "proc/self/mountinfo".into(),
            mount("tmpfs", "rw"),
            "file system",
            Problem,
        ),
        (
            "proc/self/mountinfo".into(),
            mount("btrfs", "rw"),
            "file system",
            Advice,
        ),
        (
            "proc/self/mountinfo".into(),
            mount("xfs", "rw"),
            "file system",
            CheckStatus::Ok,
        ),
        (
            "proc/self/mountinfo".into(),
            mount("ext4", "rw"),
            "mount options",
            Advice,
        ),
        (
            "proc/self/mountinfo".into(),
            mount("ext4", "rw,lazytime,discard"),
            "mount options",
            Advice,
        ),
        (
            "proc/self/mountinfo".into(),
            mount("ext4", "rw,barrier=0"),
            "mount options",
            Problem,
        ),
        (
            "proc/self/mountinfo".into(),
            mount("ext4", "rw,data=journal"),
            "mount options",
            Problem,
        ),
        (
            queue("scheduler"),
            "none [mq-deadline]".into(),
            "I/O scheduler",
            Advice,
        ),
        (
            queue("scheduler"),
            "none".into(),
            "I/O scheduler",
            CheckStatus::Ok,
        ),
        (
            queue("write_cache"),
            "write through".into(),
            "write cache",
            CheckStatus::Ok,
        ),
        (queue("write_cache"), "?".into(), "write cache", NotReadable),
        (
            queue("logical_block_size"),
            "8192".into(),
            "direct I/O",
            Problem,
        ),
        (
            "proc/meminfo".into(),
            "MemAvailable: 1000 kB".into(),
            "memory",
            Problem,
        ),
        (
            "proc/swaps".into(),
            "Filename\n/dev/sda2 partition 1 0 -2".into(),
            "swap",
            Advice,
        ),
        (
            "sys/kernel/mm/transparent_hugepage/enabled".into(),
            "[always] madvise never".into(),
            "huge pages",
            Advice,
        ),
    ];
    for (path, text, check, status) in cases {
        let host = FakeHost::good();
        write(host.root.path(), path, text);
        let expected = match status {
            CheckStatus::Ok => vec![],
            status => vec![(*check, *status)],
        };
        assert_eq!(host.failed_checks(), expected, "{path}: {text}");
    }
}

fn unavailable() -> Result<(), EngineUnavailable> {
    Err(EngineUnavailable {
        reason: "io_uring is disabled".to_owned(),
        remedy: "enable io_uring".to_owned(),
        lacks_locked_memory: false,
    })
}

#[test]
fn settings_are_checked_against_host_resources() {
    let failed_checks = |change: &dyn Fn(&mut FakeHost)| {
        let mut host = FakeHost::good();
        change(&mut host);
        host.failed_checks()
    };
    let problem = |check| vec![(check, CheckStatus::Problem)];
    let advice = |check| vec![(check, CheckStatus::Advice)];
    assert_eq!(
        failed_checks(&|host| host.probes.io_uring = unavailable()),
        advice("io_uring")
    );
    let chosen = |host: &mut FakeHost| {
        host.probes.io_uring = unavailable();
        host.inputs.engine = Some(Engine::Uring);
    };
    assert_eq!(failed_checks(&chosen), problem("io_uring"));
    let without = |host: &mut FakeHost| {
        host.probes.io_uring = unavailable();
        host.inputs.engine = Some(Engine::Epoll);
    };
    assert_eq!(failed_checks(&without), []);
    assert_eq!(
        failed_checks(&|host| host.probes.direct_io = Some(false)),
        problem("direct I/O")
    );
    assert_eq!(
        failed_checks(&|host| host.probes.space = space(1 << 29)),
        problem("free space")
    );
    assert_eq!(
        failed_checks(&|host| host.probes.space = space(5 << 28)),
        advice("free space")
    );
    assert_eq!(
        failed_checks(&|host| host.probes.staging = space(1 << 20)),
        advice("tmpfs")
    );
    assert_eq!(
        failed_checks(&|host| host.inputs.connections_max = Some(1_000_000)),
        problem("open files")
    );
    assert_eq!(
        failed_checks(&|host| host.inputs.cpus = vec![0, 1, 0]),
        advice("CPUs")
    );
    assert_eq!(
        failed_checks(&|host| host.inputs.poll = PollMode::Spin),
        advice("disk interrupts")
    );
    let elsewhere = |host: &mut FakeHost| {
        host.inputs.wal_dir = Some(PathBuf::from("/wal"));
        host.probes.wal_direct_io = Some(false);
    };
    let of_wal = failed_checks(&elsewhere);
    assert_eq!(
        of_wal
            .iter()
            .filter(|one| **one == ("direct I/O", CheckStatus::Problem))
            .count(),
        1
    );
    // The root mount has `discard` and lacks `lazytime`, so both are reported.
    assert_eq!(
        of_wal
            .iter()
            .filter(|one| **one == ("mount options", CheckStatus::Advice))
            .count(),
        2
    );
    assert_eq!(
        failed_checks(&|host| host.inputs.staging_dir = PathBuf::from("/data/staging")),
        advice("tmpfs")
    );
    let older = |host: &mut FakeHost| {
        host.inputs.engine = Some(Engine::Uring);
        write(host.root.path(), "proc/sys/kernel/osrelease", "5.15.0");
    };
    assert_eq!(failed_checks(&older), problem("kernel"));
}

#[test]
fn unreadable_values_are_never_reported_ok() {
    let mut host = FakeHost::empty();
    host.probes = Probes {
        io_uring: unavailable(),
        direct_io: None,
        wal_direct_io: None,
        space: None,
        staging: None,
    };
    for finding in host.findings_of() {
        let expected = match finding.check {
            "io_uring" => CheckStatus::Advice,
            _ => CheckStatus::NotReadable,
        };
        assert_eq!(finding.status, expected, "{finding:?}");
    }
}

#[test]
fn advice_includes_fix_and_reason() {
    let mut host = FakeHost::good();
    host.inputs.cpus = vec![1];
    write(
        host.root.path(),
        "proc/interrupts",
        "CPU0 CPU1\n36: 5 0 x virtio1-req.0\n41: 0 9 x virtio3-rx\n",
    );
    let findings = host.findings_of();
    let text = report::text(&host.inputs, &findings);
    for line in [
        "1 shard on CPUs 1, data at /data/tailwater",
        "advice       disk interrupts    vda on CPUs 0; shards on 1",
        "               fix              try --cpus 0 for the shard with the most writes",
        "20 ok, 2 advice, 0 problem, 0 not readable",
    ] {
        assert!(
            text.lines().any(|failed_checks| failed_checks == line),
            "{line}\nis not in\n{text}"
        );
    }
    let json = report::json(&findings);
    let all = json.as_array().unwrap();
    assert_eq!(all.len(), findings.len());
    let of = |check: &str| all.iter().find(|one| one["check"] == check).unwrap();
    assert_eq!(of("network interrupts")["status"], "advice");
    assert!(
        of("network interrupts")["fix"]
            .as_str()
            .unwrap()
            .contains("echo 0,2,3 > /proc/irq/")
    );
    assert_eq!(of("kernel")["observed"], "6.8.0-41-generic");
}

#[test]
fn cpu_quota_is_compared_with_what_the_shards_can_use() {
    let adaptive = PollMode::Adaptive {
        spin: std::time::Duration::from_micros(50),
    };
    let stop_polling = "use --poll park, or raise the quota above 2 CPUs";
    let cases = [
        (PollMode::Spin, 50_000, stop_polling),
        (PollMode::Spin, 200_000, stop_polling),
        (PollMode::Spin, 250_000, ""),
        (adaptive, 150_000, stop_polling),
        (adaptive, 200_000, ""),
        (PollMode::Park, 150_000, ""),
        (
            PollMode::Park,
            50_000,
            "use --shards 1, or raise the quota to 2 CPUs",
        ),
    ];

    for (poll, quota_us, fix) in cases {
        for cgroup in ["slice", "slice/broker"] {
            let v2 = vec![(format!("{cgroup}/cpu.max"), format!("{quota_us} 100000"))];
            let v1 = vec![
                (
                    format!("cpu/{cgroup}/cpu.cfs_quota_us"),
                    quota_us.to_string(),
                ),
                (
                    format!("cpu/{cgroup}/cpu.cfs_period_us"),
                    "100000".to_owned(),
                ),
            ];
            for files in [v1, v2] {
                let mut host = FakeHost::good();
                host.inputs.poll = poll;
                for (path, text) in &files {
                    write(host.root.path(), &format!("sys/fs/cgroup/{path}"), text);
                }

                let finding = host.finding("CPU quota");
                assert_eq!(finding.change, fix, "{poll:?} {files:?}");
                assert_eq!(finding.status == CheckStatus::Ok, fix.is_empty());
            }
        }
    }
}

#[test]
fn quota_that_covers_the_cpuset_allows_spinning() {
    let mut host = FakeHost::good();
    host.inputs.poll = PollMode::Spin;
    let root = host.root.path();
    write(root, "proc/self/status", "Cpus_allowed_list:\t0-1\n");
    write(root, "sys/fs/cgroup/slice/cpu.max", "200000 100000");
    assert_eq!(host.finding("CPU quota").status, CheckStatus::Ok);
}

#[test]
fn pod_without_exclusive_cpus_is_pointed_to_the_static_cpu_manager() {
    // Each case has the container's CPUs on a node with 8, its `cpu.max`, its cgroup, and whether
    // the CPUs are exclusive.
    let cases = [
        ("2-3", "200000 100000", "/", true),
        ("2-3", "max 100000", "/", true),
        ("0-7", "200000 100000", "/", false),
        ("0-7", "max 100000", "/", false),
        ("0-5", "200000 100000", "/", false),
        ("0-5", "max 100000", "/kubepods/burstable/pod1", false),
    ];

    for (cpus, cpu_max, cgroup, is_exclusive) in cases {
        let mut host = FakeHost::good();
        host.inputs.is_in_pod = true;
        let root = host.root.path();
        write(root, "sys/devices/system/cpu/online", "0-7\n");
        write(
            root,
            "proc/self/status",
            &format!("Cpus_allowed_list:\t{cpus}\n"),
        );
        write(root, "proc/self/cgroup", &format!("0::{cgroup}\n"));
        write(root, "sys/fs/cgroup/cpu.max", cpu_max);

        let finding = host.finding("exclusive CPUs");
        assert_eq!(
            finding.status == CheckStatus::Ok,
            is_exclusive,
            "{cpus} {cpu_max} {cgroup}"
        );
        assert_eq!(finding.change.contains("cpuManagerPolicy"), !is_exclusive);
    }
}

#[test]
fn only_another_brokers_claim_on_a_shards_cpu_is_reported() {
    let finding = |directory, cpu| {
        let host = FakeHost::good();
        let claim = cpu_claims::Claim {
            process: 1,
            directory,
            shard: 0,
            cpu,
        };
        let line = format!("0: 2 0 0 2 1 9 @{}\n", claim.name());
        write(host.root.path(), "proc/self/net/unix", &line);
        host.finding("other brokers")
    };

    let shared = finding(8, 1);
    assert_eq!(shared.status, CheckStatus::Advice);
    assert_eq!(shared.observed, "another broker is pinned to CPUs 1");
    assert_eq!(shared.change, "use --cpus 0,2");
    assert_eq!(finding(8, 2).status, CheckStatus::Ok);
    assert_eq!(finding(7, 1).status, CheckStatus::Ok, "its own claim");
}

#[test]
fn container_does_not_report_that_it_has_no_neighbors() {
    let host = FakeHost::good();
    fs::remove_dir_all(host.root.path().join("proc/sys/net")).unwrap();
    assert_eq!(
        host.failed_checks(),
        [("other brokers", CheckStatus::NotReadable)]
    );
}
