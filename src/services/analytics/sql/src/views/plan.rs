//! The column types that are fixed when a materialized view is created.
//!
//! A one-off query infers its tables' columns from the records each time it runs. A view cannot do
//! that, because its stored state depends on the types. So [`write_plan`] infers them once, and the
//! resulting [`ViewPlan`] is stored with the view's job. Each start of the view compiles its SQL
//! again with these columns.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::arrow::ipc::convert::{IpcSchemaEncoder, fb_to_schema};
use datafusion::arrow::ipc::root_as_schema;
use serde::{Deserialize, Serialize};
use tailwater_dataflow::TopicRoles;
use tailwater_schema::ValueType;
use tailwater_table::TableSchema;

use super::continuous::ContinuousQuery;
use crate::catalog::TopicCatalog;
use crate::error::{ErrorKind, QueryResult};
use crate::formats::{describe_columns, type_name};
use crate::query::QueryContext;
use crate::tables::TopicTable;

/// The columns of a topic or a view.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct StoredTable {
    /// Arrow's IPC schema, in Base64.
    schema: String,
    pub(crate) is_view: bool,
    /// The indexes of a view's key columns.
    pub(crate) key: Option<Vec<usize>>,
    /// Whether a view never deletes a row.
    pub(crate) is_append_only: bool,
    /// Whether a view gains rows for as long as records arrive.
    #[serde(default)]
    pub(super) grows: bool,
    /// The timestamp columns in whose order a view writes its rows.
    #[serde(default)]
    pub(super) ordered_columns: Vec<usize>,
    /// The timestamp column by which a view's rows become final, and leave its store.
    #[serde(default)]
    pub(super) closing_column: Option<usize>,
    /// Whether a view writes each row once, when its window closes.
    #[serde(default)]
    pub(super) emits_on_close: bool,
    pub(super) has_key_schema: bool,
    pub(super) has_value_schema: bool,
    /// Whether the decimals of change events are decoded, instead of being left in Base64.
    decodes_decimals: bool,
}

fn encode(schema: &Schema) -> String {
    BASE64_STANDARD.encode(IpcSchemaEncoder::new().schema_to_fb(schema).finished_data())
}

impl StoredTable {
    fn of(table: &TopicTable) -> Self {
        table.stored.as_deref().cloned().unwrap_or_else(|| Self {
            schema: encode(table.columns.arrow()),
            has_key_schema: table.columns.decodes_keys,
            decodes_decimals: table.columns.decodes_decimals,
            has_value_schema: table.types.declared != ValueType::Null,
            ..Self::default()
        })
    }

    /// Describes a query's result, with the types that can be read back from JSON.
    fn of_result(query: &ContinuousQuery) -> QueryResult<Self> {
        let mut fields = Vec::new();
        for (field, column) in query
            .schema
            .fields()
            .iter()
            .zip(describe_columns(&query.schema))
        {
            let data_type = match field.data_type() {
                DataType::Timestamp(_, zone) => {
                    DataType::Timestamp(TimeUnit::Microsecond, zone.clone())
                }
                DataType::Null | DataType::Utf8View => DataType::Utf8,
                DataType::UInt8 | DataType::UInt16 | DataType::UInt32 | DataType::UInt64 => {
                    DataType::Int64
                }
                other => other.clone(),
            };

            // Check that the column can be read back from the view's JSON records.
            let single = Arc::new(Schema::new(vec![Field::new(&column.name, data_type, true)]));
            let has_binary = single
                .flattened_fields()
                .iter()
                .any(|part| part.data_type().is_binary());
            if has_binary || TableSchema::stored(Arc::clone(&single), true).is_err() {
                return Err(ErrorKind::Unsupported.error(format!(
                    "a view cannot store column {} of type {}; convert it to text or a number, as \
                     with extract(epoch FROM ..) or encode(.., 'hex')",
                    column.name,
                    type_name(field.data_type())
                )));
            }
            fields.push(single.field(0).clone());
        }

        Ok(Self {
            schema: encode(&Schema::new(fields)),
            is_view: true,
            key: query.dataflow.key.clone(),
            is_append_only: query.dataflow.is_append_only,
            grows: query.dataflow.grows,
            ordered_columns: query.dataflow.ordered_columns.clone(),
            closing_column: query.dataflow.closing_column,
            emits_on_close: query.dataflow.emits_on_close,
            ..Self::default()
        })
    }

