//! A query that processes records as they arrive, for a materialized view or a following client.
//!
//! The query is compiled to a *dataflow*: operators that turn input rows into changes of the
//! result, and keep their state in a store. [`ContinuousQuery::process`] decodes some records and
//! passes them to the dataflow as one *step*, which either succeeds or changes nothing. The size of
//! a step doubles after a success. After a failure it shrinks to a quarter, until the record at
//! fault is alone and can be rejected.
//!
//! An input is a *table* if only the latest record of each key counts, as with `latest('topic')`. A
//! table may hold a database's change events, which have three special cases. A TRUNCATE event
//! deletes all keys. An update may have a *placeholder* in place of a large value that it left
//! unchanged. And two *markers* enclose the records of a *reload*, in which a capture reads its
//! table again: the second deletes the keys that have had no record since the first.

use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Result, plan_err};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Expr, LogicalPlan, TableScan, Volatility};
use tailwater_analytics_api::{Marker, ViewSpec};
use tailwater_client::Record;
use tailwater_dataflow::functions::check_constant_operands;
use tailwater_dataflow::{
    Changes, Dataflow, DataflowError, Input, InputProgress, PartitionId, PlanContext, Removal,
    SourceTable, StateStore, WatermarkPolicy, plan_temporal_filters,
};
use tailwater_jobs::{InputPartition, Inputs, Processed};
use tailwater_service::{lock, now_ms};
use tailwater_source::{is_marker, marker_of};
use tailwater_table::{AppendError, BatchBuilder, ChangeDecoder};

use super::{FOREIGN_RECORD, StoredTable, ViewPlan, is_written_by, version_of};
use crate::catalog::TopicCatalog;
use crate::corrections;
use crate::dialect::WINDOW_LENGTH;
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::planner::QueryPlanner;
use crate::query::QueryContext;
use crate::sample_dependence::FieldReferences;
use crate::streaming::emit;
use crate::tables::{RecordSelection, TopicTable};

const STEP_RECORDS_MAX: usize = 8192;
/// The start of the store's key for the offset at which a topic's current reload has started.
const RELOAD_KEY_PREFIX: &str = "unfinished-reload/";

/// Returns the wall clock in Unix microseconds.
pub(super) fn now_us() -> i64 {
    now_ms().cast_signed() * 1000
}

pub(super) fn watermark_policy(spec: &ViewSpec) -> WatermarkPolicy {
    // Lateness only costs state, unless the results wait for it.
    let default_lateness = match emit::without_clause(&spec.sql) {
        Some(_) => Duration::from_secs(10),
        None => Duration::from_hours(1),
    };
    WatermarkPolicy {
        lateness: spec
            .lateness_ms
            .map_or(default_lateness, Duration::from_millis),
        idle_timeout: spec
            .idle_timeout_ms
            .map_or(Duration::from_mins(1), Duration::from_millis),
    }
}

/// A dataflow, and the decoders of its topics.
pub(super) struct ContinuousQuery {
    pub(super) dataflow: Dataflow,
    /// The optimized plan from which the dataflow was compiled.
    pub(super) logical: LogicalPlan,
    pub(super) schema: SchemaRef,
    /// The decoder of each input of the dataflow.
    decoders: Vec<InputDecoder>,
    /// The most records in the next step.
    step_records: usize,
    changes: ChangeDecoder,
    references: Arc<FieldReferences>,
    /// A message for the user if the query may have read a placeholder as data, or a column that
    /// the source has changed. The caller takes it.
    pub(super) omitted_value: Option<String>,
    /// The partition and offset of the last TRUNCATE for which all keys have been removed. The next
    /// step can then consume its record like any other.
    applied_truncate: Option<(PartitionId, i64)>,
}

struct InputDecoder {
    builder: BatchBuilder,
    table: StoredTable,
}

/// The outcome of [`ContinuousQuery::process`].
pub(super) enum Consumed {
    Processed(Processed),
    /// The first record needs other columns than its table has, for this reason. It has had no
    /// effect.
    Misfit(AppendError),
}

/// Why decoding the records of a step has stopped.
enum Decoded {
    /// The builder has the rows of the step.
    Rows,
    /// The first record, at this offset, is a TRUNCATE that has not been applied completely.
    Truncate(i64),
    /// The first record is a capture's marker.
    Marker,
    /// The first record is invalid, for this reason.
    Rejected(String),
    /// The first record needs other columns, for this reason.
    Misfit(AppendError),
    /// This many of the first records are from an earlier version of a view, and no longer count.
    Superseded(usize),
}

