//! Decides how many shards a broker has, and which CPUs they are pinned to.
//!
//! `--cpus` and `--no-cpu-pinning` are followed as given. Otherwise the broker must not pin its
//! shards on top of another broker's, because a pinned shard cannot move to an idle CPU:
//!
//! - On a host, it prefers the CPUs that other brokers have not [claimed](crate::cpu_claims).
//! - In a container, it cannot see the other brokers. It pins only if it has a cpuset and fills
//!   that cpuset, and otherwise lets the kernel place the shards.

use std::path::Path;

use tailwater_server::PollMode;
use tailwater_settings::{Settings, SettingsError, cpu_list, number};

use super::SHARDS_MAX;
use super::error::InvalidValue;
use crate::cpu_claims::{self, ChoiceLock, Claim, CpuClaims};
use crate::doctor::system::{ONLINE_CPUS, System, cores};
use crate::machine;
use crate::topology::Topology;

/// The CPUs of a broker's shards.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ShardCpus {
    /// One CPU per shard. Without pinning, only the length has a meaning.
    pub(super) cpus: Vec<usize>,
    pub(super) is_pinned: bool,
}

impl ShardCpus {
    /// Returns the CPUs that shards are pinned to.
    pub(super) fn pinned(&self) -> &[usize] {
        if self.is_pinned { &self.cpus } else { &[] }
    }
}

/// What a broker knows about the other users of its CPUs.
enum Neighbors {
    /// The broker sees the other brokers of its host, which have these claims.
    Visible(Vec<Claim>),
    /// The broker cannot see other brokers. `has_cpuset` says whether it is restricted to some of
    /// the host's CPUs.
    Hidden { has_cpuset: bool },
}

impl Neighbors {
    /// Interprets the `claims` that were read, for a process that may use `usable_count` CPUs.
    fn new(system: &System, claims: Option<Vec<Claim>>, usable_count: usize) -> Self {
        if let Some(claims) = claims
            && cpu_claims::sees_whole_host(system)
        {
            return Self::Visible(claims);
        }

        let online = system.read(ONLINE_CPUS).and_then(|text| cores(&text));
        Self::Hidden {
            has_cpuset: online.is_some_and(|online| usable_count < online.len()),
        }
    }
}

/// Returns the CPUs that a broker with these settings has, if it is running, or else would get if
/// it started now. Claims nothing.
pub(super) fn preview(settings: &Settings, poll: PollMode) -> Result<ShardCpus, SettingsError> {
    let directory = cpu_claims::directory_id(data_dir(settings));
    let mut own_claims = Vec::new();
    let mut chosen = choose(settings, poll, |system| {
        let mut claims = cpu_claims::read_all(system)?;
        own_claims.extend(claims.extract_if(.., |claim| claim.directory == directory));
        Some(claims)
    })?;

    // A running broker has chosen among the claims of an earlier time. Use its choice, unless it
    // does not fit the settings.
    let usable = machine::usable_cpus();
    own_claims.retain(|claim| usable.contains(&claim.cpu));
    own_claims.sort_by_key(|claim| claim.shard);
    let running = Vec::from_iter(own_claims.iter().map(|claim| claim.cpu));
    if running.len() == chosen.cpus.len().min(usable.len()) {
        chosen.cpus = round_robin(&running, chosen.cpus.len());
    }
    Ok(chosen)
}

/// Chooses and claims the CPUs of a broker that is about to start.
pub(super) fn claim(
    settings: &Settings,
    poll: PollMode,
) -> Result<(ShardCpus, CpuClaims), SettingsError> {
    let mut lock = None;
    let chosen = choose(settings, poll, |system| {
        lock = ChoiceLock::acquire(cpu_claims::LOCK_TIMEOUT);
        cpu_claims::read_all(system)
    })?;

    let claims = CpuClaims::publish(chosen.pinned(), data_dir(settings));
    drop(lock);
    Ok((chosen, claims))
}

/// Returns the CPUs that this process may use, in the order in which a new broker would take them.
pub fn cpus_by_preference() -> Vec<usize> {
    let claims = cpu_claims::read_all(&System::this()).unwrap_or_default();
    Topology::read(&machine::usable_cpus()).shard_order(&claims)
}

fn data_dir(settings: &Settings) -> &Path {
    Path::new(settings.value("data-dir").map_or("", |(dir, _)| dir))
}

/// Applies `shards`, `cpus` and `no-cpu-pinning`. Calls `read_claims` only if these settings leave
/// the choice of CPUs to the broker.
fn choose(
    settings: &Settings,
    poll: PollMode,
    read_claims: impl FnOnce(&System) -> Option<Vec<Claim>>,
) -> Result<ShardCpus, SettingsError> {
    let usable = machine::usable_cpus();
    let shards = settings.parse("shards", |text| number(text, 1, SHARDS_MAX))?;
    let named = named_cpus(settings, &usable)?;
    let topology = Topology::read(&usable);

    // Without `shards`, run one shard on each named CPU, or the host's default number of shards.
    let is_spinning = poll == PollMode::Spin;
    let shard_count = match (shards, &named) {
        (Some(shards), _) => usize::from(shards),
        (None, Some(named)) => named.len(),
        (None, None) => usize::from(machine::shards_default(&topology, is_spinning)),
    };
    let allowed = named.as_ref().unwrap_or(&usable);
    if is_spinning && shard_count > allowed.len() {
        return Err(settings.reject("shards", too_few_to_spin(allowed)));
    }

    let allows_pinning = allows_pinning(settings)?;
    if named.is_some() || !allows_pinning {
        return Ok(ShardCpus {
            cpus: round_robin(allowed, shard_count),
            is_pinned: allows_pinning,
        });
    }

    let system = System::this();
    let neighbors = Neighbors::new(&system, read_claims(&system), usable.len());
    Ok(place(&topology, shard_count, is_spinning, &neighbors))
}

