//! The disk space of this instance's search indexes, which their owners share by the rule of
//! [`tailwater_fair_share`].
//!
//! The budget is the space that indexes could take: what they have, plus the free space of their
//! file system. Sizes are measured and not declared, so they include paused indexes and the
//! temporary files of merges. An index whose owner has no room stops growing, and stays searchable.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tailwater_analytics_api::JobKind;
use tailwater_fair_share::{FairBudget, Priority};
use tailwater_jobs::JobDirectory;
use tailwater_service::lock;

use crate::error::{Result, SearchError};
use crate::store::IndexStore;

/// The time for which a measurement is used.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(2);

/// The bytes of each owner's indexes at one time.
struct Measurement {
    taken: Instant,
    budget: FairBudget<String>,
}

/// The limit on the indexes' files. Its methods block.
pub(crate) struct DiskBudget {
    store: Arc<IndexStore>,
    jobs: JobDirectory,
    last: Mutex<Option<Measurement>>,
}

impl DiskBudget {
    pub(crate) fn new(store: Arc<IndexStore>, jobs: JobDirectory) -> Self {
        Self {
            store,
            jobs,
            last: Mutex::default(),
        }
    }

    /// Fails unless the indexes of the user `owner` may grow.
    pub(crate) fn check_growth(&self, owner: &str, priority: Priority) -> Result<()> {
        let mut last = lock(&self.last);
        let measurement = match last.take() {
            Some(recent) if recent.taken.elapsed() < MEASUREMENT_INTERVAL => recent,
            _ => self.measure()?,
        };
        let budget = &last.insert(measurement).budget;

        let usage = budget.usage(&format!("User:{owner}"));
        usage.check(1, priority).map_err(|rejection| {
            SearchError::Unavailable(format!(
                "no room in the bytes for indexes on the disk of --analytics-dir: {rejection}; \
                 delete an index, index fewer fields, or shorten the topic's retention"
            ))
        })
    }

    fn measure(&self) -> Result<Measurement> {
        let to_units = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);

        let mut budget = FairBudget::new(0);
        for placed in self.jobs.jobs(JobKind::Index) {
            let bytes = self.store.size_bytes(placed.id)?;
            budget.charge(&placed.job.owner, to_units(bytes));
        }

        let free_bytes = to_units(self.store.free_bytes()?);
        budget.set_limit(budget.total().saturating_add(free_bytes));
        Ok(Measurement {
            taken: Instant::now(),
            budget,
        })
    }
}
