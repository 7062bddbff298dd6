//! Runs the benchmarks that the command line has selected. [`run`] alternates between the products
//! that it compares, so that a slow period of the machine affects them all. Each result is saved at
//! once, and a repeated command takes only the missing measurements.
//!
//! - A *system* is a product that is measured, such as Tailwater or Kafka.
//! - A *deployment* is the running servers of one system.
//! - A *scenario* is one benchmark, which is measured on one or more systems.
//! - A *round* measures every scenario once on each of its systems.
//!
//! A target is judged by the ratio of two medians from the same rounds. With at least ten rounds,
//! the verdict is undecided unless the ratio's whole 95% interval is on one side of the target.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::deployment::{Deployment, Setup, System, Testbed};
use crate::machine::{self, Machine};
use crate::report::{self, builds};
use crate::sample::Sample;
use crate::scenarios::{Scenario, Workload};
use crate::settings::Settings;
use crate::store::{Configuration, Measurement, ResultStore, fingerprints};
use crate::workloads::traffic;

/// Takes the measurements of `scenarios` that `out` lacks, and writes the report. A missed target
/// is a result, but a failed measurement makes the run fail at its end.
pub(crate) fn run(settings: Settings, scenarios: &[Scenario], out: &Path) -> Result<()> {
    // Thousands of connections need as many file descriptors.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    let builds = fingerprints(&settings)?;
    let testbed = Arc::new(Testbed::open(settings.clone(), out)?);
    let warnings = builds::warnings(&testbed)?;
    for warning in &warnings {
        eprintln!("{warning}");
    }
    let configuration = Configuration {
        settings,
        builds,
        warnings,
    };

    let mut runner = Runner {
        store: ResultStore::open(out, configuration, Machine::describe(&testbed.data_dir)?)?,
        testbed,
        idle: BTreeMap::new(),
        startup_errors: BTreeMap::new(),
        began: Instant::now(),
        failures: 0,
    };

    // A stage is a series of scenarios that share their rounds. Its deployments stop when it ends.
    for stage in scenarios.chunk_by(can_interleave) {
        for Turn {
            round,
            scenario,
            system,
        } in interleaved(stage)
        {
            if !runner.store.has(&scenario.id, system, round) {
                runner.record(scenario, system, round)?;
            }
        }
        runner.idle.clear();
    }

    print!("{}", report::write(&runner.store)?);
    let failures = runner.failures;
    ensure!(
        failures == 0,
        "{failures} measurements failed; repeat the command to retry them"
    );
    Ok(())
}

/// Returns whether two scenarios can share their rounds. A cluster cannot be suspended, so cluster
/// scenarios share rounds only if they use the same deployments.
fn can_interleave(a: &Scenario, b: &Scenario) -> bool {
    let deployed = |scenario: &Scenario| -> BTreeSet<_> {
        scenario
            .systems
            .iter()
            .copied()
            .map(System::deployed)
            .collect()
    };
    a.setup.nodes.max(b.setup.nodes) == 1 || (a.setup == b.setup && deployed(a) == deployed(b))
}

/// One round of a scenario on one system.
struct Turn<'a> {
    round: usize,
    scenario: &'a Scenario,
    system: System,
}

/// Returns the round, scenario and system of every measurement, in order. A section is the
/// scenarios whose IDs have the same first part. Each round begins with a different section and
/// system, to avoid ordering bias.
fn interleaved(stage: &[Scenario]) -> Vec<Turn<'_>> {
    let sections: Vec<_> = stage.chunk_by(|a, b| a.section() == b.section()).collect();
    let rounds = stage
        .iter()
        .map(|scenario| scenario.rounds)
        .max()
        .unwrap_or(0);
    let mut order = Vec::new();
    for round in 0..rounds {
        let scenarios = rotated(&sections, round * sections.len() / rounds).flatten();
        for scenario in scenarios.filter(|scenario| round < scenario.rounds) {
            order.extend(rotated(&scenario.systems, round).map(|system| Turn {
                round,
                scenario,
                system,
            }));
        }
    }
    order
}

/// Iterates over all `items`, starting at index `by` and wrapping around.
fn rotated<T: Copy>(items: &[T], by: usize) -> impl Iterator<Item = T> {
    items.iter().copied().cycle().skip(by).take(items.len())
}

/// A run in progress.
struct Runner {
    testbed: Arc<Testbed>,
    store: ResultStore,
    /// The deployments that later measurements will reuse. Standalone servers are suspended
    /// meanwhile.
    idle: BTreeMap<(System, Setup), Deployment>,
    /// The deployments that did not start, and are not tried again.
    startup_errors: BTreeMap<(System, Setup), String>,
    began: Instant,
    failures: usize,
}

