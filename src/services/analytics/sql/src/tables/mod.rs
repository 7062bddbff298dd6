//! Topics as tables, and the table functions `latest` and `search`.
//!
//! DataFusion scans a [`TopicTable`] in three steps: `pushdown` turns the filters into offset
//! ranges, `scan` divides the ranges among parallel readers, and each `reader` fetches its records
//! and decodes them.

mod functions;
mod pushdown;
mod reader;
mod scan;

use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::{DataType, Field, SchemaBuilder, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{Result, project_schema};
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use tailwater_analytics_api::SearchRequest;
use tailwater_source::{Offsets, TopicSnapshot};
use tailwater_table::{TableSchema, TopicTypes};

pub(crate) use self::functions::{LatestFunction, SearchFunction};
use self::scan::{ScanSpec, TopicScanExec};
use crate::query::QueryContext;
use crate::sample_dependence::FieldReferences;
use crate::views::StoredTable;

const SCORE: &str = "_score";

/// The records of a topic that a table consists of.
#[derive(Debug, Clone)]
pub(crate) enum RecordSelection {
    All,
    /// The newest record of each key, unless it is a tombstone.
    Latest,
    Search(Box<SearchRequest>),
}

/// A topic as one query sees it. Its offsets and columns are fixed.
#[derive(Debug, Clone)]
pub(crate) struct TopicTable {
    pub(crate) query: Arc<QueryContext>,
    pub(crate) topic: Arc<TopicSnapshot>,
    pub(crate) types: Arc<TopicTypes>,
    pub(crate) columns: TableSchema,
    /// For each partition, the offset below which all records are known to fit `types`. The types
    /// are inferred from a sample, and widen as more records are read.
    pub(crate) examined: Offsets,
    pub(crate) references: Arc<FieldReferences>,
    pub(crate) selection: RecordSelection,
    /// The stored columns, if they are not inferred. That is the case for the topic of a
    /// materialized view, and for the inputs of a query that keeps running.
    pub(crate) stored: Option<Arc<StoredTable>>,
}

#[async_trait]
impl TableProvider for TopicTable {
    fn schema(&self) -> SchemaRef {
        let RecordSelection::Search(_) = self.selection else {
            return Arc::clone(self.columns.arrow());
        };
        let mut schema = SchemaBuilder::from(self.columns.arrow().as_ref());
        schema.push(Field::new(SCORE, DataType::Float32, false));
        Arc::new(schema.finish())
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn supports_filters_pushdown(
        &self,
        filters: &[&Expr],
    ) -> Result<Vec<TableProviderFilterPushDown>> {
        let support = |filter: &&Expr| match self.selection {
            RecordSelection::All if self.stored.is_none() => pushdown::support(filter),
            // Let DataFusion filter afterwards. Skipping offsets would change which record is a
            // key's latest, or which records are a search's best hits.
            _ => TableProviderFilterPushDown::Unsupported,
        };
        Ok(filters.iter().map(support).collect())
    }

    async fn scan(
        &self,
        session: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let schema = self.schema();
        let ranges = match self.selection {
            RecordSelection::Search(_) => Vec::new(),
            _ => pushdown::offset_ranges(self, session, filters).await?,
        };

        let spec = ScanSpec {
            table: self.clone(),
            schema: project_schema(&schema, projection)?,
            projection: projection
                .cloned()
                .unwrap_or_else(|| (0..schema.fields().len()).collect()),
            limit,
        };
        Ok(Arc::new(TopicScanExec::new(spec, ranges)?))
    }
}
