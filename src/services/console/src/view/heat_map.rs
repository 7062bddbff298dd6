//! The heat map on the console's latency page. Each column is one interval of the broker's latency
//! history, each row is a range on a logarithmic latency axis, and a stronger colour means more
//! requests.
//!
//! A column links to the slowest requests of its interval, with the URL parameters `since` and
//! `until`. The SVG is written by hand, because the charting library cannot draw links.

use maud::{Html, html};

use super::chart::Period;
use super::format;
use crate::admin_api::Interval;
use crate::location::Location;

const WIDTH: f64 = 1140.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = WIDTH - 16.0;
const ROWS: usize = 40;
const ROW_HEIGHT: f64 = 5.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = TOP + ROWS as f64 * ROW_HEIGHT;
/// The latency axis, as powers of ten in nanoseconds: 10 µs to 10 s.
const DECADES: std::ops::RangeInclusive<i32> = 4..=10;
/// The name in the admin API, label and CSS class of each event that is marked below the map. A
/// shard is one of the broker's per-core threads.
const EVENTS: [(&str, &str, &str); 2] = [
    ("reactor_stalls", "Shard stall", "stall"),
    ("compactions", "Compaction", "compaction"),
];

/// Returns the position of a latency on the axis, from 0 to 1.
fn height(nanos: f64) -> f64 {
    let low = f64::from(*DECADES.start());
    let high = f64::from(*DECADES.end());
    ((nanos.max(1.0).log10() - low) / (high - low)).clamp(0.0, 1.0)
}

pub(crate) fn render(intervals: &[Interval], period: Period, location: &Location) -> Html {
    let range = period.range_ms();
    let x = |at_ms: i64| {
        let fraction = (at_ms - range.start) as f64 / (range.end - range.start) as f64;
        (LEFT + (RIGHT - LEFT) * fraction.clamp(0.0, 1.0)).round()
    };
    let selected: Option<i64> = location.get("since").and_then(|since| since.parse().ok());

    html! {
        figure.heat-map.scroll tabindex="0" {
            svg viewBox={ "0 0 " (WIDTH) " " (BOTTOM + 34.0) } role="group" aria-label="Latency over time" {
                @for decade in DECADES {
                    @let nanos = 10_f64.powi(decade);
                    @let y = (BOTTOM - height(nanos) * (BOTTOM - TOP)).round();
                    line x1=(LEFT) x2=(RIGHT) y1=(y) y2=(y) {}
                    text x=(LEFT - 8.0) y=(y + 4.0) text-anchor="end" { (format::nanos(nanos)) }
                }
                @for tick in period.ticks_ms() {
                    text x=(x(tick)) y=(BOTTOM + 28.0) text-anchor="middle" { (format::time(tick, "%H:%M")) }
                }
                @for interval in intervals.iter().filter(|interval| i64::from(interval.age_s) <= period.seconds) {
                    @let since = range.end - i64::from(interval.age_s) * 1000;
                    @let until = since + i64::from(interval.duration_s) * 1000;
                    // Ages are whole seconds, so the link covers one more second on each side. They
                    // also shift between page loads, so the selected column is the one that
                    // contains a time 5 seconds after the URL's `since`.
                    a.selected[selected.is_some_and(|at| (since..until).contains(&(at + 5000)))]
                        href={ (location.clone().with("since", since - 1000).with("until", until + 1000)) "#slow" } {
                        (column(interval, since, x(since), (x(until) - x(since)).max(1.0)))
                    }
                }
            }
            figcaption {
                span.requests { "Stronger colour: more requests" }
                @for (_, label, class) in EVENTS { span.(class) { (label) } }
            }
        }
    }
}

/// Draws one interval: a cell for each row that has requests, and below them a mark for each kind
/// of event.
fn column(interval: &Interval, since_ms: i64, x: f64, width: f64) -> Html {
    // Add each histogram bucket to the row that contains its upper bound.
    let mut rows = [0.0; ROWS];
    for (_, upper_ns, count) in &interval.buckets {
        let row = (height(*upper_ns) * ROWS as f64) as usize;
        rows[row.min(ROWS - 1)] += count;
    }

    // A cell's opacity grows with the logarithm of its count, relative to the fullest row.
    let most = rows.into_iter().fold(1.0, f64::max);
    html! {
        title { (format::time(since_ms, "%H:%M:%S")) ": " (format::compact(rows.iter().sum())) " requests" }
        rect.column x=(x) y=(TOP) width=(width) height=(BOTTOM - TOP) {}
        @for (row, count) in (1_u8..).zip(rows).filter(|(_, count)| *count > 0.0) {
            rect.requests x=(x) y=(BOTTOM - f64::from(row) * ROW_HEIGHT) width=(width) height=(ROW_HEIGHT)
                opacity=(format!("{:.2}", 0.12 + 0.88 * count.ln_1p() / most.ln_1p())) {}
        }
        @for (row, (name, _, class)) in (0_u8..).zip(EVENTS) {
            @if interval.events.get(name).is_some_and(|count| *count > 0) {
                rect.(class) x=(x) y=(BOTTOM + 3.0 + f64::from(row) * 5.0) width=(width) height="3" {}
            }
        }
    }
}
