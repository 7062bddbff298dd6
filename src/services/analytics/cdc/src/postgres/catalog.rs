//! Queries of the system catalogs.
//!
//! A capture checks its tables about once a second, in two steps. [`list`] returns a *fingerprint*
//! of each table's catalog entries, which is cheap. [`describe`] then reads the tables whose
//! fingerprints have changed. Neither waits for a lock.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use tailwater_analytics_api::{JobSpec, TableRules};

use super::connection::Connection;
use super::layout::Layout;
use super::user_types::{UserTypes, used_by};
use crate::Result;
use crate::job_type::settings;

/// The numbers of tables in one query, which keep its result within the connection's limit.
const FINGERPRINTS_PER_QUERY: usize = 10_000;
const DESCRIPTIONS_PER_QUERY: usize = 16;

/// The options of a publication.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct Publication {
    /// Whether it publishes inserts, updates, deletes and truncations.
    pub(super) has_all_operations: bool,
    /// Whether it publishes the changes of a partition as those of its partitioned table.
    pub(super) is_via_root: bool,
}

/// A table that the job's settings select.
#[derive(Deserialize)]
pub(super) struct Listing {
    pub(super) oid: u32,
    /// The name in the job's settings.
    pub(super) name: String,
    pub(super) fingerprint: i64,
}

/// A column of a table's key, with what a query needs to compare its values.
#[derive(Clone, Deserialize)]
pub(super) struct KeyColumn {
    pub(super) name: String,
    /// The quoted name of its type, without a modifier.
    pub(super) type_name: String,
    /// The quoted schema of its comparison operators.
    pub(super) operator_schema: String,
}

/// Everything that the catalog says about a table.
#[derive(Clone, Deserialize)]
pub(super) struct TableInfo {
    pub(super) schema: String,
    pub(super) table: String,
    /// The name for statements.
    pub(super) quoted: String,
    pub(super) is_partitioned: bool,
    pub(super) has_full_identity: bool,
    pub(super) fingerprint: i64,
    pub(super) layout: Layout,
    pub(super) key_columns: Vec<KeyColumn>,
    /// The values that older rows have in the columns that were added with a default, by number.
    pub(super) fills: BTreeMap<i16, Vec<String>>,
    pub(super) types: UserTypes,
    pub(super) estimated_rows: u64,
    /// Whether the publication has the table under its own name.
    pub(super) is_published: bool,
    /// Whether the publication has a row filter or a column list for it.
    pub(super) is_filtered: bool,
    /// Whether the user may read all its rows.
    pub(super) may_read: bool,
    /// Whether the user owns both the table and the publication.
    pub(super) may_publish: bool,
    /// The quoted names of the table or its partitions that lack a suitable replica identity.
    pub(super) without_identity: Vec<String>,
    /// The quoted names of the table or its partitions that write no log.
    pub(super) unlogged: Vec<String>,
    /// The generated columns that are not replicated.
    generated: Option<String>,
    /// The array columns that have no placeholder for an unchanged value, and would need one.
    unprotected_arrays: Option<String>,
    /// The tables that inherit from this one, by their names in the job's settings.
    children: Vec<String>,
}

impl TableInfo {
    /// Returns its name in the job's settings.
    pub(super) fn name(&self) -> String {
        format!("{}.{}", self.schema, self.table)
    }

    /// Returns a reference that includes partitions, but no tables that inherit from it.
    pub(super) fn reference(&self) -> String {
        if self.is_partitioned {
            self.quoted.clone()
        } else {
            format!("ONLY {}", self.quoted)
        }
    }

    /// Returns whether a column of the key is missing from the log.
    pub(super) fn has_generated_key(&self) -> bool {
        let columns = self.layout.columns.values();
        let replicated = BTreeSet::from_iter(columns.map(|column| &column.name));
        self.layout
            .key
            .iter()
            .any(|name| !replicated.contains(name))
    }

    /// Returns the statements that make the database log all changes of the table.
    pub(super) fn logging_fixes(&self) -> Vec<String> {
        let mut fixes = Vec::new();
        for relation in &self.unlogged {
            fixes.push(format!("ALTER TABLE {relation} SET LOGGED;"));
        }
        for relation in &self.without_identity {
            fixes.push(format!(
                "ALTER TABLE {relation} REPLICA IDENTITY FULL; -- or add a primary key, which \
                 merging needs"
            ));
        }
        fixes
    }

