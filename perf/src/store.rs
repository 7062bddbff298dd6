//! Stores results as one file per scenario and round, so that an interrupted run can resume.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use crate::histogram::LatencyHistogram;
use crate::machine::Machine;

/// The parameters that identify a run. Results of different runs are never mixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Configuration {
    pub(crate) suite: String,
    pub(crate) against: String,
    /// Fingerprint of the broker binary, if known. See [`build_of`].
    pub(crate) build: String,
    /// Fingerprint of this program. Another build may define a scenario of the same name differently.
    #[serde(default)]
    pub(crate) generator: String,
    pub(crate) kind: String,
    pub(crate) broker_cpu: usize,
    pub(crate) client_cpus: Vec<usize>,
    pub(crate) rounds: usize,
    pub(crate) slice_ms: u64,
}

/// Returns a fingerprint of a binary, made of its size and modification time.
pub(crate) fn build_of(binary: &Path) -> String {
    let written = fs::metadata(binary).and_then(|it| Ok((it.len(), it.modified()?)));
    let written = written.map(|(len, at)| {
        let since = at.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        format!("{len} bytes of {}", since.as_millis())
    });
    written.unwrap_or_else(|_| "unknown".to_owned())
}

/// Returns the fingerprint of this program.
pub(crate) fn own_build() -> String {
    std::env::current_exe().map_or("unknown".to_owned(), |path| build_of(&path))
}

/// The result of one scenario in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ScenarioResult {
    pub(crate) id: String,
    pub(crate) suite: String,
    pub(crate) title: String,
    pub(crate) survives: String,
    pub(crate) round: usize,
    /// The scenario's full parameters, in `Debug` format.
    pub(crate) work: String,
    /// The reason why the scenario was skipped or failed.
    pub(crate) absent: Option<String>,
    /// Scalar metrics, keyed by a name that includes the unit.
    pub(crate) facts: BTreeMap<String, f64>,
    /// Nanosecond histograms by name, in compressed HdrHistogram V2 format, base64-encoded.
    pub(crate) histograms: BTreeMap<String, String>,
    pub(crate) load_before: String,
}

/// A results directory.
pub(crate) struct ResultStore {
    dir: PathBuf,
}

impl ResultStore {
    /// Opens or creates a results directory, and fails if it belongs to a different run. Also returns the machine
    /// description from the start of the run.
    pub(crate) fn open(
        dir: &Path,
        configuration: &Configuration,
        machine: &Machine,
    ) -> anyhow::Result<(Self, Machine)> {
        fs::create_dir_all(dir.join("rows"))?;
        let path = dir.join("run.json");
        let began_on = match fs::read_to_string(&path) {
            Ok(text) => {
                let (found, began_on): (Configuration, Machine) =
                    serde_json::from_str(&text).context("run.json")?;
                ensure!(
                    found == *configuration,
                    "{} holds the results of a different run ({found:?}): choose another --out or remove it",
                    dir.display()
                );
                began_on
            }
            Err(_) => {
                let text = serde_json::to_string_pretty(&(configuration, machine))?;
                fs::write(&path, text)?;
                machine.clone()
            }
        };
        let dir = dir.to_owned();
        Ok((Self { dir }, began_on))
    }

    /// Opens an existing results directory.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<(Self, Configuration, Machine)> {
        let text = fs::read_to_string(dir.join("run.json"))
            .with_context(|| format!("{} has no run.json", dir.display()))?;
        let (configuration, machine) = serde_json::from_str(&text)?;
        Ok((
            Self {
                dir: dir.to_owned(),
            },
            configuration,
            machine,
        ))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn path(&self, id: &str, round: usize) -> PathBuf {
        self.dir.join("rows").join(format!("{id}.{round}.json"))
    }

    /// Returns whether scenario `id` has a result for `round`.
    pub(crate) fn has(&self, id: &str, round: usize) -> bool {
        self.path(id, round).exists()
    }

    /// Saves a result atomically.
    pub(crate) fn put(&self, record: &ScenarioResult) -> anyhow::Result<()> {
        let path = self.path(&record.id, record.round);
        let draft = path.with_extension("draft");
        fs::write(&draft, serde_json::to_string_pretty(record)?)?;
        Ok(fs::rename(draft, path)?)
    }

    /// Returns all results, sorted by id and round.
    pub(crate) fn records(&self) -> anyhow::Result<Vec<ScenarioResult>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(self.dir.join("rows"))? {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == "json")
            {
                let text = fs::read_to_string(&path)?;
                let record: ScenarioResult =
                    serde_json::from_str(&text).with_context(|| path.display().to_string())?;
                records.push(record);
            }
        }
        records.sort_by(|a, b| (&a.id, a.round).cmp(&(&b.id, b.round)));
        Ok(records)
    }
}

