//! `tailwater cdc verify`: compares tables with their topics, on request and only once.
//!
//! A thread of the worker reads a table at a limited rate, encodes its rows as the capture would,
//! and hashes them. It then waits until the capture has caught up, and hashes the topic's records
//! (`rows`, `topic`). A key without a record since the start has not changed meanwhile, so its row
//! must equal its latest record (`tally`). Nothing is written to a topic, and nothing is locked.
//!
//! Verification never repairs. Some operators purge rows on purpose without logging the deletes,
//! and a reload would remove those rows from the lake too.

mod rows;
mod tally;
mod topic;

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tailwater_analytics_api::{
    JobStatus, SourceStatus, TableRules, TableVerdict, VerifyRequest, VerifyStatus,
};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, Processed, Processor, ProcessorContext,
    RequestHandler,
};

use self::rows::RowDecoder;
use self::tally::{Observation, Tally};
use self::topic::TopicScan;
use crate::job_type::{refreshed, settings};
use crate::store::TABLE_KEY_PREFIX;
use crate::{Result, mysql, postgres};

const STATE_KEY: &str = "verification";
/// The limit on the results in a job's status.
const RESULTS_MAX: usize = 100;
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

/// What the capture and the verifying thread tell each other.
#[derive(Default)]
struct Progress {
    verification: VerifyStatus,
    /// The capture's status as of its last commit.
    source: Option<SourceStatus>,
}

type SharedProgress = Arc<Mutex<Progress>>;

fn lock(progress: &SharedProgress) -> MutexGuard<'_, Progress> {
    progress.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A capture whose settings have a [`VerifyRequest`].
pub(crate) struct VerifiedCapture {
    capture: Box<dyn Processor>,
    context: ProcessorContext,
    request: VerifyRequest,
    /// The tables in the restored state.
    tables: BTreeSet<String>,
    stored: VerifyStatus,
    progress: SharedProgress,
    /// The capture's status as of its last flush, which is committed by the next poll.
    flushed: Option<SourceStatus>,
}

impl VerifiedCapture {
    pub(crate) fn new(
        capture: Box<dyn Processor>,
        context: &ProcessorContext,
        request: VerifyRequest,
    ) -> Self {
        Self {
            capture,
            context: context.clone(),
            request,
            tables: BTreeSet::new(),
            stored: VerifyStatus::default(),
            progress: SharedProgress::default(),
            flushed: None,
        }
    }
}

impl Processor for VerifiedCapture {
    fn restore(&mut self, record: &Record) -> Result<()> {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        if key == STATE_KEY {
            let json = record.value.as_deref().unwrap_or_default();
            self.stored = serde_json::from_slice(json).unwrap_or_default();
        } else if let Some(name) = key.strip_prefix(TABLE_KEY_PREFIX) {
            if record.value.is_some() {
                self.tables.insert(name.to_owned());
            } else {
                self.tables.remove(name);
            }
        }
        self.capture.restore(record)
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>> {
        let handler = self.capture.start(outputs)?;

        let captured = Vec::from_iter(std::mem::take(&mut self.tables));
        let mut tables = self.request.tables.clone().unwrap_or(captured);
        tables.sort();
        tables.dedup();

        // An interrupted verification continues with the table at which it was.
        let mut verification = self.stored.clone();
        if verification.number == self.request.number {
            tables.retain(|name| verification.table.as_ref().is_some_and(|next| name >= next));
        } else {
            verification = VerifyStatus {
                number: self.request.number,
                ..VerifyStatus::default()
            };
        }
        verification.table = tables.first().cloned();
        lock(&self.progress).verification = verification;

        if !tables.is_empty() {
            let verifier = Verifier {
                context: self.context.clone(),
                progress: Arc::clone(&self.progress),
                rows_per_second: self.request.rows_per_second,
                is_for_all_tables: self.request.tables.is_none(),
            };
            let thread = thread::Builder::new().name("verify".to_owned());
            thread
                .spawn(move || verifier.run(&tables))
                .map_err(failed)?;
        }
        Ok(handler)
    }

    fn process(&mut self, _: &InputPartition, _: &[Record], _: &mut Outputs) -> Result<Processed> {
        unreachable!("a capture reads no topic")
    }

    fn poll(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        lock(&self.progress).source = self.flushed.take();
        self.capture.poll(outputs, deadline)
    }

    fn flush(
        &mut self,
        inputs: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        self.capture.flush(inputs, outputs, status)?;

        let progress = lock(&self.progress);
        if progress.verification != self.stored {
            self.stored.clone_from(&progress.verification);
            let json = serde_json::to_vec(&self.stored).expect("the results are valid JSON");
            outputs.push_state(STATE_KEY.into(), Some(json));
        }
        if let Some(source) = &mut status.source {
            self.flushed = Some(source.clone());
            source.verification = Some(self.stored.clone());
        }
        Ok(())
    }

    fn committed(&mut self, offset: i64) -> Result<()> {
        self.capture.committed(offset)
    }
}

fn failed(error: impl std::fmt::Display) -> JobError {
    JobError::Unavailable(error.to_string())
}

/// The receiver of the rows that a source reads from a table.
pub(crate) struct SourceRows {
    decoder: RowDecoder,
    tally: Tally,
    rows_per_second: NonZeroU32,
    /// The rows since the last rest, and the end of that rest.
    recent_rows: u32,
    rested_at: Instant,
}

impl SourceRows {
    /// Adds a row, as the records that a snapshot would write or the reason why it has none.
    pub(crate) fn add(&mut self, records: Result<Vec<Record>, String>) -> Result<()> {
        self.recent_rows = self.recent_rows.saturating_add(1);
        let Some(record) = records.ok().and_then(|mut records| records.pop()) else {
            self.tally.add_unconvertible_row();
            return Ok(());
        };
        let row = self.decoder.source_row(&record)?;
        self.tally.add(row, Observation::InTable).map_err(failed)
    }

