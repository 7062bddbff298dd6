//! Draws the line charts of a report as SVG.
//!
//! [`Chart::svg`] draws the grid, the axis labels and then each series. The vertical axis is
//! logarithmic, and spans whole powers of ten.

use std::fmt::Write;

use super::number;
use super::page::escape;
use crate::histogram::{LatencyHistogram, QUANTILES};

/// The scale of the horizontal axis.
pub enum Axis {
    /// Named categories at positions 0, 1, 2 and so on.
    Names(Vec<String>),
    /// A linear scale from zero.
    Linear,
}

/// One data series.
pub struct Line {
    /// The name in the legend.
    pub name: String,
    /// The horizontal position and the value of each point.
    pub points: Vec<(f64, f64)>,
}

impl Axis {
    /// Returns the axis for the lines of [`Line::percentiles`].
    pub fn percentiles() -> Self {
        Self::Names(curve_points().map(|(name, _)| name.to_owned()).collect())
    }
}

impl Line {
    /// Returns the latency curve of a histogram, in microseconds.
    pub fn percentiles(name: String, latencies: &LatencyHistogram) -> Self {
        let values = curve_points().map(|(_, quantile)| latencies.us(quantile));
        let points = (0..).map(f64::from).zip(values).collect();
        Self { name, points }
    }
}

/// Returns the names and the quantiles of the points of a latency curve.
fn curve_points() -> impl Iterator<Item = (&'static str, f64)> {
    QUANTILES.into_iter().chain([("max", 1.0)])
}

/// A line chart.
pub struct Chart {
    /// The heading.
    pub title: String,
    /// Unit of the vertical axis.
    pub unit: String,
    /// The label of the horizontal axis.
    pub x_title: String,
    /// The scale of the horizontal axis.
    pub x: Axis,
    /// The data series.
    pub lines: Vec<Line>,
}

const WIDTH: f64 = 860.0;
const LEFT: f64 = 70.0;
const RIGHT: f64 = 20.0;
const TOP: f64 = 40.0;
const PLOT_HEIGHT: f64 = 300.0;
const LEGEND_LINE: f64 = 18.0;
const COLOURS: [&str; 8] = [
    "#0b6e99", "#d9730d", "#0f7b6c", "#ad1a72", "#6940a5", "#b8860b", "#e03e3e", "#64473a",
];

/// The range of the vertical axis, from 10^`low` to 10^`high`.
#[derive(Clone, Copy)]
struct Decades {
    low: i32,
    high: i32,
}

/// A labelled position on the horizontal axis.
struct Tick {
    value: f64,
    label: String,
}

impl Chart {
    /// Renders the chart as a standalone SVG document.
    pub fn svg(&self) -> String {
        let legend = self.lines.len() as f64 * LEGEND_LINE;
        let height = TOP + PLOT_HEIGHT + 50.0 + legend;
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
             font-family=\"sans-serif\" font-size=\"12\"><rect width=\"100%\" height=\"100%\" \
             fill=\"#fff\"/><text x=\"{LEFT}\" y=\"22\" font-size=\"15\">{}, {}</text>",
            escape(&self.title),
            escape(&self.unit)
        );

        // Draw the horizontal grid lines with their values.
        let decades = self.decades();
        for value in grid_values(decades) {
            let y = y_of(value, decades);
            let label = number(value);
            put(
                &mut svg,
                format_args!(
                    "<line x1=\"{LEFT}\" x2=\"{}\" y1=\"{y:.1}\" y2=\"{y:.1}\" \
                     stroke=\"#ddd\"/><text x=\"{}\" y=\"{:.1}\" \
                     text-anchor=\"end\">{label}</text>",
                    WIDTH - RIGHT,
                    LEFT - 6.0,
                    y + 4.0
                ),
            );
        }

        // Label the horizontal axis.
        for Tick { value, label } in self.ticks() {
            let x = self.x_of(value);
            put(
                &mut svg,
                format_args!(
                    "<text x=\"{x:.1}\" y=\"{}\" text-anchor=\"middle\">{}</text>",
                    TOP + PLOT_HEIGHT + 18.0,
                    escape(&label)
                ),
            );
        }
        put(
            &mut svg,
            format_args!(
                "<text x=\"{}\" y=\"{}\" text-anchor=\"middle\">{}</text>",
                WIDTH / 2.0,
                TOP + PLOT_HEIGHT + 36.0,
                escape(&self.x_title)
            ),
        );

