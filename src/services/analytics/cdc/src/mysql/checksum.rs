//! A checksum of a table that does not depend on the order of its rows, so that each logged change
//! can update it.
//!
//! It is a sum of hashes (Bellare and Micciancio, "A New Paradigm for Collision-free Hashing:
//! Incrementality at Reduced Cost", 1997). With 64 bits it detects accidents, not forgeries.

use std::collections::BTreeMap;
use std::num::Wrapping;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::catalog::TableInfo;
use super::row_hashes::{HashedChange, RowHashes};
use super::types::Definition;

type Sum = Wrapping<i64>;

/// The sums of the [`RowHashes`] of a table.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Checksum {
    rows: Sum,
    keys: Sum,
    /// NULL adds nothing, so adding or dropping a column keeps the rest valid.
    columns: BTreeMap<String, Sum>,
    #[serde(default)]
    whole_rows: WholeRowSum,
}

/// The sum of one hash for each row. Unlike the sums of the columns, it depends on which values are
/// in a row together.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct WholeRowSum {
    sum: Sum,
    /// See [`TableInfo::volatile_columns`].
    omitted_columns: Vec<String>,
    /// If not, as after a column was dropped, it still follows the changes but is off by an unknown
    /// constant.
    is_calibrated: bool,
}

impl Checksum {
    /// Returns the checksum of `table` without any rows.
    pub(super) fn empty(table: &TableInfo) -> Self {
        Self::omitting(table.volatile_columns.clone())
    }

    fn omitting(omitted_columns: Vec<String>) -> Self {
        Self {
            whole_rows: WholeRowSum {
                sum: Sum::default(),
                omitted_columns,
                is_calibrated: true,
            },
            ..Self::default()
        }
    }

    /// Removes all rows.
    pub(super) fn clear(&mut self) {
        *self = Self::omitting(std::mem::take(&mut self.whole_rows.omitted_columns));
    }

    pub(super) fn apply(&mut self, definition: &Definition, change: &HashedChange) {
        for (row, sign) in [(&change.removed, -1), (&change.added, 1)] {
            if let Some(row) = row {
                self.add(definition, row, Wrapping(sign));
            }
        }
    }

    fn add(&mut self, definition: &Definition, row: &RowHashes, sign: Sum) {
        let term = |hash: u64| Wrapping(hash.cast_signed()) * sign;
        self.rows += sign;
        self.keys += term(row.key);
        let mut values = Wrapping(0);
        for (column, &hash) in definition.columns.iter().zip(&row.columns) {
            match self.columns.get_mut(&column.name) {
                Some(sum) => *sum += term(hash),
                None => _ = self.columns.insert(column.name.clone(), term(hash)),
            }
            if hash != 0 && !self.whole_rows.omitted_columns.contains(&column.name) {
                values += XxHash64::oneshot(hash, column.name.as_bytes());
            }
        }
        self.whole_rows.sum += term(XxHash64::oneshot(values.0, &[]));
    }

    /// Forgets the columns that have been dropped.
    pub(super) fn retain_columns(&mut self, definition: &Definition) {
        let count = self.columns.len();
        self.columns.retain(|name, _| has_column(definition, name));
        self.whole_rows.is_calibrated &= self.columns.len() == count;
    }

    fn has_dropped_column(&self, table: &TableInfo) -> bool {
        self.columns
            .keys()
            .any(|name| !has_column(&table.definition, name))
    }

    /// Returns whether its sum of whole rows can be compared with that of `table`.
    pub(super) fn covers_whole_rows(&self, table: &TableInfo) -> bool {
        self.whole_rows.is_calibrated
            && self.whole_rows.omitted_columns == table.volatile_columns
            && !self.has_dropped_column(table)
    }

