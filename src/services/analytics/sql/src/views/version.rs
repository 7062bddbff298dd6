//! One version of a view: a compiled query with its state, and the records that it produces.

use std::sync::Arc;

use tailwater_analytics_api::ViewFormat;
use tailwater_client::Record;
use tailwater_dataflow::{DataflowError, StateReader, StateStore, failed_rows};
use tailwater_jobs::{ClientSettings, InputPartition, Inputs, JobError, Outputs, ProcessorContext};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::avro::{self, AvroEncoder};
use super::change::ledger::Definition;
use super::continuous::{Consumed, ContinuousQuery, now_us, watermark_policy};
use super::lookup::Lookup;
use super::rows::RowWriter;
use super::{ViewPlan, view_headers};
use crate::error::QueryError;
use crate::query::QueryContext;
use crate::worker::ServiceChannel;

/// The memory limit for planning a query.
const PLANNING_BYTES: usize = 64 << 20;
/// The room in a record for its headers and its schema ID, which it gets after its size is checked.
const ENVELOPE_BYTES: usize = 200;

pub(super) fn failed(error: DataflowError) -> JobError {
    QueryError::from(error).into()
}

/// Runs a future in a call of the processor, which may block.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    block_in_place(|| Handle::current().block_on(future))
}

/// The settings and clients with which a worker plans and runs the versions of its view.
pub(super) struct Environment {
    pub(super) context: ProcessorContext,
    pub(super) session: Arc<QueryContext>,
}

impl Environment {
    /// `user` is the value of `current_user`, unless a plan has another.
    pub(super) fn new(context: &ProcessorContext, user: &str) -> Self {
        let clients = ClientSettings {
            kafka: context.kafka.clone(),
            registry: context.registry.clone(),
        };
        let service = Arc::new(ServiceChannel::new(Arc::clone(&context.channel)));
        Self {
            context: context.clone(),
            session: Arc::new(QueryContext::new(
                user.to_owned(),
                clients,
                service,
                PLANNING_BYTES,
            )),
        }
    }

    /// Compiles a plan, and updates what the plan says about its inputs and its result.
    pub(super) fn compile(&self, plan: &mut ViewPlan) -> Result<ContinuousQuery, JobError> {
        let session = Self::new(&self.context, &plan.user).session;
        Ok(block_on(Box::pin(plan.compile(&session)))?)
    }
}

/// A version that can run.
pub(super) struct Version {
    pub(super) definition: Definition,
    pub(super) query: ContinuousQuery,
    /// Whether `query` understands the stored state. Otherwise the version must not start, and only
    /// serves lookups until a successor has read the input again.
    pub(super) is_state_usable: bool,
    name: String,
    rows: RowWriter,
    /// The records since the last commit, with their values in JSON.
    records: Outputs,
    avro: Option<AvroEncoder>,
}

impl Version {
    /// Compiles a version that has no state yet.
    pub(super) fn create(
        environment: &Environment,
        mut definition: Definition,
    ) -> Result<Self, JobError> {
        let query = environment.compile(&mut definition.plan)?;
        definition.set_operators(&query.dataflow);
        Self::new(environment, definition, query)
    }

    /// Compiles a version that has been stored, possibly by a build with another planner.
    pub(super) fn open(
        environment: &Environment,
        mut definition: Definition,
        store: &mut StateStore,
    ) -> Result<Self, JobError> {
        let mut plan = definition.plan.clone();
        let mut query = environment.compile(&mut plan)?;

        // An unusable version keeps its stored plan, which describes the rows that it still serves.
        let has_operators = definition.is_state_usable(&query.dataflow, store);
        let has_same_inputs = plan.inputs == definition.plan.inputs;
        let is_state_usable = has_operators.map_err(failed)?
            && has_same_inputs
            && plan.result.has_rows_of(&definition.plan.result)?;
        if is_state_usable {
            definition.plan = plan;
            definition.set_operators(&query.dataflow);
        } else if has_same_inputs {
            let loaded = store.within(definition.namespace, |store| {
                query.dataflow.load_silence(store)
            });
            loaded.map_err(failed)?;
        }

        Ok(Self {
            is_state_usable,
            ..Self::new(environment, definition, query)?
        })
    }

