//! The plan of a materialized view: its query, and the columns of its tables and of its result.
//!
//! A one-off query infers its tables' columns from the records each time it runs. A view cannot do
//! that, because the records that have shaped its state may be gone. So [`write_plan`] infers them
//! once, and the resulting [`ViewPlan`] is stored. Each start of the view compiles its SQL again
//! with these columns, which [widen](StoredTable::widened) when a record needs that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::arrow::ipc::convert::{IpcSchemaEncoder, fb_to_schema};
use datafusion::arrow::ipc::root_as_schema;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{ViewFormat, ViewSpec};
use tailwater_client::Record;
use tailwater_client::stored_format::{StoredFormat, json_version};
use tailwater_dataflow::{Dataflow, TopicRoles};
use tailwater_schema::{RegistryClient, ValueType};
use tailwater_table::{TableSchema, TopicTypes};

use super::change::drift::reads_values;
use super::continuous::ContinuousQuery;
use super::{avro, version_of};
use crate::catalog::TopicCatalog;
use crate::error::{ErrorKind, QueryResult};
use crate::formats::{describe_columns, type_name};
use crate::query::QueryContext;
use crate::streaming::emit;
use crate::tables::TopicTable;

const FORMAT: StoredFormat = StoredFormat::new("the view's plan", 1);
/// The size limit of a plan, which must fit into a record of the jobs topic.
const PLAN_BYTES_MAX: usize = 512 << 10;
const EXPIRY_RANGE_MS: RangeInclusive<u64> = 1000..=100 * 366 * 86_400_000;

/// The columns of a topic or a view.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The types that a topic's schemas declare, and those that its JSON values have shown.
    declared: ValueType,
    inferred: ValueType,
    /// Whether most of a topic's values are not JSON objects, so that their fields are no columns.
    pub(super) is_unstructured: bool,
    /// A number that grows whenever a view's columns change. The view's records have it too.
    pub(crate) version: u32,
    /// The version with which a view has last computed all its rows.
    pub(super) first_version: u32,
    /// Whether a view's topic may have a mixture of rows from before and after that.
    pub(crate) is_switching: bool,
}

fn encode(schema: &Schema) -> String {
    BASE64_STANDARD.encode(IpcSchemaEncoder::new().schema_to_fb(schema).finished_data())
}

impl StoredTable {
    fn of(table: &TopicTable) -> Self {
        let has_objects = table.types.inferred != ValueType::Null;
        let is_unstructured = has_objects && table.columns.value_column_count() == 0;
        table.stored.as_deref().cloned().unwrap_or_else(|| Self {
            schema: encode(table.columns.arrow()),
            has_key_schema: table.columns.decodes_keys,
            decodes_decimals: table.columns.decodes_decimals,
            has_value_schema: table.types.declared != ValueType::Null,
            declared: table.types.declared.clone(),
            inferred: table.types.inferred.clone(),
            is_unstructured,
            ..Self::default()
        })
    }

    /// Returns the types from which a topic's columns follow.
    pub(super) fn types(&self) -> TopicTypes {
        let mut types = TopicTypes::default();
        types.merge(self.declared.clone(), self.inferred.clone());
        types
    }

    /// Returns a topic's table with columns that also hold `record`, as a batch query would choose
    /// them, or `None` if they are the same.
    pub(super) fn widened(
        &self,
        registry: Option<&RegistryClient>,
        record: &Record,
    ) -> QueryResult<Option<Self>> {
        let mut types = self.types();
        types.observe(registry, std::slice::from_ref(record))?;
        Ok(self.with_types(types))
    }

    /// Returns a topic's table with columns that also hold the types of `earlier`, or `None` if they
    /// are the same.
    fn merged_with(&self, earlier: &Self) -> Option<Self> {
        if self.is_view || self.is_unstructured || earlier.is_unstructured {
            return None;
        }

        let mut types = earlier.types();
        types.merge(self.declared.clone(), self.inferred.clone());
        self.with_types(types)
    }

