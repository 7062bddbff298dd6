//! Prepared statements and portals, and their work in a query's worker process.
//!
//! In PostgreSQL's extended protocol, `Parse` creates a *prepared statement*, and `Bind` gives it
//! parameters and so creates a *portal*, from which `Execute` fetches rows. The session keeps both.
//! It sends a [`StatementTask`] to a worker to describe or to run the statement.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use pgwire::api::Type;
use pgwire::api::results::{FieldFormat, FieldInfo};
use pgwire::messages::data::DataRow;
use pgwire::messages::extendedquery::Bind;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::command::StatementText;
use super::values::{column_type, decode_parameters, describe_fields, encode_rows};
use crate::catalog::TopicCatalog;
use crate::dialect::infer_parameter_types;
use crate::engine::RunningQuery;
use crate::error::QueryResult;
use crate::planner::QueryPlanner;
use crate::query::QueryContext;
use crate::result::ResultRows;

pub(super) type Fields = Arc<Vec<FieldInfo>>;

/// A statement of the extended protocol. It is planned again at each execution, with current
/// offsets and permissions.
#[derive(Clone)]
pub(super) struct PreparedStatement {
    pub(super) text: StatementText,
    pub(super) parameter_types: Vec<Option<Type>>,
    /// The OIDs of the result's column types, as the client was last told them. The client may
    /// decode later results by these types without asking again.
    pub(super) described_types: Option<Vec<u32>>,
}

/// The output of a running statement: its fields, and then its rows.
#[derive(Serialize, Deserialize)]
pub(super) enum ResultPart {
    Fields(EncodedFields),
    /// The number of fields and the data of each row.
    Rows(Vec<(i16, ByteBuf)>),
}

/// The fields of a result, as a worker sends them.
#[derive(Serialize, Deserialize)]
pub(super) struct EncodedFields(Vec<EncodedField>);

#[derive(Serialize, Deserialize)]
struct EncodedField {
    name: String,
    type_oid: u32,
    format_code: i16,
}

impl EncodedFields {
    fn new(fields: &Fields) -> Self {
        let encode = |field: &FieldInfo| EncodedField {
            name: field.name().to_owned(),
            type_oid: field.datatype().oid(),
            format_code: field.format().value(),
        };
        Self(fields.iter().map(encode).collect())
    }

    pub(super) fn decode(self) -> Fields {
        let decode = |field: EncodedField| {
            let pg_type = Type::from_oid(field.type_oid).unwrap_or(Type::TEXT);
            FieldInfo::new(
                field.name,
                None,
                None,
                pg_type,
                FieldFormat::from(field.format_code),
            )
        };
        Arc::new(self.0.into_iter().map(decode).collect())
    }
}

/// A worker's description of a prepared statement.
#[derive(Serialize, Deserialize)]
pub(super) struct StatementDescription {
    /// The type of each parameter, or 0 if it is unknown.
    pub(super) parameter_oids: Vec<u32>,
    pub(super) fields: EncodedFields,
}

/// A statement with its parameters, and the part of its result that has not been sent.
#[derive(Default)]
pub(super) struct Portal {
    pub(super) text: StatementText,
    /// `None` for a statement without a result.
    pub(super) fields: Option<Fields>,
    pub(super) rows: VecDeque<DataRow>,
    pub(super) running: Option<RunningQuery<ResultPart>>,
    /// The name of the statement, if it is prepared.
    pub(super) statement_name: Option<String>,
}

impl Portal {
    /// Returns the portal's memory without the rows, for which its query has reserved memory.
    pub(super) fn memory_bytes(&self) -> usize {
        let fields = self.fields.iter().flat_map(|fields| fields.iter());
        self.text.memory_bytes()
            + fields
                .map(|field| size_of_val(field) + field.name().len())
                .sum::<usize>()
    }
}