    /// Returns the most rows that one query should read.
    pub(crate) fn chunk_rows_max(&self) -> usize {
        self.rows_per_second.get() as usize
    }

    /// Waits for as long as the limit on the rate requires. Call it outside any transaction.
    pub(crate) fn rest(&mut self) {
        let rows = std::mem::take(&mut self.recent_rows);
        let due = Duration::from_secs(rows.into()) / self.rows_per_second.get();
        thread::sleep(due.saturating_sub(self.rested_at.elapsed()));
        self.rested_at = Instant::now();
    }
}

/// The thread that compares the requested tables.
struct Verifier {
    context: ProcessorContext,
    progress: SharedProgress,
    rows_per_second: NonZeroU32,
    is_for_all_tables: bool,
}

impl Verifier {
    fn run(&self, tables: &[String]) {
        for (index, table) in tables.iter().enumerate() {
            let verdict = self.compare(table).unwrap_or_else(|error| {
                Some(TableVerdict {
                    error: Some(format!("{:.500}", error.to_string())),
                    ..TableVerdict::default()
                })
            });

            let verification = &mut lock(&self.progress).verification;
            if let Some(verdict) = verdict {
                add_result(verification, table, verdict);
            }
            verification.table = tables.get(index + 1).cloned();
        }
    }

    /// Compares one table. Returns `None` for a dropped table that neither the settings nor the
    /// request name, because a pattern selects only the tables that exist.
    fn compare(&self, table: &str) -> Result<Option<TableVerdict>> {
        let spec = &self.context.setup.spec;
        let cdc = settings(spec);
        let rules = TableRules::new(&spec.name, cdc).map_err(failed)?;
        if !rules.selects(table) {
            return Err(failed("the job does not capture it"));
        } else if cdc.unwrap.is_some() || !cdc.skip_operations.is_empty() {
            return Err(failed(
                "--unwrap and --skip-operations leave changes out of its topic",
            ));
        } else if !cdc.routes.is_empty() && !cdc.writes_markers() {
            return Err(failed("other tables may share its topic"));
        }

        self.wait_until(|source| source.snapshot.is_none());
        let topic_name = rules.topic(table);
        let mut topic = TopicScan::begin(&self.context, &topic_name)?;

        let mut rows = SourceRows {
            decoder: RowDecoder::new(cdc.encoding, self.context.registry.clone()),
            tally: Tally::new(),
            rows_per_second: self.rows_per_second,
            recent_rows: 0,
            rested_at: Instant::now(),
        };
        let exists = if cdc.mysql.is_some() {
            mysql::read_table(&self.context, table, &topic_name, &mut rows)?
        } else {
            postgres::read_table(&self.context, table, &topic_name, &mut rows)?
        };
        if !exists {
            if self.is_for_all_tables && !rules.named_tables().any(|named| named == table) {
                return Ok(None);
            }
            return Err(failed("the database has no such table"));
        }

        // Every change that the rows reflect must be in the topic.
        let source = self.wait_until(|_| true);
        let log_end = refreshed(cdc, &self.context.setup.secrets, source)?.end_position;
        self.wait_until(|source| source.position >= log_end);

        let has_all_rows = topic.read(&mut rows.decoder, &mut rows.tally, cdc.skip_snapshot)?;
        rows.tally.finish(has_all_rows).map(Some).map_err(failed)
    }

    /// Waits until the capture has committed a status that meets `condition`, and returns it.
    fn wait_until(&self, condition: impl Fn(&SourceStatus) -> bool) -> SourceStatus {
        loop {
            if let Some(source) = lock(&self.progress).source.clone().filter(&condition) {
                return source;
            }
            thread::sleep(WAIT_INTERVAL);
        }
    }
}

/// Adds a table's result. At the limit, one that is fine makes room for one that is not.
fn add_result(verification: &mut VerifyStatus, table: &str, verdict: TableVerdict) {
    verification.done_tables += 1;
    verification.failed_tables += usize::from(!verdict.is_ok());

    let results = &mut verification.results;
    results.insert(table.to_owned(), verdict);
    if results.len() > RESULTS_MAX {
        let fine = results.iter().rfind(|(_, verdict)| verdict.is_ok());
        let dropped = fine.map_or(table, |(name, _)| name).to_owned();
        results.remove(&dropped);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_table_is_reported_after_many_equal_ones() {
        let mut verification = VerifyStatus::default();
        for index in 0..2 * RESULTS_MAX {
            add_result(
                &mut verification,
                &format!("a.{index}"),
                TableVerdict::default(),
            );
        }
        let differing = TableVerdict {
            extra: 1,
            ..TableVerdict::default()
        };
        add_result(&mut verification, "z.z", differing);

        assert_eq!(verification.results.len(), RESULTS_MAX);
        assert!(verification.results["z.z"].differs());
        assert_eq!(verification.failed_tables, 1);
    }
}
