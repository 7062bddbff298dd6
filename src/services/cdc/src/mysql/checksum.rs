//! A checksum of a table that does not depend on the order of its rows, so that each logged change can update it.
//!
//! It is a sum of hashes (Bellare and Micciancio, "A New Paradigm for Collision-free Hashing: Incrementality at Reduced Cost",
//! 1997). With 64 bits it detects accidents, not forgeries.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::num::Wrapping;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::catalog::TableInfo;
use super::types::{Cell, Definition, Kind};
use crate::envelope::Change;
use crate::recovery::Divergence;

type Sum = Wrapping<i64>;

/// The sums over a table's rows. They are stored, so the hash of a value must never change.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Checksum {
    rows: Sum,
    keys: Sum,
    /// For each column, its values hashed with their keys. NULL adds nothing, so adding or dropping a column keeps the rest valid.
    columns: BTreeMap<String, Sum>,
}

impl Checksum {
    pub(super) fn apply(&mut self, definition: &Definition, change: &Change<Vec<Cell<'_>>>) {
        let (removed, added) = match change {
            Change::Read(row) | Change::Insert(row) => (None, Some(row)),
            Change::Update(old, new) => (old.as_ref(), Some(new)),
            Change::Delete(row) => (Some(row), None),
            Change::Truncate => return *self = Self::default(),
        };
        for (row, sign) in [(removed, -1), (added, 1)] {
            if let Some(row) = row {
                self.add(definition, row, Wrapping(sign));
            }
        }
    }

    fn add(&mut self, definition: &Definition, row: &[Cell<'_>], sign: Sum) {
        let hash = |seed, index: usize| {
            let value = canonical(&definition.columns[index].kind, row.get(index)?.as_ref()?);
            Some(XxHash64::oneshot(seed, &value))
        };
        let term = |hash: u64| Wrapping(hash.cast_signed()) * sign;
        let key = definition
            .key
            .iter()
            .fold(0, |seed, index| hash(seed, *index).unwrap_or(seed));
        self.rows += sign;
        self.keys += term(key);
        for (index, column) in definition.columns.iter().enumerate() {
            let value = term(hash(key, index).unwrap_or(0));
            match self.columns.get_mut(&column.name) {
                Some(sum) => *sum += value,
                None => _ = self.columns.insert(column.name.clone(), value),
            }
        }
    }

    /// Forgets the columns that have been dropped.
    pub(super) fn retain_columns(&mut self, definition: &Definition) {
        self.columns
            .retain(|name, _| definition.columns.iter().any(|it| it.name == *name));
    }

    /// Takes the columns from a snapshot that has repeated all rows. Such a snapshot removes no key from the topic.
    pub(super) fn replace_columns(&mut self, snapshot: Self) {
        self.columns = snapshot.columns;
    }

    /// Returns the mismatch if the table, whose checksum is `actual`, has other keys than this one.
    pub(super) fn compare_keys(&self, actual: &Self) -> Option<Divergence> {
        ((self.rows, self.keys) != (actual.rows, actual.keys)).then(|| {
            let cause = format!(
                "rows were inserted or deleted with sql_log_bin=0 or by a cascade (rows in the table: {}, by the log: {})",
                actual.rows, self.rows
            );
            Divergence::new(cause, true)
        })
    }

    /// Returns the mismatch if `table`, whose checksum is `actual`, has other keys or values.
    pub(super) fn compare(&self, actual: &Self, table: &TableInfo) -> Option<Divergence> {
        let sum = |of: &Self, name: &String| of.columns.get(name).copied().unwrap_or_default();
        self.compare_keys(actual).or_else(|| {
            let names = table.definition.columns.iter().map(|it| &it.name);
            // A virtual column can depend on the session or the time, and its inputs are compared anyway.
            let name = names
                .filter(|it| !table.virtual_columns.contains(it))
                .find(|it| sum(self, it) != sum(actual, it))?;
            let cause = format!("column {name} was written with sql_log_bin=0 or by a cascade");
            Some(Divergence::new(cause, false))
        })
    }
}

/// Returns the same bytes for a value from a query and from the log, also after a conversion to another character set.
fn canonical<'a>(kind: &Kind, value: &'a [u8]) -> Cow<'a, [u8]> {
    let converted = match kind {
        Kind::Float | Kind::Double => float_bytes(value).map(|it| it.to_vec().into()),
        Kind::Json => Some(canonical_json(value).into()),
        Kind::Text(_) | Kind::Inet => kind.text(value).map(|text| match text {
            Cow::Borrowed(text) => text.as_bytes().into(),
            Cow::Owned(text) => text.into_bytes().into(),
        }),
        _ => None,
    };
    converted.unwrap_or(value.into())
}

