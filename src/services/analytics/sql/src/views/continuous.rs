//! A query that processes records as they arrive.

use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Result, plan_err};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Expr, LogicalPlan, TableScan, Volatility};
use tailwater_analytics_api::ViewSpec;
use tailwater_client::Record;
use tailwater_dataflow::functions::check_constant_operands;
use tailwater_dataflow::{
    Changes, Dataflow, DataflowError, Input, PartitionId, PlanContext, SourceTable, StateStore,
    WatermarkPolicy,
};
use tailwater_jobs::{InputPartition, Inputs, Processed};
use tailwater_service::lock;
use tailwater_table::{AppendError, BatchBuilder, ChangeDecoder};

use super::{FOREIGN_RECORD, ViewPlan, is_written_by};
use crate::catalog::TopicCatalog;
use crate::corrections;
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::planner::QueryPlanner;
use crate::query::QueryContext;
use crate::sample_dependence::FieldReferences;
use crate::tables::{RecordSelection, TopicTable};

const STEP_RECORDS_MAX: usize = 8192;

pub(super) fn watermark_policy(spec: &ViewSpec) -> WatermarkPolicy {
    WatermarkPolicy {
        lateness: spec
            .lateness_ms
            .map_or(Duration::from_hours(1), Duration::from_millis),
        idle_timeout: spec
            .idle_timeout_ms
            .map_or(Duration::from_mins(1), Duration::from_millis),
    }
}

/// A dataflow, and the decoders of its topics.
pub(super) struct ContinuousQuery {
    pub(super) dataflow: Dataflow,
    pub(super) schema: SchemaRef,
    /// Each with whether its topic is a view's.
    builders: Vec<(BatchBuilder, bool)>,
    /// The records of the next step. It shrinks after a failure, until the record at fault is alone.
    step_records: usize,
    changes: ChangeDecoder,
    references: Arc<FieldReferences>,
    /// The message about a placeholder that the result may depend on, until the caller takes it.
    pub(super) omitted_value: Option<String>,
    /// The last TRUNCATE that has removed all keys, with its offset. The record itself is then processed like any other.
    truncated: Option<(PartitionId, i64)>,
}

fn source(scan: &TableScan) -> Option<SourceTable> {
    let provider = source_as_provider(&scan.source).ok()?;
    let table = provider.downcast_ref::<TopicTable>()?;
    let stored = table.stored.as_ref()?;
    let (is_latest, key) = match table.selection {
        RecordSelection::Search(_) => return None,
        _ if stored.is_view => (!stored.is_append_only, stored.key.clone()),
        RecordSelection::All => (false, None),
        // Keys with different schemas can have the same text.
        RecordSelection::Latest => (
            true,
            table
                .columns
                .arrow()
                .index_of("_key")
                .ok()
                .filter(|_| !stored.has_key_schema)
                .map(|it| vec![it]),
        ),
    };
    Some(SourceTable {
        topic: table.topic.name.to_string(),
        is_latest,
        is_view: stored.is_view,
        key,
    })
}

/// Rejects the functions whose results change, and in an optimized plan the subqueries that have not become joins.
fn check_expressions(plan: &LogicalPlan, is_optimized: bool) -> Result<()> {
    let check = |expr: &Expr| match expr {
        Expr::ScalarFunction(call) if call.func.signature().volatility != Volatility::Immutable => {
            plan_err!(
                "a continuous query cannot have {}(), whose result changes; use a window, or call it when reading the view",
                call.name()
            )
        }
        Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::Exists(_) if is_optimized => {
            plan_err!("a continuous query cannot have this subquery; use a join")
        }
        Expr::ScalarFunction(call) if is_optimized && call.name() == "#length" => {
            plan_err!("the length of a window must be a positive constant interval without months")
        }
        _ => check_constant_operands(expr).map(|()| TreeNodeRecursion::Continue),
    };
    plan.apply_with_subqueries(|node| node.apply_expressions(|it| it.apply(check)))
        .map(drop)
}

impl ContinuousQuery {
    pub(super) async fn compile(
        sql: &str,
        plan: &ViewPlan,
        query: &Arc<QueryContext>,
    ) -> QueryResult<Self> {
        let catalog = Arc::new(TopicCatalog::fixed(query, &plan.tables)?);
        let planner = QueryPlanner::with_known_columns(&catalog, sql, &[]).await?;
        if !planner.is_select() {
            return Err(
                ErrorKind::Unsupported.error("a continuous query must be a SELECT from topics")
            );
        }
        let logical = planner.plan(&[]).await?;
        let state = planner.state();
        check_expressions(&logical, false)?;
        let logical = state.optimize(&logical)?;
        let mut properties = state.execution_props().clone();
        check_expressions(&logical, true)?;
        properties.config_options = Some(Arc::clone(state.config_options()));
        let dataflow = Dataflow::compile(
            &logical,
            &PlanContext {
                properties,
                source,
                guard: corrections::guard,
            },
        )?;
        let mut builders = Vec::new();
        for (topic, columns) in &dataflow.inputs {
            let mut builder = BatchBuilder::new(
                &plan.tables[topic].columns()?,
                Some(&Vec::from_iter(columns.iter().copied())),
                topic,
                query.registry.clone(),
            );
            builder.fix_columns();
            builders.push((builder, plan.tables[topic].is_view));
        }
        Ok(Self {
            dataflow,
            schema: Arc::clone(logical.schema().inner()),
            builders,
            step_records: 1,
            changes: ChangeDecoder::new("", query.registry.clone(), false),
            truncated: None,
            references: Arc::clone(&lock(&catalog.references)),
            omitted_value: None,
        })
    }

