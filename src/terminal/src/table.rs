//! Tables of JSON values.

use comfy_table::{CellAlignment, Table, presets};
use serde_json::Value;
use tailwater_security::escape::is_unsafe;

/// The number of spaces between table columns.
const COLUMN_GAP: u16 = 2;

/// The name and description of an output field.
#[derive(Debug, Clone, Copy)]
pub struct Column(pub &'static str, pub &'static str);

/// One value per column.
pub type Row = Vec<Value>;

fn display_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        // Names are untrusted, so replace control characters.
        Value::String(text) => text
            .chars()
            .map(|c| if is_unsafe(c) { '?' } else { c })
            .collect(),
        Value::Array(values) => {
            let values: Vec<String> = values.iter().map(display_value).collect();
            values.join(",")
        }
        other => other.to_string(),
    }
}

/// Formats rows as aligned columns with numbers on the right. If the terminal is too narrow, prints
/// each row as a block of name-value lines.
pub fn table(columns: &[Column], rows: &[Row], terminal_width: Option<usize>) -> String {
    let mut table = Table::new();
    table.set_header(columns.iter().map(|Column(name, _)| name.to_uppercase()));
    table.add_rows(rows.iter().map(|row| row.iter().map(display_value)));

    // Fall back to blocks if the table is wider than the terminal.
    let widths = table.column_max_content_widths().into_iter();
    let width: usize = widths.map(usize::from).sum();
    let gaps = usize::from(COLUMN_GAP) * columns.len().saturating_sub(1);
    if terminal_width.is_some_and(|available| width + gaps > available) {
        return rows.iter().map(|row| block(columns, row) + "\n").collect();
    }

    // Align the numeric columns on the right.
    for (index, column) in table.column_iter_mut().enumerate() {
        let mut values = rows.iter().filter_map(|row| row.get(index));
        if values.all(|value| value.is_number() || value.is_null()) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    render(table)
}

/// Formats a row as one name-value line per column.
pub fn block(columns: &[Column], row: &[Value]) -> String {
    let mut table = Table::new();
    for (Column(name, _), value) in columns.iter().zip(row) {
        table.add_row([(*name).to_owned(), display_value(value)]);
    }
    render(table)
}

/// Renders a table without borders or trailing spaces. Cells are never truncated, and wrap only at
/// 65,535 characters, the largest column width of `comfy-table`.
pub fn render(mut table: Table) -> String {
    table.load_style(presets::NOTHING);
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }
    table.trim_fmt() + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_aligns_columns_and_adapts_to_narrow_terminal() {
        let columns = [
            Column("topic", ""),
            Column("partitions", ""),
            Column("own", ""),
        ];
        let rows = vec![
            vec![json!("orders"), json!(12), json!(true)],
            vec![json!("a\u{1b}[2J"), json!(3), json!(null)],
        ];
        let wide = "TOPIC   PARTITIONS  OWN\norders          12  yes\na?[2J            3  -\n";
        assert_eq!(table(&columns, &rows, None), wide);
        let narrow = table(&columns, &rows, Some(20));
        assert!(narrow.starts_with("topic       orders\npartitions  12\nown         yes\n\n"));
        assert_eq!(table(&columns, &rows, Some(23)), wide);
        assert_eq!(table(&columns, &[], None), "TOPIC  PARTITIONS  OWN\n");
    }

    #[test]
    fn table_aligns_by_display_width() {
        let columns = [Column("group", ""), Column("lag", "")];
        let rows = [vec![json!("注文"), json!(1)]];
        assert_eq!(table(&columns, &rows, None), "GROUP  LAG\n注文     1\n");
    }

    #[test]
    fn table_does_not_truncate_long_values() {
        let columns = [Column("value", ""), Column("size", "")];
        let rows = [vec![json!("x".repeat(100_000)), json!(1)]];
        for width in [None, Some(80)] {
            assert_eq!(table(&columns, &rows, width).matches('x').count(), 100_000);
        }
    }
}