    /// Returns what the table's topic lacks, or may come to lack.
    pub(super) fn warnings(&self, rules: &TableRules) -> Vec<String> {
        let name = self.name();
        let mut warnings = Vec::new();
        if let Some(columns) = &self.generated {
            warnings.push(format!(
                "the generated columns of {name} are not captured: {columns}; PostgreSQL logs \
                 only stored ones, from version 18 with publish_generated_columns"
            ));
        }
        if let Some(child) = self.children.iter().find(|child| !rules.selects(child)) {
            warnings.push(format!(
                "the rows of {child}, which inherits from {name}, are not captured; add it to \
                 --tables, which gives it its own topic"
            ));
        }
        if let Some(columns) = &self.unprotected_arrays {
            warnings.push(format!(
                "unless {name} has REPLICA IDENTITY FULL, an update can pause it if an array \
                 exceeds 2 KB: {columns}"
            ));
        }
        warnings
    }
}

pub(super) fn publication_name(spec: &JobSpec) -> String {
    settings(spec).publication_name(&spec.name)
}

/// Returns the options of the job's publication, or `None` if it does not exist.
pub(super) fn publication(
    connection: &mut Connection,
    spec: &JobSpec,
) -> Result<Option<Publication>> {
    let name = escape_literal(&publication_name(spec));
    connection.query_one(&format!(
        r"SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate AS has_all_operations,
              pubviaroot AS is_via_root
          FROM pg_publication WHERE pubname = {name}"
    ))
}

/// An expression for the OIDs of `c`, a row of `pg_class`, and of its partitions. Unlike
/// `pg_partition_tree`, it waits for no lock.
const PARTITION_TREE: &str = r"
    ARRAY(WITH RECURSIVE tree(id) AS (
        SELECT c.oid
        UNION ALL
        SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = id WHERE c.relkind = 'p')
    SELECT id FROM tree)";

/// Returns an expression for the fingerprint of `c`, a row of `pg_class`. It covers the version of
/// each catalog entry that [`describe`] depends on.
fn fingerprint_expression(spec: &JobSpec) -> String {
    let publication = escape_literal(&publication_name(spec));
    let types = used_by("SELECT atttypid FROM pg_attribute WHERE attrelid = c.oid");
    format!(
        r"(SELECT coalesce(sum(hashtext(version::text)), 0)::int8
          FROM (SELECT {PARTITION_TREE} AS tree, {types} AS types OFFSET 0) parts, LATERAL (
              SELECT (oid, xmin)::text FROM pg_class WHERE oid = ANY(tree)
              UNION ALL SELECT (inhrelid, xmin)::text FROM pg_inherits WHERE inhparent = ANY(tree)
              UNION ALL SELECT (indexrelid, xmin)::text FROM pg_index WHERE indrelid = c.oid
              UNION ALL SELECT (oid, xmin)::text FROM pg_publication_rel WHERE prrelid = c.oid
              UNION ALL SELECT (oid, xmin)::text FROM pg_publication WHERE pubname = {publication}
              UNION ALL SELECT (oid, xmin)::text FROM pg_enum WHERE enumtypid = ANY(types)
              UNION ALL SELECT (attrelid, attnum, xmin)::text FROM pg_attribute
                  WHERE attnum > 0 AND attrelid = ANY(
                      c.oid || ARRAY(SELECT typrelid FROM pg_type WHERE oid = ANY(types)))
          ) versions(version))"
    )
}

/// Returns the fingerprint of the table with this OID, unless it has been dropped.
pub(super) fn fingerprint(
    connection: &mut Connection,
    spec: &JobSpec,
    oid: u32,
) -> Result<Option<i64>> {
    let fingerprint = fingerprint_expression(spec);
    connection.value(&format!(
        "(SELECT {fingerprint} FROM pg_class c WHERE c.oid = {oid})"
    ))
}

/// Returns the tables that `rules` select. A pattern selects either a partitioned table or its
/// partitions, whichever the publication sends.
pub(super) fn list(
    connection: &mut Connection,
    spec: &JobSpec,
    rules: &TableRules,
    is_via_root: bool,
) -> Result<Vec<Listing>> {
    #[derive(Deserialize)]
    struct Name {
        oid: u32,
        name: String,
    }

    const TABLES: &str = "pg_class c JOIN pg_namespace n ON n.oid = relnamespace";
    const NAME: &str = "nspname || '.' || relname";
    let named = Vec::from_iter(rules.named_tables().map(escape_literal)).join(", ");
    let by_pattern = match (settings(spec).has_table_patterns(), is_via_root) {
        (false, _) => "false",
        (true, true) => "relpersistence = 'p' AND NOT relispartition",
        (true, false) => "relpersistence = 'p' AND relkind = 'r'",
    };
    let mut names: Vec<Name> = connection.query(&format!(
        r"SELECT c.oid::int8, {NAME} AS name FROM {TABLES}
          WHERE relkind IN ('r', 'p') AND ({by_pattern} OR {NAME} = ANY(ARRAY[{named}]::text[]))"
    ))?;
    names.retain(|table| rules.selects(&table.name));

    let fingerprint = fingerprint_expression(spec);
    let mut listings = Vec::new();
    for batch in names.chunks(FINGERPRINTS_PER_QUERY) {
        let oids = Vec::from_iter(batch.iter().map(|table| table.oid));
        listings.extend(connection.query::<Listing>(&format!(
            r"SELECT c.oid::int8, {NAME} AS name, {fingerprint} AS fingerprint FROM {TABLES}
              WHERE c.oid = ANY(ARRAY{oids:?}::oid[])"
        ))?);
    }
    Ok(listings)
}