/// The directory for broker data during a run. Creating it removes the leftovers of an interrupted run, and fails if
/// the directory lacks the marker file or another run is using it.
pub(crate) struct Scratch {
    path: PathBuf,
    /// Lock held for the duration of the run.
    _lock: fs::File,
}

/// Marker file that identifies a scratch directory.
const MARK: &str = "made-by-tailwater-perf";

impl Scratch {
    pub(crate) fn new(out: &Path) -> anyhow::Result<Self> {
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

/// The results of one scenario, merged over all rounds.
#[derive(Clone, Debug)]
pub(crate) struct MergedResult {
    pub(crate) id: String,
    pub(crate) suite: String,
    pub(crate) title: String,
    pub(crate) survives: String,
    pub(crate) rounds: usize,
    pub(crate) absent: Option<String>,
    pub(crate) histograms: BTreeMap<String, LatencyHistogram>,
    /// The values of each scalar metric, one per round.
    pub(crate) facts: BTreeMap<String, Vec<f64>>,
}

/// Merges the rounds of each scenario by adding histograms. Percentiles are never averaged.
pub(crate) fn merge(records: &[ScenarioResult]) -> anyhow::Result<Vec<MergedResult>> {
    let mut rows: Vec<MergedResult> = Vec::new();
    for record in records {
        if rows.last().is_none_or(|row| row.id != record.id) {
            rows.push(MergedResult {
                id: record.id.clone(),
                suite: record.suite.clone(),
                title: record.title.clone(),
                survives: record.survives.clone(),
                rounds: 0,
                absent: None,
                histograms: BTreeMap::new(),
                facts: BTreeMap::new(),
            });
        }
        let Some(row) = rows.last_mut() else { continue };
        row.rounds += usize::from(record.absent.is_none());
        if let Some(reason) = &record.absent {
            row.absent = Some(reason.clone());
        }
        for (name, text) in &record.histograms {
            row.histograms
                .entry(name.clone())
                .or_default()
                .merge(&LatencyHistogram::decode(text)?);
        }
        for (name, value) in &record.facts {
            row.facts.entry(name.clone()).or_default().push(*value);
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration() -> Configuration {
        Configuration {
            suite: "quick".into(),
            against: "here".into(),
            build: String::new(),
            generator: String::new(),
            kind: "other".into(),
            broker_cpu: 0,
            client_cpus: vec![1],
            rounds: 2,
            slice_ms: 1,
        }
    }

    fn record(round: usize, ns: u64) -> ScenarioResult {
        let mut times = LatencyHistogram::default();
        times.record(ns);
        ScenarioResult {
            id: "row".into(),
            suite: "suite".into(),
            title: "title".into(),
            survives: "nothing".into(),
            round,
            work: String::new(),
            absent: None,
            facts: BTreeMap::from([("records/s".to_owned(), ns as f64)]),
            histograms: BTreeMap::from([("latency".to_owned(), times.encode().unwrap())]),
            load_before: String::new(),
        }
    }

    #[test]
    fn resumes_same_run_and_rejects_different_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::describe(dir.path()).unwrap();
        let (store, _) = ResultStore::open(dir.path(), &configuration(), &machine).unwrap();
        store.put(&record(0, 1000)).unwrap();
        let (again, _) = ResultStore::open(dir.path(), &configuration(), &machine).unwrap();
        assert!(again.has("row", 0) && !again.has("row", 1));
        let other = Configuration {
            against: "there".into(),
            ..configuration()
        };
        assert!(ResultStore::open(dir.path(), &other, &machine).is_err());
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
        let dir = tempfile::tempdir().unwrap();
        let now = Machine::describe(dir.path()).unwrap();
        let then = Machine {
            commit: "the one before".into(),
            ..now.clone()
        };
        ResultStore::open(dir.path(), &configuration(), &then).unwrap();
        let (_, stored) = ResultStore::open(dir.path(), &configuration(), &now).unwrap();
        assert_eq!(stored.commit, "the one before");
    }

    #[test]
    fn rounds_are_merged_into_one_histogram() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::describe(dir.path()).unwrap();
        let (store, _) = ResultStore::open(dir.path(), &configuration(), &machine).unwrap();
        store.put(&record(1, 9000)).unwrap();
        store.put(&record(0, 1000)).unwrap();
        let rows = merge(&store.records().unwrap()).unwrap();
        let [row] = rows.as_slice() else {
            panic!("one row")
        };
        assert_eq!((row.rounds, row.histograms["latency"].len()), (2, 2));
        assert_eq!(row.facts["records/s"], [1000.0, 9000.0]);
        assert!(row.histograms["latency"].ns(0.5) < 1010);
    }
}
