//! The rows of a query's result, in batches of limited size.
//!
//! The HTTP and PostgreSQL front ends both run a query through [`ResultRows`], in the worker
//! process. It cuts DataFusion's batches into *slices* of about 1 MiB, and applies the row limit.
//!
//! A table's column types are inferred from a sample. A query that meets a record which they cannot
//! hold restarts with wider types (see `catalog`). That is possible only until the first row has
//! been sent, so [`ResultRows::start`] holds the first rows back for a while.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::ScalarValue;
use datafusion::execution::SendableRecordBatchStream;
use futures_util::TryStreamExt as _;
use tailwater_analytics_api::QueryStatistics;
use tailwater_service::lock;
use tokio::time::{Instant, timeout_at};

use crate::catalog::TopicCatalog;
use crate::error::{ErrorKind, QueryResult};
use crate::planner::QueryPlanner;
use crate::query::{BATCH_ROWS, QueryContext};
use crate::size;

/// The size at which a batch of the result is split, which bounds the encoded data that waits for
/// the client.
const SLICE_BYTES: usize = 1 << 20;
const ROW_BYTES_MAX: usize = 32 << 20;
/// Rows from topics are held back up to this size and time, because a query can restart only until
/// it has sent a row.
const HOLD_BYTES: usize = 16 << 20;
const HOLD_TIME: Duration = Duration::from_secs(3);

/// The result of a query, in batches of limited size.
pub(crate) struct ResultRows {
    catalog: Arc<TopicCatalog>,
    schema: SchemaRef,
    /// `None` after the last batch.
    batches: Option<SendableRecordBatchStream>,
    /// The rows of the latest batch that have not been sliced.
    rest: RecordBatch,
    /// The slices that were read during the hold and have not been returned.
    held: VecDeque<RecordBatch>,
    rows_left: usize,
}

/// Consecutive rows of a result.
struct Slice {
    rows: RecordBatch,
    /// The size of the rows.
    bytes: usize,
}

impl ResultRows {
    /// Runs a statement until its first rows can be sent. Calls `on_hold` when the statement has
    /// proved valid and the wait for its first rows begins, which can be long.
    pub(crate) async fn start(
        query: &Arc<QueryContext>,
        sql: &str,
        parameters: &[ScalarValue],
        rows_max: Option<u64>,
        on_hold: impl Fn() -> QueryResult<()>,
    ) -> QueryResult<Self> {
        let sql = &*crate::views::explain::expand(sql, query).await?;
        let catalog = Arc::new(TopicCatalog::new(Arc::clone(query)));
        let attempt = async || {
            // Forget what an earlier attempt has counted.
            query.readers.store(0, Ordering::Relaxed);
            *lock(&query.statistics) = QueryStatistics::default();

            let planner = QueryPlanner::new(&catalog, sql, parameters).await?;
            // The additional row shows whether the result is truncated.
            let batches = planner
                .execute(parameters, rows_max.map(|rows| rows.saturating_add(1)))
                .await?;
            let mut rows = Self {
                catalog: Arc::clone(&catalog),
                schema: batches.schema(),
                rest: RecordBatch::new_empty(batches.schema()),
                batches: Some(batches),
                held: VecDeque::new(),
                rows_left: rows_max.map_or(usize::MAX, |rows| rows as usize),
            };

            // A query that reads no topic never restarts, so it need not hold rows back.
            if !catalog.is_empty() {
                on_hold()?;
                rows.hold().await?;
            }
            Ok(rows)
        };
        catalog.retry_with_wider_types(attempt).await
    }

    /// Reads slices into `held` until the result ends or a limit is reached. The wait for the first
    /// slice has no limit.
    async fn hold(&mut self) -> QueryResult<()> {
        let deadline = Instant::now() + HOLD_TIME;
        let mut bytes = 0;
        let mut next = self.next_slice().await?;
        while let Some(slice) = next.take() {
            self.held.push_back(slice.rows);
            bytes += slice.bytes;
            if bytes < HOLD_BYTES {
                next = timeout_at(deadline, self.next_slice())
                    .await
                    .unwrap_or(Ok(None))?;
            }
        }
        Ok(())
    }

    pub(crate) fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Returns the next batch, which is not empty.
    pub(crate) async fn next(&mut self) -> QueryResult<Option<RecordBatch>> {
        let slice = match self.held.pop_front() {
            Some(slice) => Some(slice),
            None => match self.next_slice().await {
                Ok(next) => next.map(|slice| slice.rows),
                Err(error) => {
                    // Rows have been sent, so the query cannot restart. If a record needed wider
                    // types, cache these types for the next query.
                    self.batches = None;
                    return Err(self.catalog.prepare_next_query(error).await);
                }
            },
        };

        if let Some(slice) = &slice {
            lock(&self.catalog.query.statistics).rows += slice.num_rows() as u64;
        }
        Ok(slice)
    }

    /// Returns the next rows with their size in bytes. It is cancel safe.
    async fn next_slice(&mut self) -> QueryResult<Option<Slice>> {
        while self.rest.num_rows() == 0 {
            let Some(batches) = &mut self.batches else {
                return Ok(None);
            };
            match batches.try_next().await? {
                Some(batch) => self.rest = batch,
                None => self.batches = None,
            }
        }

        // A row beyond the limit exists, so the result is truncated.
        if self.rows_left == 0 {
            lock(&self.catalog.query.statistics).is_truncated = true;
            return Ok(None);
        }

        // Take rows until the slice is full. The last row may overshoot `SLICE_BYTES`.
        let rows_max = self.rest.num_rows().min(BATCH_ROWS).min(self.rows_left);
        let mut rows = 0;
        let mut bytes = 0;
        while rows < rows_max && bytes < SLICE_BYTES {
            bytes += size::row_bytes(self.rest.columns(), rows).max(1);
            rows += 1;
        }

        if bytes > ROW_BYTES_MAX + SLICE_BYTES {
            return Err(ErrorKind::MemoryLimit.error(format!(
                "a row of the result exceeds the limit of {ROW_BYTES_MAX} bytes"
            )));
        }

        let slice = self.rest.slice(0, rows);
        self.rest = self.rest.slice(rows, self.rest.num_rows() - rows);
        self.rows_left -= rows;
        Ok(Some(Slice { rows: slice, bytes }))
    }
}