/// Returns a FROM clause with a row for each key column of `class`, a row of `pg_class`. The column
/// `place` has their order. A deferrable key does not count, because it is not always unique.
fn key_clause(class: &str) -> String {
    format!(
        r"pg_index, unnest(indkey::int2[], indclass::oid[]) WITH ORDINALITY k(number, class, place),
          pg_attribute
          WHERE indrelid = {class}.oid AND indimmediate AND place <= indnkeyatts
              AND CASE {class}.relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
              AND attrelid = indrelid AND attnum = number"
    )
}

/// Returns an expression for the names of the key columns of `class`.
fn key_names(class: &str) -> String {
    let clause = key_clause(class);
    format!("ARRAY(SELECT attname FROM {clause} ORDER BY place)")
}

/// A condition for `a`, a row of `pg_attribute`, that the publication `p` has its values.
const IS_REPLICATED: &str =
    "(a.attgenerated = '' OR a.attgenerated::text = coalesce(to_json(p)->>'pubgencols', ''))";

/// Returns an expression for the [`Layout`] of `c`, given its partitions in `tree`, the publication
/// `p`, and its entry `m` there.
///
/// ATTACH PARTITION updates the entries of all columns with the command that links the table. Only
/// CREATE TABLE leaves earlier ones.
fn layout_expression() -> String {
    let types = used_by("SELECT a.atttypid");
    let key = key_names("c");
    format!(
        r"json_build_object(
            'oid', c.oid::int8,
            'file', c.relfilenode::int8,
            'last_column', c.relnatts,
            'key', {key},
            'key_constraint', (
                SELECT oid::int8 FROM pg_constraint
                WHERE conrelid = c.oid AND contype = 'p' AND c.relreplident = 'f'),
            'membership', concat(p.oid, '/', p.xmin, '/', m.oid),
            'columns', (
                SELECT coalesce(json_object_agg(attnum, json_build_object(
                    'name', attname,
                    'type_oid', atttypid::int8,
                    'type_modifier', atttypmod,
                    'is_required', attnotnull,
                    'xmin', a.xmin::text::int8,
                    'labels', ARRAY(
                        SELECT hashtext(e.oid || ' ' || enumlabel) FROM pg_enum e
                        WHERE enumtypid = ANY({types})),
                    'attributes', (
                        SELECT coalesce(sum(hashtext(attrelid || ' ' || attnum)), 0)
                        FROM pg_attribute
                        WHERE attnum > 0 AND NOT attisdropped AND attrelid = ANY(ARRAY(
                            SELECT typrelid FROM pg_type WHERE oid = ANY({types}))))
                )), '{{}}')
                FROM pg_attribute a
                WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND {IS_REPLICATED}),
            'partitions', (
                SELECT coalesce(json_object_agg(l.oid, json_build_object(
                    'file', coalesce(nullif(l.relfilenode, 0), l.oid)::int8,
                    'link', i.xmin::text::int8,
                    'is_attached', NOT EXISTS (
                        SELECT FROM pg_attribute a
                        WHERE attrelid = l.oid AND attnum > 0 AND NOT attisdropped
                            AND a.xmin = i.xmin AND a.cmin::text::int8 < i.cmin::text::int8)
                )), '{{}}')
                FROM pg_class l JOIN pg_inherits i ON inhrelid = l.oid
                WHERE l.oid = ANY(tree) AND l.oid <> c.oid))"
    )
}

/// An expression for [`TableInfo::fills`]. Each partition has its own numbers and values.
const FILLS: &str = r"(
    SELECT coalesce(json_object_agg(attnum, fills), '{}') FROM (
        SELECT a.attnum, array_agg(DISTINCT array_to_string(part.attmissingval, '')) AS fills
        FROM pg_attribute a JOIN pg_attribute part USING (attname)
        WHERE a.attrelid = c.oid AND part.attrelid = ANY(tree) AND part.atthasmissing
        GROUP BY a.attnum) filled)";

