//! Chooses the shards' CPUs by how the CPUs share physical cores and sockets.
//!
//! Two hyperthreads of one core are much slower than two cores, so shards take one thread of every
//! core before any second thread. Shard 0 also serves the metadata and accepts connections, so the
//! other threads of its core come last. With CPUs 0 to 7, of which `n` and `n + 4` share a core:
//!
//! ```text
//!   0 1 2 3   5 6 7   4
//!   cores     second  shard 0's sibling
//!             threads
//! ```
//!
//! If other brokers have claimed CPUs, the least claimed CPUs come first, and among those the CPUs
//! of the least claimed cores.

use std::collections::BTreeMap;

use tailwater_settings::cpu_list;

use crate::cpu_claims::Claim;

/// The number of physical cores from which shard 0's siblings stay free by default. A smaller host
/// would lose too much of its capacity.
const CORES_FOR_FREE_SIBLINGS_MIN: usize = 4;

/// A physical core. Cores sort by socket first, so that a few shards share one socket's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CoreId {
    socket: i64,
    /// The core's lowest CPU number, whether or not this process may use that CPU.
    first_cpu: usize,
}

/// The claims of other brokers on a CPU or a core. The lower value is the better place for a shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    claims: usize,
    /// The claims for a shard 0, which has more work than the other shards.
    shard_0_claims: usize,
}

/// The usable CPUs of each physical core. No core is empty.
#[derive(Debug)]
pub(crate) struct Topology {
    cores: Vec<Vec<usize>>,
}

impl Topology {
    /// Reads the topology of the CPUs `usable` from sysfs.
    pub(crate) fn read(usable: &[usize]) -> Self {
        Self::parse(usable, |cpu, file| {
            let path = format!("/sys/devices/system/cpu/cpu{cpu}/topology/{file}");
            std::fs::read_to_string(path).ok()
        })
    }

    /// Groups `usable` by core. `read` returns a file of a CPU's `topology` directory. A CPU whose
    /// files are missing counts as a core of its own.
    pub(crate) fn parse(usable: &[usize], read: impl Fn(usize, &str) -> Option<String>) -> Self {
        let mut cores = BTreeMap::<CoreId, Vec<usize>>::new();
        for &cpu in usable {
            let siblings = read(cpu, "thread_siblings_list").and_then(|text| cpu_list(&text).ok());
            let first_cpu = siblings.and_then(|siblings| siblings.into_iter().min());
            let socket = read(cpu, "physical_package_id").and_then(|text| text.trim().parse().ok());
            let core = CoreId {
                socket: socket.unwrap_or(0),
                first_cpu: first_cpu.unwrap_or(cpu),
            };
            cores.entry(core).or_default().push(cpu);
        }

        Self {
            cores: cores.into_values().collect(),
        }
    }

    /// Returns all usable CPUs, in the order in which shards take them. `claims` are those of the
    /// other brokers.
    pub(crate) fn shard_order(&self, claims: &[Claim]) -> Vec<usize> {
        let mut loads = BTreeMap::<usize, Load>::new();
        for claim in claims {
            let load = loads.entry(claim.cpu).or_default();
            load.claims += 1;
            load.shard_0_claims += usize::from(claim.shard == 0);
        }
        let load_of = |cpus: &[usize]| {
            let mut total = Load::default();
            for load in cpus.iter().filter_map(|cpu| loads.get(cpu)) {
                total.claims += load.claims;
                total.shard_0_claims += load.shard_0_claims;
            }
            total
        };

        // All sorts are stable, so they change nothing if there are no claims.
        let mut cores = self.cores.clone();
        for core in &mut cores {
            core.sort_by_key(|cpu| load_of(&[*cpu]));
        }
        cores.sort_by_key(|core| load_of(core));
        let Some((core_of_shard_0, other_cores)) = cores.split_first() else {
            return Vec::new();
        };

        let mut order = vec![core_of_shard_0[0]];
        let threads_max = other_cores.iter().map(Vec::len).max().unwrap_or(0);
        for thread in 0..threads_max {
            order.extend(other_cores.iter().filter_map(|core| core.get(thread)));
        }
        order.extend(&core_of_shard_0[1..]);

        order.sort_by_key(|cpu| load_of(&[*cpu]).claims);
        order
    }

