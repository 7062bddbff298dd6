//! Stores benchmark results on disk, so that an interrupted run can resume and its report can be
//! written again.
//!
//! A results directory has the run's settings in `run.json`, and one file in `rows/` for each
//! measurement. A measurement is one *scenario* (a benchmark) on one *system* (such as Tailwater or
//! Kafka) in one *round* (a repetition). The runner writes through [`ResultStore`], and the report
//! reads through it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::deployment::System;
use crate::histogram::LatencyHistogram;
use crate::machine::Machine;
use crate::sample::Sample;
use crate::settings::Settings;

/// The parameters that identify a run. Results of different runs are never mixed.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Configuration {
    pub(crate) settings: Settings,
    /// The output of [`fingerprints`].
    pub(crate) builds: Vec<String>,
    /// The lines with which the report begins.
    pub(crate) warnings: Vec<String>,
}

/// Returns the size and modification time of the brokers, and of this program, which defines the
/// scenarios.
pub(crate) fn fingerprints(settings: &Settings) -> Result<Vec<String>> {
    let own = std::env::current_exe()?;
    let broker = settings.against.is_none().then_some(&settings.broker);
    let fingerprint = |path: &PathBuf| {
        let file = fs::metadata(path)
            .with_context(|| format!("cannot read {}; build it first", path.display()))?;
        Ok(format!("{} bytes of {}", file.len(), file.mtime()))
    };
    let binaries = settings.baseline.iter().chain(broker).chain([&own]);
    binaries.map(fingerprint).collect()
}

/// The values of two metrics. Elements with the same index are from the same round.
pub(crate) struct PairedValues {
    pub(crate) values: Vec<f64>,
    pub(crate) references: Vec<f64>,
}

/// A sample, or the reason why there is none.
pub(crate) type Outcome = Result<Sample, String>;

/// The result of one scenario on one system in one round.
#[derive(Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) id: String,
    pub(crate) system: System,
    pub(crate) round: usize,
    pub(crate) outcome: Outcome,
    /// The machine's load averages.
    pub(crate) load_before: String,
}

/// One metric of one scenario on one system.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MetricKey {
    pub(crate) id: String,
    pub(crate) system: System,
    metric: String,
}

impl MetricKey {
    pub(crate) fn new(id: &str, system: System, metric: &str) -> Self {
        let id = id.to_owned();
        let metric = metric.to_owned();
        Self { id, system, metric }
    }
}

/// A results directory and its contents.
pub(crate) struct ResultStore {
    pub(crate) dir: PathBuf,
    pub(crate) configuration: Configuration,
    /// The machine at the start of the run.
    pub(crate) machine: Machine,
    /// The outcomes by scenario ID, system and round.
    outcomes: BTreeMap<(String, System, usize), Outcome>,
}

impl ResultStore {
    /// Opens or creates a results directory, and fails if it belongs to a different run.
    pub(crate) fn open(dir: &Path, configuration: Configuration, machine: Machine) -> Result<Self> {
        fs::create_dir_all(dir.join("rows"))?;
        let path = dir.join("run.json");
        if !path.exists() {
            fs::write(
                path,
                serde_json::to_string_pretty(&(&configuration, machine))?,
            )?;
        }

        let advice = format!(
            "{} holds the results of a different run: choose another --out or remove it",
            dir.display()
        );
        let store = Self::read(dir).context(advice.clone())?;
        ensure!(store.configuration == configuration, advice);
        Ok(store)
    }