/// Returns the tables with these OIDs, except those that have been dropped.
pub(super) fn describe(
    connection: &mut Connection,
    spec: &JobSpec,
    oids: &[u32],
) -> Result<Vec<TableInfo>> {
    let publication = escape_literal(&publication_name(spec));
    let fingerprint = fingerprint_expression(spec);
    let layout = layout_expression();
    let types = UserTypes::expression();
    let key_clause = key_clause("c");
    let key = key_names("c");
    let own_key = key_names("l");

    let mut tables = Vec::new();
    for oids in oids.chunks(DESCRIPTIONS_PER_QUERY) {
        tables.extend(connection.query::<TableInfo>(&format!(
            r"SELECT nspname AS schema, c.relname AS table, c.relkind = 'p' AS is_partitioned,
                quote_ident(nspname) || '.' || quote_ident(c.relname) AS quoted,
                c.relreplident = 'f' AS has_full_identity,
                coalesce(has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
                    AND NOT row_security_active(c.oid), false) AS may_read,
                {fingerprint} AS fingerprint, {layout} AS layout, {FILLS} AS fills,
                {types} AS types, storage.*, attributes.*,
                ARRAY(
                    SELECT json_build_object(
                        'name', attname,
                        'type_name', format_type(atttypid, -1),
                        'operator_schema', (
                            SELECT opcnamespace::regnamespace FROM pg_opclass WHERE oid = class))
                    FROM {key_clause} ORDER BY place) AS key_columns,
                ARRAY(
                    SELECT (SELECT nspname FROM pg_namespace WHERE oid = relnamespace)
                        || '.' || relname
                    FROM pg_inherits JOIN pg_class child ON child.oid = inhrelid
                    WHERE inhparent = c.oid AND NOT relispartition) AS children,
                c.oid IN (
                    SELECT relid FROM pg_publication, pg_get_publication_tables(pubname::text)
                    WHERE pubname = {publication}) AS is_published,
                coalesce(to_json(m)->>'prqual', to_json(m)->>'prattrs') IS NOT NULL AS is_filtered,
                coalesce(pg_has_role(c.relowner, 'USAGE') AND pg_has_role(p.pubowner, 'USAGE')
                    AND NOT p.puballtables AND m.oid IS NULL, false) AS may_publish
            FROM pg_class c
            JOIN pg_namespace n ON n.oid = relnamespace
            LEFT JOIN pg_publication p ON pubname = {publication}
            LEFT JOIN pg_publication_rel m ON prrelid = c.oid AND prpubid = p.oid,
            LATERAL (
                SELECT string_agg(attname, ', ') FILTER (WHERE NOT {IS_REPLICATED}) AS generated,
                    string_agg(attname, ', ') FILTER (
                        WHERE c.relreplident <> 'f' AND atttypid = ANY(
                            '{{_bool,_int2,_float4,_float8,_numeric,_date,_timestamp}}'::regtype[])
                    ) AS unprotected_arrays
                FROM pg_attribute a WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
            ) attributes,
            LATERAL (
                SELECT array_agg(l.oid) AS tree,
                    coalesce(sum(greatest(l.reltuples, pg_stat_get_live_tuples(l.oid)))
                        FILTER (WHERE l.relkind = 'r'), 0)::int8 AS estimated_rows,
                    coalesce(array_agg(l.oid::regclass::text) FILTER (
                        WHERE l.relreplident <> 'f'
                            AND (l.relreplident = 'n' OR {own_key} = '{{}}' OR {own_key} <> {key})
                    ), '{{}}') AS without_identity,
                    coalesce(array_agg(l.oid::regclass::text) FILTER (
                        WHERE l.relpersistence <> 'p' OR l.relkind = 'f'), '{{}}') AS unlogged
                FROM pg_class l WHERE l.oid = ANY({PARTITION_TREE})
            ) storage
            WHERE c.oid = ANY(ARRAY{oids:?}::oid[])"
        ))?);
    }
    Ok(tables)
}

/// Returns the open transactions that have written to a table or its partitions.
pub(super) fn writers(connection: &mut Connection, layout: &Layout) -> Result<BTreeSet<String>> {
    let oids = Vec::from_iter(layout.partitions.keys().chain([&layout.oid]));
    connection.value(&format!(
        r"ARRAY(SELECT virtualtransaction FROM pg_locks
              WHERE relation = ANY(ARRAY{oids:?}::oid[]) AND mode = 'RowExclusiveLock' AND granted
                  AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"
    ))
}

/// Returns whether any of these tables may have rows. It waits for their locks.
pub(super) fn has_pages(connection: &mut Connection, oids: &[u32]) -> Result<bool> {
    connection.value(&format!(
        "EXISTS (SELECT FROM unnest(ARRAY{oids:?}::oid[]) id WHERE pg_relation_size(id) > 0)"
    ))
}
