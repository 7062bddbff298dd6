//! SVG bar charts that compare two systems on several workloads and metrics.

use super::chart::{COLOURS, put};
use super::{escape, number};

/// A grid with a row for each workload, a column for each metric, and a pair of bars in each cell.
pub(crate) struct BarChart {
    pub(crate) title: String,
    /// The names of the two systems.
    pub(crate) legend: [&'static str; 2],
    /// The heading of each column, in two lines.
    pub(crate) columns: Vec<[&'static str; 2]>,
    pub(crate) rows: Vec<BarRow>,
}

/// One workload of a [`BarChart`].
pub(crate) struct BarRow {
    pub(crate) name: String,
    /// How many of the two systems ran it.
    pub(crate) systems: usize,
    /// For each column, the value of each system, if it was measured.
    pub(crate) cells: Vec<[Option<f64>; 2]>,
}

const WIDTH: f64 = 860.0;
const MARGIN: f64 = 20.0;
const NAMES_WIDTH: f64 = 190.0;
const ROWS_TOP: f64 = 116.0;
const ROW_HEIGHT: f64 = 46.0;
const BAR_HEIGHT: f64 = 14.0;
/// Space to the right of the longest bar, for its value.
const VALUE_WIDTH: f64 = 62.0;

impl BarChart {
    pub(crate) fn without_empty_columns(mut self) -> Self {
        for column in (0..self.columns.len()).rev() {
            if self.rows.iter().all(|row| row.cells[column] == [None; 2]) {
                self.columns.remove(column);
                for row in &mut self.rows {
                    row.cells.remove(column);
                }
            }
        }
        self
    }

    /// Renders the chart as a standalone SVG document. Its opaque background keeps it readable on a
    /// dark page.
    pub(crate) fn svg(&self) -> String {
        let bottom = ROWS_TOP + self.rows.len() as f64 * ROW_HEIGHT;
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {}\" \
             font-family=\"sans-serif\" font-size=\"13\"><rect width=\"100%\" height=\"100%\" \
             fill=\"#fff\"/>",
            bottom + 30.0
        );
        text(
            &mut svg,
            Point::new(MARGIN, 28.0),
            "font-size=\"16\" font-weight=\"bold\"",
            &self.title,
        );

        // Draw the legend, the column headings and the rows.
        let systems = self.rows.iter().map(|row| row.systems).max();
        for (system, name) in self
            .legend
            .into_iter()
            .take(systems.unwrap_or(0))
            .enumerate()
        {
            let x = MARGIN + system as f64 * WIDTH / 2.0;
            bar(&mut svg, Point::new(x, 42.0), BAR_HEIGHT, system, name);
        }
        for (column, [name, note]) in self.columns.iter().enumerate() {
            let x = self.column_x(column);
            text(
                &mut svg,
                Point::new(x, ROWS_TOP - 26.0),
                "font-weight=\"bold\"",
                name,
            );
            text(
                &mut svg,
                Point::new(x, ROWS_TOP - 9.0),
                "fill=\"#555\"",
                note,
            );
        }
        for (index, row) in self.rows.iter().enumerate() {
            self.draw(&mut svg, row, ROWS_TOP + index as f64 * ROW_HEIGHT);
        }

        let note = "Medians of the rounds. Each column has its own scale, from zero.";
        text(
            &mut svg,
            Point::new(MARGIN, bottom + 16.0),
            "fill=\"#555\"",
            note,
        );
        svg + "</svg>"
    }

    fn column_width(&self) -> f64 {
        (WIDTH - MARGIN - NAMES_WIDTH) / self.columns.len() as f64
    }

    fn column_x(&self, column: usize) -> f64 {
        MARGIN + NAMES_WIDTH + column as f64 * self.column_width()
    }

    /// Draws one row: a rule, the workload's name, and a bar for each system in each column.
    fn draw(&self, svg: &mut String, row: &BarRow, top: f64) {
        let right = WIDTH - MARGIN;
        put(
            svg,
            format_args!("<path d=\"M{MARGIN} {top}H{right}\" stroke=\"#ddd\"/>"),
        );
        text(
            svg,
            Point::new(MARGIN, top + ROW_HEIGHT / 2.0 + 4.0),
            "",
            &row.name,
        );
        for (column, pair) in row.cells.iter().enumerate() {
            if *pair == [None; 2] {
                continue;
            }

            // Scale the bars to the largest value of the column.
            let values = self.rows.iter().flat_map(|row| row.cells[column]);
            let longest = values.flatten().fold(0.0, f64::max);
            for (system, value) in pair.iter().take(row.systems).enumerate() {
                let share = value.unwrap_or(0.0) / longest.max(f64::MIN_POSITIVE);
                let y = top + 8.0 + system as f64 * (BAR_HEIGHT + 2.0);
                let label = value.map_or("no result".to_owned(), number);
                let width = share * (self.column_width() - VALUE_WIDTH);
                bar(
                    svg,
                    Point::new(self.column_x(column), y),
                    width,
                    system,
                    &label,
                );
            }
        }
    }
}

/// A position in the image, in pixels from its top left corner.
#[derive(Clone, Copy)]
struct Point {
    x: f64,
    y: f64,
}

impl Point {
    fn new(x: f64, y: f64) -> Self {
        Self { x, y }
    }
}

/// Draws a bar in the colour of `system`, followed by `label`.
fn bar(svg: &mut String, Point { x, y }: Point, width: f64, system: usize, label: &str) {
    let colour = COLOURS[system];
    put(
        svg,
        format_args!(
            "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{BAR_HEIGHT}\" \
             fill=\"{colour}\"/>"
        ),
    );
    text(
        svg,
        Point::new(x + width + 5.0, y + BAR_HEIGHT - 2.5),
        "",
        label,
    );
}

fn text(svg: &mut String, Point { x, y }: Point, attributes: &str, content: &str) {
    let content = escape(content);
    put(
        svg,
        format_args!("<text x=\"{x:.1}\" y=\"{y:.1}\" {attributes}>{content}</text>"),
    );
}