fn float_bytes(text: &[u8]) -> Option<[u8; 8]> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    // The addition removes the sign of a zero.
    Some((number + 0.0).to_le_bytes())
}

/// Removes the spaces between tokens, the line breaks in the server's Base64, and the notation of fractions.
fn canonical_json(mut text: &[u8]) -> Vec<u8> {
    let (mut canonical, mut is_in_string) = (Vec::with_capacity(text.len()), false);
    while let Some(&first) = text.first() {
        let is_number = !is_in_string && (first == b'-' || first.is_ascii_digit());
        let length = match first {
            b'\\' => text.len().min(2),
            _ if is_number => text
                .iter()
                .take_while(|it| it.is_ascii_digit() || b"+-.eE".contains(it))
                .count(),
            _ => 1,
        };
        let token;
        (token, text) = text.split_at(length);
        is_in_string ^= first == b'"';
        if is_number
            && token.iter().any(|it| b".eE".contains(it))
            && let Some(bytes) = float_bytes(token)
        {
            canonical.extend(bytes);
        } else if first != b'\n' && (is_in_string || first != b' ') {
            canonical.extend(token);
        }
    }
    canonical
}

#[cfg(test)]
mod tests {
    use super::super::types::Column;
    use super::*;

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
            virtual_columns: Vec::new(),
        }
    }

    fn row(text: &str) -> Vec<Cell<'_>> {
        let cell = |it| Some(str::as_bytes(it).into()).filter(|_| it != "NULL");
        text.split(',').map(cell).collect()
    }

    fn checksum(table: &TableInfo, rows: &[&str]) -> Checksum {
        let mut checksum = Checksum::default();
        for text in rows {
            checksum.apply(&table.definition, &Change::Read(row(text)));
        }
        checksum
    }

    #[test]
    fn changes_give_the_checksum_of_the_resulting_rows() {
        let table = table(&["id", "n"]);
        let mut logged = checksum(&table, &["9,9"]);
        for change in [
            Change::Truncate,
            Change::Insert(row("1,1")),
            Change::Insert(row("2,NULL")),
            Change::Insert(row("3,3")),
            Change::Update(Some(row("1,1")), row("4,5")),
            Change::Delete(row("3,3")),
        ] {
            logged.apply(&table.definition, &change);
        }
        assert!(logged == checksum(&table, &["2,NULL", "4,5"]));
    }

    #[test]
    fn tells_other_keys_from_other_values() {
        let table = table(&["id", "n"]);
        let logged = checksum(&table, &["1,7", "2,8"]);
        for (rows, removes_keys) in [
            (&["2,8", "1,7"][..], None),
            (&["1,8", "2,7"], Some(false)),
            (&["1,7", "2,NULL"], Some(false)),
            (&["1,7", "3,8"], Some(true)),
            (&["1,7"], Some(true)),
        ] {
            let mismatch = logged.compare(&checksum(&table, rows), &table);
            assert_eq!(mismatch.map(|it| it.removes_keys), removes_keys, "{rows:?}");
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

    #[test]
    fn ignores_only_the_notation_of_json() {
        let is_same =
            |a: &str, b: &str| canonical_json(a.as_bytes()) == canonical_json(b.as_bytes());
        assert!(is_same(
            r#"{"a": [1e15, true], "b\\": "\" "}"#,
            r#"{"a":[1000000000000000.0,true],"b\\":"\" "}"#
        ));
        assert!(!is_same(r#"["\" a"]"#, r#"["\"a"]"#));
        assert!(!is_same(r#""1.0""#, r#""1.00""#));
        assert!(!is_same("9007199254740993", "9007199254740992"));
    }
}