    /// Makes the sum of whole rows comparable again, if it can. `scanned` is its earlier state at
    /// the point of `actual`.
    pub(super) fn calibrate(&mut self, scanned: &Self, actual: &Self, table: &TableInfo) {
        // The scan can already lack a column that the changes since then still had.
        let is_behind_ddl = self.has_dropped_column(table) && self != scanned;
        if is_behind_ddl || self.covers_whole_rows(table) {
            return;
        }
        self.retain_columns(&table.definition);
        let whole_rows = &mut self.whole_rows;
        whole_rows.sum += actual.whole_rows.sum - scanned.whole_rows.sum;
        // Otherwise the changes since the scan were hashed with other columns, and it takes another
        // comparison.
        whole_rows.is_calibrated = whole_rows.omitted_columns == table.volatile_columns;
        whole_rows
            .omitted_columns
            .clone_from(&table.volatile_columns);
    }

    /// Describes the mismatch if the table, whose checksum is `actual`, has other keys than this
    /// one.
    pub(super) fn compare_keys(&self, actual: &Self) -> Option<String> {
        if self.rows != actual.rows {
            Some(format!(
                "the number of rows is {}, but {} according to the binary log",
                actual.rows, self.rows
            ))
        } else {
            (self.keys != actual.keys)
                .then(|| "keys have changed outside the binary log".to_owned())
        }
    }

    /// Describes the mismatch if `table`, whose checksum is `actual`, has other keys or values.
    pub(super) fn compare(&self, actual: &Self, table: &TableInfo) -> Option<String> {
        let sum = |of: &Self, name: &String| of.columns.get(name).copied().unwrap_or_default();
        self.compare_keys(actual).or_else(|| {
            let names = table.definition.columns.iter().map(|column| &column.name);
            let column = names
                .filter(|name| !table.volatile_columns.contains(name))
                .find(|name| sum(self, name) != sum(actual, name));
            match column {
                Some(name) => Some(format!(
                    "column {name:?} has changed outside the binary log"
                )),
                None if self.covers_whole_rows(table) && self.whole_rows != actual.whole_rows => {
                    Some(
                        "the rows have other combinations of values than in the binary log"
                            .to_owned(),
                    )
                }
                None => None,
            }
        })
    }
}

fn has_column(definition: &Definition, name: &str) -> bool {
    definition.columns.iter().any(|column| column.name == name)
}

#[cfg(test)]
mod tests {
    use super::super::types::{Cell, Column, Kind};
    use super::*;
    use crate::envelope::Change;

    /// Returns a table of integers, whose key is its first column.
    fn table(columns: &[&str]) -> TableInfo {
        let column = |name: &&str| Column {
            name: (*name).to_owned(),
            kind: Kind::declared("int", "").unwrap(),
            is_nullable: true,
        };
        TableInfo {
            name: "shop.t".to_owned(),
            engine: "InnoDB".to_owned(),
            estimated_rows: 0,
            definition: Definition {
                columns: columns.iter().map(column).collect(),
                key: vec![0],
            },
            auto_increment: None,
            volatile_columns: Vec::new(),
        }
    }

