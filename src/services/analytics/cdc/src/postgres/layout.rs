//! How a table is stored, and the changes of its rows that two versions of that reveal.
//!
//! PostgreSQL logs no rows for DDL. Event triggers would report it exactly, but need a superuser.
//! So a capture compares catalog entries, and errs on the side of a reload.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::table_state::{Effect, UnloggedChange};

/// The catalog entries of a table. `catalog.rs` has the query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) oid: u32,
    /// The number of the table's file, which changes when the table is truncated or rewritten.
    pub(super) file: u32,
    /// The replicated columns by their numbers, which are never reused.
    pub(super) columns: BTreeMap<i16, Column>,
    /// The highest number that a column has had.
    pub(super) last_column: i16,
    /// The columns of the index that is the replica identity, or else of the primary key.
    pub(super) key: Vec<String>,
    /// The OID of the primary key's constraint, if the replica identity is full. Only then can rows
    /// be changed while that constraint is dropped.
    pub(super) key_constraint: Option<u32>,
    /// The partitions of all levels, by OID.
    pub(super) partitions: BTreeMap<u32, Partition>,
    /// The versions of the publication and of the table's entry in it, which differ even after a
    /// change has been undone.
    pub(super) membership: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) type_oid: u32,
    pub(super) type_modifier: i32,
    pub(super) is_required: bool,
    /// The last transaction that has altered the column.
    pub(super) xmin: u32,
    /// The hashes of the enum labels anywhere in its type.
    pub(super) labels: BTreeSet<i32>,
    /// The sum of the hashes of the composite types' attributes there.
    pub(super) attributes: i64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Partition {
    /// The number of its file, which is at first its OID.
    pub(super) file: u32,
    /// The transaction that has made it a partition.
    pub(super) link: u32,
    /// Whether it may have been a table of its own before.
    pub(super) is_attached: bool,
}

impl Layout {
    /// Adds the enum labels of `newer`, which the stream may use before the next comparison.
    pub(super) fn remember_labels(&mut self, newer: &Self) {
        for (number, column) in &mut self.columns {
            if let Some(newer_column) = newer.columns.get(number) {
                column.labels.extend(&newer_column.labels);
            }
        }
    }

    /// Returns the partitions that `new` has gained, if they may have brought rows with them.
    pub(super) fn attached_partitions(&self, new: &Self) -> Vec<u32> {
        let mut added = new.partitions.clone();
        added.retain(|oid, _| !self.partitions.contains_key(oid));

        // A table that was attached together with its own partitions marks only its top.
        if added.values().any(|partition| partition.is_attached) {
            added.into_keys().collect()
        } else {
            Vec::new()
        }
    }

    /// Returns why the log may lack any changes between this layout and `new`.
    pub(super) fn gap_before(&self, new: &Self) -> Option<UnloggedChange> {
        let cause = if self.oid != new.oid {
            "the table was replaced"
        } else if self.membership != new.membership {
            "the publication was altered, and may have missed changes"
        } else {
            return None;
        };
        Some(UnloggedChange::new(cause, Effect::ReplacesRows))
    }

    /// Returns what may have changed the rows that the table had under this layout.
    /// `written_partitions` are those for which the stream has had changes since.
    pub(super) fn changes_before(
        &self,
        new: &Self,
        written_partitions: &BTreeSet<u32>,
    ) -> Vec<UnloggedChange> {
        let mut changes = Vec::new();

        let is_gone = |oid: &u32| {
            let old_link = self.partitions.get(oid).map(|partition| partition.link);
            let new_link = new.partitions.get(oid).map(|partition| partition.link);
            new_link.is_none() || (old_link.is_some() && old_link != new_link)
        };
        if self
            .partitions
            .keys()
            .chain(written_partitions)
            .any(is_gone)
        {
            let cause = "a partition was dropped or detached";
            changes.push(UnloggedChange::new(cause, Effect::RemovesRows));
        }

        // A TRUNCATE of one partition is not logged, and looks like its VACUUM FULL.
        let has_new_partition_file = new.partitions.iter().any(|(oid, partition)| {
            let old = self.partitions.get(oid);
            old.map_or(*oid, |old| old.file) != partition.file
        });
        if has_new_partition_file {
            let cause = "a partition was truncated or rewritten";
            changes.push(UnloggedChange::new(cause, Effect::RemovesRows));
        }

        if let Some(old_oid) = self.key_constraint
            && let Some(new_oid) = new.key_constraint
            && old_oid != new_oid
        {
            let cause = "its primary key was dropped and added again";
            changes.push(UnloggedChange::new(cause, Effect::ReplacesRows));
        }

        let is_rewritten = self.file != new.file || has_new_partition_file;
        for (number, column) in &new.columns {
            if let Some(change) = self.column_change(*number, column, is_rewritten) {
                let effect = if new.key.contains(&column.name) {
                    Effect::ReplacesRows
                } else {
                    Effect::ChangesRows
                };
                let cause = format!("column {} {change}", column.name);
                changes.push(UnloggedChange::new(cause, effect));
            }
        }
        changes
    }

