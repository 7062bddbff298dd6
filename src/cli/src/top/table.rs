//! A table of `tailwater top` that can be scrolled and sorted.
//!
//! Each *view*, such as that of the topics, has one [`DataTable`]. Its rows arrive as JSON values,
//! already in the view's own order, and are replaced on every refresh. Only the visible rows are
//! formatted, and the suffix of a column's name, such as `_us`, selects the unit.

use std::cmp::Ordering;

use bytesize::ByteSize;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::{Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Row, Table};
use serde_json::Value;
use tailwater_terminal::one_line;
use tailwater_terminal::table::Column;

use super::render::{latency, panel};
use super::views::Rows;

const COLUMN_GAP: u16 = 2;

/// The number of characters of a name that are formatted. Kafka's longest topic name fits.
const NAME_CHARS_MAX: usize = 256;

/// The rows of one view, with their order and scroll position.
#[derive(Debug)]
pub(super) struct DataTable {
    columns: &'static [Column],
    /// The rows in the view's own order, or `None` before the first response.
    rows: Option<Rows>,
    /// Indexes into `rows`, in display order.
    order: Vec<usize>,
    /// The column to sort by, or `None` for the view's own order.
    sort_column: Option<usize>,
    is_reversed: bool,
    /// The position in `order` of the first visible row.
    offset: usize,
    /// The number of rows that fitted when the table was last drawn.
    page_rows: usize,
}

impl DataTable {
    pub(super) fn new(columns: &'static [Column]) -> Self {
        Self {
            columns,
            rows: None,
            order: Vec::new(),
            sort_column: None,
            is_reversed: false,
            offset: 0,
            page_rows: 1,
        }
    }

    /// Replaces the rows, each of which has one value per column.
    pub(super) fn set_rows(&mut self, rows: Rows) {
        self.rows = Some(rows);
        self.sort();
    }

    pub(super) fn row_count(&self) -> usize {
        self.order.len()
    }

    pub(super) fn scroll(&mut self, rows: isize) {
        let last_page = self.order.len().saturating_sub(self.page_rows);
        self.offset = self.offset.saturating_add_signed(rows).min(last_page);
    }

    pub(super) fn scroll_pages(&mut self, pages: isize) {
        self.scroll(pages * self.page_rows.cast_signed());
    }

    /// Sorts by the column `step` places to the right. Between the last column and the first is the
    /// view's own order.
    pub(super) fn move_sort_column(&mut self, step: isize) {
        let count = self.columns.len();

        // Cycle through `count + 1` positions. The extra position, `count`, stands for the view's
        // own order.
        let next = self.sort_column.unwrap_or(count).cast_signed() + step;
        let next = next.rem_euclid(count.cast_signed() + 1).cast_unsigned();
        self.sort_column = (next < count).then_some(next);
        // Numbers start in descending order, and names in ascending order.
        self.is_reversed = next > 0 && next < count && self.is_numeric(next);
        self.offset = 0;
        self.sort();
    }

    pub(super) fn reverse(&mut self) {
        self.is_reversed = !self.is_reversed;
        self.offset = 0;
        self.sort();
    }

    fn is_numeric(&self, column: usize) -> bool {
        !self
            .rows
            .iter()
            .flatten()
            .any(|row| row[column].is_string())
    }

    fn sort(&mut self) {
        let rows = self.rows.as_deref().unwrap_or_default();
        self.order = (0..rows.len()).collect();
        if let Some(column) = self.sort_column {
            self.order
                .sort_by(|a, b| compare(&rows[*a][column], &rows[*b][column]));
        }
        if self.is_reversed {
            self.order.reverse();
        }
    }

