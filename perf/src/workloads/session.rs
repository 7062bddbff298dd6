//! A run in progress: starts the brokers, isolates measurements from each other, and saves each result at once.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{anyhow, ensure};

use super::deployment::{Deployment, DeploymentPlan, System};
use super::metric::Sample;
use super::results::result_id;
use super::{CommonArgs, traffic};
use crate::cluster::sync_file_system;
use crate::histogram::LatencyHistogram;
use crate::machine::{self, Machine};
use crate::peers::Paused;
use crate::report::number;
use crate::store::{Configuration, ResultStore, ScenarioResult, Scratch, build_of, own_build};

/// The brokers and the results directory of a run.
pub(super) struct Session<'a> {
    args: &'a CommonArgs,
    baseline: Option<&'a Path>,
    pub(super) plan: DeploymentPlan,
    /// Each system's brokers, or why they did not start. They are started on first use.
    running: BTreeMap<System, Result<Deployment, String>>,
    store: ResultStore,
    configuration: Configuration,
    machine: Machine,
    began: Instant,
    failures: usize,
    /// Declared after `running`, so that the brokers have stopped when it is removed.
    _scratch: Scratch,
}

impl<'a> Session<'a> {
    /// Opens the results directory `out`, for single-node brokers.
    pub(super) fn open(
        suite: &str,
        args: &'a CommonArgs,
        baseline: Option<&'a Path>,
        out: &Path,
    ) -> anyhow::Result<Self> {
        let binaries = || [args.broker.as_path()].into_iter().chain(baseline);
        for binary in binaries() {
            ensure!(
                binary.is_file(),
                "{} does not exist; build it first",
                binary.display()
            );
        }
        let out = std::path::absolute(out)?;
        let log_dir = out.join("logs");
        std::fs::create_dir_all(&log_dir)?;
        let cpus = machine::usable_cpus()?;
        let scratch = Scratch::new(&out)?;
        let plan = DeploymentPlan {
            nodes: 1,
            broker_flags: args.broker_flags.clone(),
            broker_cpu: args.broker_cpu.unwrap_or(cpus[0]),
            client_cpu: args.client_cpu.unwrap_or(cpus[cpus.len() - 1]),
            scratch: scratch.path().to_owned(),
            log_dir,
        };
        let configuration = Configuration {
            suite: suite.to_owned(),
            against: format!("{} {}", args.broker.display(), args.broker_flags.join(" ")),
            build: binaries().map(build_of).collect::<Vec<_>>().join(", "),
            generator: own_build(),
            kind: "tailwater".to_owned(),
            broker_cpu: plan.broker_cpu,
            client_cpus: vec![plan.client_cpu],
            rounds: args.rounds as usize,
            slice_ms: u64::try_from(args.duration.as_millis())?,
        };
        let (store, machine) = ResultStore::open(&out, &configuration, &Machine::describe(&out)?)?;
        Ok(Self {
            args,
            baseline,
            plan,
            running: BTreeMap::new(),
            store,
            configuration,
            machine,
            began: Instant::now(),
            failures: 0,
            _scratch: scratch,
        })
    }

