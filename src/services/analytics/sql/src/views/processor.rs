//! A running materialized view, as the processor of a background job.
//!
//! The job framework feeds input records to the [`View`]. The view passes them to its *dataflow*,
//! the operators that compute the changes of the result and keep their state in a key-value
//! *store*. The framework then commits the output, the state changes and the input offsets in one
//! Kafka transaction.
//!
//! The state changes go to the job's compacted *state topic*. The store, a local file, is only a
//! cache of that topic. It is committed after each transaction, so it is never ahead of the topic,
//! and a restart replays only the state records that it lacks.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use tailwater_analytics_api::JobStatus;
use tailwater_client::Record;
use tailwater_dataflow::{DataflowError, StateStore, WatermarkPolicy, failed_rows};
use tailwater_jobs::{
    ClientSettings, InputPartition, Inputs, JobError, Outputs, Processed, Processor,
    ProcessorContext, RequestHandler,
};
use tailwater_service::now_ms;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::continuous::{ContinuousQuery, now_us, watermark_policy};
use super::lookup::Lookup;
use super::rows::RowWriter;
use super::{StoredTable, ViewPlan, settings};
use crate::error::QueryError;
use crate::query::QueryContext;
use crate::worker::ServiceChannel;

/// The memory limit for planning the query.
const PLANNING_BYTES: usize = 64 << 20;
/// The store's key for a hash of the dataflow's operators. It detects state that a different plan
/// has written.
const LAYOUT_KEY: &[u8] = b"layout";
/// The store's key for the offset of the last cached record and the time when it was cached. This
/// entry is not written to the state topic.
const POSITION_KEY: &[u8] = b"position";
/// A cache that was last written longer ago is rebuilt. In the meantime, compaction of the state
/// topic may have removed tombstones that the cache has not seen.
const CACHE_AGE_MAX_MS: u64 = 12 * 3600 * 1000;

struct View {
    query: ContinuousQuery,
    result: StoredTable,
    rows: RowWriter,
    policy: WatermarkPolicy,
    store: StateStore,
    file: PathBuf,
    file_bytes_max: u64,
    /// The offset in the state topic of the last record that the store has.
    cached_offset: i64,
}

fn failed(error: DataflowError) -> JobError {
    QueryError::from(error).into()
}

/// The state that a view has kept on the local disk.
struct Cache {
    store: StateStore,
    /// The offset of the last record in `store`.
    offset: i64,
}

/// Opens the cache, and replaces it with an empty cache if it is corrupt or old.
fn open_cache(file: &Path) -> Result<Cache, DataflowError> {
    if let Ok(store) = StateStore::open(file)
        && let Ok(Some((offset, cached_ms))) = store.load(POSITION_KEY)
        && now_ms().abs_diff(cached_ms) < CACHE_AGE_MAX_MS
    {
        return Ok(Cache { store, offset });
    }

    let emptied = if file.exists() {
        fs::remove_file(file)
    } else {
        fs::create_dir_all(file.parent().unwrap_or(file))
    };
    emptied.map_err(|error| DataflowError::Storage(error.to_string()))?;
    Ok(Cache {
        store: StateStore::open(file)?,
        offset: 0,
    })
}

/// Creates the processor of a view's worker.
///
/// # Errors
/// The query cannot be planned, or the state file cannot be used.
pub fn open_view(context: &ProcessorContext) -> Result<Box<dyn Processor>, JobError> {
    let setup = &context.setup;
    let service = Arc::new(ServiceChannel::new(Arc::clone(&context.channel)));
    let spec = settings(&setup.spec);
    let plan = ViewPlan::parse(&setup.plan)?;

    let session = Arc::new(QueryContext::new(
        plan.user.clone(),
        ClientSettings {
            kafka: context.kafka.clone(),
            registry: context.registry.clone(),
        },
        service,
        PLANNING_BYTES,
    ));
    let query = block_in_place(|| {
        Handle::current().block_on(ContinuousQuery::compile(&spec.sql, &plan, &session))
    })?;

    let Cache {
        store,
        offset: cached_offset,
    } = open_cache(&setup.state_file).map_err(failed)?;
    let rows = RowWriter::new(&setup.spec.name, &plan.result)?;
    Ok(Box::new(View {
        query,
        result: plan.result,
        rows,
        policy: watermark_policy(spec),
        store,
        file: setup.state_file.clone(),
        file_bytes_max: setup.limits.state_bytes,
        cached_offset,
    }))
}

impl View {
    fn file_bytes(&self) -> u64 {
        fs::metadata(&self.file).map_or(0, |metadata| metadata.len())
    }