    fn with_types(&self, types: TopicTypes) -> Option<Self> {
        let schema = encode(TableSchema::for_query(&types).arrow());
        (schema != self.schema).then(|| Self {
            schema,
            has_value_schema: types.declared != ValueType::Null,
            declared: types.declared,
            inferred: types.inferred,
            ..self.clone()
        })
    }

    /// Returns whether these columns can read the rows that a view has written with `old`.
    pub(super) fn reads_rows_of(&self, old: &Self) -> QueryResult<bool> {
        let row_type = |table: &Self| {
            let fields = table.columns()?.arrow().fields().clone();
            QueryResult::Ok(DataType::Struct(fields))
        };
        let is_null_text = true;
        Ok(reads_values(
            &row_type(old)?,
            &row_type(self)?,
            is_null_text,
        ))
    }

    /// Returns whether a view with this result stores and writes its rows as it did with `old`.
    pub(super) fn has_rows_of(&self, old: &Self) -> QueryResult<bool> {
        Ok(self.is_append_only == old.is_append_only
            && self.closing_column == old.closing_column
            && self.reads_rows_of(old)?
            && old.reads_rows_of(self)?)
    }

    /// Returns whether the records that a query has read from the table `old` still count, as far as
    /// the table can tell.
    pub(super) fn continues(&self, old: &Self) -> QueryResult<bool> {
        if self.first_version == old.first_version {
            return Ok(true);
        }

        // A rebuilt view corrects its rows, unless they are only appended. Its text may be real.
        let columns = self.columns()?;
        let is_retyped = |old: &Field| {
            let new = columns.arrow().field_with_name(old.name());
            new.is_ok_and(|new| !reads_values(old.data_type(), new.data_type(), false))
        };
        let old_columns = old.columns()?;
        let has_retyped = old_columns
            .arrow()
            .fields()
            .iter()
            .any(|old| is_retyped(old));
        Ok(!self.is_append_only && !old.is_append_only && !has_retyped)
    }

