//! The console's line charts with a time axis, drawn as SVG by the crate `plotters`.
//!
//! The colours here are placeholders, which the stylesheet replaces with those of the current
//! theme: `#000100` marks the grid, and `#01000N` marks line number N.

use std::error::Error;
use std::ops::Range;
use tailwater_client::now_ms;

use maud::{Html, html};
use plotters::prelude::*;

use super::{empty, format, segmented};
use crate::history::Point;
use crate::location::Location;

/// The number of distinct line colours.
pub(crate) const LINES_MAX: usize = 8;
const GRID: RGBColor = RGBColor(0, 1, 0);
const SAMPLE_GAP_MS: i64 = 75_000;
const WIDTH: u32 = 550;
const WIDE_WIDTH: u32 = 1140;
const HEIGHT: u32 = 200;
const AXIS_WIDTH: u32 = 70;
const MARGIN: u32 = 12;
const RANGES: [(&str, &str); 3] = [("300", "5 min"), ("900", "15 min"), ("3600", "1 hour")];

/// The period that a page's charts cover.
#[derive(Clone, Copy)]
pub(crate) struct Period {
    pub(crate) seconds: i64,
    pub(crate) end_ms: i64,
    /// Lines are interrupted where points are further apart than this, so that missing samples show
    /// as a gap.
    pub(crate) gap_ms: i64,
}

impl Period {
    /// Returns the period that ends now and is as long as the URL's `last` parameter says, in
    /// seconds.
    pub(crate) fn of(location: &Location) -> Self {
        let seconds = location
            .get("last")
            .and_then(|seconds| seconds.parse().ok());
        Self {
            seconds: seconds.unwrap_or(300).clamp(60, 3600),
            end_ms: now_ms(),
            gap_ms: SAMPLE_GAP_MS,
        }
    }

    pub(crate) fn range_ms(self) -> Range<i64> {
        self.end_ms - self.seconds * 1000..self.end_ms
    }

    /// Returns round times for the axis labels.
    pub(crate) fn ticks_ms(self) -> Vec<i64> {
        const STEPS_S: [i64; 9] = [1, 5, 15, 60, 180, 600, 3600, 10_800, 43_200];
        const TICKS_MAX: i64 = 8;
        const DAY_S: i64 = 86_400;

        // Take the smallest step that gives few enough ticks. Long periods use whole days.
        let step_s = STEPS_S
            .into_iter()
            .find(|step_s| self.seconds <= TICKS_MAX * step_s);
        let step_s = step_s.unwrap_or((self.seconds / TICKS_MAX / DAY_S + 1) * DAY_S);
        let step = 1000 * step_s;

        let range = self.range_ms();
        (range.start / step + 1..=range.end / step)
            .map(|index| index * step)
            .collect()
    }

    pub(crate) fn selector(self, location: &Location) -> Html {
        segmented(location, "last", &RANGES, &self.seconds.to_string())
    }
}

/// A chart of up to [`LINES_MAX`] series with one unit.
pub(crate) struct Chart {
    /// The label and the points of each line.
    pub(crate) lines: Vec<(String, Vec<Point>)>,
    pub(crate) format: fn(f64) -> String,
    /// Whether the chart spans the page instead of half of it.
    pub(crate) is_wide: bool,
}

impl Chart {
    /// Renders the chart and its legend, or the message `if_empty` if no point is in the period.
    pub(crate) fn render(mut self, period: Period, if_empty: &str) -> Html {
        let range = period.range_ms();
        self.lines.truncate(LINES_MAX);
        for (_, points) in &mut self.lines {
            points.retain(|point| point.at_ms >= range.start);
        }
        self.lines.retain(|(_, points)| !points.is_empty());

        // A wide chart would be unreadable on a phone, where the stylesheet shows a narrow copy.
        let widths: &[u32] = if self.is_wide {
            &[WIDE_WIDTH, WIDTH]
        } else {
            &[WIDTH]
        };
        let plots: Option<Vec<_>> = widths
            .iter()
            .map(|width| self.plot(*width, period))
            .collect();
        let Some(plots) = plots else {
            return html! { div.no-chart { (empty(if_empty)) } };
        };

        html! {
            figure.chart {
                @for plot in &plots { (plot) }
                figcaption {
                    @for (index, (label, points)) in self.lines.iter().enumerate() {
                        @let values: Vec<_> = points.iter().map(|point| (point.at_ms, (self.format)(point.value))).collect();
                        span.{ "line-" (index) } data-points=(serde_json::json!(values)) {
                            (label) " " strong { @if let Some((_, last)) = values.last() { (last) } }
                        }
                    }
                    time.muted {}
                }
            }
        }
    }

