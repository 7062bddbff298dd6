//! SVG bar charts that compare systems on several workloads and metrics.

use super::chart::put;
use super::{escape, number};
use crate::deployment::System;

/// A grid with a row for each workload, a column for each metric, and in each cell a bar for each
/// system.
pub(super) struct BarChart {
    /// The lines of the title. Those after the first are smaller.
    pub(super) title: Vec<String>,
    /// The heading of each column, in two lines.
    pub(super) columns: Vec<[&'static str; 2]>,
    pub(super) rows: Vec<BarRow>,
    pub(super) scale: Scale,
    /// The lines below the grid.
    pub(super) notes: Vec<String>,
}

/// The bars that share a scale. The longest of them fills its column.
#[derive(Clone, Copy)]
pub(super) enum Scale {
    Column,
    Cell,
}

/// One workload of a [`BarChart`].
pub(super) struct BarRow {
    /// The heading of the group of rows that begins here, and its explanation.
    pub(super) heading: Option<[&'static str; 2]>,
    /// The name, which may have several lines.
    pub(super) name: String,
    /// The systems that ran the workload.
    pub(super) series: Vec<Series>,
    /// For each column, the value of each of `series`, if it has one.
    pub(super) cells: Vec<Vec<Option<f64>>>,
}

/// A system's name in the legend, and the colour of its bars.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Series {
    label: &'static str,
    colour: &'static str,
}

impl Series {
    pub(super) fn of(system: System, label: &'static str) -> Self {
        let colour = match system {
            System::Tailwater => "#0b6e99",
            System::Uring => "#6fbbdc",
            System::Kafka => "#e8a04c",
            System::KafkaFsync => "#a85a08",
            _ => "#888",
        };
        Self { label, colour }
    }
}

const WIDTH: f64 = 860.0;
const MARGIN: f64 = 20.0;
const NAMES_WIDTH: f64 = 210.0;
const LINE_HEIGHT: f64 = 17.0;
const BAR_HEIGHT: f64 = 14.0;
/// The distance between the tops of two adjacent bars.
const BAR_PITCH: f64 = 16.0;
/// Space to the right of the longest bar, for its value.
const VALUE_WIDTH: f64 = 62.0;
/// A generous average width of a character, to place the entries of the legend.
const CHARACTER_WIDTH: f64 = 7.5;
const BOLD: &str = "font-weight=\"bold\"";
const GREY: &str = "fill=\"#555\"";

impl BarChart {
    pub(super) fn without_empty_columns(mut self) -> Self {
        for column in (0..self.columns.len()).rev() {
            if self
                .rows
                .iter()
                .all(|row| largest(&row.cells[column]).is_none())
            {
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
    pub(super) fn svg(&self) -> String {
        let mut canvas = Canvas {
            elements: String::new(),
            top: 14.0,
        };
        self.draw_header(&mut canvas);
        for row in &self.rows {
            self.draw_row(&mut canvas, row);
        }

        canvas.rule();
        canvas.top += 6.0;
        for note in &self.notes {
            canvas.top += LINE_HEIGHT;
            canvas.text(MARGIN, 0.0, &format!("{GREY} font-size=\"12\""), note);
        }

        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {}\" \
             font-family=\"sans-serif\" font-size=\"13\"><rect width=\"100%\" height=\"100%\" \
             rx=\"8\" fill=\"#fff\"/>{}</svg>",
            canvas.top + 14.0,
            canvas.elements
        )
    }

    fn column_width(&self) -> f64 {
        (WIDTH - MARGIN - NAMES_WIDTH) / self.columns.len() as f64
    }

    fn column_x(&self, column: usize) -> f64 {
        MARGIN + NAMES_WIDTH + column as f64 * self.column_width()
    }

    /// Draws the title, the legend and the headings of the columns.
    fn draw_header(&self, canvas: &mut Canvas) {
        for (index, line) in self.title.iter().enumerate() {
            let style = match index {
                0 => format!("{BOLD} font-size=\"19\""),
                _ => "font-size=\"14\"".to_owned(),
            };
            canvas.text(MARGIN, 20.0, &style, line);
            canvas.top += 24.0;
        }
        canvas.top += 12.0;

        let mut legend = Vec::new();
        let mut x = MARGIN;
        for series in self.rows.iter().flat_map(|row| &row.series) {
            if !legend.contains(&series) {
                legend.push(series);
                canvas.bar(x, 0.0, BAR_HEIGHT, series.colour, series.label);
                x += 40.0 + series.label.len() as f64 * CHARACTER_WIDTH;
            }
        }
        canvas.top += 24.0;

        for (column, [name, note]) in self.columns.iter().enumerate() {
            canvas.text(self.column_x(column), 14.0, BOLD, name);
            canvas.text(self.column_x(column), 14.0 + LINE_HEIGHT, GREY, note);
        }
        canvas.top += 40.0;
    }

    /// Draws one row: a heading or a rule, the workload's name, and the bars of each column.
    fn draw_row(&self, canvas: &mut Canvas, row: &BarRow) {
        match row.heading {
            Some([heading, explanation]) => {
                canvas.band(26.0);
                canvas.text(MARGIN, 18.0, BOLD, heading);
                canvas.text(self.column_x(0), 18.0, GREY, explanation);
                canvas.top += 26.0;
            }
            None => canvas.rule(),
        }

        let lines = row.name.lines().count() as f64;
        let height = 14.0 + (row.series.len() as f64).max(lines) * BAR_PITCH;
        let mut baseline = (height - (lines - 1.0) * LINE_HEIGHT) / 2.0 + 4.0;
        for line in row.name.lines() {
            canvas.text(MARGIN, baseline, "", line);
            baseline += LINE_HEIGHT;
        }

        for (column, values) in row.cells.iter().enumerate() {
            let Some(mut longest) = largest(values) else {
                continue;
            };
            if let Scale::Column = self.scale {
                let cells = self.rows.iter().map(|row| largest(&row.cells[column]));
                longest = cells.flatten().fold(longest, f64::max);
            }

            for (index, (series, value)) in row.series.iter().zip(values).enumerate() {
                let share = value.unwrap_or(0.0) / longest.max(f64::MIN_POSITIVE);
                let width = share * (self.column_width() - VALUE_WIDTH);
                let y = 8.0 + index as f64 * BAR_PITCH;
                let label = value.map_or("no result".to_owned(), number);
                canvas.bar(self.column_x(column), y, width, series.colour, &label);
            }
        }
        canvas.top += height;
    }
}

fn largest(values: &[Option<f64>]) -> Option<f64> {
    values.iter().flatten().copied().reduce(f64::max)
}

/// An image that is drawn from top to bottom. Each `y` is in pixels below `top`.
struct Canvas {
    elements: String,
    top: f64,
}

impl Canvas {
    /// Draws a bar, followed by `label`.
    fn bar(&mut self, x: f64, y: f64, width: f64, colour: &str, label: &str) {
        let top = self.top + y;
        put(
            &mut self.elements,
            format_args!(
                "<rect x=\"{x:.1}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"{BAR_HEIGHT}\" \
                 fill=\"{colour}\"/>"
            ),
        );
        self.text(x + width + 5.0, y + BAR_HEIGHT - 2.5, "", label);
    }

    fn text(&mut self, x: f64, y: f64, attributes: &str, content: &str) {
        let baseline = self.top + y;
        let content = escape(content);
        put(
            &mut self.elements,
            format_args!("<text x=\"{x:.1}\" y=\"{baseline:.1}\" {attributes}>{content}</text>"),
        );
    }

    /// Draws a horizontal line between the margins.
    fn rule(&mut self) {
        let top = self.top;
        let right = WIDTH - MARGIN;
        put(
            &mut self.elements,
            format_args!("<path d=\"M{MARGIN} {top}H{right}\" stroke=\"#ddd\"/>"),
        );
    }

    /// Shades the whole width, as the background of a heading.
    fn band(&mut self, height: f64) {
        let top = self.top;
        put(
            &mut self.elements,
            format_args!("<rect y=\"{top}\" width=\"100%\" height=\"{height}\" fill=\"#eef1f4\"/>"),
        );
    }
}