    /// Commits the store with its position, and fails if the file has outgrown its limit.
    fn commit_cache(&mut self) -> Result<(), JobError> {
        self.store
            .save(POSITION_KEY.into(), Some((self.cached_offset, now_ms())))
            .and_then(|()| self.store.commit())
            .map_err(failed)?;
        if self.file_bytes() <= self.file_bytes_max {
            Ok(())
        } else {
            Err(JobError::Fatal(format!(
                "the view's state exceeds {} MiB; raise --analytics-view-state and resume it",
                self.file_bytes_max >> 20
            )))
        }
    }
}

impl Processor for View {
    fn restore_offset(&self) -> i64 {
        self.cached_offset
    }

    fn needs_tombstones(&self, topic: &str) -> bool {
        self.query.dataflow.tables.contains(topic)
    }

    fn tables(&self) -> BTreeSet<String> {
        self.query.dataflow.roles.tables.clone()
    }

    fn restore(&mut self, record: &Record) -> Result<(), JobError> {
        self.cached_offset = record.offset;
        self.store
            .put(
                record.key.as_deref().unwrap_or_default().into(),
                record.value.as_deref().map(Into::into),
            )
            .map_err(failed)?;
        if self.store.is_full() {
            self.commit_cache()
        } else {
            Ok(())
        }
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>, JobError> {
        // Save the last of the restored records.
        self.commit_cache()?;

        // State is usable only with the operators that have written it.
        let layout = digest(&SHA256, self.query.dataflow.layout().as_bytes());
        match self.store.get(LAYOUT_KEY).map_err(failed)? {
            None => {
                let layout = Some(layout.as_ref().into());
                self.store.put(LAYOUT_KEY.into(), layout).map_err(failed)?;
            }
            Some(stored) if stored == layout.as_ref() => {}
            Some(_) => {
                let reason = "this version plans the query differently, and cannot use the view's \
                              state; delete the view and create it again";
                return Err(JobError::Fatal(reason.to_owned()));
            }
        }

        // A step without input emits the rows that the result has before any record arrives, such
        // as a count of 0.
        self.query
            .dataflow
            .start(&mut self.store, now_us(), |store, changes| {
                self.rows.write(store, changes, outputs)
            })
            .map_err(failed)?;

        // Return the handler for lookups by key.
        let lookup = Lookup::new(&self.result, self.store.reader())?;
        Ok(Some(Box::new(move |request| Ok(lookup.respond(request)?))))
    }

    fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        outputs: &mut Outputs,
    ) -> Result<Processed, JobError> {
        Ok(self
            .query
            .process(&mut self.store, input, records, |store, changes| {
                self.rows.write(store, changes, outputs)
            })?)
    }

    fn has_unfinished_work(&self) -> bool {
        self.query.dataflow.has_work()
    }

    fn resume(&mut self, outputs: &mut Outputs) -> Result<(), JobError> {
        self.query
            .dataflow
            .work(&mut self.store, |store, changes| {
                self.rows.write(store, changes, outputs)
            })
            .map_err(failed)
    }

    fn is_full(&self) -> bool {
        self.store.is_full() || self.rows.is_full()
    }

    fn flush(
        &mut self,
        inputs: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<(), JobError> {
        self.query.advance(inputs, self.policy);
        self.query.dataflow.save(&mut self.store).map_err(failed)?;

        // Update the job's status. A *failed row* is a row of the result that cannot be computed,
        // for example because it divides by zero.
        status.idle_partitions = self.query.dataflow.idle_partitions();
        status.watermark_ms = status.watermark_ms.max(self.query.dataflow.watermark_ms());
        status.state_bytes = Some(self.file_bytes());
        status.warning = self
            .query
            .omitted_value
            .take()
            .or(status.warning.take())
            .or(self.query.dataflow.warning.take().map(str::to_owned));
        match failed_rows(&self.store).map_err(failed)? {
            Some((count, reason)) => {
                status.failed_rows = count;
                status.error = Some(reason);
            }
            None => {
                status.failed_rows = 0;
                status.error = None;
            }
        }

        // Add the changed rows and the changed state to the transaction.
        self.rows.flush(&self.store, outputs).map_err(failed)?;
        for (key, value) in self.store.pending() {
            outputs.push_state(key.into(), value.map(Into::into));
        }
        Ok(())
    }

    fn committed(&mut self, offset: i64) -> Result<(), JobError> {
        self.cached_offset = offset;
        self.commit_cache()
    }
}