    /// Returns the largest default shard count, which leaves shard 0's siblings free on a host with
    /// enough cores.
    pub(crate) fn default_shards_max(&self) -> usize {
        let cpus = self.cores.iter().map(Vec::len).sum();
        if self.cores.len() < CORES_FOR_FREE_SIBLINGS_MIN {
            return cpus;
        }

        let siblings_of_shard_0 = self.cores[0].len() - 1;
        cpus - siblings_of_shard_0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a topology from each CPU's list of siblings and its socket.
    fn topology(
        usable: impl IntoIterator<Item = usize>,
        siblings: impl Fn(usize) -> String,
        socket: impl Fn(usize) -> usize,
    ) -> Topology {
        let usable = Vec::from_iter(usable);
        Topology::parse(&usable, |cpu, file| match file {
            "thread_siblings_list" => Some(format!("{}\n", siblings(cpu))),
            "physical_package_id" => Some(format!("{}\n", socket(cpu))),
            _ => None,
        })
    }

    fn adjacent_pairs(cpu: usize) -> String {
        format!("{}-{}", cpu & !1, cpu | 1)
    }

    #[test]
    fn cores_come_before_second_threads_and_shard_0_has_no_sibling() {
        let split = topology(0..8, |cpu| format!("{},{}", cpu % 4, cpu % 4 + 4), |_| 0);
        assert_eq!(split.shard_order(&[]), [0, 1, 2, 3, 5, 6, 7, 4]);
        assert_eq!(split.default_shards_max(), 7);

        let adjacent = topology(0..8, adjacent_pairs, |_| 0);
        assert_eq!(adjacent.shard_order(&[]), [0, 2, 4, 6, 3, 5, 7, 1]);
        assert_eq!(adjacent.default_shards_max(), 7);
    }

    #[test]
    fn small_host_uses_all_threads() {
        let two_cores = topology(0..4, adjacent_pairs, |_| 0);
        assert_eq!(two_cores.shard_order(&[]), [0, 2, 3, 1]);
        assert_eq!(two_cores.default_shards_max(), 4);

        let one_core = topology(0..2, adjacent_pairs, |_| 0);
        assert_eq!(one_core.shard_order(&[]), [0, 1]);
        assert_eq!(one_core.default_shards_max(), 2);
    }

    #[test]
    fn only_usable_cpus_count() {
        let cpuset = topology([1, 2, 3, 5, 6, 7], adjacent_pairs, |_| 0);
        assert_eq!(cpuset.shard_order(&[]), [1, 2, 5, 6, 3, 7]);
        assert_eq!(cpuset.default_shards_max(), 6);
    }

    #[test]
    fn shards_fill_one_socket_before_the_next() {
        let interleaved = topology(0..6, |cpu| cpu.to_string(), |cpu| cpu % 2);
        assert_eq!(interleaved.shard_order(&[]), [0, 2, 4, 1, 3, 5]);
    }

    #[test]
    fn cores_may_differ_in_their_thread_counts() {
        let siblings = |cpu| match cpu {
            0..4 => "0-3".to_owned(),
            4..6 => "4-5".to_owned(),
            _ => format!("{cpu}"),
        };
        let mixed = topology(0..8, siblings, |_| 0);
        assert_eq!(mixed.shard_order(&[]), [0, 4, 6, 7, 5, 1, 2, 3]);
        assert_eq!(mixed.default_shards_max(), 5);
    }

    #[test]
    fn cpus_keep_their_order_without_sysfs() {
        let unknown = Topology::parse(&[0, 1, 2, 5], |_, _| None);
        assert_eq!(unknown.shard_order(&[]), [0, 1, 2, 5]);
        assert_eq!(unknown.default_shards_max(), 4);
    }
}
