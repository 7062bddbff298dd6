//! A running materialized view, as the processor of a background job.
//!
//! The job framework feeds input records to the [`View`]. The view passes them to the *dataflow* of
//! its current version: the operators that compute the changes of the result, and keep their state
//! in a key-value *store*. The framework then commits the output, the state changes and the input
//! offsets in one Kafka transaction. The state changes go to the job's compacted *state topic*, of
//! which the store is only a cache.
//!
//! While the view [changes](super::change), it alternates between its input and steps of that
//! change. Each step has a commit before and after it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use tailwater_analytics_api::{ErrorPolicy, JobStatus};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, Processed, Processor, ProcessorContext,
    RequestHandler,
};
use tailwater_service::{lock, now_ms};
use tailwater_table::AppendError;

use super::ViewPlan;
use super::cache::Cache;
use super::change::ledger::Positions;
use super::change::versions::{Versions, Widening, refusal};
use super::continuous::Consumed;
use super::lookup::Lookup;
use super::version::{Environment, failed};

/// Where a view is between two commits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Nothing has happened since the last commit, so a change may take a step.
    Committed,
    /// The current version has run since the last commit.
    Running,
    /// Nothing more may happen before the next commit.
    AwaitingCommit,
}

/// A view whose state has been restored.
struct Started {
    versions: Versions,
    /// The lookup in the current version. The thread that serves lookups locks it for each request.
    lookup: Arc<Mutex<Lookup>>,
}

struct View {
    environment: Environment,
    /// The plan that the service knew when the worker started.
    published: ViewPlan,
    cache: Cache,
    started: Option<Started>,
    phase: Phase,
    /// Whether a change has taken a step since the input last had a turn.
    has_changed_last: bool,
    /// The input offsets of the last commit.
    positions: Positions,
}

/// Creates the processor of a view's worker.
///
/// # Errors
/// The plan is from a newer release, or the state's directory cannot be used.
pub fn open_view(context: &ProcessorContext) -> Result<Box<dyn Processor>, JobError> {
    let setup = &context.setup;
    let published = ViewPlan::parse(&setup.published_plan)?;
    Ok(Box::new(View {
        environment: Environment::new(context, &published.user),
        published,
        cache: Cache::open(&setup.state_file).map_err(failed)?,
        started: None,
        phase: Phase::Running,
        has_changed_last: false,
        positions: Positions::new(),
    }))
}

fn versions(started: &mut Option<Started>) -> &mut Versions {
    &mut started.as_mut().expect("the view has started").versions
}

impl View {
    fn versions(&self) -> Option<&Versions> {
        self.started.as_ref().map(|started| &started.versions)
    }

    /// Returns whether a change needs a step, or the commit before one.
    fn is_turn_of_change(&self) -> bool {
        let has_had_input = self.phase == Phase::Committed && !self.has_changed_last;
        self.versions().is_some_and(|versions| {
            versions.is_at_standstill() || has_had_input && versions.is_changing()
        })
    }

    /// Handles a record that the current version's types cannot hold, for `reason`.
    fn widen(
        &mut self,
        input: &InputPartition,
        misfit: &Record,
        reason: &AppendError,
    ) -> Result<Processed, JobError> {
        let versions = versions(&mut self.started);
        let topic = &input.topic;
        let is_view = versions.current.definition.plan.tables[&**topic].is_view;

        Ok(match versions.widen(&self.environment, topic, misfit)? {
            Widening::Due => Processed::Records(0),
            Widening::Useless if versions.current.query.ignore_new_columns(input) => {
                Processed::Records(0)
            }
            Widening::Useless => Processed::Rejected(reason.to_string()),
            // All further records of that view would be rejected too.
            Widening::Refused(obstacle) if is_view => {
                return Err(JobError::Fatal(format!(
                    "cannot follow the new columns of view {topic}: {obstacle}"
                )));
            }
            // The view's own columns stay right without a new field, so that need not stop it.
            Widening::Refused(obstacle) if let AppendError::UnknownField(field) = reason => {
                versions.current.query.ignore_new_fields(input);
                versions.warning = Some(format!(
                    "the view leaves out the new field {field:.100} of {topic}, and any later ones: \
                     with it, {obstacle}"
                ));
                Processed::Records(0)
            }
            Widening::Refused(obstacle) => {
                Processed::Rejected(refusal(&reason.to_string(), &obstacle))
            }
        })
    }

    /// Returns an error of the current version, unless a successor may take over from it. A user
    /// can thus repair a failed view by replacing its query.
    fn fail(&mut self, error: JobError) -> Result<(), JobError> {
        let is_permanent = matches!(error, JobError::Invalid(_) | JobError::Fatal(_));
        if is_permanent && versions(&mut self.started).wait_for_successor() {
            return Ok(());
        }
        Err(error)
    }

    fn update_status(&mut self, status: &mut JobStatus) -> Result<(), JobError> {
        let versions = versions(&mut self.started);
        let store = &mut self.cache.store;
        status.rebuild = versions.status();
        status.state_bytes = Some(store.size_bytes());

        let failed_rows = versions.current.failed_rows(store)?;
        status.failed_rows = failed_rows.as_ref().map_or(0, |(count, _)| *count);
        status.error = failed_rows.map(|(_, reason)| reason);

        let query = &mut versions.current.query;
        status.idle_partitions = query.dataflow.idle_partitions();
        let has_watermark = status.idle_partitions.is_some();
        let watermark_ms = status.watermark_ms.max(query.dataflow.watermark_ms());
        status.watermark_ms = watermark_ms.filter(|_| has_watermark);
        status.warning = versions
            .warning
            .take()
            .or(query.omitted_value.take())
            .or(status.warning.take())
            .or(query.dataflow.warning.take().map(str::to_owned));
        Ok(())
    }
}