    /// Reads an existing results directory.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let (configuration, machine) = read_json(&dir.join("run.json"))?;
        let mut outcomes = BTreeMap::new();
        for entry in fs::read_dir(dir.join("rows"))? {
            let saved: Measurement = read_json(&entry?.path())?;
            outcomes.insert((saved.id, saved.system, saved.round), saved.outcome);
        }
        Ok(Self {
            dir: dir.to_owned(),
            configuration,
            machine,
            outcomes,
        })
    }

    /// Saves a result atomically.
    pub(crate) fn put(&mut self, result: Measurement) -> Result<()> {
        let draft = self.dir.join("draft.json");
        fs::write(&draft, serde_json::to_string_pretty(&result)?)?;

        let id = result.id;
        let system = result.system;
        let round = result.round;
        let name = format!("rows/{}.{system:?}.{round}.json", id.replace('/', "."));
        self.outcomes.insert((id, system, round), result.outcome);
        Ok(fs::rename(draft, self.dir.join(name))?)
    }

    /// Returns whether this measurement has succeeded.
    pub(crate) fn has(&self, id: &str, system: System, round: usize) -> bool {
        matches!(
            self.outcomes.get(&(id.to_owned(), system, round)),
            Some(Ok(_))
        )
    }

    /// Returns whether a scenario has any outcome.
    pub(crate) fn has_any(&self, id: &str) -> bool {
        self.outcomes.keys().any(|(scenario, _, _)| scenario == id)
    }

    /// Returns whether a scenario has any outcome on this system.
    pub(crate) fn has_system(&self, id: &str, system: System) -> bool {
        self.outcomes(id, system).next().is_some()
    }

    fn outcomes(
        &self,
        id: &str,
        system: System,
    ) -> impl Iterator<Item = (usize, &Outcome)> + use<'_> {
        let key = |round| (id.to_owned(), system, round);
        let rounds = self.outcomes.range(key(0)..key(usize::MAX));
        rounds.map(|((_, _, round), outcome)| (*round, outcome))
    }

    pub(crate) fn samples(
        &self,
        id: &str,
        system: System,
    ) -> impl Iterator<Item = &Sample> + use<'_> {
        self.outcomes(id, system).flat_map(|(_, outcome)| outcome)
    }

    /// Returns the error of the first round that failed.
    pub(crate) fn error(&self, id: &str, system: System) -> Option<&String> {
        self.outcomes(id, system)
            .find_map(|(_, outcome)| outcome.as_ref().err())
    }

    /// Returns a metric's values by round.
    pub(crate) fn values(&self, key: &MetricKey) -> BTreeMap<usize, f64> {
        self.outcomes(&key.id, key.system)
            .filter_map(|(round, outcome)| {
                Some((round, *outcome.as_ref().ok()?.values.get(&key.metric)?))
            })
            .collect()
    }

    /// Returns a metric's values in the order of the rounds.
    pub(crate) fn rounds(&self, key: &MetricKey) -> Vec<f64> {
        self.values(key).into_values().collect()
    }

    /// Returns the values of two metrics in the rounds that have both. Without a `reference`, every
    /// value is paired with 1, so that its ratio is the value itself.
    pub(crate) fn paired(&self, key: &MetricKey, reference: Option<&MetricKey>) -> PairedValues {
        let references = reference.map(|key| self.values(key));
        let pair = |(round, value)| match &references {
            Some(references) => Some((value, *references.get(&round)?)),
            None => Some((value, 1.0)),
        };
        let (values, references) = self.values(key).into_iter().filter_map(pair).unzip();
        PairedValues { values, references }
    }

    /// Returns the histograms of all rounds, merged by name.
    pub(crate) fn histograms(
        &self,
        id: &str,
        system: System,
    ) -> Result<BTreeMap<String, LatencyHistogram>> {
        let mut merged = BTreeMap::<String, LatencyHistogram>::new();
        for (name, text) in self
            .samples(id, system)
            .flat_map(|sample| &sample.histograms)
        {
            let times = LatencyHistogram::decode(text)?;
            merged.entry(name.clone()).or_default().merge(&times);
        }
        Ok(merged)
    }
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T> {
    let context = || format!("cannot read {}", path.display());
    serde_json::from_slice(&fs::read(path).with_context(context)?).with_context(context)
}

/// The directory for broker data during a run. Creating it removes the leftovers of an interrupted
/// run, and fails if the directory lacks the marker file or another run is using it.
pub(crate) struct Scratch {
    path: PathBuf,
    /// Lock held for the duration of the run.
    _lock: fs::File,
}

/// Marker file that identifies a scratch directory.
const MARK: &str = "made-by-tailwater-perf";

