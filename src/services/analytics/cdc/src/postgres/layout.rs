//! The changes of a table's rows that are not in the log, as two versions of its catalog entries
//! reveal them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::user_types::used_by;
use crate::recovery::Divergence;

const TEXT_OID: u32 = 25;
const VARCHAR_OID: u32 = 1043;
const NUMERIC_OID: u32 = 1700;
/// `smallint`, `integer` and `bigint`.
const INTEGER_OIDS: [u32; 3] = [21, 23, 20];

/// A possible change of rows. If it has a transaction ID, it is none provided that the log has a
/// TRUNCATE in that transaction.
pub(super) type Finding = (Divergence, Option<u32>);

/// How a table is stored. A file's number changes when it is truncated or rewritten, and is at
/// first its table's OID.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Layout {
    file: u32,
    /// The last transaction that has changed its entry in `pg_class`.
    #[serde(default)]
    xmin: u32,
    /// By their numbers, which are never reused.
    columns: BTreeMap<i16, ColumnVersion>,
    /// The highest number so far.
    last_column: i16,
    /// The numbers of the generated columns, which are not in `columns`.
    #[serde(default)]
    generated: BTreeSet<i16>,
    /// Those of all levels, by OID.
    partitions: BTreeMap<u32, Partition>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct ColumnVersion {
    name: String,
    type_oid: u32,
    /// `None` for `varchar`, whose length changes no value.
    type_modifier: Option<i32>,
    /// The last transaction that has altered it.
    xmin: u32,
    /// Whether the rows from before it was added have a default.
    is_filled: bool,
    /// The hashes of the enum labels anywhere in its type.
    labels: BTreeSet<i32>,
    /// The sum of the hashes of the composite types' attributes there.
    attributes: i64,
}

