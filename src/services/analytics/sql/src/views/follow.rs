//! A *followed* query, which keeps running as records arrive and sends the changes of its result to
//! an HTTP client.
//!
//! [`write_changes`] runs in the query's worker process. It polls the topics from their start, and
//! passes the records to the query's *dataflow*, the operators that compute the changes. Each such
//! call is a *step*. Each change is sent as a row of the result, with `+` or `-` in the additional
//! column `_change`. The query's state is in the worker's memory, and no offsets are committed.

use std::sync::Arc;
use tailwater_client::Record;

use datafusion::arrow::array::{ArrayRef, RecordBatch, StringArray, UInt32Array};
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use tailwater_analytics_api::{QueryRequest, ViewSpec};
use tailwater_dataflow::{Changes, StateStore, failed_rows};
use tailwater_jobs::{InputPartition, Inputs, PolledChunk, Processed};
use tailwater_service::lock;
use tailwater_source::TopicSnapshot;

use super::ViewPlan;
use super::change::drift::keeps_state;
use super::continuous::{Consumed, ContinuousQuery, now_us, watermark_policy};
use crate::error::{ErrorKind, QueryResult};
use crate::http::ResultWriter;
use crate::query::{BATCH_ROWS, QueryContext};

struct ChangeWriter<'a> {
    schema: SchemaRef,
    result: ResultWriter<'a>,
    query: &'a QueryContext,
    rows_left: usize,
}

impl ChangeWriter<'_> {
    /// Sends a row for each deleted copy, and then for each inserted one.
    fn write(&mut self, changes: &Changes) -> tailwater_dataflow::Result<()> {
        // A row's weight is the number of its copies that were inserted, or deleted if it is
        // negative.
        let mut order = Vec::from_iter(changes.weights.iter().zip(0_u32..));
        order.sort_by_key(|(weight, _)| **weight > 0);
        let mut copies = order.into_iter().flat_map(|(weight, row)| {
            let sign = if *weight > 0 { "+" } else { "-" };
            std::iter::repeat_n((sign, row), weight.unsigned_abs() as usize)
        });

        loop {
            let (signs, rows): (Vec<_>, Vec<_>) =
                copies.by_ref().take(BATCH_ROWS.min(self.rows_left)).unzip();
            if rows.is_empty() {
                return Ok(());
            }
            self.rows_left -= rows.len();
            lock(&self.query.statistics).rows += rows.len() as u64;

            let mut columns = vec![Arc::new(StringArray::from(signs)) as ArrayRef];
            columns.extend(take_arrays(
                changes.rows.columns(),
                &UInt32Array::from(rows),
                None,
            )?);
            let batch = RecordBatch::try_new(Arc::clone(&self.schema), columns)?;
            self.result
                .write(&batch)
                .map_err(datafusion::error::DataFusionError::from)?;
        }
    }
}

/// Outputs a query's changes from the start of its topics, until `max_rows` have been sent.
pub(crate) async fn write_changes(
    request: &QueryRequest,
    query: &Arc<QueryContext>,
) -> QueryResult<()> {
    let spec = ViewSpec {
        sql: request.sql.clone(),
        ..ViewSpec::default()
    };
    let policy = watermark_policy(&spec);
    let mut plan = Box::pin(ViewPlan::infer(spec, None, query)).await?;
    let mut continuous = Box::pin(ContinuousQuery::compile(&plan, query)).await?;
    let mut inputs = Inputs::connect(&query.kafka).await?;
    inputs.set_tables(continuous.dataflow.roles.tables.clone());
    let mut store = StateStore::in_memory()?;
    for (name, _) in &continuous.dataflow.inputs {
        let topic = TopicSnapshot::load(&mut query.connect().await?, name).await?;
        inputs.add(&topic, topic.start_offsets()).await?;
    }

    let mut fields = vec![Field::new("_change", DataType::Utf8, false)];
    for field in continuous.schema.fields() {
        fields.push(Field::new(field.name(), field.data_type().clone(), true));
    }
    let schema = Arc::new(Schema::new(fields));
    let mut writer = ChangeWriter {
        result: ResultWriter::new(request, query, &schema)?,
        schema,
        query,
        rows_left: request.max_rows.map_or(usize::MAX, |rows| rows as usize),
    };

    // A step without input emits the rows that the result has before any record arrives.
    continuous
        .dataflow
        .start(&mut store, now_us(), |_, changes| writer.write(&changes))?;

    while writer.rows_left > 0 {
        for PolledChunk {
            input,
            records,
            next_offset,
        } in Box::pin(inputs.poll()).await?
        {
            let mut rest = &records[..];
            while let Some(misfit) =
                process_records(&mut continuous, &mut store, &input, rest, &mut writer)?
            {
                rest = &rest[misfit.index..];
                if !Box::pin(widen(&mut plan, &mut continuous, &input, &rest[0], query)).await? {
                    reject(query, &input, &rest[0], &misfit.reason)?;
                    rest = &rest[1..];
                }
                let dataflow = &mut continuous.dataflow;
                dataflow.start(&mut store, now_us(), |_, changes| writer.write(&changes))?;
            }
            inputs.advance(&input, next_offset);
        }

        // Finish what the records have left to do, and then what the passing of time has.
        finish_work(&mut continuous, &mut store, &mut writer)?;
        continuous.advance(&mut inputs, policy);
        finish_work(&mut continuous, &mut store, &mut writer)?;
        store.commit()?;

        // Report a result row that cannot be computed, for example because it divides by zero. A
        // later record may still replace that row, so wait until the query has caught up.
        if let Some((_, reason)) = failed_rows(&store)?
            && !query.skips_invalid
            && inputs.lagging().next().is_none()
        {
            return Err(ErrorKind::InvalidValue.error(reason));
        }
    }
    writer.result.finish()
}

