//! Prints result tables as Markdown, ready to paste into documentation.

use comfy_table::presets;

/// A table that is printed when it is dropped, so that a failed measurement does not lose the rows before it.
pub(crate) struct Table(comfy_table::Table);

impl Table {
    pub(crate) fn new(columns: &[&str]) -> Self {
        let mut table = comfy_table::Table::new();
        table
            .load_style(presets::ASCII_MARKDOWN)
            .set_header(columns);
        Self(table)
    }

    pub(crate) fn row(&mut self, cells: &[String]) {
        assert_eq!(
            cells.len(),
            self.0.column_count(),
            "a row must have one cell per column"
        );
        self.0.add_row(cells);
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        println!("\n{}", self.0);
    }
}
