//! Queries of the system catalogs.

use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use tailwater_analytics_api::{CdcSpec, JobSpec};
use tailwater_jobs::JobError;

use super::connection::Connection;
use super::layout::Layout;
use super::user_types::UserTypes;
use crate::Result;
use crate::job_type::settings;

#[derive(Clone, Deserialize)]
pub(super) struct TableInfo {
    pub(super) oid: u32,
    pub(super) schema: String,
    pub(super) table: String,
    /// The name for statements.
    pub(super) quoted: String,
    pub(super) is_partitioned: bool,
    /// The columns of the index that is the replica identity, or else of the primary key.
    pub(super) key: Vec<String>,
    /// The versions of the publication and of its entry there, which differ even after a change has
    /// been undone.
    pub(super) membership: Option<String>,
    /// Whether the publication has all its rows and columns, under its own name.
    pub(super) is_fully_published: bool,
    /// Read together with the layout, which therefore tracks each of their labels.
    pub(super) types: UserTypes,
    pub(super) layout: Layout,
    /// The generated columns, and the arrays that have no placeholder and would need one.
    pub(super) generated: Option<String>,
    pub(super) unprotected_arrays: Option<String>,
    pub(super) estimated_rows: u64,
    /// The quoted names of the table or its partitions that lack a suitable replica identity, or
    /// that are not logged.
    pub(super) without_identity: Vec<String>,
    pub(super) unlogged: Vec<String>,
}

impl TableInfo {
    /// Returns its name in the job's settings.
    pub(super) fn name(&self) -> String {
        format!("{}.{}", self.schema, self.table)
    }

    /// Returns a reference that includes partitions, but no tables that inherit from it.
    pub(super) fn reference(&self) -> String {
        format!(
            "{}{}",
            if self.is_partitioned { "" } else { "ONLY " },
            self.quoted
        )
    }
}

#[derive(Deserialize)]
pub(super) struct ColumnInfo {
    pub(super) name: String,
    pub(super) type_oid: u32,
    pub(super) type_modifier: i32,
    pub(super) is_required: bool,
}

pub(super) fn publication(spec: &JobSpec) -> String {
    CdcSpec::publication(&spec.name)
}

/// Returns a query of the OIDs of a table and its partitions. Unlike `pg_partition_tree`, it waits
/// for no lock.
pub(super) fn partition_tree(oid: &str) -> String {
    format!(
        "WITH RECURSIVE tree(id) AS (SELECT {oid}::oid UNION ALL
           SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = id JOIN pg_class x ON x.oid = \
         inhrelid AND x.relispartition)
         SELECT id FROM tree"
    )
}

/// Returns an expression for the key columns of a row of `pg_class`. A deferrable key is not unique
/// after every change.
fn key_of(class: &str) -> String {
    format!(
        "ARRAY(SELECT attname FROM pg_index, unnest(indkey) WITH ORDINALITY k(number, place), \
         pg_attribute
           WHERE indrelid = {class}.oid AND indimmediate AND CASE {class}.relreplident WHEN 'i' \
         THEN indisreplident ELSE indisprimary END
             AND place <= indnkeyatts AND attrelid = indrelid AND attnum = number ORDER BY place)"
    )
}

/// Returns the job's tables, or fails if one does not exist.
pub(super) fn tables(connection: &mut Connection, spec: &JobSpec) -> Result<Vec<TableInfo>> {
    let names = &settings(spec).tables;
    let publication = escape_literal(&publication(spec));
    let list = Vec::from_iter(names.iter().map(|name| escape_literal(name))).join(", ");
    let key = key_of("c");
    let own_key = key_of("l");
    let tree = partition_tree("c.oid");
    let types = UserTypes::expression();
    let layout = Layout::expression();
    let found: Vec<TableInfo> = connection.query(&format!(
        "SELECT c.oid::int8, nspname AS schema, c.relname AS table, c.oid::regclass::text AS \
         quoted, c.relkind = 'p' AS is_partitioned,
           {key} AS key, p.xmin || '/' || m.oid AS membership, {types} AS types, {layout} AS \
         layout, parts.*, attributes.*,
           coalesce(to_json(m)->>'prqual', to_json(m)->>'prattrs') IS NULL AND NOT EXISTS (
             SELECT FROM pg_partition_ancestors(c.oid) a, pg_publication_rel WHERE prrelid = \
         a.relid AND prrelid <> c.oid AND prpubid = m.prpubid
           ) AS is_fully_published
         FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
         LEFT JOIN pg_publication p ON pubname = {publication}
         LEFT JOIN pg_publication_rel m ON prrelid = c.oid AND prpubid = p.oid,
         LATERAL (
           SELECT string_agg(attname, ', ') FILTER (WHERE attgenerated <> '') AS generated,
             string_agg(attname, ', ') FILTER (WHERE c.relreplident <> 'f' AND
               atttypid = \
         ANY('{{_bool,_int2,_float4,_float8,_numeric,_date,_timestamp}}'::regtype[])) AS \
         unprotected_arrays
           FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
         ) attributes,
         LATERAL (
           SELECT array_agg(l.oid) AS tree, coalesce(sum(greatest(l.reltuples, \
         pg_stat_get_live_tuples(l.oid))) FILTER (WHERE l.relkind = 'r'), 0)::int8 AS \
         estimated_rows,
             coalesce(array_agg(l.oid::regclass::text) FILTER (WHERE l.relreplident <> 'f' AND
               (l.relreplident = 'n' OR {own_key} = '{{}}' OR {own_key} <> {key})), '{{}}') AS \
         without_identity,
             coalesce(array_agg(l.oid::regclass::text) FILTER (WHERE l.relpersistence <> 'p' OR \
         l.relkind = 'f'), '{{}}') AS unlogged
           FROM pg_class l
           WHERE l.oid = ANY(ARRAY({tree}))
         ) parts
         WHERE c.relkind IN ('r', 'p') AND nspname || '.' || c.relname IN ({list})"
    ))?;
    let find = |name: &String| {
        let missing = || {
            JobError::Invalid(format!(
                "the database has no table {name:?}; names are exact, without quotes or patterns"
            ))
        };
        found
            .iter()
            .find(|table| table.name() == *name)
            .cloned()
            .ok_or_else(missing)
    };
    names.iter().map(find).collect()
}

/// Returns a table's columns, without the generated ones, which are not replicated.
pub(super) fn columns(connection: &mut Connection, oid: u32) -> Result<Vec<ColumnInfo>> {
    connection.query(&format!(
        "SELECT attname AS name, atttypid::int8 AS type_oid, atttypmod AS type_modifier, \
         attnotnull AS is_required FROM pg_attribute
         WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY \
         attnum"
    ))
}

/// Returns whether the job's publication has the right options, or `None` if it does not exist.
pub(super) fn has_publication_options(
    connection: &mut Connection,
    spec: &JobSpec,
) -> Result<Option<bool>> {
    connection.value(&format!(
        "(SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate AND pubviaroot AND NOT \
         puballtables FROM pg_publication WHERE pubname = {})",
        escape_literal(&publication(spec))
    ))
}

/// Returns whether any of these tables may have rows.
pub(super) fn has_pages(connection: &mut Connection, oids: &[u32]) -> Result<bool> {
    Ok(!oids.is_empty()
        && connection.value(&format!(
            "EXISTS (SELECT FROM unnest(ARRAY{oids:?}::oid[]) id WHERE pg_relation_size(id) > 0)"
        ))?)
}