/// Places `shard_count` shards for a user who has not chosen their CPUs.
fn place(
    topology: &Topology,
    shard_count: usize,
    is_spinning: bool,
    neighbors: &Neighbors,
) -> ShardCpus {
    match neighbors {
        Neighbors::Visible(claims) => ShardCpus {
            cpus: round_robin(&topology.shard_order(claims), shard_count),
            is_pinned: true,
        },
        Neighbors::Hidden { has_cpuset } => {
            // The shards fill the cpuset even if they leave the CPUs that the default count leaves.
            let order = topology.shard_order(&[]);
            let without_kernel_cpu = order.len() - usize::from(is_spinning);
            let fills_cpuset = shard_count >= topology.default_shards_max().min(without_kernel_cpu);
            ShardCpus {
                cpus: round_robin(&order, shard_count),
                is_pinned: *has_cpuset && fills_cpuset,
            }
        }
    }
}

/// Parses `cpus`, all of which must be among `usable`.
fn named_cpus(settings: &Settings, usable: &[usize]) -> Result<Option<Vec<usize>>, SettingsError> {
    settings.parse("cpus", |text| {
        let cpus = cpu_list(text)?;
        match cpus.iter().find(|cpu| !usable.contains(cpu)) {
            Some(&cpu) => Err(InvalidValue::UnavailableCpu {
                cpu,
                usable: usable.to_vec(),
            }),
            None => Ok(cpus),
        }
    })
}

fn allows_pinning(settings: &Settings) -> Result<bool, SettingsError> {
    let allows_pinning = !settings.switch("no-cpu-pinning")?;
    if !allows_pinning && settings.is_set("cpus") {
        let reason = "conflicts with `no-cpu-pinning`: remove one, or restrict the whole process \
                      with taskset";
        return Err(settings.reject("cpus", reason));
    }
    Ok(allows_pinning)
}

fn too_few_to_spin(cpus: &[usize]) -> String {
    format!(
        "with `--poll spin` each shard needs its own CPU, but the CPU list is {cpus:?}: use \
         --shards {}, add CPUs with --cpus, or use another poll mode",
        cpus.len()
    )
}

/// Assigns `shard_count` shards to `cpus` round-robin.
fn round_robin(cpus: &[usize], shard_count: usize) -> Vec<usize> {
    cpus.iter().copied().cycle().take(shard_count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns eight CPUs, of which `n` and `n + 4` share a core.
    fn hyperthreaded() -> Topology {
        Topology::parse(&Vec::from_iter(0..8), |cpu, file| {
            (file == "thread_siblings_list").then(|| format!("{},{}", cpu % 4, cpu % 4 + 4))
        })
    }

    /// Starts brokers with these shard counts one after another, and returns their CPUs.
    fn start_in_turn(topology: &Topology, shard_counts: &[usize]) -> Vec<Vec<usize>> {
        let mut claims = Vec::new();
        let mut brokers = Vec::new();
        for &shard_count in shard_counts {
            let neighbors = Neighbors::Visible(claims.clone());
            let placed = place(topology, shard_count, false, &neighbors);
            for (shard, &cpu) in placed.pinned().iter().enumerate() {
                claims.push(Claim {
                    process: 0,
                    directory: 0,
                    shard,
                    cpu,
                });
            }
            brokers.push(placed.cpus);
        }
        brokers
    }

    #[test]
    fn brokers_take_free_cores_then_free_threads_then_share_evenly() {
        assert_eq!(
            start_in_turn(&hyperthreaded(), &[1, 2, 1]),
            [vec![0], vec![1, 2], vec![3]]
        );

        for (brokers, per_cpu) in [(4, 1), (8, 2)] {
            let all = start_in_turn(&hyperthreaded(), &vec![2; brokers]).concat();
            for cpu in 0..8 {
                let shards = all.iter().filter(|chosen| **chosen == cpu);
                assert_eq!(shards.count(), per_cpu, "{all:?}");
            }
        }
    }

    #[test]
    fn brokers_that_use_all_cpus_differ_in_the_cpu_of_shard_0() {
        let topology = Topology::parse(&[0, 1, 2], |_, _| None);
        let brokers = start_in_turn(&topology, &[3, 3, 3]);
        assert_eq!(
            Vec::from_iter(brokers.iter().map(|cpus| cpus[0])),
            [0, 1, 2]
        );
    }

    #[test]
    fn container_pins_only_the_shards_that_fill_a_cpuset() {
        let is_pinned = |topology: &Topology, shard_count, is_spinning, has_cpuset| {
            let neighbors = Neighbors::Hidden { has_cpuset };
            place(topology, shard_count, is_spinning, &neighbors).is_pinned
        };

        assert!(is_pinned(&hyperthreaded(), 7, false, true));
        assert!(!is_pinned(&hyperthreaded(), 6, false, true));
        assert!(!is_pinned(&hyperthreaded(), 8, false, false));

        let two_cpus = Topology::parse(&[4, 5], |_, _| None);
        assert!(is_pinned(&two_cpus, 1, true, true));
        assert!(!is_pinned(&two_cpus, 1, false, true));
    }
}