impl Scratch {
    pub(crate) fn new(out: &Path) -> Result<Self> {
        let path = out.join("tailwater-perf-scratch");
        let lock = fs::File::create(out.join("tailwater-perf.lock"))?;
        let operation = rustix::fs::FlockOperation::NonBlockingLockExclusive;
        rustix::fs::flock(&lock, operation)
            .with_context(|| format!("another run is using {}", out.display()))?;

        if path.exists() {
            let is_ours = path.join(MARK).exists();
            ensure!(
                is_ours,
                "{} was not created by tailwater-perf: remove it",
                path.display()
            );
            fs::remove_dir_all(&path)?;
        }

        fs::create_dir_all(&path)?;
        fs::write(path.join(MARK), "")?;
        Ok(Self { path, _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next run removes any leftovers.
        let _ = fs::remove_dir_all(&self.path);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::deployment::System::Tailwater;
    use crate::sample::{LATENCY, P50};
    use crate::scenarios::Group;
    use crate::scenarios::tests::settings_of;

    fn open(dir: &TempDir, group: Group, commit: &str) -> Result<ResultStore> {
        let configuration = Configuration {
            settings: settings_of(group),
            ..Configuration::default()
        };
        let mut machine = Machine::describe(dir.path())?;
        machine.commit = commit.to_owned();
        ResultStore::open(dir.path(), configuration, machine)
    }

    pub(crate) fn store_of(group: Group) -> (TempDir, ResultStore) {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir, group, "first").unwrap();
        (dir, store)
    }

    pub(crate) fn put_rounds(
        store: &mut ResultStore,
        id: &str,
        system: System,
        outcomes: impl IntoIterator<Item = Outcome>,
    ) {
        for (round, outcome) in outcomes.into_iter().enumerate() {
            let result = Measurement {
                id: id.to_owned(),
                system,
                round,
                outcome,
                load_before: String::new(),
            };
            store.put(result).unwrap();
        }
    }

    fn latency(ns: u64) -> Outcome {
        let mut times = LatencyHistogram::default();
        times.record(ns);
        Ok(Sample::of_latency(&times))
    }

    #[test]
    fn resumes_same_run_and_rejects_different_configuration() {
        let (dir, mut store) = store_of(Group::Run);
        put_rounds(
            &mut store,
            "a/b",
            Tailwater,
            [latency(1), Err(String::new())],
        );
        let again = open(&dir, Group::Run, "first").unwrap();
        let is_done = [0, 1, 2].map(|round| again.has("a/b", Tailwater, round));
        assert_eq!(is_done, [true, false, false]);
        assert!(open(&dir, Group::Tune, "first").is_err());
    }

    #[test]
    fn removes_stale_scratch_directory_only_if_marked_and_unlocked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tailwater-perf-scratch");
        fs::create_dir_all(path.join("broker")).unwrap();
        assert!(
            Scratch::new(dir.path()).is_err(),
            "the marker file is missing"
        );
        assert!(path.join("broker").exists());
        fs::write(path.join(MARK), "").unwrap();
        let scratch = Scratch::new(dir.path()).unwrap();
        assert!(!path.join("broker").exists());
        assert!(Scratch::new(dir.path()).is_err(), "the directory is locked");
        assert!(scratch.path().exists());
        drop(scratch);
        assert!(!path.exists());
        Scratch::new(dir.path()).unwrap();
    }

    #[test]
    fn resumed_run_keeps_original_machine_description() {
        let (dir, _) = store_of(Group::Run);
        let resumed = open(&dir, Group::Run, "second").unwrap();
        assert_eq!(resumed.machine.commit, "first");
    }

    #[test]
    fn rounds_are_merged_into_one_histogram() {
        let (_dir, mut store) = store_of(Group::Run);
        put_rounds(&mut store, "row", Tailwater, [latency(2000), latency(1000)]);
        let merged = &store.histograms("row", Tailwater).unwrap()[LATENCY];
        assert_eq!((merged.len(), merged.ns(0.5)), (2, 1000));
        assert_eq!(
            store.rounds(&MetricKey::new("row", Tailwater, P50)),
            [2.0, 1.0]
        );
    }
}
