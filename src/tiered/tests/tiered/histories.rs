//! Random histories of competing writers that pause and die on a faulty store, and the mutants that
//! they catch.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::{ObjectFaults, SimObjectStore, Simulation};
use tailwater_shards::{random_u64, sleep, timeout};
use tailwater_tiered::{Bucket, Manifest, ManifestWriter, RemoteConfig, RemoteError};

use crate::harness::*;

const SEEDS: u64 = 30;
const WRITERS: usize = 3;
const SESSIONS_PER_WRITER: usize = 5;
const LATE_MAX: Duration = Duration::from_secs(2);

fn up_to_ms(max: u64) -> Duration {
    Duration::from_millis(random_u64() % max)
}

#[derive(Default)]
struct History {
    store: SimObjectStore,
    is_encrypted: bool,
    next_epoch: Cell<i32>,
    /// The manifests whose commit succeeded, by number.
    committed: RefCell<BTreeMap<u64, Rc<Manifest>>>,
    /// Copies of the store, each of which must be intact.
    snapshots: RefCell<Vec<SimObjectStore>>,
    violations: RefCell<Vec<String>>,
}

impl History {
    fn open(&self, store: &SimObjectStore) -> Bucket {
        open(RemoteConfig {
            keys: master_keys(1, &[]).filter(|_| self.is_encrypted),
            ..config(store)
        })
    }

    fn record(&self, writer: &ManifestWriter) {
        let manifest = writer.manifest().clone();
        if let Some(other) = self
            .committed
            .borrow_mut()
            .insert(manifest.number, manifest)
        {
            self.violations
                .borrow_mut()
                .push(format!("manifest {} was committed twice", other.number));
        }
    }

    /// Fences, and writes until an operation fails.
    async fn session(&self) -> Result<(), RemoteError> {
        let mut writer = fence(
            &self.open(&self.store),
            self.next_epoch.replace(self.next_epoch.get() + 1),
        )
        .await?;
        self.record(&writer);
        loop {
            let start = writer.manifest().log_start;
            let end = writer.manifest().end_offset();
            match random_u64() % 8 {
                0 => sleep(up_to_ms(4000)).await,
                1 => drop(writer.sweep().await?),
                2 | 3 => {
                    writer
                        .commit(start_at(end.min(start + (random_u64() % 8) as i64)))
                        .await?;
                    self.record(&writer);
                }
                _ => {
                    extend(&mut writer).await?;
                    self.record(&writer);
                }
            }
        }
    }

    async fn run_writer(&self) {
        for _ in 0..SESSIONS_PER_WRITER {
            sleep(up_to_ms(4000)).await;
            // The timeout kills the writer at an arbitrary step.
            let _ = timeout(up_to_ms(6000), Box::pin(self.session())).await;
            self.snapshots.borrow_mut().push(self.store.snapshot());
        }
    }

    /// Checks that no commit was lost, and that one sweep leaves exactly the log.
    async fn check_end_state(&self) {
        self.store.heal();
        sleep(LATE_MAX * 2).await;
        let bucket = self.open(&self.store);
        let mut writer = fence(&bucket, i32::MAX).await.unwrap();
        extend(&mut writer).await.unwrap();
        self.record(&writer);
        let committed = self.committed.take();
        assert!(committed.len() > 10, "the history made no progress");
        assert!(committed.values().is_sorted_by(|a, b| a.end_offset() <= b.end_offset() && a.log_start <= b.log_start));
        writer.sweep().await.unwrap();
        assert_clean(&bucket).await;
        let manifest = writer.manifest();
        assert_eq!(
            read_log(&bucket).await.unwrap(),
            records(manifest.log_start / 2 * 2..manifest.end_offset())
        );
    }
}

/// Runs one history, and returns its violations.
fn run_history(seed: u64, mutant: Option<Mutant>) -> Vec<String> {
    mutant::set(mutant);
    let violations = Simulation::new(seed).run(async move {
        let history = History {
            is_encrypted: seed % 2 == 1,
            ..History::default()
        };
        history
            .store
            .set_latency(Duration::ZERO..Duration::from_millis(30));
        history.store.set_faults(ObjectFaults {
            fail_before_per_1000: seed % 3 * 80,
            fail_after_per_1000: 50,
            late_per_1000: 50,
            late_max: LATE_MAX,
            ..ObjectFaults::default()
        });
        join_all((0..WRITERS).map(|_| history.run_writer())).await;
        for snapshot in history.snapshots.take() {
            let problems = history.open(&snapshot).verify().await.unwrap().problems;
            history
                .violations
                .borrow_mut()
                .extend(problems.iter().map(ToString::to_string));
        }
        if mutant.is_none() {
            history.check_end_state().await;
        }
        history.violations.take()
    });
    mutant::set(None);
    violations
}

#[test]
fn competing_writers_lose_no_commit_and_leave_no_orphans() {
    for seed in 0..SEEDS {
        println!("seed {seed}");
        assert_eq!(run_history(seed, None), [""; 0]);
    }
}

#[test]
fn histories_catch_each_ordering_mutant() {
    for (mutant, symptom) in [
        (Mutant::ManifestBeforeObjects, ".log is missing"),
        (Mutant::ObjectsDeletedBeforeManifest, "is missing"),
        (Mutant::ManifestOverwritten, "committed twice"),
        (Mutant::ManifestNotConfirmed, "committed twice"),
        (Mutant::SweepOfLaterSessions, "is missing"),
    ] {
        let is_caught = |seed| {
            run_history(seed, Some(mutant))
                .iter()
                .any(|violation| violation.contains(symptom))
        };
        assert!((0..SEEDS).any(is_caught), "{mutant:?} was not caught");
    }
}