/// Describes a scanned table to the dataflow. Returns `None` if a continuous query cannot read it.
fn source(scan: &TableScan) -> Option<SourceTable> {
    let provider = source_as_provider(&scan.source).ok()?;
    let table = provider.downcast_ref::<TopicTable>()?;
    let stored = table.stored.as_ref()?;

    // Find whether the input is a table, and the columns that identify its rows, if any do.
    let (is_latest, key) = match table.selection {
        RecordSelection::Search(_) => return None,
        _ if stored.is_view => (!stored.is_append_only, stored.key.clone()),
        RecordSelection::All => (false, None),
        // `_key` is not unique if the keys have schemas, because keys with different schemas can
        // have the same text.
        RecordSelection::Latest if stored.has_key_schema => (true, None),
        RecordSelection::Latest => {
            let key_index = table.columns.arrow().index_of("_key").ok();
            (true, key_index.map(|index| vec![index]))
        }
    };
    Some(SourceTable {
        topic: table.topic.name.to_string(),
        is_latest,
        is_view: stored.is_view,
        ordered_columns: stored.ordered_columns.clone(),
        grows: stored.grows,
        key,
    })
}

/// Whether a plan has been through the optimizer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlanStage {
    Unoptimized,
    Optimized,
}

/// Rejects the functions whose results change, and invalid constant operands.
fn check_expressions(plan: &LogicalPlan, stage: PlanStage) -> Result<()> {
    let is_optimized = stage == PlanStage::Optimized;
    let check = |expr: &Expr| match expr {
        Expr::ScalarFunction(call) if matches!(call.name(), "now" | "current_date") => {
            plan_err!(
                "a continuous query can have {}() only in a comparison in WHERE or HAVING, such as \
                 created_at > now() - interval '1 hour'; elsewhere, call it when reading the view",
                call.name()
            )
        }
        Expr::ScalarFunction(call) if call.func.signature().volatility != Volatility::Immutable => {
            plan_err!(
                "a continuous query cannot have {}(), whose result changes; use a window, or call \
                 it when reading the view",
                call.name()
            )
        }
        // The optimizer has replaced every valid call with a constant, so a remaining call is
        // invalid.
        Expr::ScalarFunction(call) if is_optimized && call.name() == WINDOW_LENGTH => {
            plan_err!("the length of a window must be a positive constant interval without months")
        }
        _ => check_constant_operands(expr).map(|()| TreeNodeRecursion::Continue),
    };
    plan.apply_with_subqueries(|node| node.apply_expressions(|expr| expr.apply(check)))
        .map(drop)
}

impl ContinuousQuery {
    /// Plans a query with the columns that `plan` has for its tables, and compiles it to a dataflow.
    pub(super) async fn compile(plan: &ViewPlan, query: &Arc<QueryContext>) -> QueryResult<Self> {
        let catalog = Arc::new(TopicCatalog::fixed(query, &plan.tables)?);
        let before_emit = emit::without_clause(&plan.spec.sql);
        let sql = before_emit.unwrap_or(&plan.spec.sql);
        let planner = QueryPlanner::with_known_columns(&catalog, sql, &[]).await?;
        if !planner.is_select() {
            return Err(
                ErrorKind::Unsupported.error("a continuous query must be a SELECT from topics")
            );
        }

        // Check the plan before the optimizer replaces calls such as `now()` with constants, and
        // again afterwards.
        let logical = plan_temporal_filters(planner.plan(&[]).await?)?;
        let state = planner.state();
        check_expressions(&logical, PlanStage::Unoptimized)?;
        let logical = state.optimize(&logical)?;
        let mut properties = state.execution_props().clone();
        check_expressions(&logical, PlanStage::Optimized)?;

        properties.config_options = Some(Arc::clone(state.config_options()));
        let dataflow = Dataflow::compile(
            &logical,
            &PlanContext {
                properties,
                source,
                guard: corrections::guard,
                ttl_us: plan
                    .spec
                    .ttl_ms
                    .map(|ttl_ms| ttl_ms.cast_signed().saturating_mul(1000)),
                emits_on_close: before_emit.is_some(),
            },
        )?;

        if dataflow.inputs.is_empty() {
            return Err(ErrorKind::Unsupported.error(
                "a continuous query must read at least one topic; this one has a constant result",
            ));
        }

        let references = Arc::clone(&lock(&catalog.references));
        let mut decoders = Vec::new();
        for (topic, columns) in &dataflow.inputs {
            let scanned = catalog.table(topic).await?;
            let projection = Vec::from_iter(columns.iter().copied());
            let registry = query.registry.clone();
            let mut builder =
                BatchBuilder::new(&scanned.columns, Some(&projection), topic, registry);

            // As in a batch query, a new top-level field matters only if the query could see it.
            // The records of a view announce new columns in a header instead.
            let table = plan.tables[topic].clone();
            if table.is_view || table.is_unstructured {
                builder.fix_columns();
            } else {
                let types = table.types();
                builder.skip_unknown_fields(!references.has_wildcard);
                if references.has_wildcard {
                    builder.check_fields(&types);
                }
                builder.watch_fields(&types, references.names_missing_from(&scanned));
            }
            decoders.push(InputDecoder { builder, table });
        }

        Ok(Self {
            dataflow,
            schema: Arc::clone(logical.schema().inner()),
            logical,
            decoders,
            step_records: 1,
            changes: ChangeDecoder::new("", query.registry.clone(), false),
            applied_truncate: None,
            references,
            omitted_value: None,
        })
    }

