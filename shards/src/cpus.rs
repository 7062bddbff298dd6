//! Determines the available CPUs, the default shard count, and the limits of the process's cgroup.
//!
//! The kernel keeps a process's affinity within its cgroup's cpuset, so reading the affinity is
//! enough. A CPU quota limits only the default shard count, because a user may want more shards and
//! accept the throttling.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use tailwater_shards_api::usable_cpus;

/// Pins the calling thread to `cpu`.
pub(crate) fn pin(cpu: usize) -> io::Result<()> {
    if core_affinity::set_for_current(core_affinity::CoreId { id: cpu }) {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Returns the default shard count: one per available CPU, limited by the cgroup's CPU quota in
/// whole CPUs, and at least one.
pub fn default_shards() -> io::Result<u16> {
    let usable = usable_cpus()?.len();
    let quota_limit = cgroup_cpu_quota(Path::new("/")).map(|cpus| cpus as usize);
    let shards = quota_limit.unwrap_or(usable).min(usable).max(1);
    Ok(u16::try_from(shards).unwrap_or(u16::MAX))
}

/// Returns the lowest CPU quota of this process's cgroup and its ancestors, in CPUs. Returns `None`
/// if there is no quota. Unreadable files are ignored. `root` is the directory that has `proc` and
/// `sys`, which is `/` except in tests.
pub fn cgroup_cpu_quota(root: &Path) -> Option<f64> {
    quota_cpus(&root.join("sys/fs/cgroup"), &root.join("proc/self/cgroup"))
}

fn quota_cpus(root: &Path, proc_cgroup: &Path) -> Option<f64> {
    let membership = fs::read_to_string(proc_cgroup).unwrap_or_default();
    cgroup_dirs(root, &membership, "cpu")
        .iter()
        .filter_map(|dir| read_v2(dir).or_else(|| read_v1(dir)))
        .min_by(f64::total_cmp)
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, or `None` if there
/// is no limit. Unreadable files are ignored.
pub fn cgroup_memory_bytes() -> Option<u64> {
    memory_limit(Path::new("/sys/fs/cgroup"), Path::new("/proc/self/cgroup"))
}

fn memory_limit(root: &Path, proc_cgroup: &Path) -> Option<u64> {
    // The first two files are those of cgroup v2, in which "max" means no limit.
    const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

    let membership = fs::read_to_string(proc_cgroup).unwrap_or_default();
    cgroup_dirs(root, &membership, "memory")
        .iter()
        .flat_map(|dir| LIMIT_FILES.map(|name| dir.join(name)))
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

/// Returns the directories of this process's cgroup and its ancestors, innermost first: those of
/// cgroup v2, and those of `controller` in cgroup v1. They need not exist.
pub fn own_cgroup_dirs(controller: &str) -> Vec<PathBuf> {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_dirs(Path::new("/sys/fs/cgroup"), &membership, controller)
}

/// Returns the cgroup directories whose limits on `controller` apply, given the contents of
/// /proc/self/cgroup.
fn cgroup_dirs(root: &Path, membership: &str, controller: &str) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for line in membership.lines() {
        // A line is "ID:CONTROLLERS:PATH". The controller list is empty for cgroup v2.
        let mut fields = line.splitn(3, ':').skip(1);
        let Some(controllers) = fields.next() else {
            continue;
        };
        let Some(path) = fields.next() else {
            continue;
        };

        let mount = if controllers.is_empty() {
            root.to_owned()
        } else if controllers.split(',').any(|name| name == controller) {
            // A v1 hierarchy is mounted under its controller list, usually with a symlink for each
            // controller.
            let listed = root.join(controllers);
            if listed.is_dir() {
                listed
            } else {
                root.join(controller)
            }
        } else {
            continue;
        };

        // Walk from the cgroup up to the mount point. In a container the path may be the host's, in
        // which case only the mount point exists.
        let relative = Path::new(path.trim_start_matches('/'));
        for ancestor in relative.ancestors() {
            dirs.push(mount.join(ancestor));
        }
    }
    dirs
}

/// Reads a cgroup v2 quota. `cpu.max` is "QUOTA PERIOD" in microseconds, or "max PERIOD".
fn read_v2(dir: &Path) -> Option<f64> {
    let text = fs::read_to_string(dir.join("cpu.max")).ok()?;
    let (quota, period) = text.trim().split_once(' ')?;
    in_cpus(quota.parse().ok()?, period.parse().ok()?)
}

/// Reads a cgroup v1 quota and period from their two files. A quota of -1 means no limit.
fn read_v1(dir: &Path) -> Option<f64> {
    let read = |name| fs::read_to_string(dir.join(name)).ok();
    let quota = read("cpu.cfs_quota_us")?.trim().parse().ok()?;
    let period = read("cpu.cfs_period_us")?.trim().parse().ok()?;
    in_cpus(quota, period)
}

/// Converts a quota to a number of CPUs. Returns `None` if the period is 0.
fn in_cpus(quota_us: u64, period_us: u64) -> Option<f64> {
    (period_us > 0).then(|| quota_us as f64 / period_us as f64)
}

/// Returns the affinity mask of `cpus`.
pub(crate) fn cpu_set(cpus: impl IntoIterator<Item = usize>) -> rustix::thread::CpuSet {
    let mut set = rustix::thread::CpuSet::new();
    for cpu in cpus {
        set.set(cpu);
    }
    set
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake /sys/fs/cgroup and /proc/self/cgroup.
    struct Cgroups {
        root: tempfile::TempDir,
    }

    impl Cgroups {
        fn new(membership: &str, files: &[(&str, &str)]) -> Cgroups {
            let root = tempfile::tempdir().unwrap();
            fs::write(root.path().join("self"), membership).unwrap();
            for (path, text) in files {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            Cgroups { root }
        }

        fn quota(&self) -> Option<f64> {
            quota_cpus(self.root.path(), &self.root.path().join("self"))
        }
    }

    #[test]
    fn default_shards_does_not_exceed_available_cpus() {
        let usable = usable_cpus().unwrap();
        assert!(!usable.is_empty());
        assert!((1..=usable.len()).contains(&usize::from(default_shards().unwrap())));
    }

    #[test]
    fn uses_lowest_ancestor_v2_quota() {
        let groups = Cgroups::new(
            "0::/a/b\n",
            &[
                ("a/b/cpu.max", "450000 100000\n"),
                ("a/cpu.max", "250000 100000\n"),
            ],
        );
        assert_eq!(groups.quota(), Some(2.5));
    }

    #[test]
    fn uses_lowest_memory_limit_of_own_cgroup_and_ancestors() {
        let limit = |membership, files: &[(&str, &str)]| {
            let groups = Cgroups::new(membership, files);
            memory_limit(groups.root.path(), &groups.root.path().join("self"))
        };

        let service = [
            ("slice/memory.max", "9000\n"),
            ("slice/service/memory.max", "max\n"),
            ("slice/service/memory.high", "7000\n"),
        ];
        assert_eq!(limit("0::/slice/service\n", &service), Some(7000));
        assert_eq!(limit("0::/slice/other\n", &service), Some(9000));
        assert_eq!(limit("0::/\n", &service), None);

        let v1_container = [("memory/memory.limit_in_bytes", "5000\n")];
        assert_eq!(limit("12:memory:/docker/x\n", &v1_container), Some(5000));
    }

    #[test]
    fn missing_quota_is_unlimited_and_small_quota_is_a_fraction() {
        assert_eq!(
            Cgroups::new("0::/\n", &[("cpu.max", "max 100000\n")]).quota(),
            None
        );
        assert_eq!(
            Cgroups::new("0::/\n", &[("cpu.max", "20000 100000\n")]).quota(),
            Some(0.2)
        );
        assert_eq!(Cgroups::new("", &[]).quota(), None);
        assert_eq!(
            Cgroups::new("0::/\n", &[("cpu.max", "5 0\n")]).quota(),
            None
        );
    }

    #[test]
    fn finds_v1_quota_when_cgroup_path_is_the_hosts() {
        let groups = Cgroups::new(
            "12:memory:/docker/x\n4:cpu,cpuacct:/docker/x\n",
            &[
                ("cpu,cpuacct/cpu.cfs_quota_us", "300000\n"),
                ("cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
            ],
        );
        assert_eq!(groups.quota(), Some(3.0));
        let none = Cgroups::new(
            "4:cpu,cpuacct:/\n",
            &[
                ("cpu/cpu.cfs_quota_us", "-1\n"),
                ("cpu/cpu.cfs_period_us", "100000\n"),
            ],
        );
        assert_eq!(none.quota(), None);
    }
}