    fn row(text: &str) -> Vec<Cell<'_>> {
        let cell = |text| (text != "NULL").then(|| str::as_bytes(text).into());
        text.split(',').map(cell).collect()
    }

    fn apply(checksum: &mut Checksum, table: &TableInfo, change: &Change<Vec<Cell<'_>>>) {
        checksum.apply(
            &table.definition,
            &HashedChange::new(&table.definition, change),
        );
    }

    fn checksum(table: &TableInfo, rows: &[&str]) -> Checksum {
        let mut checksum = Checksum::empty(table);
        for text in rows {
            apply(&mut checksum, table, &Change::Read(row(text)));
        }
        checksum
    }

    #[test]
    fn changes_give_the_checksum_of_the_resulting_rows() {
        let table = table(&["id", "n"]);
        let mut logged = checksum(&table, &["1,1"]);
        for change in [
            Change::Insert(row("2,NULL")),
            Change::Insert(row("3,3")),
            Change::Update(Some(row("1,1")), row("4,5")),
            Change::Delete(row("3,3")),
        ] {
            apply(&mut logged, &table, &change);
        }
        assert!(logged == checksum(&table, &["2,NULL", "4,5"]));
    }

    #[test]
    fn tells_other_keys_from_other_values() {
        let table = table(&["id", "n"]);
        let logged = checksum(&table, &["1,7", "2,8"]);
        for (rows, expected) in [
            (&["2,8", "1,7"][..], "equal"),
            (&["1,8", "2,7"], "column"),
            (&["1,7", "2,NULL"], "column"),
            (&["1,7", "3,8"], "keys"),
            (&["1,7"], "the number of rows is 1, but 2"),
        ] {
            let mismatch = logged.compare(&checksum(&table, rows), &table);
            assert!(
                mismatch.as_deref().unwrap_or("equal").starts_with(expected),
                "{rows:?}"
            );
        }
    }

    #[test]
    fn notices_values_that_are_swapped_in_a_table_without_a_key() {
        let mut table = table(&["a", "b"]);
        table.definition.key.clear();
        let logged = checksum(&table, &["1,2", "2,1"]);
        assert!(
            logged
                .compare(&checksum(&table, &["2,1", "1,2"]), &table)
                .is_none()
        );
        assert!(
            logged
                .compare(&checksum(&table, &["1,1", "2,2"]), &table)
                .is_some()
        );
    }

    /// Applies a logged update that has an unlogged value in the last column, and compares with the
    /// row after that was restored.
    fn notices_restored_value(mut logged: Checksum, table: &TableInfo) -> bool {
        assert_eq!(logged.compare(&checksum(table, &["1,1,0"]), table), None);
        apply(
            &mut logged,
            table,
            &Change::Update(Some(row("1,1,9")), row("1,2,9")),
        );
        logged
            .compare(&checksum(table, &["1,2,0"]), table)
            .is_some()
    }

    #[test]
    fn notices_a_restored_value_that_a_logged_change_has_carried_into_the_topic() {
        let mut table = table(&["id", "n", "flag"]);
        assert!(notices_restored_value(checksum(&table, &["1,1,0"]), &table));
        table.volatile_columns.push("flag".to_owned());
        assert!(!notices_restored_value(
            checksum(&table, &["1,1,0"]),
            &table
        ));
    }

    #[test]
    fn is_calibrated_after_a_dropped_column_while_changes_continue() {
        let mut logged = checksum(&table(&["id", "old", "n", "flag"]), &["1,5,7,0"]);
        let table = table(&["id", "n", "flag"]);
        let scanned = logged.clone();
        logged.retain_columns(&table.definition);
        apply(
            &mut logged,
            &table,
            &Change::Update(Some(row("1,7,0")), row("1,1,0")),
        );
        let actual = checksum(&table, &["1,7,0"]);
        assert!(!notices_restored_value(logged.clone(), &table));
        logged.calibrate(&scanned, &actual, &table);
        assert!(notices_restored_value(logged, &table));
    }

    #[test]
    fn is_calibrated_after_a_version_without_the_sum_of_whole_rows() {
        let mut table = table(&["id", "n", "flag", "now"]);
        table.volatile_columns.push("now".to_owned());
        let actual = checksum(&table, &["1,1,0,5"]);
        let mut stored = serde_json::to_value(checksum(&table, &["1,1,0,4"])).unwrap();
        stored
            .as_object_mut()
            .unwrap()
            .remove("whole_rows")
            .unwrap();
        let mut logged: Checksum = serde_json::from_value(stored).unwrap();
        for _ in 0..2 {
            assert!(!notices_restored_value(logged.clone(), &table));
            logged.calibrate(&logged.clone(), &actual, &table);
        }
        assert!(notices_restored_value(logged, &table));
    }

    #[test]
    fn stays_valid_when_columns_are_dropped_and_added_without_values() {
        let logged = checksum(&table(&["id", "a", "b"]), &["1,2,3"]);
        let altered = table(&["id", "c", "b"]);
        let differs = |row| {
            logged
                .compare(&checksum(&altered, &[row]), &altered)
                .is_some()
        };
        assert!(!differs("1,NULL,3") && differs("1,2,3") && differs("1,NULL,4"));
    }
}