    /// Returns the systems to measure.
    pub(super) fn systems(&self) -> Vec<System> {
        let baseline = self.baseline.map(|_| System::Baseline);
        let kafka = (!self.args.no_kafka).then_some(System::Kafka);
        [Some(System::Tailwater), baseline, kafka]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Stops all brokers. Later measurements use `nodes` nodes.
    pub(super) fn set_nodes(&mut self, nodes: usize) {
        self.running.clear();
        self.plan.nodes = nodes;
    }

    /// Returns the brokers of `system`, after starting them if necessary.
    pub(super) fn deployment(&mut self, system: System) -> anyhow::Result<&mut Deployment> {
        let binary = self.baseline.filter(|_| system == System::Baseline);
        let start = || {
            let mut deployment =
                Deployment::start(system, binary.unwrap_or(&self.args.broker), &self.plan)?;
            eprintln!(
                "[{} s] warming up {system:?}",
                self.began.elapsed().as_secs()
            );
            match system {
                System::Kafka => traffic::warm_up_kafka(&mut deployment, self.args.warm_up)?,
                System::Tailwater | System::Baseline => {
                    traffic::warm_up_tailwater(&mut deployment)?
                }
            }
            anyhow::Ok(deployment)
        };
        let entry = self.running.entry(system);
        let started = entry.or_insert_with(|| start().map_err(|error| format!("{error:#}")));
        started
            .as_mut()
            .map_err(|reason| anyhow!("startup failed: {reason}"))
    }

    /// Suspends the standalone brokers other than `active` until the guards are dropped, and writes back dirty pages.
    pub(super) fn isolate(&self, active: &[System]) -> anyhow::Result<Vec<Paused>> {
        let others = self
            .running
            .iter()
            .filter(|(system, _)| !active.contains(system));
        let paused = others
            .filter_map(|(_, started)| started.as_ref().ok()?.suspend())
            .collect();
        sync_file_system(&self.plan.scratch)?;
        Ok(paused)
    }

    /// Deletes the topics of the last measurement. Brokers that fail to do so are replaced before the next one.
    pub(super) fn clean_up(&mut self, system: System) {
        if let Some(Ok(deployment)) = self.running.get_mut(&system)
            && let Err(error) = deployment.delete_topics()
        {
            eprintln!("restarting {system:?}, which failed to delete its topics: {error:#}");
            self.running.remove(&system);
        }
    }

    /// Takes one measurement and saves its result or its error. Fails only if the run cannot continue.
    pub(super) fn measure(
        &mut self,
        name: &str,
        system: System,
        round: u32,
        measurement: impl FnOnce(&mut Deployment) -> anyhow::Result<Sample>,
    ) -> anyhow::Result<()> {
        let _paused = self.isolate(&[system])?;
        let outcome = self.deployment(system).and_then(measurement);
        self.clean_up(system);
        self.report(&result_id(name, self.plan.nodes, system), round, outcome)
    }

    /// Prints and saves the outcome of one round.
    pub(super) fn report(
        &mut self,
        id: &str,
        round: u32,
        outcome: anyhow::Result<Sample>,
    ) -> anyhow::Result<()> {
        let mut record = record(id, round, outcome.as_ref().unwrap_or(&Vec::new()));
        record.absent = outcome.err().map(|error| format!("{error:#}"));
        self.failures += usize::from(record.absent.is_some());
        let values = record
            .facts
            .iter()
            .map(|(name, value)| format!("{name}: {}", number(*value)));
        let failure = record
            .absent
            .iter()
            .map(|reason| format!("failed: {reason}"));
        let line = values.chain(failure).collect::<Vec<_>>().join("; ");
        eprintln!(
            "[{} s] {id}, round {}: {line}",
            self.began.elapsed().as_secs(),
            round + 1
        );
        self.store.put(&record)
    }

    /// Saves one interval of a time series in place of a round. `title` describes the whole series.
    pub(super) fn save_interval(
        &self,
        (id, title): (&str, &str),
        index: u32,
        sample: &Sample,
        latency: &LatencyHistogram,
    ) -> anyhow::Result<()> {
        self.store.put(&ScenarioResult {
            title: title.to_owned(),
            histograms: BTreeMap::from([("latency".to_owned(), latency.encode()?)]),
            ..record(id, index, sample)
        })
    }

    /// Stops the brokers and prints all saved results. Fails if a measurement of this run failed.
    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        self.running.clear();
        super::render(&self.store, &self.configuration, &self.machine)?;
        ensure!(self.failures == 0, "{} measurements failed", self.failures);
        Ok(())
    }
}

fn record(id: &str, round: u32, sample: &Sample) -> ScenarioResult {
    // JSON cannot represent the result of a division by zero.
    let finite = sample.iter().filter(|(_, value)| value.is_finite());
    ScenarioResult {
        id: id.to_owned(),
        round: round as usize,
        facts: finite
            .map(|(metric, value)| (metric.name.to_owned(), *value))
            .collect(),
        load_before: machine::load(),
        ..ScenarioResult::default()
    }
}