    /// Creates a version from its compiled plan, and registers its Avro schema if it lacks an ID.
    pub(super) fn new(
        environment: &Environment,
        mut definition: Definition,
        query: ContinuousQuery,
    ) -> Result<Self, JobError> {
        let name = environment.context.setup.spec.name.clone();
        let mut encoder = None;
        if definition.plan.spec.format == ViewFormat::Avro {
            let registry = environment.context.registry.as_ref();
            let registry =
                registry.expect("the plan of an Avro view compiles only with a registry");
            let columns = definition.plan.result.columns()?;
            let fields = columns.arrow().fields();
            let id = match definition.schema_id {
                Some(id) => id,
                None => avro::register(registry, &name, fields)?,
            };
            definition.schema_id = Some(id);
            encoder = Some(AvroEncoder::new(id, fields)?);
        }

        Ok(Self {
            rows: RowWriter::new(&name, &definition.plan.result)?,
            records: Outputs::detached(vec![name.clone()]),
            avro: encoder,
            is_state_usable: true,
            name,
            definition,
            query,
        })
    }

    /// Makes the version reject the rows that the view's topic in `outputs` would not accept.
    pub(super) fn adopt_limits(&mut self, outputs: &Outputs) {
        self.records.limit_like(outputs, &self.name, ENVELOPE_BYTES);
    }

    /// Continues from the stored state, and emits the rows that the result has before any record,
    /// such as a count of 0.
    pub(super) fn start(&mut self, store: &mut StateStore) -> Result<(), JobError> {
        let started = store.within(self.definition.namespace, |store| {
            self.query
                .dataflow
                .start(store, now_us(), |store, changes| {
                    self.rows.write(store, changes, &mut self.records)
                })
        });
        started.map_err(failed)
    }

    /// Processes some of the first `records`.
    pub(super) fn process(
        &mut self,
        store: &mut StateStore,
        input: &InputPartition,
        records: &[Record],
    ) -> Result<Consumed, JobError> {
        Ok(store.within(self.definition.namespace, |store| {
            self.query.process(store, input, records, |store, changes| {
                self.rows.write(store, changes, &mut self.records)
            })
        })?)
    }

    pub(super) fn has_work(&self) -> bool {
        self.query.dataflow.has_work()
    }

    /// Does a piece of the work that needs no input.
    pub(super) fn work(&mut self, store: &mut StateStore) -> Result<(), JobError> {
        let worked = store.within(self.definition.namespace, |store| {
            self.query.dataflow.work(store, |store, changes| {
                self.rows.write(store, changes, &mut self.records)
            })
        });
        worked.map_err(failed)
    }

    /// Advances the clocks to where `inputs` are.
    pub(super) fn advance(&mut self, inputs: &mut Inputs) {
        let policy = watermark_policy(&self.definition.plan.spec);
        self.query.advance(inputs, policy);
    }

    /// Returns whether the version needs a commit before it does more.
    pub(super) fn is_full(&self) -> bool {
        self.rows.is_full() || self.records.is_full()
    }

    /// Returns the number of rows that cannot be computed, for example because they divide by zero,
    /// with a message for the user.
    pub(super) fn failed_rows(
        &self,
        store: &mut StateStore,
    ) -> Result<Option<(u64, String)>, JobError> {
        let counted = store.within(self.definition.namespace, |store| failed_rows(store));
        counted.map_err(failed)
    }

    /// Completes the uncommitted state, and returns the records for the rows that have changed. It
    /// must be called once before each commit.
    pub(super) fn flush(&mut self, store: &mut StateStore) -> Result<Vec<Record>, JobError> {
        let flushed = store.within(self.definition.namespace, |store| {
            self.query.dataflow.save(store)?;
            let final_before_us = self.query.dataflow.final_before_us();
            self.rows.flush(store, final_before_us, &mut self.records)
        });
        flushed.map_err(failed)?;

        let mut records = self.records.take_records();
        if let Some(encoder) = &self.avro {
            for value in records
                .iter_mut()
                .filter_map(|record| record.value.as_mut())
            {
                *value = encoder.encode(value)?.into();
            }
        }
        Ok(records)
    }

    /// Returns a function that adds one of the version's records to the next transaction.
    pub(super) fn writer(&self, outputs: &mut Outputs) -> impl FnMut(Record) {
        let headers = view_headers(&self.name, self.definition.plan.result.version);
        move |mut record| {
            record.headers.clone_from(&headers);

            // The partition is only for records without a key, and these all have one.
            outputs.push(&self.name, 0, record);
        }
    }

    pub(super) fn lookup(&self, state: StateReader) -> Result<Lookup, JobError> {
        let definition = &self.definition;
        Ok(Lookup::new(
            &definition.plan.result,
            state,
            definition.namespace,
        )?)
    }
}