impl Runner {
    /// Takes one measurement and saves its result or its error. Fails only if the run cannot
    /// continue.
    fn record(&mut self, scenario: &Scenario, system: System, round: usize) -> Result<()> {
        let id = scenario.id.clone();
        let seconds = self.began.elapsed().as_secs();
        eprintln!(
            "[{seconds} s, round {}/{}] {id}: {}",
            round + 1,
            scenario.rounds,
            system.label()
        );

        let load_before = machine::load();
        let outcome = self
            .measure(scenario, system)
            .map_err(|error| format!("{error:#}"));
        eprintln!("    {}", report::line(&outcome));

        if outcome.is_err() {
            self.failures += 1;
        }
        self.store.put(Measurement {
            id,
            system,
            round,
            outcome,
            load_before,
        })
    }

    /// Runs a workload. A failure discards the deployment, so that the next measurement gets a new
    /// one.
    fn measure(&mut self, scenario: &Scenario, system: System) -> Result<Sample> {
        let mut setup = scenario.setup.clone();
        if system.is_kafka() {
            // Kafka ignores the other flags, so one warmed-up JVM serves them all.
            setup.flags.retain(|flag| flag.starts_with("--set="));
        }

        let key = (system.deployed(), setup);
        let mut deployment = self.deploy(&key)?;
        deployment.act_as(system)?;
        self.testbed.sync()?;
        let outcome = match &scenario.workload {
            Workload::Traffic(traffic) => traffic.measure(&mut deployment),
            Workload::Function(measure) => measure(&mut deployment),
            Workload::Derived(input, measure) => {
                let latest = self.store.values(input).into_values().next_back();
                let value = latest.with_context(|| format!("{} has no result", input.id));
                value.and_then(|value| measure(&mut deployment, value))
            }
        };

        // Keep the deployment for later measurements, unless the scenario wants new servers each
        // time. A deployment that is not kept is dropped, which kills its servers.
        if !scenario.setup.is_fresh {
            // Clean up even after a failure, because a broker that the run did not start would
            // otherwise keep the topics.
            match deployment
                .clean_up()
                .and_then(|()| deployment.set_suspended(true))
            {
                Ok(()) if outcome.is_ok() => drop(self.idle.insert(key, deployment)),
                Ok(()) => {}
                Err(error) => eprintln!("    cleanup failed: {error:#}"),
            }
        }
        outcome
    }

    /// Resumes an idle deployment, or starts and warms up a new one.
    fn deploy(&mut self, key: &(System, Setup)) -> Result<Deployment> {
        if let Some(error) = self.startup_errors.get(key) {
            bail!("{error}");
        }
        if let Some(deployment) = self.idle.remove(key) {
            deployment.set_suspended(false)?;
            return Ok(deployment);
        }

        let (system, setup) = key;
        let started = Deployment::start(&self.testbed, *system, setup).context("startup failed");
        let mut deployment = started.inspect_err(|error| {
            self.startup_errors
                .insert(key.clone(), format!("{error:#}"));
        })?;
        if !setup.is_fresh {
            traffic::warm_up(&mut deployment).context("warm-up failed")?;
        }
        Ok(deployment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deployment::System::{Kafka, Tailwater};
    use crate::scenarios::Group;
    use crate::scenarios::tests::table_of;

    #[test]
    fn rounds_rotate_order_of_systems() {
        let table = table_of(Group::Tls);
        let order = interleaved(&table[..1]).into_iter();
        let order: Vec<_> = order.map(|turn| (turn.round, turn.system)).collect();
        assert_eq!(
            order[..4],
            [(0, Tailwater), (0, Kafka), (1, Kafka), (1, Tailwater)]
        );
    }

    #[test]
    fn workloads_start_kafka_once_for_each_number_of_nodes() {
        let mut table = table_of(Group::Workloads);
        table.retain(|row| !row.id.starts_with("over-time"));
        let stages: Vec<_> = table.chunk_by(can_interleave).collect();
        assert_eq!(stages.len(), 2);

        for stage in stages {
            let mut servers = BTreeSet::new();
            for Turn {
                scenario, system, ..
            } in interleaved(stage)
            {
                if system.is_kafka() {
                    servers.insert((system.deployed(), &scenario.setup));
                }
            }
            assert_eq!(servers.len(), 1);
        }
    }

    #[test]
    fn rounds_begin_with_different_sections_and_rates_rise_in_each() {
        let table = table_of(Group::Run);
        let order = interleaved(&table);
        let rounds: Vec<_> = order.chunk_by(|a, b| a.round == b.round).collect();
        assert_ne!(
            rounds[0][0].scenario.section(),
            rounds[1][0].scenario.section()
        );
        for round in rounds {
            let rates = round
                .iter()
                .filter_map(|turn| turn.scenario.id.strip_prefix("rate/"));
            let rates: Vec<u64> = rates.map(|rate| rate.parse().unwrap()).collect();
            assert!(rates.len() > 1 && rates.is_sorted());
        }
    }
}
