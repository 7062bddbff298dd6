//! A checksum of a table that does not depend on the order of its rows, so that each logged change can update it.
//!
//! It is a sum of hashes (Bellare and Micciancio, "A New Paradigm for Collision-free Hashing: Incrementality at Reduced Cost",
//! 1997). With 64 bits it detects accidents, not forgeries.

use std::collections::BTreeMap;
use std::num::Wrapping;

use serde::{Deserialize, Serialize};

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
}

impl Checksum {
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
        for (column, &hash) in definition.columns.iter().zip(&row.columns) {
            match self.columns.get_mut(&column.name) {
                Some(sum) => *sum += term(hash),
                None => _ = self.columns.insert(column.name.clone(), term(hash)),
            }
        }
    }

    /// Forgets the columns that have been dropped.
    pub(super) fn retain_columns(&mut self, definition: &Definition) {
        self.columns
            .retain(|name, _| definition.columns.iter().any(|it| it.name == *name));
    }

    /// Describes the mismatch if the table, whose checksum is `actual`, has other keys than this one.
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
            let names = table.definition.columns.iter().map(|it| &it.name);
            let name = names
                .filter(|it| !table.volatile_columns.contains(it))
                .find(|it| sum(self, it) != sum(actual, it))?;
            Some(format!(
                "column {name:?} has changed outside the binary log"
            ))
        })
    }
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
        let cell = |it| Some(str::as_bytes(it).into()).filter(|_| it != "NULL");
        text.split(',').map(cell).collect()
    }

    fn apply(checksum: &mut Checksum, table: &TableInfo, change: &Change<Vec<Cell<'_>>>) {
        checksum.apply(
            &table.definition,
            &HashedChange::new(&table.definition, change),
        );
    }

    fn checksum(table: &TableInfo, rows: &[&str]) -> Checksum {
        let mut checksum = Checksum::default();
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
