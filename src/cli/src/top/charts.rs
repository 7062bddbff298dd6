//! Draws the throughput and latency charts on the overview tab of `tailwater top`.
//!
//! Each chart has two lines, with one point for each entry of `app.history`: the cluster's totals
//! of the last two minutes.

use std::time::Duration;

use bytesize::ByteSize;
use ratatui::Frame;
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::symbols::Marker;
use ratatui::text::Line;
use ratatui::widgets::{Axis, Chart, Dataset, GraphType};
use tailwater_terminal::one_line;

use super::app::{App, HISTORY, STALE_AFTER};
use super::render::{latency, panel};
use super::views::{Totals, WINDOW_SECONDS};

/// The width below which only the throughput chart is drawn.
const TWO_CHARTS_WIDTH_MIN: u16 = 70;

/// One line of a chart.
#[derive(Clone, Copy)]
struct Series {
    name: &'static str,
    color: Color,
    /// Returns the line's value at one time.
    value: fn(&Totals) -> Option<u64>,
}

/// The contents of a chart.
struct TimeChart {
    title: String,
    /// The second line is drawn over the first.
    series: [Series; 2],
    format: fn(u64) -> String,
    /// The ratio between consecutive units of `format`.
    unit_ratio: u64,
}

pub(super) fn render(frame: &mut Frame<'_>, area: Rect, app: &App, now: Duration) {
    let throughput = TimeChart {
        title: "Throughput".to_owned(),
        series: [
            Series {
                name: "out",
                color: Color::Magenta,
                value: |totals| Some(totals.bytes_out_per_s),
            },
            Series {
                name: "in",
                color: Color::Cyan,
                value: |totals| Some(totals.bytes_in_per_s),
            },
        ],
        format: |bytes| format!("{}/s", ByteSize(bytes)),
        unit_ratio: 1024,
    };
    if area.width < TWO_CHARTS_WIDTH_MIN {
        return throughput.render(frame, area, app, now);
    }

    let latency = TimeChart {
        title: format!("{} latency ({WINDOW_SECONDS} s)", one_line(&app.api)),
        series: [
            Series {
                name: "p50",
                color: Color::Green,
                value: |totals| totals.p50_us,
            },
            Series {
                name: "p99",
                color: Color::Yellow,
                value: |totals| totals.p99_us,
            },
        ],
        format: latency,
        unit_ratio: 1000,
    };

    let [left, right] = Layout::horizontal([Constraint::Fill(1); 2]).areas(area);
    throughput.render(frame, left, app, now);
    latency.render(frame, right, app, now);
}

impl TimeChart {
    fn render(&self, frame: &mut Frame<'_>, area: Rect, app: &App, now: Duration) {
        // Compute the lines, and scale the vertical axis to the highest point.
        let lines = self
            .series
            .map(|series| (series.color, segments(app, now, series.value)));
        let points = lines.iter().flat_map(|(_, segments)| segments).flatten();
        let highest = points.map(|(_, value)| *value as u64).max().unwrap_or(0);
        let top = axis_top(highest, self.unit_ratio);

        let datasets = lines.iter().flat_map(|(color, segments)| {
            segments.iter().map(move |points| {
                let line = Dataset::default().graph_type(GraphType::Line);
                line.marker(Marker::Braille).style(*color).data(points)
            })
        });

        let seconds = HISTORY.as_secs();
        let times = Axis::default()
            .bounds([-HISTORY.as_secs_f64(), 0.0])
            .labels([
                format!("-{seconds}s"),
                format!("-{}s", seconds / 2),
                "now".to_owned(),
            ])
            .style(Style::new().dim());
        let values = Axis::default()
            .bounds([0.0, top as f64])
            .labels([0, top / 2, top].map(self.format))
            .labels_alignment(Alignment::Right)
            .style(Style::new().dim());

        let legend = self
            .series
            .map(|series| format!(" ━ {} ", series.name).fg(series.color));
        let block = panel(format!(" {} ", self.title))
            .title_bottom(Line::from(legend.to_vec()).right_aligned());
        let chart = Chart::new(datasets.collect()).x_axis(times).y_axis(values);
        frame.render_widget(chart.block(block), area);
    }
}

/// Returns the points of a line as seconds from now and value, split wherever the broker did not
/// respond or there is no value, so that an outage appears as a gap.
fn segments(app: &App, now: Duration, value: fn(&Totals) -> Option<u64>) -> Vec<Vec<(f64, f64)>> {
    let recent = app.history.iter().filter(|(at, _)| *at + HISTORY >= now);
    let points = recent.filter_map(|(at, totals)| {
        Some((at.as_secs_f64() - now.as_secs_f64(), value(totals)? as f64))
    });
    let points: Vec<(f64, f64)> = points.collect();
    let segments = points.chunk_by(|(a, _), (b, _)| b - a < STALE_AFTER.as_secs_f64());
    segments.map(<[_]>::to_vec).collect()
}

/// Returns the smallest round number that is at least `highest`. A round number is a step such as 2
/// or 40, times a power of `unit_ratio`.
fn axis_top(highest: u64, unit_ratio: u64) -> u64 {
    let units = std::iter::successors(Some(1_u64), |unit| unit.checked_mul(unit_ratio));
    let steps = [1, 2, 4, 10, 20, 40, 100, 200, 400];
    let mut round = units.flat_map(|unit| steps.map(|step| unit.saturating_mul(step)));
    round
        .find(|top| *top >= highest.max(10))
        .unwrap_or(u64::MAX)
}
