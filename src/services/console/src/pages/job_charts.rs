//! The charts of a job's lag and throughput.
//!
//! The analytics service reports only a job's current status, so the console keeps a history of
//! the statuses that it has seen. A rate is the increase of a counter between two of them.

use maud::{Html, html};
use tailwater_analytics_api::Job;

use crate::context::Console;
use crate::history::{JobMetric, Point};
use crate::view::chart::{Chart, Period};
use crate::view::{card, format};

/// Renders the history of a job that the analytics service has just shown to the user.
pub(super) fn render(console: &Console, job: &Job, period: Period) -> Html {
    let points = |metric| console.history.jobs.points(&(job.id.clone(), metric));
    let note = if console.requires_sign_in() {
        "recorded while this page or the list is open"
    } else {
        ""
    };

    let lag_chart = |label: &str, metric, format| {
        let chart = Chart {
            lines: vec![(label.to_owned(), points(metric))],
            format,
            is_wide: false,
        };
        chart.render(period, "No lag was recorded in this period.")
    };
    let throughput = Chart {
        lines: vec![
            (
                "Written".to_owned(),
                rates(&points(JobMetric::Written), period),
            ),
            (
                "Rejected".to_owned(),
                rates(&points(JobMetric::Rejected), period),
            ),
        ],
        format: format::rate,
        is_wide: false,
    };

    let has_source = job.status.source.is_some();
    html! {
        div.grid {
            @if has_source {
                (card("Lag in the database's log", note, &lag_chart("Bytes", JobMetric::SourceLagBytes, format::bytes)))
            }
            @if !has_source || !job.status.partitions.is_empty() {
                (card("Lag", note, &lag_chart("Messages", JobMetric::Lag, format::compact)))
            }
            (card("Throughput", note, &throughput.render(period, "The first rate needs two samples, which are five seconds apart.")))
        }
    }
}

/// Converts a counter's samples to rates per second. There is no rate across a gap in the samples,
/// or where the counter was reset.
fn rates(counts: &[Point], period: Period) -> Vec<Point> {
    let mut rates = Vec::new();
    for (earlier, later) in counts.iter().zip(counts.iter().skip(1)) {
        let elapsed_ms = later.at_ms - earlier.at_ms;
        if elapsed_ms <= period.gap_ms && later.value >= earlier.value {
            rates.push(Point {
                at_ms: later.at_ms,
                value: (later.value - earlier.value) * 1000.0 / elapsed_ms as f64,
            });
        }
    }
    rates
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::location::Location;

    #[test]
    fn rates_skip_resets_and_gaps() {
        let point = |(at_ms, value)| Point { at_ms, value };
        let counts = [
            (0, 0.0),
            (5000, 50.0),
            (10_000, 5.0),
            (15_000, 10.0),
            (900_000, 99.0),
        ];
        let period = Period::of(&Location::new("/"));
        assert_eq!(
            rates(&counts.map(point), period),
            [(5000, 10.0), (15_000, 1.0)].map(point)
        );
    }
}