/// Does the dataflow's work that needs no input and sends its changes, until the row limit is
/// reached.
fn finish_work(
    continuous: &mut ContinuousQuery,
    store: &mut StateStore,
    writer: &mut ChangeWriter<'_>,
) -> QueryResult<()> {
    while writer.rows_left > 0 && continuous.dataflow.has_work() {
        let mut emitted = None;
        continuous.dataflow.work(store, |_, changes| {
            emitted = Some(changes);
            Ok(())
        })?;
        if let Some(changes) = &emitted {
            writer.write(changes)?;
        }
    }
    Ok(())
}

/// A record that needs other columns than its table has.
struct Misfit {
    /// The record's position among those that were to be processed.
    index: usize,
    reason: String,
}

/// Compiles the query again with types that hold a record. Returns false if there are none.
///
/// # Errors
/// The new types would change the columns or the rows that have been sent.
async fn widen(
    plan: &mut ViewPlan,
    continuous: &mut ContinuousQuery,
    input: &InputPartition,
    misfit: &Record,
    query: &Arc<QueryContext>,
) -> QueryResult<bool> {
    let InputPartition { topic, partition } = input;
    let changed = || {
        ErrorKind::TopicChanged.error(format!(
            "the record in topic {topic}, partition {partition}, offset {} needs other columns \
             than the rows that were already sent. Run the query again: it will have those columns",
            misfit.offset
        ))
    };

    let table = &plan.tables[&**topic];
    if table.is_view {
        return Err(changed());
    }
    let Some(wider) = table.widened(query.registry.as_ref(), misfit)? else {
        return Ok(continuous.ignore_new_columns(input));
    };

    plan.tables.insert(topic.to_string(), wider);
    let compiled = Box::pin(ContinuousQuery::compile(plan, query)).await?;
    if compiled.schema != continuous.schema || !keeps_state(continuous, &compiled)? {
        return Err(changed());
    }
    *continuous = compiled;
    Ok(true)
}

/// Fails for a record that cannot be processed, unless the query skips such records.
fn reject(
    query: &QueryContext,
    input: &InputPartition,
    record: &Record,
    reason: &str,
) -> QueryResult<()> {
    if !query.skips_invalid {
        let InputPartition { topic, partition } = input;
        return Err(ErrorKind::InvalidRecord.error(format!(
            "cannot process {topic}-{partition} at offset {}: {reason}. To skip such records, use \
             --skip-invalid",
            record.offset
        )));
    }
    lock(&query.statistics).records_skipped += 1;
    Ok(())
}

/// Processes the fetched records of one partition and sends their changes, until the row limit or a
/// misfit is reached.
fn process_records(
    continuous: &mut ContinuousQuery,
    store: &mut StateStore,
    input: &InputPartition,
    mut records: &[Record],
    writer: &mut ChangeWriter<'_>,
) -> QueryResult<Option<Misfit>> {
    let query = writer.query;
    let total = records.len();
    while writer.rows_left > 0
        && let Some(first) = records.first()
    {
        // Send the changes only after the step has succeeded.
        let mut emitted = None;
        let processed = continuous.process(store, input, records, |_, changes| {
            emitted = Some(changes);
            Ok(())
        })?;
        let processed = match processed {
            Consumed::Processed(processed) => processed,
            Consumed::Misfit(reason) => {
                continuous.dataflow.save(store)?;
                let index = total - records.len();
                let reason = reason.to_string();
                return Ok(Some(Misfit { index, reason }));
            }
        };
        let reason = match processed {
            Processed::Records(count) => {
                if let Some(reason) = continuous.omitted_value.take() {
                    return Err(ErrorKind::InvalidRecord.error(reason));
                }
                if let Some(changes) = &emitted {
                    writer.write(changes)?;
                }
                lock(&query.statistics).records_read += count as u64;
                records = &records[count..];
                continue;
            }
            Processed::Rejected(reason) => reason,
            Processed::Late => "it is late: its window has closed".to_owned(),
        };

        reject(query, input, first, &reason)?;
        records = &records[1..];
    }
    Ok(None)
}
