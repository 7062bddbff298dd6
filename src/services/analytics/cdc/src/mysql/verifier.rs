//! The search for changes of rows that are not in the log: writes with `sql_log_bin=0`, and side
//! effects of DDL.
//!
//! One table at a time is compared with its checksum. A difference counts once an exact comparison
//! has confirmed it, so a healthy table is normally never locked, except to calibrate its checksum.
//! A comparison that fails is a warning, and never stops the job.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tailwater_analytics_api::{JobSpec, SourceStatus};

use super::comparison::{Comparison, Outcome, Purpose};
use super::position::Position;
use super::tables::Tables;
use crate::endpoint::Endpoint;
use crate::job_type::settings;
use crate::recovery::Stage;

/// The first delay after a failure. It doubles up to the job's interval.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
/// The time from a table's last DDL to its comparison, which would otherwise hold up the next step
/// of a migration.
const DDL_DELAY: Duration = Duration::from_secs(30);

/// The last attempt to compare a table, which has failed.
struct Failure {
    at: Instant,
    retry_delay: Duration,
    reason: String,
    /// Whether an attempt since the last result was to confirm a difference.
    is_suspected: bool,
}

#[derive(Default)]
pub(super) struct Verifier {
    running: Option<Comparison>,
    /// By `DATABASE.TABLE`.
    failures: BTreeMap<String, Failure>,
}

fn interval(spec: &JobSpec) -> Option<Duration> {
    settings(spec).verify_interval()
}

impl Verifier {
    /// See [`Comparison::observe`].
    pub(super) fn observe(&mut self, tables: &Tables, position: &Position) {
        if let Some(comparison) = &mut self.running {
            comparison.observe(tables, position);
        }
    }

    /// Abandons the running comparison, which a snapshot would make invalid.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    /// Schedules a comparison after DDL. One that is running may have read the table before.
    pub(super) fn note_altered(&mut self, tables: &mut Tables, name: &str) {
        self.running.take_if(|comparison| comparison.name == name);
        tables.checksums.note_altered(name);
        if interval(&tables.spec).is_none() {
            tables.warning = Some(format!(
                "DDL has altered {name}, and with --verify-interval 0 the job does not check \
                 whether that has changed generated columns or other values"
            ));
        }
    }

    /// Starts or continues a comparison, and stores its result in the table's state.
    pub(super) fn poll(&mut self, endpoint: &Endpoint, tables: &mut Tables, position: &Position) {
        let Some(interval) = interval(&tables.spec) else {
            return;
        };
        let running = self.running.take();
        let Some(mut comparison) = running
            .filter(|comparison| tables.is_comparable(&comparison.name))
            .or_else(|| {
                Some(Comparison::new(
                    self.next_due(tables, interval)?,
                    Purpose::Check,
                ))
            })
        else {
            return;
        };
        let outcome = match comparison.poll(endpoint, tables, position) {
            Ok(Some(outcome)) => outcome,
            Ok(None) => return self.running = Some(comparison),
            Err(reason) => return self.fail(comparison, reason, interval),
        };
        let name = comparison.name;
        match (outcome, comparison.purpose) {
            (Outcome::Different(_), Purpose::Check) => {
                return self.running = Some(Comparison::new(name, Purpose::Confirm));
            }
            (Outcome::Different(how), _) => tables.state(&name).mismatch = Some(how),
            (Outcome::Uncalibrated, _) => {
                return self.running = Some(Comparison::new(name, Purpose::Calibrate));
            }
            (Outcome::Equal, _) => {}
        }
        tables.checksums.note_compared(&name);
        if std::mem::take(&mut tables.state(&name).was_interrupted) {
            tables.warning = Some(format!(
                "the snapshot of {name} was interrupted and repeated, and no comparison can \
                 notice rows that were deleted with sql_log_bin=0 in between"
            ));
        }
    }

    /// Returns the table that is most overdue, and forgets the failures of those that have been
    /// read since.
    fn next_due(&mut self, tables: &Tables, interval: Duration) -> Option<String> {
        let now_ms = tailwater_service::now_ms();
        // A time in the future must not prevent comparisons until then.
        let since = |time_ms| Duration::from_millis(now_ms.abs_diff(time_ms));
        let age = |name: &str| Some(since(tables.checksums.get(name)?.compared_ms));
        let ddl_age = |name: &str| tables.checksums.get(name)?.altered_ms.map(since);
        self.failures
            .retain(|name, failure| age(name) > Some(failure.at.elapsed()));
        let may_retry = |failure: &Failure| failure.at.elapsed() >= failure.retry_delay;
        let due = tables.states.keys().filter(|name| {
            (age(name) >= Some(interval) || ddl_age(name) >= Some(DDL_DELAY))
                && tables.is_comparable(name)
                && self.failures.get(*name).is_none_or(may_retry)
        });
        due.max_by_key(|name| age(name)).cloned()
    }

    fn fail(&mut self, comparison: Comparison, reason: String, interval: Duration) {
        let last = self.failures.remove(&comparison.name);
        let doubled = last
            .as_ref()
            .map_or(Duration::ZERO, |failure| failure.retry_delay * 2);
        let failure = Failure {
            at: Instant::now(),
            retry_delay: doubled
                .min(interval)
                .max(RETRY_DELAY_MIN)
                .max(comparison.started.elapsed()),
            reason,
            is_suspected: comparison.purpose == Purpose::Confirm
                || last.is_some_and(|failure| failure.is_suspected),
        };
        self.failures.insert(comparison.name, failure);
    }

    /// Adds the time of the oldest comparison, and the tables that cannot be compared.
    pub(super) fn report(&self, tables: &Tables, status: &mut SourceStatus) {
        if interval(&tables.spec).is_none() {
            return;
        }
        let compared_ms =
            |name: &String| Some(tables.checksums.get(name)?.compared_ms.cast_signed());
        // A table that is known to differ is not compared again.
        let is_expected = |name: &&String| {
            tables.states[*name].stage != Stage::Streaming || tables.is_comparable(name)
        };
        status.compared_ms = tables
            .states
            .keys()
            .filter(is_expected)
            .map(compared_ms)
            .min()
            .flatten();
        for name in tables.states.keys() {
            let snapshot = || format!("`tailwater cdc snapshot {} {name}`", tables.spec.name);
            match self.failures.get(name) {
                _ if !tables.is_comparable(name) => {}
                None if compared_ms(name).is_none() => status.warnings.push(format!(
                    "the job has no checksum of {name}, so writes with sql_log_bin=0 are not \
                     noticed until you run {}",
                    snapshot()
                )),
                None => {}
                Some(failure) if failure.is_suspected => {
                    status.diverged_tables += 1;
                    status.warnings.push(format!(
                        "{name} seems to have writes that are not in the log, which {} would \
                         repair; confirming that will be retried, because {}",
                        snapshot(),
                        failure.reason
                    ));
                }
                Some(failure) => status.warnings.push(format!(
                    "comparing {name} with its checksum has failed, and will be retried: {}",
                    failure.reason
                )),
            }
        }
    }
}