    /// Renders the lines and axes at a width in pixels, or returns `None` if there is nothing to
    /// draw. Screen readers skip the drawing and read the legend.
    fn plot(&self, width: u32, period: Period) -> Option<Html> {
        if self.lines.is_empty() {
            return None;
        }
        let mut svg = String::new();
        self.draw(&mut svg, width, period).ok()?;

        // The page's script uses the axis to show the values under the pointer. Its ends are
        // fractions of the width.
        let left = f64::from(AXIS_WIDTH + MARGIN) / f64::from(width);
        let right = f64::from(width - MARGIN) / f64::from(width);
        let range = period.range_ms();
        let axis = serde_json::json!({"left": left, "right": right, "start": range.start, "end": range.end});

        // plotters escapes its text, which is only numbers and times.
        Some(html! {
            div.plot.wide[width == WIDE_WIDTH] data-axis=(axis) aria-hidden="true" {
                (Html::from_already_escaped(svg))
                div.crosshair hidden {}
            }
        })
    }

    fn draw(&self, svg: &mut String, width: u32, period: Period) -> Result<(), Box<dyn Error>> {
        const HEADROOM: f64 = 1.15;

        // The vertical axis covers at least 0 to 4, and is bounded against extreme values.
        let values = self
            .lines
            .iter()
            .flat_map(|(_, points)| points)
            .map(|point| point.value);
        let top = values.clone().fold(4.0, f64::max).min(1e18) * HEADROOM;
        let bottom = values.fold(0.0, f64::min).max(-1e18) * HEADROOM;
        let pattern = match period.seconds {
            ..=120 => "%H:%M:%S",
            121..=86_400 => "%H:%M",
            86_401..=345_600 => "%a %H:%M",
            _ => "%b %-d",
        };

        let area = SVGBackend::with_string(svg, (width, HEIGHT)).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin(MARGIN)
            .margin_bottom(0)
            .x_label_area_size(24)
            .y_label_area_size(AXIS_WIDTH)
            .build_cartesian_2d(
                period.range_ms().with_key_points(period.ticks_ms()),
                bottom..top,
            )?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            .y_labels(5)
            .max_light_lines(0)
            .bold_line_style(GRID)
            .axis_style(TRANSPARENT)
            .x_label_formatter(&|at| format::time(*at, pattern))
            .y_label_formatter(&|value| (self.format)(*value))
            .draw()?;

        // Draw each run of points without a gap as its own line, with a dot at its end. The area
        // below is filled only if there are at most two lines.
        for (index, (_, points)) in (0..).zip(&self.lines) {
            let colour = RGBColor(1, 0, index);
            for run in
                points.chunk_by(|earlier, later| later.at_ms - earlier.at_ms <= period.gap_ms)
            {
                let coordinates = run.iter().map(|point| (point.at_ms, point.value));
                let fill = colour.mix(if self.lines.len() <= 2 { 0.1 } else { 0.0 });
                chart.draw_series(
                    AreaSeries::new(coordinates, 0.0, fill).border_style(colour.stroke_width(2)),
                )?;
                chart.draw_series(
                    run.last()
                        .map(|last| Circle::new((last.at_ms, last.value), 2, colour.filled())),
                )?;
            }
        }
        Ok(area.present()?)
    }
}