impl Processor for View {
    fn restore_offset(&self) -> i64 {
        self.cache.offset
    }

    fn needs_tombstones(&self, topic: &str) -> bool {
        let current = self
            .versions()
            .map(|versions| &versions.current.definition.plan);
        current
            .unwrap_or(&self.published)
            .latest_topics
            .contains(topic)
    }

    fn tables(&self) -> BTreeSet<String> {
        self.published.roles.tables.clone()
    }

    fn restore(&mut self, record: &Record) -> Result<(), JobError> {
        self.cache.restore(record).map_err(failed)
    }

    fn start(&mut self, _: &mut Outputs) -> Result<Option<RequestHandler>, JobError> {
        // Save the last of the restored records.
        self.cache.commit().map_err(failed)?;

        let store = &mut self.cache.store;
        let versions = Versions::open(&self.environment, &self.published, store)?;
        let lookup = Arc::new(Mutex::new(versions.current.lookup(store.reader())?));
        self.started = Some(Started {
            versions,
            lookup: Arc::clone(&lookup),
        });
        Ok(Some(Box::new(move |request| {
            Ok(lock(&lookup).respond(request)?)
        })))
    }

    fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        outputs: &mut Outputs,
    ) -> Result<Processed, JobError> {
        self.phase = Phase::Running;
        let current = &mut versions(&mut self.started).current;

        // The job also reads the topics that only another version needs.
        let topics = &current.definition.plan.inputs;
        if !topics.iter().any(|topic| *topic == *input.topic) {
            return Ok(Processed::Records(records.len()));
        }

        current.adopt_limits(outputs);
        let outcome = match current.process(&mut self.cache.store, input, records) {
            Ok(Consumed::Processed(processed)) => Ok(processed),
            Ok(Consumed::Misfit(reason)) => self.widen(input, &records[0], &reason),
            Err(error) => Err(error),
        };

        let stops = self.environment.context.setup.spec.on_error == ErrorPolicy::Stop;
        match outcome {
            Ok(Processed::Rejected(_))
                if stops && versions(&mut self.started).wait_for_successor() => {}
            Ok(processed) => return Ok(processed),
            Err(error) => self.fail(error)?,
        }
        Ok(Processed::Records(0))
    }

    fn has_unfinished_work(&self) -> bool {
        self.is_turn_of_change()
            || self
                .versions()
                .is_some_and(|versions| versions.current.has_work())
    }

    fn resume(&mut self, outputs: &mut Outputs) -> Result<(), JobError> {
        let is_turn_of_change = self.is_turn_of_change();
        let versions = versions(&mut self.started);
        let store = &mut self.cache.store;
        if !is_turn_of_change {
            self.phase = Phase::Running;
            versions.current.adopt_limits(outputs);
            return versions
                .current
                .work(store)
                .or_else(|error| self.fail(error));
        }

        if self.phase == Phase::Committed {
            versions.step(&self.environment, store, &self.positions, outputs)?;
            self.has_changed_last = true;
        }
        self.phase = Phase::AwaitingCommit;
        Ok(())
    }

    fn finished_offsets(&self) -> Option<Positions> {
        self.versions()?.finished_offsets(&self.positions)
    }

    fn next_timer_ms(&self) -> Option<i64> {
        let versions = self.versions()?;
        if versions.is_changing() {
            return Some(now_ms().cast_signed());
        }
        let time_us = versions.current.query.dataflow.next_timer_us()?;
        Some(time_us / 1000 + 1)
    }

    fn is_full(&self) -> bool {
        self.phase == Phase::AwaitingCommit
            || self.cache.store.is_full()
            || self
                .versions()
                .is_some_and(|versions| versions.current.is_full())
    }

    fn flush(
        &mut self,
        inputs: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<(), JobError> {
        // A commit that no step of a change has asked for ends a turn of the input.
        self.has_changed_last &= self.phase == Phase::AwaitingCommit;
        self.phase = Phase::Committed;
        self.positions = inputs.positions();

        let versions = versions(&mut self.started);
        let bytes_max = self.environment.context.setup.limits.state_bytes;
        if !versions.is_changing() && self.cache.exceeds(bytes_max).map_err(failed)? {
            return Err(JobError::Fatal(format!(
                "the view's state exceeds {} MiB; raise --analytics-view-state and resume it",
                bytes_max >> 20
            )));
        }

        if !versions.is_at_standstill() {
            inputs.set_tables(versions.current.definition.plan.roles.tables.clone());
            versions.current.advance(inputs);
        }

        // Add the changed rows and the changed state to the transaction.
        let store = &mut self.cache.store;
        let records = versions.current.flush(store)?;
        let mut write = versions.current.writer(outputs);
        for record in records {
            write(record);
        }
        drop(write);

        versions.flush_successor(&self.environment, store)?;
        for (key, value) in store.changes() {
            outputs.push_state(key.into(), value.map(Into::into));
        }
        self.update_status(status)
    }

    fn committed(&mut self, offset: i64) -> Result<(), JobError> {
        self.cache.offset = offset;
        self.cache.commit().map_err(failed)?;

        // Lookups move to another version as soon as its rows are committed.
        if let Some(Started { versions, lookup }) = &self.started
            && versions.is_at_standstill()
        {
            *lock(lookup) = versions.current.lookup(self.cache.store.reader())?;
        }
        Ok(())
    }
}