    /// Returns whether a record of a view's topic is no row, and deletes none. That happens when an
    /// append-only view is rebuilt, and writes all its rows again.
    pub(crate) fn is_superseded(&self, record: &Record) -> bool {
        self.is_append_only
            && self.first_version > 0
            && (record.value.is_none() || version_of(record) < self.first_version)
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
    /// The query and its options.
    pub(super) spec: ViewSpec,
    /// The value of `current_user`.
    pub(super) user: String,
    pub(super) tables: BTreeMap<String, StoredTable>,
    /// The tables that the optimized query reads.
    pub(super) inputs: Vec<String>,
    /// The roles of `inputs`.
    pub(super) roles: TopicRoles,
    /// The inputs whose tombstones delete rows.
    pub(super) latest_topics: BTreeSet<String>,
    pub(super) result: StoredTable,
    /// A sentence for each part of the state that grows for as long as records arrive.
    #[serde(default)]
    pub(super) unbounded_state: Vec<String>,
}

/// Returns the `unbounded_state` of a stored plan, without decoding the rest.
pub(super) fn unbounded_state(plan: &str) -> Vec<String> {
    #[derive(Default, Deserialize)]
    struct Part {
        unbounded_state: Vec<String>,
    }
    let part: Part = serde_json::from_str(plan).unwrap_or_default();
    part.unbounded_state
}

/// Checks that a view's `ttl` and `retention` can be honoured.
fn check_expiry(spec: &ViewSpec, dataflow: &Dataflow) -> QueryResult<()> {
    for (name, value) in [("ttl", spec.ttl_ms), ("retention", spec.retention_ms)] {
        if value.is_some_and(|length_ms| !EXPIRY_RANGE_MS.contains(&length_ms)) {
            let reason = format!("{name} must be between a second and 100 years");
            return Err(ErrorKind::InvalidValue.error(reason));
        }
    }

    let are_rows_final = dataflow.is_append_only || dataflow.closing_column.is_some();
    if spec.retention_ms.is_some() && !are_rows_final {
        return Err(ErrorKind::Unsupported.error(
            "retention would delete rows that are still current, because this view's rows never \
             become final; group by a window and select its bounds, or use ttl",
        ));
    }
    Ok(())
}

impl ViewPlan {
    /// Infers the columns of a query's tables. The plan has no `inputs` and no `result` yet.
    ///
    /// `earlier` is the plan that a view has had so far. Its types count too, because retention may
    /// have deleted the records that have shown them.
    pub(super) async fn infer(
        spec: ViewSpec,
        earlier: Option<&Self>,
        query: &Arc<QueryContext>,
    ) -> QueryResult<Self> {
        // Plan it as a one-off query, which loads its tables into the catalog.
        let sql = emit::without_clause(&spec.sql).unwrap_or(&spec.sql);
        let catalog = Arc::new(TopicCatalog::new(Arc::clone(query)));
        let planned = catalog
            .retry_with_wider_types(async || {
                crate::planner::QueryPlanner::new(&catalog, sql, &[])
                    .await?
                    .result_schema(&[])
                    .await
            })
            .await;

        // Widening a type later can take a rebuild, so read more than the usual sample now.
        let tables = catalog.examine_all().await?;
        let mut stored = BTreeMap::new();
        let mut has_other_columns = false;
        for table in &tables {
            let name = &*table.topic.name;
            let mut current = StoredTable::of(table);
            if let Some(known) = earlier.and_then(|plan| plan.tables.get(name))
                && let Some(merged) = current.merged_with(known)
            {
                current = merged;
                has_other_columns = true;
            }
            stored.insert(name.to_owned(), current);
        }

        // With other columns, only compiling the plan shows whether the query is valid.
        if let Err(mut error) = planned
            && !(has_other_columns
                && matches!(
                    error.kind,
                    ErrorKind::UnknownColumn | ErrorKind::InvalidQuery
                ))
        {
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

        Ok(Self {
            spec,
            user: query.user.clone(),
            tables: stored,
            ..Self::default()
        })
    }

    /// Compiles the plan of a view, and derives what it says about its inputs and its result.
    pub(super) async fn compile(
        &mut self,
        query: &Arc<QueryContext>,
    ) -> QueryResult<ContinuousQuery> {
        let compiled = Box::pin(ContinuousQuery::compile(self, query)).await?;
        let dataflow = &compiled.dataflow;
        self.inputs = dataflow
            .inputs
            .iter()
            .map(|(topic, _)| topic.clone())
            .collect();
        self.latest_topics.clone_from(&dataflow.tables);
        self.roles = dataflow.roles.clone();
        self.result = StoredTable {
            has_value_schema: self.spec.format == ViewFormat::Avro,
            version: self.result.version,
            first_version: self.result.first_version,
            is_switching: self.result.is_switching,
            ..StoredTable::of_result(&compiled)?
        };

        check_expiry(&self.spec, dataflow)?;
        self.unbounded_state = dataflow.unbounded_state();

        if self.spec.format == ViewFormat::Avro {
            if query.registry.is_none() {
                return Err(ErrorKind::Unsupported
                    .error("Avro needs a schema registry, and the service has none"));
            }
            avro::schema_of(self.result.columns()?.arrow().fields())?;
        }
        if self.to_json().len() > PLAN_BYTES_MAX {
            return Err(ErrorKind::TooComplex.error("the view's topics have too many columns"));
        }
        Ok(compiled)
    }

    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a plan is plain data")
    }

    pub(super) fn parse(json: &str) -> QueryResult<Self> {
        FORMAT
            .check(json_version(json.as_bytes()))
            .map_err(|error| ErrorKind::Unsupported.error(error))?;
        serde_json::from_str(json).map_err(|error| {
            ErrorKind::Internal.error(format!("the view's plan is corrupt: {error}"))
        })
    }
}

/// Outputs the plan of a view's new query, in a worker.
pub(crate) async fn write_plan(
    spec: ViewSpec,
    earlier: Option<&ViewPlan>,
    query: &Arc<QueryContext>,
) -> QueryResult<()> {
    let mut plan = Box::pin(ViewPlan::infer(spec, earlier, query)).await?;
    Box::pin(plan.compile(query)).await?;
    query.service.output(plan)
}
