//! A query whose changes go to its client. Its state is in the worker's memory, and nothing is committed.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch, StringArray, UInt32Array};
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use tailwater_analytics_api::{QueryRequest, ViewSpec};
use tailwater_dataflow::{Changes, StateStore, failed_rows};
use tailwater_jobs::{Inputs, Processed};
use tailwater_service::lock;
use tailwater_source::TopicSnapshot;

use super::ViewPlan;
use super::continuous::watermark_policy;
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
        let mut order = Vec::from_iter(changes.weights.iter().zip(0_u32..));
        order.sort_by_key(|it| *it.0 > 0);
        let mut copies = order.into_iter().flat_map(|(weight, row)| {
            std::iter::repeat_n(
                (if *weight > 0 { "+" } else { "-" }, row),
                weight.unsigned_abs() as usize,
            )
        });
        loop {
            let (signs, rows): (Vec<_>, Vec<_>) =
                copies.by_ref().take(BATCH_ROWS.min(self.rows_left)).unzip();
            if rows.is_empty() {
                return Ok(());
            }
            self.rows_left -= rows.len();
            lock(&self.query.statistics).rows += rows.len() as u64;
            let columns = [
                vec![Arc::new(StringArray::from(signs)) as ArrayRef],
                take_arrays(changes.rows.columns(), &UInt32Array::from(rows), None)?,
            ];
            self.result
                .write(&RecordBatch::try_new(
                    Arc::clone(&self.schema),
                    columns.concat(),
                )?)
                .map_err(datafusion::error::DataFusionError::from)?;
        }
    }
}

/// Outputs a query's changes from the start of its topics, until `max_rows` have been sent.
pub(crate) async fn write_changes(
    request: &QueryRequest,
    query: &Arc<QueryContext>,
) -> QueryResult<()> {
    let (plan, mut continuous) = Box::pin(ViewPlan::infer(&request.sql, query)).await?;
    let mut inputs = Inputs::connect(&query.kafka).await?;
    let mut store = StateStore::in_memory()?;
    for name in &plan.inputs {
        let topic = TopicSnapshot::load(&mut query.connect().await?, name).await?;
        inputs.add(&topic, topic.start_offsets()).await?;
    }
    let fields = continuous
        .schema
        .fields()
        .iter()
        .map(|it| Field::new(it.name(), it.data_type().clone(), true));
    let schema = Arc::new(Schema::new(Vec::from_iter(
        [Field::new("_change", DataType::Utf8, false)]
            .into_iter()
            .chain(fields),
    )));
    let mut writer = ChangeWriter {
        result: ResultWriter::new(request, query, &schema)?,
        schema,
        query,
        rows_left: request.max_rows.map_or(usize::MAX, |it| it as usize),
    };
    continuous
        .dataflow
        .step(&mut store, None, |_, changes| writer.write(&changes))?;
    while writer.rows_left > 0 {
        for (input, records, next_offset) in Box::pin(inputs.poll()).await? {
            let mut rest = &records[..];
            while let Some(first) = rest.first().filter(|_| writer.rows_left > 0) {
                let mut emitted = None;
                let reason = match continuous.process(&mut store, &input, rest, |_, changes| {
                    emitted = Some(changes);
                    Ok(())
                })? {
                    Processed::Records(count) => {
                        if let Some(reason) = continuous.omitted_value.take() {
                            return Err(ErrorKind::InvalidRecord.error(reason));
                        }
                        emitted.iter().try_for_each(|it| writer.write(it))?;
                        lock(&query.statistics).records_read += count as u64;
                        rest = &rest[count..];
                        continue;
                    }
                    Processed::Rejected(reason) => reason,
                    Processed::Late => "it is more than an hour late".to_owned(),
                };
                if !query.skips_invalid {
                    return Err(ErrorKind::InvalidRecord.error(format!("cannot process {}-{} at offset {}: {reason}. To skip such records, use --skip-invalid", input.0, input.1, first.offset)));
                }
                lock(&query.statistics).records_skipped += 1;
                rest = &rest[1..];
            }
            inputs.advance(&input, next_offset);
        }
        continuous.advance(
            &mut store,
            &mut inputs,
            watermark_policy(&ViewSpec::default()),
        )?;
        store.commit()?;
        if let Some((_, reason)) = failed_rows(&store)?
            .filter(|_| !query.skips_invalid && inputs.lagging().next().is_none())
        {
            return Err(ErrorKind::InvalidValue.error(reason));
        }
    }
    writer.result.finish()
}