    /// Returns the predicate of a sentence that says why a column's values may have changed.
    fn column_change(&self, number: i16, new: &Column, is_rewritten: bool) -> Option<&'static str> {
        let Some(old) = self.columns.get(&number) else {
            if number <= self.last_column {
                return Some("was generated, and is now replicated");
            }
            return is_rewritten.then_some("was added with a value for each row");
        };

        // The catalog does not show whether a rewrite had a USING clause. VACUUM FULL and CLUSTER
        // leave the columns' entries alone, except those that were added with a default.
        if is_rewritten && old.xmin != new.xmin {
            Some("was rewritten")
        } else if !old.labels.is_subset(&new.labels) {
            Some("has a renamed enum label")
        } else if old.attributes != new.attributes {
            Some("has an altered composite type")
        } else {
            None
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::postgres) const INT4: u32 = 23;

    /// Returns a layout with integer columns of these numbers and names. The key is `id`.
    pub(in crate::postgres) fn layout(columns: &[(i16, &str)]) -> Layout {
        let column = |name: &str| Column {
            name: name.to_owned(),
            type_oid: INT4,
            type_modifier: -1,
            is_required: false,
            xmin: 1,
            labels: BTreeSet::new(),
            attributes: 0,
        };
        Layout {
            oid: 100,
            file: 100,
            columns: columns
                .iter()
                .map(|(number, name)| (*number, column(name)))
                .collect(),
            last_column: columns.last().unwrap().0,
            key: vec!["id".to_owned()],
            key_constraint: None,
            partitions: BTreeMap::new(),
            membership: "1/2".to_owned(),
        }
    }

    fn plain() -> Layout {
        layout(&[(1, "id"), (2, "v")])
    }

    fn partitioned(oids: &[u32]) -> Layout {
        let partition = |oid| Partition {
            file: oid,
            link: 5,
            is_attached: false,
        };
        Layout {
            partitions: oids.iter().map(|oid| (*oid, partition(*oid))).collect(),
            ..plain()
        }
    }

    fn effects(old: &Layout, new: &Layout) -> Vec<Effect> {
        let changes = old.changes_before(new, &BTreeSet::new());
        changes.iter().map(|change| change.effect).collect()
    }

    fn column(layout: &mut Layout, number: i16) -> &mut Column {
        layout.columns.get_mut(&number).unwrap()
    }

    #[test]
    fn only_a_rewrite_together_with_an_altered_column_changes_rows() {
        let mut altered = plain();
        column(&mut altered, 2).xmin = 9;
        assert_eq!(effects(&plain(), &altered), []);

        let mut clustered = plain();
        clustered.file = 101;
        assert_eq!(effects(&plain(), &clustered), []);

        altered.file = 101;
        assert_eq!(effects(&plain(), &altered), [Effect::ChangesRows]);

        column(&mut clustered, 1).xmin = 9;
        assert_eq!(effects(&plain(), &clustered), [Effect::ReplacesRows]);
    }

    #[test]
    fn added_column_changes_rows_only_with_a_rewrite() {
        let mut added = layout(&[(1, "id"), (2, "v"), (3, "w")]);
        assert_eq!(effects(&plain(), &added), []);

        added.file = 101;
        assert_eq!(effects(&plain(), &added), [Effect::ChangesRows]);
    }

    #[test]
    fn finds_a_partition_that_came_and_went_between_two_layouts() {
        let layout = partitioned(&[201]);
        assert_eq!(effects(&layout, &partitioned(&[201, 202])), []);
        assert_eq!(effects(&layout, &partitioned(&[])), [Effect::RemovesRows]);

        assert_eq!(layout.changes_before(&layout, &[201].into()), []);
        assert_eq!(layout.changes_before(&layout, &[202].into()).len(), 1);
    }

    #[test]
    fn finds_an_enum_label_that_was_renamed_after_the_stream_used_it() {
        let mut with_typo = plain();
        column(&mut with_typo, 2).labels = [1, 2].into();
        let mut corrected = plain();
        column(&mut corrected, 2).labels = [1, 3].into();

        let mut known = plain();
        assert_eq!(effects(&known, &corrected), []);

        known.remember_labels(&with_typo);
        assert_eq!(effects(&known, &corrected), [Effect::ChangesRows]);
    }
}