    /// Returns each input topic, with the columns that the query reads.
    pub(super) fn input_columns(&self) -> impl Iterator<Item = (&str, &SchemaRef)> {
        let inputs = self.dataflow.inputs.iter().zip(&self.decoders);
        inputs.map(|((topic, _), decoder)| (topic.as_str(), decoder.builder.schema()))
    }

    /// Skips the top-level fields without a column from now on, because the table of `input` has no
    /// room for more columns. Returns whether that is new.
    pub(super) fn ignore_new_columns(&mut self, input: &InputPartition) -> bool {
        !self
            .builder(self.partition(input))
            .skip_unknown_fields(true)
    }

    /// Skips all fields without a column from now on, also within structs, because the query cannot
    /// continue with more columns of `input`.
    pub(super) fn ignore_new_fields(&mut self, input: &InputPartition) {
        self.builder(self.partition(input)).fix_columns();
    }

    fn reads(&self, input: &InputPartition) -> bool {
        self.input_columns()
            .any(|(topic, _)| *topic == *input.topic)
    }

    /// Returns the dataflow's ID of a partition: the index of its topic among the inputs, and its
    /// number.
    fn partition(&self, InputPartition { topic, partition }: &InputPartition) -> PartitionId {
        let index = self
            .dataflow
            .inputs
            .iter()
            .position(|(name, _)| *name == **topic);
        (index.expect("only inputs are read"), *partition)
    }

    /// Returns the builder of a partition's topic.
    fn builder(&mut self, (input_index, _): PartitionId) -> &mut BatchBuilder {
        &mut self.decoders[input_index].builder
    }