    pub(super) fn render(&mut self, frame: &mut Frame<'_>, area: Rect, title: &str) {
        let mut block = panel(format!(" {title} "));
        let inner = block.inner(area);

        // The page size may have changed, so clamp the scroll position again.
        self.page_rows = usize::from(inner.height.saturating_sub(1)).max(1);
        self.scroll(0);

        let Some(rows) = self.rows.as_ref().filter(|rows| !rows.is_empty()) else {
            let text = if self.rows.is_some() {
                "Nothing to show yet"
            } else {
                "Waiting for data"
            };
            return frame.render_widget(Paragraph::new(text.dim()).block(block), area);
        };

        // Format only the visible rows.
        let visible = self.order.iter().skip(self.offset).take(self.page_rows);
        let visible: Vec<&Vec<Value>> = visible.map(|index| &rows[*index]).collect();
        let first = self.offset + 1;
        let last = self.offset + visible.len();
        block =
            block.title(Line::from(format!(" {first}-{last} of {} ", rows.len())).right_aligned());
        let cells: Vec<_> = (0..self.columns.len())
            .map(|column| self.cells(column, &visible))
            .collect();

        // Select the columns that fit.
        let widths = cells.iter().map(|cells| {
            let widest = cells.iter().map(Line::width).max().unwrap_or(0);
            // Limit the width, so that one long name leaves room for the numbers.
            widest.min(usize::from(inner.width / 2)) as u16
        });
        let widths: Vec<u16> = widths.collect();
        let shown = fitting_columns(&widths, inner.width, self.sort_column);
        if shown.len() < widths.len() {
            block = block.title_bottom(Line::from(" more columns: < > ").right_aligned());
        }

        let row = |line: usize| Row::new(shown.iter().map(|column| cells[*column][line].clone()));
        let table = Table::new(
            (1..=visible.len()).map(row),
            shown.iter().map(|column| widths[*column]),
        )
        .header(row(0).style(Style::new().bold()))
        .column_spacing(COLUMN_GAP)
        .block(block);
        frame.render_widget(table, area);
    }

    /// Returns the heading of a column, followed by its values in `rows`.
    fn cells(&self, column: usize, rows: &[&Vec<Value>]) -> Vec<Line<'static>> {
        let Column(name, _) = self.columns[column];
        let heading = if self.sort_column == Some(column) {
            let arrow = if self.is_reversed { "▼" } else { "▲" };
            Line::from(heading(name) + arrow).cyan()
        } else {
            Line::from(heading(name))
        };

        let values = rows.iter().map(|row| Line::from(cell(name, &row[column])));
        let cells = std::iter::once(heading).chain(values);
        if rows.iter().any(|row| row[column].is_string()) {
            cells.collect()
        } else {
            cells.map(Line::right_aligned).collect()
        }
    }
}

/// Selects the columns that fit in `available`: the first column, and a run of adjacent columns
/// that includes the sort column.
fn fitting_columns(widths: &[u16], available: u16, sort_column: Option<usize>) -> Vec<usize> {
    let starting_at = |start: usize| {
        let mut used = 0;
        let fits = |column: &usize| {
            used += u32::from(widths[*column] + COLUMN_GAP);
            used <= u32::from(available) + u32::from(COLUMN_GAP)
        };
        let columns = std::iter::once(0).chain(start..widths.len());
        columns.take_while(fits).collect::<Vec<_>>()
    };

    // Move the run to the right until it includes the sort column.
    let mut choices = (1..widths.len()).map(starting_at);
    let choice = choices.find(|shown| shown.contains(&sort_column.unwrap_or(0)));
    choice.unwrap_or_else(|| vec![0])
}

/// Returns the heading for a field name. It omits the unit, which each value shows.
pub(super) fn heading(name: &str) -> String {
    let units = ["_us", "_pct", "_bytes"];
    let name = units
        .iter()
        .find_map(|unit| name.strip_suffix(unit))
        .unwrap_or(name);
    name.to_uppercase()
        .replace("_PER_S", "/s")
        .replace("P999", "P99.9")
        .replace('_', " ")
}

/// Formats a value in the unit that its field name gives. Names are untrusted, so they are escaped.
fn cell(name: &str, value: &Value) -> String {
    match (value, value.as_u64()) {
        (Value::Null, _) => "-".to_owned(),
        (Value::String(text), _) if text.is_empty() => "-".to_owned(),
        (_, Some(micros)) if name.ends_with("_us") => latency(micros),
        (_, Some(bytes)) if name.contains("bytes") => ByteSize(bytes).to_string(),
        (Value::Number(number), _) if name.ends_with("_pct") => format!("{number}%"),
        (Value::String(text), _) => {
            one_line(&text.chars().take(NAME_CHARS_MAX).collect::<String>())
        }
        (other, _) => one_line(&other.to_string()),
    }
}

/// Orders missing values before numbers, and numbers before names. `orders-2` comes before
/// `orders-10`.
fn compare(a: &Value, b: &Value) -> Ordering {
    /// The sort key of a name.
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct NameKey<'a> {
        /// The name without its trailing digits.
        stem: &'a str,
        length: usize,
        name: &'a str,
    }

    fn name(value: &Value) -> Option<NameKey<'_>> {
        let name = value.as_str()?;
        Some(NameKey {
            stem: name.trim_end_matches(|c: char| c.is_ascii_digit()),
            length: name.len(),
            name,
        })
    }
    let number = |value: &Value| value.as_f64().unwrap_or(f64::NEG_INFINITY);
    name(a).cmp(&name(b)).then(number(a).total_cmp(&number(b)))
}
