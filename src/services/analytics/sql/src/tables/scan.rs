//! The DataFusion operator that reads a topic.
//!
//! [`TopicScanExec::new`] divides the offset ranges of a scan among one or more *readers*. Each
//! reader is a task with its own Kafka connection, and is one of DataFusion's output partitions
//! (which are unrelated to Kafka's). DataFusion starts a reader by calling `execute` with its
//! index.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::stats::Precision;
use datafusion::common::{Result, Statistics};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::EquivalenceProperties;
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType, SchedulingType};
use datafusion::physical_plan::stream::{RecordBatchReceiverStream, RecordBatchStreamAdapter};
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties,
};
use futures_util::FutureExt as _;
use tailwater_service::lock;

use super::pushdown::OffsetRanges;
use super::{RecordSelection, TopicTable, reader};
use crate::error::{ErrorKind, QueryResult};

/// The fewest offsets that are worth another connection.
const OFFSETS_PER_READER_MIN: u64 = 10_000;
/// The part of the memory limit that a query needs for each parallel reader of a scan.
const MEMORY_PER_READER_BYTES: usize = 32 << 20;
/// Once a query's scans have this many readers in total, each further scan gets a single reader.
const PARALLEL_READERS_MAX: usize = 32;
const READERS_MAX: usize = 96;

/// What all readers of a scan have in common.
#[derive(Debug)]
pub(super) struct ScanSpec {
    pub(super) table: TopicTable,
    pub(super) projection: Vec<usize>,
    /// The schema after the projection.
    pub(super) schema: SchemaRef,
    pub(super) limit: Option<usize>,
}

/// A scan whose offsets are divided evenly among readers, so that even a single partition is
/// decoded in parallel.
#[derive(Debug)]
pub(super) struct TopicScanExec {
    spec: Arc<ScanSpec>,
    readers: Vec<OffsetRanges>,
    offsets: u64,
    properties: Arc<PlanProperties>,
}

impl TopicScanExec {
    pub(super) fn new(spec: ScanSpec, ranges: OffsetRanges) -> QueryResult<Self> {
        let query = &spec.table.query;
        let offsets = ranges
            .iter()
            .map(|(_, range)| range.end.abs_diff(range.start))
            .fold(0, u64::saturating_add);

        // Use several readers only for a plain scan without a limit, as far as memory and threads
        // allow.
        let is_parallel = matches!(spec.table.selection, RecordSelection::All)
            && spec.limit.is_none()
            && query.readers.load(Ordering::Relaxed) < PARALLEL_READERS_MAX;
        let readers_max = if is_parallel {
            (query.memory_bytes / MEMORY_PER_READER_BYTES).clamp(1, query.threads)
        } else {
            1
        };
        let reader_count = (offsets / OFFSETS_PER_READER_MIN).clamp(1, readers_max as u64);
        let readers = split(ranges, offsets.div_ceil(reader_count));

        if query.readers.fetch_add(readers.len(), Ordering::Relaxed) >= READERS_MAX {
            return Err(ErrorKind::TooComplex
                .error("the query is too complex: it has too many scans of topics"));
        }
        lock(&query.statistics).offsets_total += offsets;

        let properties = PlanProperties::new(
            EquivalenceProperties::new(Arc::clone(&spec.schema)),
            Partitioning::UnknownPartitioning(readers.len()),
            EmissionType::Incremental,
            Boundedness::Bounded,
        );
        Ok(Self {
            spec: Arc::new(spec),
            readers,
            offsets,
            properties: Arc::new(properties.with_scheduling_type(SchedulingType::Cooperative)),
        })
    }
}

/// Divides `ranges` into one or more parts of up to `part_offsets` offsets.
fn split(ranges: OffsetRanges, part_offsets: u64) -> Vec<OffsetRanges> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut room = part_offsets;
    for (partition, mut range) in ranges {
        while !range.is_empty() {
            if room == 0 {
                parts.push(std::mem::take(&mut part));
                room = part_offsets;
            }
            let end = range.end.min(range.start.saturating_add_unsigned(room));
            part.push((partition, range.start..end));
            room -= end.abs_diff(range.start);
            range.start = end;
        }
    }
    parts.push(part);
    parts
}

impl DisplayAs for TopicScanExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter) -> fmt::Result {
        let ScanSpec {
            table,
            schema,
            limit,
            ..
        } = &*self.spec;
        let columns: Vec<_> = schema
            .fields()
            .iter()
            .map(|field| field.name().as_str())
            .collect();
        write!(
            f,
            "TopicScanExec: topic={}, columns=[{}], offsets={}, readers={}",
            table.topic.name,
            columns.join(", "),
            self.offsets,
            self.readers.len()
        )?;
        if let Some(limit) = limit {
            write!(f, ", limit={limit}")?;
        }
        Ok(())
    }
}

impl ExecutionPlan for TopicScanExec {
    fn name(&self) -> &str {
        "TopicScanExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        Vec::new()
    }

    fn with_new_children(
        self: Arc<Self>,
        _: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    /// Estimates the rows, so that a join builds its hash table from the smaller topic.
    fn partition_statistics(&self, reader: Option<usize>) -> Result<Arc<Statistics>> {
        let rows = self.offsets as usize / reader.map_or(1, |_| self.readers.len());
        Ok(Arc::new(
            Statistics::new_unknown(&self.spec.schema)
                .with_num_rows(Precision::Inexact(rows.max(1))),
        ))
    }

    fn execute(&self, reader: usize, _: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let spec = Arc::clone(&self.spec);
        let ranges = self.readers[reader].clone();

        // The reader starts at the first poll, and waits while two batches are queued.
        let started = async move {
            let mut stream = RecordBatchReceiverStream::builder(Arc::clone(&spec.schema), 2);
            let output = stream.tx();
            stream.spawn(async move { Ok(Box::pin(reader::read(&spec, ranges, output)).await?) });
            stream.build()
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            started.flatten_stream(),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_ranges_within_and_across_partitions() {
        let parts = split(vec![(0, 5..12), (1, 0..1), (2, 3..5)], 4);
        assert_eq!(
            parts,
            [
                vec![(0, 5..9)],
                vec![(0, 9..12), (1, 0..1)],
                vec![(2, 3..5)]
            ]
        );
        assert_eq!(split(Vec::new(), 0), [Vec::new()]);
    }
}