    /// Decodes the first `records` into their topic's builder. Stops before a marker, a TRUNCATE or
    /// an invalid record, so that a later step starts with it.
    fn decode(&mut self, input: &InputPartition, records: &[Record]) -> QueryResult<Decoded> {
        let InputPartition {
            topic,
            partition: partition_number,
        } = input;
        let partition @ (input_index, _) = self.partition(input);
        let InputDecoder { builder, table } = &mut self.decoders[input_index];
        let is_table = !table.is_view && self.dataflow.tables.contains(&**topic);

        let is_superseded =
            |record: &&Record| version_of(record) <= table.version && table.is_superseded(record);
        if table.is_view
            && let count @ 1.. = records.iter().take_while(is_superseded).count()
        {
            return Ok(Decoded::Superseded(count));
        }

        for record in records.iter().take(self.step_records) {
            if !table.is_view && is_marker(record) {
                if builder.is_empty() {
                    return Ok(Decoded::Marker);
                }
                break;
            }

            // Look for a TRUNCATE and for placeholders, which matter only in a table.
            if is_table {
                let is_applied = self.applied_truncate == Some((partition, record.offset));
                if !is_applied && self.changes.is_truncate(record)? {
                    if builder.is_empty() {
                        return Ok(Decoded::Truncate(record.offset));
                    }
                    break;
                }
                if self.omitted_value.is_none() {
                    let unchanged = self.changes.unchanged_fields(record)?;
                    self.omitted_value = self.references.omitted_value(&unchanged);
                }
            }

            let appended = if !table.is_view {
                builder.append(*partition_number, record)
            } else if !is_written_by(topic, record) {
                Err(AppendError::Rejected(FOREIGN_RECORD.to_owned()))
            } else if version_of(record) > table.version {
                Err(AppendError::Mismatch(format!(
                    "view {topic} has new columns"
                )))
            } else if table.is_superseded(record) {
                break;
            } else {
                builder.append(*partition_number, record)
            };
            match appended {
                Ok(()) if builder.is_full() => break,
                Ok(()) => {}
                Err(AppendError::Source(error)) => return Err(error.into()),
                // Process the valid records first. The next step then starts with the invalid
                // record.
                Err(_) if !builder.is_empty() => break,
                // A later record replaces or deletes a row from before the view was rebuilt.
                Err(_)
                    if is_written_by(topic, record) && version_of(record) < table.first_version =>
                {
                    return Ok(Decoded::Superseded(1));
                }
                Err(reason @ (AppendError::Mismatch(_) | AppendError::UnknownField(_))) => {
                    return Ok(Decoded::Misfit(reason));
                }
                Err(reason) => return Ok(Decoded::Rejected(reason.to_string())),
            }
        }
        Ok(Decoded::Rows)
    }

    /// Processes a prefix of `records`, and passes the result's changes to `emit`.
    /// `Processed::Records(0)` asks the caller to call again with the same records.
    pub(super) fn process(
        &mut self,
        store: &mut StateStore,
        input: &InputPartition,
        records: &[Record],
        emit: impl FnOnce(&mut StateStore, Changes) -> tailwater_dataflow::Result<()>,
    ) -> QueryResult<Consumed> {
        if self.dataflow.has_work() {
            self.dataflow.work(store, emit)?;
            return Ok(Consumed::Processed(Processed::Records(0)));
        }

        Ok(Consumed::Processed(match self.decode(input, records)? {
            Decoded::Rows => self.apply_rows(store, input, records, emit)?,
            Decoded::Marker => self.apply_marker(store, input, &records[0], emit)?,
            Decoded::Truncate(offset) => {
                if self.remove_rows(store, input, offset, emit)? {
                    self.applied_truncate = Some((self.partition(input), offset));
                }
                Processed::Records(0)
            }
            Decoded::Superseded(count) => Processed::Records(count),
            Decoded::Rejected(reason) => Processed::Rejected(reason),
            Decoded::Misfit(reason) => return Ok(Consumed::Misfit(reason)),
        }))
    }

    /// Passes the rows that have been decoded from the first `records` to the dataflow.
    fn apply_rows(
        &mut self,
        store: &mut StateStore,
        input: &InputPartition,
        records: &[Record],
        emit: impl FnOnce(&mut StateStore, Changes) -> tailwater_dataflow::Result<()>,
    ) -> QueryResult<Processed> {
        let partition = self.partition(input);
        let builder = self.builder(partition);
        let count = builder.len();
        let rows = builder.finish();
        let outcome = self.dataflow.step(
            store,
            Input {
                partition,
                records: &records[..count],
                rows: &rows,
                removal: None,
                is_truncate: self.applied_truncate == Some((partition, records[0].offset)),
            },
            emit,
        );
        self.step_records = if outcome.is_ok() {
            STEP_RECORDS_MAX.min(2 * self.step_records)
        } else {
            count.div_ceil(4)
        };

        let InputPartition {
            topic,
            partition: partition_number,
        } = input;
        Ok(match outcome {
            Ok(()) => Processed::Records(count),
            Err(error @ DataflowError::Storage(_)) => return Err(error.into()),
            // Any of the records may be at fault, so retry with fewer.
            Err(_) if count > 1 => Processed::Records(0),
            // The record may still succeed if more of its work is left to later steps.
            Err(DataflowError::Limit(_)) if self.dataflow.reduce_budget() => Processed::Records(0),
            // Skipping a tombstone would leave its row in the table.
            Err(error) if records[0].value.is_none() && self.dataflow.tables.contains(&**topic) => {
                let offset = records[0].offset;
                let reason = QueryError::from(error);
                return Err(ErrorKind::InvalidValue.error(format!(
                    "cannot apply the deletion in {topic}-{partition_number} at offset {offset}, \
                     which must not be skipped: {reason}"
                )));
            }
            Err(DataflowError::Late) => Processed::Late,
            Err(error) => Processed::Rejected(QueryError::from(error).message),
        })
    }

