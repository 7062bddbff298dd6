//! The queries that read a table in the order of its key. Nothing here does I/O.
//!
//! Only the server compares keys, because their order depends on collations. A query therefore also
//! selects each row's key in a form that can be sent back as SQL literals, and the next query
//! continues after the last of them.

use std::io;

use super::catalog::quoted;
use super::connection::{identifier, malformed};
use super::ddl::{ColumnDeclaration, TableDeclaration};
use super::types::{Cell, Kind};
use crate::table_state::Key;

/// A unique index.
#[derive(Clone)]
pub(super) struct KeyIndex {
    pub(super) name: String,
    pub(super) parts: Vec<KeyPart>,
}

#[derive(Clone)]
pub(super) struct KeyPart {
    pub(super) column: String,
    pub(super) is_descending: bool,
    /// Whether the index has only the start of each value, so that it cannot sort the rows.
    pub(super) is_prefix: bool,
}

/// A side of a key, in the order of the index.
#[derive(Clone, Copy, PartialEq)]
enum Side {
    After,
    UpTo,
}

/// The builder of one table's queries. A [`Key`] has an SQL literal for each key column, and an
/// empty one stands for no bound.
pub(super) struct Keyset<'a> {
    declaration: &'a TableDeclaration,
    parts: Vec<(&'a KeyPart, &'a ColumnDeclaration)>,
    /// The `FROM` clause.
    source: String,
}

/// Returns the list of expressions that gives a row's cells.
pub(super) fn selection(declaration: &TableDeclaration) -> String {
    let columns = declaration.columns.iter();
    let expressions =
        columns.map(|column| column.data_type.kind.selection(&identifier(&column.name)));
    Vec::from_iter(expressions).join(", ")
}

impl<'a> Keyset<'a> {
    pub(super) fn new(table: &str, declaration: &'a TableDeclaration, index: &'a KeyIndex) -> Self {
        let parts = index.parts.iter();
        let parts = parts.filter_map(|part| Some((part, declaration.column(&part.column)?)));
        let index_name = identifier(&index.name);
        Self {
            declaration,
            parts: parts.collect(),
            source: format!("FROM {} FORCE INDEX ({index_name})", quoted(table)),
        }
    }

    /// Returns whether the server can find the next rows without sorting the rest of the table.
    pub(super) fn is_sorted(&self) -> bool {
        !self.parts.iter().any(|(part, _)| part.is_prefix)
    }

    /// Returns the query for the table's last key.
    pub(super) fn last_key_query(&self) -> String {
        let order = self.order(true);
        format!(
            "SELECT {} {} ORDER BY {order} LIMIT 1",
            self.key_selection(),
            self.source
        )
    }

    /// Returns the query for a key about `rows` rows after `after`. It needs no sorting.
    pub(super) fn later_key_query(&self, after: &Key, rows: usize) -> String {
        let condition = self.condition(after, Side::After);
        let skipped = rows - 1;
        format!(
            "SELECT {} {} WHERE {condition} LIMIT {skipped}, 1",
            self.key_selection(),
            self.source
        )
    }

    /// Returns the query for the first `rows` rows after the key `after` and up to `last`. Each
    /// result has the row's cells and then those for [`Self::key`].
    pub(super) fn chunk_query(&self, after: &Key, last: &Key, rows: usize) -> String {
        format!(
            "SELECT {}, {} {} WHERE ({}) AND ({}) ORDER BY {} LIMIT {rows}",
            selection(self.declaration),
            self.key_selection(),
            self.source,
            self.condition(after, Side::After),
            self.condition(last, Side::UpTo),
            self.order(false),
        )
    }