impl ColumnVersion {
    /// Returns whether `new` is a larger integer, or a `numeric` with more digits and the same
    /// scale.
    fn widens_to(&self, new: &Self) -> bool {
        if (self.type_oid, new.type_oid) == (NUMERIC_OID, NUMERIC_OID) {
            // The upper half has the precision, and the lower half the scale.
            let modifiers = self.type_modifier.zip(new.type_modifier);
            return modifiers
                .is_some_and(|(old, new)| (0..new).contains(&old) && old & 0xffff == new & 0xffff);
        }
        let rank = |column: &Self| INTEGER_OIDS.iter().position(|oid| *oid == column.type_oid);
        rank(self).is_some() && rank(self) < rank(new)
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Partition {
    file: u32,
    /// See [`Layout::xmin`].
    #[serde(default)]
    xmin: u32,
    /// The transaction that has made it a partition.
    link: u32,
    /// Whether it may have been a table of its own before.
    attached: bool,
}

impl Divergence {
    pub(super) fn lost_partition() -> Self {
        Self::new(
            "a partition was truncated, rewritten, detached or dropped",
            true,
        )
    }
}

impl Layout {
    /// Returns an expression for the layout of `c`, a row of `pg_class`, where `tree` is an array
    /// of its OID and its partitions'.
    ///
    /// ATTACH PARTITION updates the entries of all columns with the command that links the table.
    /// Only CREATE TABLE leaves earlier ones.
    pub(super) fn expression() -> String {
        let used = used_by("SELECT a.atttypid");
        format!(
            "json_strip_nulls(json_build_object(
            'file', c.relfilenode::int8, 'xmin', c.xmin::text::int8, 'last_column', c.relnatts,
            'generated', ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = c.oid AND NOT \
             attisdropped AND attgenerated <> ''),
            'columns', (
                SELECT coalesce(json_object_agg(attnum, json_build_object(
                    'name', attname, 'type_oid', atttypid::int8, 'xmin', a.xmin::text::int8,
                    'type_modifier', CASE WHEN atttypid <> 'varchar'::regtype THEN atttypmod END,
                    'is_filled', attname = ANY(ARRAY(SELECT attname FROM pg_attribute WHERE \
             attrelid = ANY(tree) AND atthasmissing)),
                    'labels', ARRAY(SELECT hashtext(e.oid || ' ' || enumlabel) FROM pg_enum e \
             WHERE enumtypid = ANY({used})),
                    'attributes', (
                        SELECT coalesce(sum(hashtext(attrelid || ' ' || attnum)), 0) FROM \
             pg_attribute
                        WHERE attrelid = ANY(ARRAY(SELECT typrelid FROM pg_type WHERE oid = \
             ANY({used}))) AND attnum > 0 AND NOT attisdropped
                    )
                )), '{{}}')
                FROM pg_attribute a WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND \
             attgenerated = ''
            ),
            'partitions', (
                SELECT coalesce(json_object_agg(l.oid, json_build_object(
                    'file', coalesce(nullif(l.relfilenode, 0), l.oid)::int8, 'xmin', \
             l.xmin::text::int8, 'link', i.xmin::text::int8,
                    'attached', NOT EXISTS (
                        SELECT FROM pg_attribute a WHERE attrelid = l.oid AND attnum > 0 AND NOT \
             attisdropped AND a.xmin = i.xmin AND a.cmin::text::int8 < i.cmin::text::int8
                    )
                )), '{{}}')
                FROM pg_class l JOIN pg_inherits i ON inhrelid = l.oid WHERE l.oid = ANY(tree) AND \
             l.oid <> c.oid
            )
        ))"
        )
    }

    pub(super) fn has_column(&self, name: &str) -> bool {
        self.columns.values().any(|column| column.name == name)
    }

    pub(super) fn has_partition(&self, oid: u32) -> bool {
        self.partitions.contains_key(&oid)
    }

    /// Returns the partitions that `new` has gained, if they may have brought rows with them.
    pub(super) fn attached_in(&self, new: &Self) -> Vec<u32> {
        let added = new
            .partitions
            .iter()
            .filter(|(oid, _)| !self.has_partition(**oid));
        if added.clone().any(|(_, partition)| partition.attached) {
            added.map(|(oid, _)| *oid).collect()
        } else {
            Vec::new()
        }
    }

    fn compare_partitions(&self, new: &Self) -> Vec<Finding> {
        let mut found = Vec::new();
        if self.partitions.iter().any(|(oid, old)| {
            new.partitions
                .get(oid)
                .is_none_or(|now| now.link != old.link)
        }) {
            found.push((Divergence::lost_partition(), None));
        }
        for (oid, now) in &new.partitions {
            if now.file
                != self
                    .partitions
                    .get(oid)
                    .map_or(*oid, |partition| partition.file)
            {
                found.push((Divergence::lost_partition(), Some(now.xmin)));
            }
        }
        found
    }

    fn compare_column(&self, new: &Self, number: i16, key: &[String]) -> Option<Finding> {
        let old = self.columns.get(&number);
        let column = &new.columns[&number];
        let is_retyped = |old: &ColumnVersion| {
            (old.type_oid, old.type_modifier) != (column.type_oid, column.type_modifier)
                && (old.type_oid, column.type_oid) != (VARCHAR_OID, TEXT_OID)
        };
        let is_key = key.contains(&column.name);
        let is_rewritten = self.file != new.file;
        let mut transaction = None;
        let (change, is_routine) = match old {
            Some(old) if old.name != column.name => ("has a new name", false),
            Some(old) if old.widens_to(column) && !is_rewritten && !is_key => return None,
            // A rewrite may have had a USING clause, and a record's key includes its type.
            Some(old) if old.widens_to(column) => ("has a wider type", true),
            Some(old) if is_retyped(old) => ("has a new type", false),
            Some(old) if !old.labels.is_subset(&column.labels) => {
                ("has a renamed enum label", false)
            }
            Some(old) if old.attributes != column.attributes => {
                ("has an altered composite type", false)
            }
            None if self.generated.contains(&number) => ("is no longer generated", true),
            None if column.is_filled => ("was added with a default", true),
            None if self.has_column(&column.name) => ("was dropped and added again", true),
            // VACUUM FULL and CLUSTER alter only the filled columns, as every rewrite does. That
            // looks the same as USING.
            _ if is_rewritten && old.is_none_or(|old| old.xmin != column.xmin) => {
                transaction = (old.is_some() && new.xmin != column.xmin).then_some(new.xmin);
                (
                    "may have been rewritten",
                    old.is_none_or(|old| old.is_filled && !is_key),
                )
            }
            // One may have been written under the name that another has now.
            Some(old) if column.labels.len() > old.labels.len() + 1 => {
                ("has several new enum labels", true)
            }
            _ => return None,
        };
        let divergence = Divergence {
            cause: format!("column {} {change}", column.name),
            removes_keys: is_key,
            is_routine: is_routine && (old.is_some() || !is_key),
        };
        Some((divergence, transaction))
    }

    /// Becomes `new`, but keeps dropped columns. Returns what may have changed existing rows in
    /// between.
    pub(super) fn advance(&mut self, new: &Self, key: &[String]) -> Vec<Finding> {
        let mut found = self.compare_partitions(new);
        // Its name is unknown, and a later column may have it.
        let is_dropped =
            |number| !new.columns.contains_key(&number) && !new.generated.contains(&number);
        if (self.last_column..=new.last_column).skip(1).any(is_dropped) {
            found.push((Divergence::routine("a column was added and dropped"), None));
        }
        if !new.generated.is_subset(&self.generated) && self.columns.keys().copied().any(is_dropped)
        {
            let cause = "a generated column may have the name of a dropped one";
            found.push((Divergence::routine(cause), None));
        }
        found.extend(
            new.columns
                .keys()
                .filter_map(|number| self.compare_column(new, *number, key)),
        );
        self.file = new.file;
        self.xmin = new.xmin;
        self.last_column = new.last_column;
        self.generated.clone_from(&new.generated);
        self.partitions.clone_from(&new.partitions);
        self.columns.extend(new.columns.clone());
        found
    }
}