    /// Applies a marker to a table, or skips it in a stream.
    fn apply_marker(
        &mut self,
        store: &mut StateStore,
        input: &InputPartition,
        record: &Record,
        emit: impl FnOnce(&mut StateStore, Changes) -> tailwater_dataflow::Result<()>,
    ) -> QueryResult<Processed> {
        let topic = &input.topic;
        if !self.dataflow.tables.contains(&**topic) {
            return Ok(Processed::Records(1));
        }

        let reload_key = format!("{RELOAD_KEY_PREFIX}{topic}").into_bytes();
        match marker_of(record) {
            Ok(Some(Marker::ReloadStart)) => store.save(reload_key, Some(record.offset))?,
            Ok(Some(Marker::ReloadEnd)) => {
                // If the start was before the query's first record, the query has no older rows.
                if let Some(start) = store.load(&reload_key)? {
                    if !self.remove_rows(store, input, start, emit)? {
                        return Ok(Processed::Records(0));
                    }
                    store.put(reload_key, None)?;
                }
            }
            Ok(Some(Marker::Columns(changes))) => {
                if let Some(message) = self.references.changed_column(topic, &changes) {
                    self.omitted_value = Some(message);
                }
            }
            Ok(None) => unreachable!("the record is a marker"),
            Err(error) => return Ok(Processed::Rejected(error.to_string())),
        }
        Ok(Processed::Records(1))
    }

    /// Removes some of a table's rows whose last record is before `before_offset`, and returns
    /// whether none remains. Repeated calls thus handle a table of any size, over several commits.
    fn remove_rows(
        &mut self,
        store: &mut StateStore,
        input: &InputPartition,
        before_offset: i64,
        emit: impl FnOnce(&mut StateStore, Changes) -> tailwater_dataflow::Result<()>,
    ) -> QueryResult<bool> {
        let partition = self.partition(input);
        let keys_max = self.step_records;
        let rows = &self.builder(partition).finish();
        let step = Input {
            partition,
            records: &[],
            rows,
            removal: Some(Removal {
                before_offset,
                keys_max,
            }),
            is_truncate: false,
        };

        match self.dataflow.step(store, step, emit) {
            // Keys remain, so examine more of them in the next step.
            Ok(()) if self.dataflow.is_removing => {
                self.step_records = STEP_RECORDS_MAX.min(2 * keys_max)
            }
            Ok(()) => return Ok(true),
            Err(error @ DataflowError::Storage(_)) => return Err(error.into()),
            Err(_) if keys_max > 1 => self.step_records = keys_max.div_ceil(4),
            Err(DataflowError::Limit(_)) if self.dataflow.reduce_budget() => {}
            Err(error) => {
                let InputPartition {
                    topic,
                    partition: partition_number,
                } = input;
                let reason = QueryError::from(error);
                return Err(ErrorKind::InvalidValue.error(format!(
                    "cannot apply the TRUNCATE or reload in {topic}-{partition_number} at offset \
                     {before_offset}, which must not be skipped: {reason}"
                )));
            }
        }
        Ok(false)
    }

    /// Advances the clocks, which may give the dataflow work, and pauses the partitions whose event
    /// times are too far ahead of the others.
    pub(super) fn advance(&mut self, inputs: &mut Inputs, policy: WatermarkPolicy) {
        // While a view is replaced, its job also reads the topics of the other query.
        let lagging = inputs.lagging().filter(|input| self.reads(input));
        let lagging = Vec::from_iter(lagging.map(|input| self.partition(input)));
        let ahead = self.dataflow.partitions_ahead(&lagging, policy);
        inputs.pause(|input| self.reads(input) && ahead.contains(&self.partition(input)));

        let now_us = now_us();
        let is_read = inputs
            .completion()
            .filter(|(input, _)| self.reads(input))
            .map(|(input, is_read)| (self.partition(input), is_read));
        let progress = InputProgress {
            is_read: is_read.collect(),
            checked_us: now_us - inputs.completion_age().as_micros() as i64,
        };
        self.dataflow.advance(progress, policy, now_us);
    }
}