    /// Returns the key in the last cells of a result.
    pub(super) fn key(&self, cells: &[Cell<'_>]) -> io::Result<Key> {
        let start = cells.len().checked_sub(self.parts.len());
        let key_cells = &cells[start.ok_or_else(malformed)?..];
        let literals = self.parts.iter().zip(key_cells);
        let key: Option<Key> = literals
            .map(|((_, column), cell)| literal_of(column, cell.as_deref()?))
            .collect();
        key.ok_or_else(malformed)
    }

    fn key_selection(&self) -> String {
        let expressions = self.parts.iter().map(|(_, column)| {
            let name = identifier(&column.name);
            match &column.data_type.kind {
                // These types sort by their numbers.
                Kind::Enum(_) | Kind::Set(_) | Kind::Bits(_) | Kind::Year => {
                    format!("CAST({name} AS UNSIGNED)")
                }
                kind => kind.selection(&name),
            }
        });
        Vec::from_iter(expressions).join(", ")
    }

    fn order(&self, is_reversed: bool) -> String {
        let terms = self.parts.iter().map(|(part, _)| {
            let is_ascending = part.is_descending == is_reversed;
            let direction = if is_ascending { "ASC" } else { "DESC" };
            format!("{} {direction}", identifier(&part.column))
        });
        Vec::from_iter(terms).join(", ")
    }

    /// Returns the condition for the rows on one side of `key`. It is spelled out as `a > 1 OR
    /// a = 1 AND b > 2`, because the server finds no index range for `(a, b) > (1, 2)`.
    fn condition(&self, key: &Key, side: Side) -> String {
        if key.is_empty() {
            return "TRUE".to_owned();
        }

        let mut alternatives = Vec::new();
        let mut equalities = Vec::new();
        for ((part, column), value) in self.parts.iter().zip(key) {
            let is_greater = (side == Side::After) != part.is_descending;
            let mut terms = equalities.clone();
            terms.push(inequality(column, value, is_greater));
            alternatives.push(terms.join(" AND "));
            equalities.push(format!("{} = {value}", identifier(&column.name)));
        }
        if side == Side::UpTo {
            alternatives.push(equalities.join(" AND "));
        }
        alternatives.join(" OR ")
    }
}

fn inequality(column: &ColumnDeclaration, value: &str, is_greater: bool) -> String {
    let name = identifier(&column.name);

    // The server uses an index on an ENUM only for equality.
    if let Kind::Enum(labels) = &column.data_type.kind
        && let Ok(number) = value.parse::<usize>()
    {
        let numbers = if is_greater {
            number.saturating_add(1)..labels.len() + 1
        } else {
            0..number.min(labels.len() + 1)
        };
        let list = Vec::from_iter(numbers.map(|number| number.to_string())).join(",");
        if list.is_empty() {
            return "FALSE".to_owned();
        }
        return format!("{name} IN ({list})");
    }

    let operator = if is_greater { '>' } else { '<' };
    format!("{name} {operator} {value}")
}

/// Returns the literal that compares with a column exactly as the selected `value` does.
fn literal_of(column: &ColumnDeclaration, value: &[u8]) -> Option<String> {
    let plain_text = || {
        let is_plain = |byte: &u8| byte.is_ascii_hexdigit() || b"+-.: ".contains(byte);
        let text = str::from_utf8(value).ok();
        text.filter(|_| value.iter().all(is_plain))
    };
    Some(match column.data_type.kind {
        // A literal yields to the column's collation.
        Kind::Text(_) => format!("_{} x'{}'", column.data_type.charset, hex::encode(value)),
        Kind::Binary | Kind::Json | Kind::Point | Kind::Geometry | Kind::Vector => {
            format!("x'{}'", hex::encode(value))
        }
        // Without an exponent the number would be a decimal.
        Kind::Float | Kind::Double => format!("{:e}", plain_text()?.parse::<f64>().ok()?),
        // A string would be compared with a number as a double.
        Kind::Integer { .. }
        | Kind::Decimal { .. }
        | Kind::Bits(_)
        | Kind::Year
        | Kind::Enum(_)
        | Kind::Set(_) => plain_text()?.to_owned(),
        Kind::Date
        | Kind::Time(_)
        | Kind::DateTime(_)
        | Kind::Timestamp(_)
        | Kind::Uuid
        | Kind::Inet => format!("'{}'", plain_text()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::ddl::tests::declare;

    fn index(parts: &[(&str, bool)]) -> KeyIndex {
        let parts = parts.iter().map(|(column, is_descending)| KeyPart {
            column: (*column).to_owned(),
            is_descending: *is_descending,
            is_prefix: false,
        });
        KeyIndex {
            name: "PRIMARY".to_owned(),
            parts: parts.collect(),
        }
    }

    #[test]
    fn continues_after_a_composite_key_in_the_order_of_its_index() {
        let table = declare(&[("e", "enum('z','a','m')"), ("s", "varchar(9)")]);
        let index = index(&[("e", false), ("s", true)]);
        let keyset = Keyset::new("d.t", &table, &index);
        let key = keyset.key(&[Some(b"1".into()), Some(b"'".into())]).unwrap();

        assert_eq!(
            keyset.condition(&key, Side::After),
            "`e` IN (2,3) OR `e` = 1 AND `s` < _utf8mb4 x'27'"
        );
        assert_eq!(
            keyset.condition(&key, Side::UpTo),
            "`e` IN (0) OR `e` = 1 AND `s` > _utf8mb4 x'27' OR `e` = 1 AND `s` = _utf8mb4 x'27'"
        );
        assert_eq!(keyset.order(false), "`e` ASC, `s` DESC");
    }

    #[test]
    fn rejects_a_value_that_is_not_of_its_type() {
        let table = declare(&[("id", "bigint unsigned")]);
        let index = index(&[("id", false)]);
        let keyset = Keyset::new("d.t", &table, &index);

        assert!(keyset.key(&[Some(b"18446744073709551615".into())]).is_ok());
        assert!(keyset.key(&[Some(b"1 OR TRUE".into())]).is_err());
        assert!(keyset.key(&[None]).is_err());
    }
}
