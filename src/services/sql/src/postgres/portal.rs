//! Prepared statements and portals, and their work on a query's threads.

use std::collections::VecDeque;
use std::sync::Arc;

use pgwire::api::Type;
use pgwire::api::results::FieldInfo;
use pgwire::messages::data::DataRow;
use pgwire::messages::extendedquery::Bind;

use super::command::StatementText;
use super::values::{column_type, decode_parameters, describe_fields, encode_rows};
use crate::engine::{QueryOutput, RunningQuery};
use crate::error::QueryResult;
use crate::pg_catalog::PgCatalog;
use crate::planner::QueryPlanner;
use crate::query::QueryContext;

pub(super) type Fields = Arc<Vec<FieldInfo>>;

/// A statement of the extended protocol. It is planned again at each execution, with current offsets and permissions.
#[derive(Clone)]
pub(super) struct PreparedStatement {
    pub(super) text: StatementText,
    pub(super) parameter_types: Vec<Option<Type>>,
    /// The column types that the client has been told. It may decode later results by them.
    pub(super) described_types: Option<Vec<u32>>,
}

/// The output of a running statement: its fields, and then its rows.
pub(super) enum ResultPart {
    Fields(Fields),
    Rows(Vec<DataRow>),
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

impl PreparedStatement {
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
        self.text.sql.len() + size_of_val(&self.parameter_types[..])
    }

    /// Infers the types of the parameters that have none. Returns all their types and the fields of the result.
    pub(super) async fn describe(
        self,
        query: Arc<QueryContext>,
        system: &PgCatalog,
    ) -> QueryResult<(Vec<Option<Type>>, Fields)> {
        let mut types = self.parameter_types;
        let planner = QueryPlanner::new(
            query,
            &self.text.sql,
            &decode_parameters(&types, &[], &[])?,
            system,
        )
        .await?;
        // Not every valid statement can be planned with placeholders. Its parameters are then text.
        if types.contains(&None)
            && let Ok(plan) = planner.plan(&[]).await
        {
            let inferred = plan.get_parameter_types().unwrap_or_default();
            for (index, pg_type) in types
                .iter_mut()
                .enumerate()
                .filter(|(_, pg_type)| pg_type.is_none())
            {
                *pg_type = inferred
                    .get(&format!("${}", index + 1))
                    .and_then(Option::as_ref)
                    .map(column_type);
            }
        }
        let schema = planner
            .result_schema(&decode_parameters(&types, &[], &[])?)
            .await?;
        Ok((types, describe_fields(&schema, &[])?))
    }

    pub(super) async fn execute(
        self,
        bind: Bind,
        query: Arc<QueryContext>,
        system: &PgCatalog,
        output: QueryOutput<ResultPart>,
    ) -> QueryResult<()> {
        let parameters = decode_parameters(
            &self.parameter_types,
            &bind.parameters,
            &bind.parameter_format_codes,
        )?;
        let mut rows = QueryPlanner::new(query, &self.text.sql, &parameters, system)
            .await?
            .execute(&parameters)
            .await?;
        let fields = describe_fields(&rows.schema(), &bind.result_column_format_codes)?;
        output.send(ResultPart::Fields(Arc::clone(&fields))).await?;
        while let Some(batch) = rows.next().await? {
            output
                .send(ResultPart::Rows(encode_rows(&fields, &batch)?))
                .await?;
        }
        // A suspended portal counts as a running query until its rows are sent, which bounds the memory of all portals.
        // The second of these completes when the session has taken the first.
        output.send(ResultPart::Rows(Vec::new())).await?;
        output.send(ResultPart::Rows(Vec::new())).await
    }
}