impl PreparedStatement {
    /// Creates a statement whose first parameters have the types that the client has declared.
    pub(super) fn new(text: StatementText, type_oids: &[u32]) -> Self {
        let declared = |index| {
            Type::from_oid(*type_oids.get(index)?).filter(|pg_type| *pg_type != Type::UNKNOWN)
        };
        let parameter_types = (0..text.parameter_count.max(type_oids.len()))
            .map(declared)
            .collect();
        Self {
            text,
            parameter_types,
            described_types: None,
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let described = self.described_types.as_deref().map_or(0, size_of_val);
        self.text.memory_bytes() + size_of_val(&self.parameter_types[..]) + described
    }

    /// Returns what a worker needs to describe the statement, or with `bind` to execute it.
    pub(super) fn task(&self, bind: Option<Bind>) -> StatementTask {
        let mut task = StatementTask {
            sql: self.text.sql.to_string(),
            type_oids: encode_types(&self.parameter_types),
            parameters: Vec::new(),
            parameter_formats: Vec::new(),
            result_formats: Vec::new(),
        };
        if let Some(bind) = bind {
            task.parameters = bind
                .parameters
                .into_iter()
                .map(|value| value.map(ByteBuf::from))
                .collect();
            task.parameter_formats = bind.parameter_format_codes;
            task.result_formats = bind.result_column_format_codes;
        }
        task
    }
}

/// Returns the OIDs of types, with 0 for an unknown one.
fn encode_types(types: &[Option<Type>]) -> Vec<u32> {
    types
        .iter()
        .map(|pg_type| pg_type.as_ref().map_or(0, Type::oid))
        .collect()
}

pub(super) fn decode_types(oids: Vec<u32>) -> Vec<Option<Type>> {
    oids.into_iter().map(Type::from_oid).collect()
}

/// A statement and its undecoded parameters, in a worker.
#[derive(Serialize, Deserialize)]
pub(crate) struct StatementTask {
    sql: String,
    type_oids: Vec<u32>,
    parameters: Vec<Option<ByteBuf>>,
    parameter_formats: Vec<i16>,
    result_formats: Vec<i16>,
}

impl StatementTask {
    /// Infers the types of the parameters that have none. Outputs all their OIDs and the fields of
    /// the result.
    pub(crate) async fn describe(self, query: &Arc<QueryContext>) -> QueryResult<()> {
        let catalog = Arc::new(TopicCatalog::new(Arc::clone(query)));
        let description = catalog
            .retry_with_wider_types(async || Box::pin(self.describe_with(&catalog)).await)
            .await?;
        query.service.output(description)
    }

    async fn describe_with(
        &self,
        catalog: &Arc<TopicCatalog>,
    ) -> QueryResult<StatementDescription> {
        let mut types = decode_types(self.type_oids.clone());

        let sql = crate::views::explain::expand(&self.sql, &catalog.query).await?;

        // Without values, `decode_parameters` returns a null of each parameter's type.
        let planner =
            QueryPlanner::new(catalog, &sql, &decode_parameters(&types, &[], &[])?).await?;

        // Infer the missing types from a plan in which the parameters stay placeholders. DataFusion
        // cannot plan every valid statement that way. If it fails, the types stay unknown, and the
        // parameters are treated as text.
        if types.contains(&None)
            && let Ok(plan) = planner.plan(&[]).await
        {
            let inferred = infer_parameter_types(&plan)?;
            for (pg_type, number) in types.iter_mut().zip(1..) {
                if pg_type.is_some() {
                    continue;
                }
                *pg_type = if self.sql.contains(&format!("${number}::oid[]")) {
                    // Report `oid[]`, although the plan has an array of integers. asyncpg uses such
                    // a parameter in its query that looks up unknown types. If told `int4[]`, it
                    // would look up that type by running the same query again.
                    Some(Type::OID_ARRAY)
                } else {
                    inferred.get(&format!("${number}")).map(column_type)
                };
            }
        }

        // Plan again, with a null of its type for each parameter, to get the result's fields.
        let schema = planner
            .result_schema(&decode_parameters(&types, &[], &[])?)
            .await?;
        Ok(StatementDescription {
            parameter_oids: encode_types(&types),
            fields: EncodedFields::new(&describe_fields(&schema, &[])?),
        })
    }

    /// Outputs the fields of the result, and then its rows.
    pub(crate) async fn execute(self, query: &Arc<QueryContext>) -> QueryResult<()> {
        let values: Vec<_> = self
            .parameters
            .into_iter()
            .map(|value| value.map(Bytes::from_owner))
            .collect();
        let parameters = decode_parameters(
            &decode_types(self.type_oids),
            &values,
            &self.parameter_formats,
        )?;

        let mut rows = ResultRows::start(query, &self.sql, &parameters, None, || Ok(())).await?;
        let fields = describe_fields(rows.schema(), &self.result_formats)?;
        query
            .service
            .output(ResultPart::Fields(EncodedFields::new(&fields)))?;

        while let Some(batch) = rows.next().await? {
            let encoded = encode_rows(&fields, &batch)?.into_iter();
            query.service.output(ResultPart::Rows(
                encoded
                    .map(|row| (row.field_count, ByteBuf::from(row.data)))
                    .collect(),
            ))?;
        }
        Ok(())
    }
}