    /// Returns whether the topic seems to hold Debezium's change events, in a form that prevents an
    /// export to Flink. `is_table` is whether the query reads only the latest record of each key.
    ///
    /// Flink would read the events differently. It does not apply a TRUNCATE event to a table, and
    /// it does not decode the decimals of events that Kafka Connect has wrapped in `payload`.
    pub(super) fn has_change_events(&self, is_table: bool) -> QueryResult<bool> {
        let is_envelope = |fields: &datafusion::arrow::datatypes::Fields| {
            ["op", "source", "after"]
                .iter()
                .all(|name| fields.find(name).is_some())
        };
        let columns = self.columns()?;
        let fields = columns.arrow().fields();
        let is_wrapped = match fields.find("payload").map(|(_, field)| field.data_type()) {
            Some(DataType::Struct(payload)) => is_envelope(payload),
            _ => false,
        };
        Ok(!self.is_view && (is_wrapped || is_table && is_envelope(fields)))
    }

    /// Decodes the stored columns.
    pub(crate) fn columns(&self) -> QueryResult<TableSchema> {
        let bytes = BASE64_STANDARD.decode(&self.schema).unwrap_or_default();
        let schema =
            fb_to_schema(root_as_schema(&bytes).map_err(|error| ErrorKind::Internal.error(error))?);
        let mut columns = TableSchema::stored(Arc::new(schema), self.is_view)
            .map_err(|error| ErrorKind::Internal.error(error))?;
        columns.decodes_keys = self.has_key_schema;
        columns.decodes_decimals = self.decodes_decimals;
        Ok(columns)
    }
}

/// The context in which a view's query is planned at each start.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ViewPlan {
    /// The value of `current_user`.
    pub(super) user: String,
    pub(super) tables: BTreeMap<String, StoredTable>,
    /// The tables that the optimized query reads.
    pub(super) inputs: Vec<String>,
    /// The roles of `inputs`.
    #[serde(default)]
    pub(super) roles: TopicRoles,
    pub(super) result: StoredTable,
}

impl ViewPlan {
    /// Infers the columns of a query's tables, and compiles it. The plan has no `result` yet.
    pub(super) async fn infer(
        sql: &str,
        query: &Arc<QueryContext>,
    ) -> QueryResult<(Self, ContinuousQuery)> {
        // Plan it as a one-off query, which loads its tables into the catalog.
        let catalog = Arc::new(TopicCatalog::new(Arc::clone(query)));
        let planned = catalog
            .retry_with_wider_types(async || {
                crate::planner::QueryPlanner::new(&catalog, sql, &[])
                    .await?
                    .result_schema(&[])
                    .await
            })
            .await;

        // The types cannot change later, so read more records than the usual sample now.
        let tables = catalog.examine_all().await?;
        if let Err(mut error) = planned {
            if error.kind == ErrorKind::UnknownColumn
                && let Some(empty) = tables
                    .iter()
                    .find(|table| table.columns.value_column_count() == 0)
            {
                error.message += &format!(
                    " Topic {} has no columns yet: produce a record or register a schema first, \
                     or use _value->>'field'.",
                    empty.topic.name
                );
            }
            return Err(error);
        }

        let mut plan = Self {
            user: query.user.clone(),
            tables: tables
                .iter()
                .map(|table| (table.topic.name.to_string(), StoredTable::of(table)))
                .collect(),
            ..Self::default()
        };
        let compiled = Box::pin(ContinuousQuery::compile(sql, &plan, query)).await?;
        plan.inputs.extend(
            compiled
                .dataflow
                .inputs
                .iter()
                .map(|(topic, _)| topic.clone()),
        );
        plan.roles = compiled.dataflow.roles.clone();
        Ok((plan, compiled))
    }

    pub(super) fn parse(json: &str) -> QueryResult<Self> {
        serde_json::from_str(json).map_err(|error| {
            ErrorKind::Internal.error(format!("cannot read the view's plan: {error}"))
        })
    }
}

/// Outputs the plan of a new view, in a worker.
pub(crate) async fn write_plan(sql: &str, query: &Arc<QueryContext>) -> QueryResult<()> {
    let (plan, compiled) = Box::pin(ViewPlan::infer(sql, query)).await?;
    query.service.output(ViewPlan {
        result: StoredTable::of_result(&compiled)?,
        ..plan
    })
}
