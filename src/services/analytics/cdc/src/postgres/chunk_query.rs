//! The statements that read a table by its key. They use the key's index, so that a chunk costs the
//! same anywhere in the table.

use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::catalog::{KeyColumn, TableInfo};
use crate::table_state::Key;

/// Returns the query of all rows, in no order.
pub(super) fn all_rows(table: &TableInfo) -> String {
    let columns = table.layout.columns.values();
    let names = Vec::from_iter(columns.map(|column| escape_identifier(&column.name)));
    format!("SELECT {} FROM {}", names.join(", "), table.reference())
}

/// Returns the query of the greatest key.
pub(super) fn last_key(table: &TableInfo) -> String {
    let names = quoted_names(&table.key_columns);
    format!(
        "SELECT {} FROM {} ORDER BY {} DESC LIMIT 1",
        names.join(", "),
        table.reference(),
        names.join(" DESC, ")
    )
}

/// Returns the query of the first `limit` rows whose keys are greater than `after`, and at most
/// `last`.
pub(super) fn range(table: &TableInfo, after: Option<&Key>, last: &Key, limit: usize) -> String {
    let columns = &table.key_columns;
    let mut conditions = vec![compare(columns, "<=", last)];
    conditions.extend(after.map(|after| compare(columns, ">", after)));
    format!(
        "{} WHERE {} ORDER BY {} LIMIT {limit}",
        all_rows(table),
        conditions.join(" AND "),
        quoted_names(columns).join(", ")
    )
}

/// Returns the query of the rows with these keys, of which there is at least one.
pub(super) fn rows_with_keys(table: &TableInfo, keys: &[Key]) -> String {
    let has_key = |key: &Key| {
        let values = table.key_columns.iter().zip(key);
        let conditions = values.map(|(column, value)| compare_column(column, "=", value));
        Vec::from_iter(conditions).join(" AND ")
    };
    let alternatives = Vec::from_iter(keys.iter().map(has_key));
    format!("{} WHERE {}", all_rows(table), alternatives.join(" OR "))
}

fn quoted_names(columns: &[KeyColumn]) -> Vec<String> {
    let names = columns.iter().map(|column| escape_identifier(&column.name));
    names.collect()
}

fn literal(column: &KeyColumn, value: &str) -> String {
    format!("{}::{}", escape_literal(value), column.type_name)
}

/// Returns a comparison with the operator that orders the column. An unqualified one could be that
/// of another type, and would for example compare a `citext` by case.
fn compare_column(column: &KeyColumn, operator: &str, value: &str) -> String {
    format!(
        "{} OPERATOR({}.{operator}) {}",
        escape_identifier(&column.name),
        column.operator_schema,
        literal(column, value)
    )
}

/// Returns the condition that a row's key is `>` or `<=` the given `key`.
fn compare(columns: &[KeyColumn], operator: &str, key: &[String]) -> String {
    let first = &columns[0];
    let schema = &first.operator_schema;
    if columns
        .iter()
        .all(|column| column.operator_schema == *schema)
    {
        let names = quoted_names(columns).join(", ");
        let values = columns.iter().zip(key);
        let values = Vec::from_iter(values.map(|(column, value)| literal(column, value)));
        return format!(
            "({names}) OPERATOR({schema}.{operator}) ({})",
            values.join(", ")
        );
    }

    // A comparison of rows takes all operators from one schema, so split off the first column.
    let strict = operator.trim_end_matches('=');
    format!(
        "({} AND ({} OR {}))",
        compare_column(first, &format!("{strict}="), &key[0]),
        compare_column(first, strict, &key[0]),
        compare(&columns[1..], operator, &key[1..])
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(name: &str, type_name: &str, operator_schema: &str) -> KeyColumn {
        KeyColumn {
            name: name.to_owned(),
            type_name: type_name.to_owned(),
            operator_schema: operator_schema.to_owned(),
        }
    }

    #[test]
    fn compares_each_column_with_the_operators_of_its_type() {
        let key = ["1".to_owned(), "O'Neil".to_owned()];

        let built_in = [column("a", "integer", "c"), column("b", "text", "c")];
        assert_eq!(
            compare(&built_in, ">", &key),
            r#"("a", "b") OPERATOR(c.>) ('1'::integer, 'O''Neil'::text)"#
        );

        let mixed = [column("a", "integer", "c"), column("b", "x.citext", "x")];
        assert_eq!(
            compare(&mixed, "<=", &key),
            concat!(
                r#"("a" OPERATOR(c.<=) '1'::integer AND ("a" OPERATOR(c.<) '1'::integer "#,
                r#"OR ("b") OPERATOR(x.<=) ('O''Neil'::x.citext)))"#
            )
        );
    }
}