        for (index, line) in self.lines.iter().enumerate() {
            self.draw(&mut svg, index, line, decades);
        }
        svg.push_str("</svg>");
        svg
    }

    /// Draws one series.
    fn draw(&self, svg: &mut String, index: usize, line: &Line, decades: Decades) {
        let colour = COLOURS[index % COLOURS.len()];
        let dashes = if index < COLOURS.len() { "none" } else { "6 3" };

        let place = |(x, y): &(f64, f64)| (self.x_of(*x), y_of(*y, decades));
        let points: Vec<String> = line
            .points
            .iter()
            .map(place)
            .map(|(x, y)| format!("{x:.1},{y:.1}"))
            .collect();
        put(
            svg,
            format_args!(
                "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\" \
                 stroke-dasharray=\"{dashes}\"/>",
                points.join(" ")
            ),
        );

        // Mark each point, with its value as a tooltip.
        for (point, value) in line.points.iter().map(|point| (place(point), point.1)) {
            put(
                svg,
                format_args!(
                    "<circle cx=\"{:.1}\" cy=\"{:.1}\" r=\"3\" fill=\"{colour}\"><title>{}: {} \
                     {}</title></circle>",
                    point.0,
                    point.1,
                    escape(&line.name),
                    number(value),
                    escape(&self.unit)
                ),
            );
        }

        // Add the series to the legend.
        let y = TOP + PLOT_HEIGHT + 56.0 + index as f64 * LEGEND_LINE;
        put(
            svg,
            format_args!(
                "<line x1=\"{LEFT}\" x2=\"{}\" y1=\"{y}\" y2=\"{y}\" stroke=\"{colour}\" \
                 stroke-width=\"3\" stroke-dasharray=\"{dashes}\"/><text x=\"{}\" \
                 y=\"{}\">{}</text>",
                LEFT + 24.0,
                LEFT + 32.0,
                y + 4.0,
                escape(&line.name)
            ),
        );
    }

    /// Returns the exponents of the powers of ten that enclose all points.
    fn decades(&self) -> Decades {
        let values = self
            .lines
            .iter()
            .flat_map(|line| &line.points)
            .map(|(_, y)| y.max(0.1).log10());
        let (low, high) = values.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), v| {
            (low.min(v), high.max(v))
        });
        if low.is_finite() {
            Decades {
                low: low.floor() as i32,
                high: (high.ceil() as i32).max(low.floor() as i32 + 1),
            }
        } else {
            Decades { low: 0, high: 1 }
        }
    }

    /// Returns the values and labels of the horizontal axis.
    fn ticks(&self) -> Vec<Tick> {
        match &self.x {
            Axis::Names(names) => names
                .iter()
                .enumerate()
                .map(|(at, name)| Tick {
                    value: at as f64,
                    label: name.clone(),
                })
                .collect(),
            Axis::Linear => (0..=5)
                .map(|step| self.x_max() * f64::from(step) / 5.0)
                .map(|value| Tick {
                    value,
                    label: number(value),
                })
                .collect(),
        }
    }

    fn xs(&self) -> impl Iterator<Item = f64> {
        self.lines
            .iter()
            .flat_map(|line| &line.points)
            .map(|(x, _)| *x)
    }

    fn x_max(&self) -> f64 {
        self.xs().fold(f64::MIN_POSITIVE, f64::max)
    }

    fn x_of(&self, value: f64) -> f64 {
        let width = WIDTH - LEFT - RIGHT - 60.0;
        let part = match &self.x {
            Axis::Names(names) => value / (names.len().max(2) - 1) as f64,
            Axis::Linear => value / self.x_max(),
        };
        LEFT + 30.0 + part * width
    }
}

/// Returns the values of the horizontal grid lines: the powers of ten, and steps between them if
/// there are few.
fn grid_values(Decades { low, high }: Decades) -> Vec<f64> {
    let steps: &[f64] = match high - low {
        1 => &[1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 7.0],
        2 | 3 => &[1.0, 2.0, 5.0],
        _ => &[1.0],
    };
    let decade = |exponent| steps.iter().map(move |step| step * 10_f64.powi(exponent));
    (low..high)
        .flat_map(decade)
        .chain([10_f64.powi(high)])
        .collect()
}

/// Returns the vertical pixel position of a value, on an axis from 10^`low` to 10^`high`.
fn y_of(us: f64, Decades { low, high }: Decades) -> f64 {
    let part = (us.max(0.1).log10() - f64::from(low)) / f64::from(high - low);
    TOP + PLOT_HEIGHT * (1.0 - part.clamp(0.0, 1.0))
}

/// Appends formatted text.
pub fn put(svg: &mut String, what: std::fmt::Arguments<'_>) {
    svg.write_fmt(what)
        .expect("writing to a String cannot fail");
}