    fn partition(&self, (topic, partition): &InputPartition) -> PartitionId {
        (
            self.dataflow
                .inputs
                .iter()
                .position(|it| it.0 == **topic)
                .expect("only inputs are read"),
            *partition,
        )
    }

    /// Processes some of the first `records`, and passes the result's changes to `emit`.
    pub(super) fn process(
        &mut self,
        store: &mut StateStore,
        input: &InputPartition,
        records: &[Record],
        emit: impl FnOnce(&mut StateStore, Changes) -> tailwater_dataflow::Result<()>,
    ) -> QueryResult<Processed> {
        let partition = self.partition(input);
        let (builder, is_view) = &mut self.builders[partition.0];
        let is_table = !*is_view && self.dataflow.tables.contains(&*input.0);
        for record in records.iter().take(self.step_records) {
            if is_table
                && self.truncated != Some((partition, record.offset))
                && self.changes.is_truncate(record)?
            {
                if builder.is_empty() {
                    return self.truncate(store, input, record.offset, emit);
                }
                break;
            }
            if is_table && self.omitted_value.is_none() {
                self.omitted_value = self
                    .references
                    .omitted_value(&self.changes.unchanged_fields(record)?);
            }
            let appended = if *is_view && !is_written_by(&input.0, record) {
                Err(AppendError::Rejected(FOREIGN_RECORD.to_owned()))
            } else {
                builder.append(input.1, record)
            };
            match appended {
                Ok(()) if !builder.is_full() => {}
                Err(AppendError::Source(error)) => return Err(error.into()),
                Err(AppendError::Mismatch(reason)) if builder.is_empty() => {
                    return Ok(Processed::Rejected(format!(
                        "{reason}. The types were fixed at the start: to widen them, create the view or query again"
                    )));
                }
                Err(reason) if builder.is_empty() => {
                    return Ok(Processed::Rejected(reason.to_string()));
                }
                _ => break,
            }
        }
        let count = builder.len();
        let rows = builder.finish();
        let outcome = self.dataflow.step(
            store,
            Some(Input {
                partition,
                records: &records[..count],
                rows: &rows,
                truncated_keys: 0,
                is_truncate: self.truncated == Some((partition, records[0].offset)),
            }),
            emit,
        );
        self.step_records = if outcome.is_ok() {
            STEP_RECORDS_MAX.min(2 * self.step_records)
        } else {
            count.div_ceil(4)
        };
        Ok(match outcome {
            Ok(()) => Processed::Records(count),
            Err(error @ DataflowError::Storage(_)) => return Err(error.into()),
            Err(_) if count > 1 => Processed::Records(0),
            Err(error)
                if records[0].value.is_none() && self.dataflow.tables.contains(&*input.0) =>
            {
                let offset = records[0].offset;
                let reason = QueryError::from(error);
                return Err(ErrorKind::InvalidValue.error(format!("cannot apply the deletion in {}-{} at offset {offset}, which must not be skipped: {reason}", input.0, input.1)));
            }
            Err(DataflowError::Late) => Processed::Late,
            Err(error) => Processed::Rejected(QueryError::from(error).message),
        })
    }

    /// Applies a part of a TRUNCATE, so that a table of any size is emptied over several commits.
    fn truncate(
        &mut self,
        store: &mut StateStore,
        input: &InputPartition,
        offset: i64,
        emit: impl FnOnce(&mut StateStore, Changes) -> tailwater_dataflow::Result<()>,
    ) -> QueryResult<Processed> {
        let partition = self.partition(input);
        let truncated_keys = self.step_records;
        let rows = &self.builders[partition.0].0.finish();
        match self.dataflow.step(store, Some(Input { partition, records: &[], rows, truncated_keys, is_truncate: false }), emit) {
        Ok(()) if self.dataflow.is_truncating => self.step_records = STEP_RECORDS_MAX.min(2 * truncated_keys),
        Ok(()) => self.truncated = Some((partition, offset)),
        Err(error @ DataflowError::Storage(_)) => return Err(error.into()),
        Err(_) if truncated_keys > 1 => self.step_records = truncated_keys.div_ceil(4),
        Err(error) => return Err(ErrorKind::InvalidValue.error(format!("cannot apply the TRUNCATE in {}-{} at offset {offset}, which must not be skipped: {}", input.0, input.1, QueryError::from(error)))),
    }
        Ok(Processed::Records(0))
    }

    /// Advances the watermarks, and pauses the partitions that are ahead. Returns the number of idle ones.
    pub(super) fn advance(
        &mut self,
        store: &mut StateStore,
        inputs: &mut Inputs,
        policy: WatermarkPolicy,
    ) -> QueryResult<Option<usize>> {
        let ahead = self.dataflow.partitions_ahead(
            &Vec::from_iter(inputs.lagging().map(|it| self.partition(it))),
            policy,
        );
        inputs.pause(|it| ahead.contains(&self.partition(it)));
        let is_read = inputs
            .completion()
            .map(|(input, is_read)| (self.partition(input), is_read))
            .collect();
        Ok(self.dataflow.advance(store, &is_read, policy)?)
    }
}
