//! The chart of a query's result.
//!
//! The first time column is the horizontal axis. There is one line for each numeric column and each
//! combination of values in the text columns. For example, `SELECT day, item, total` gives the
//! lines `apple total` and `pear total`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use maud::Html;
use serde_json::value::RawValue;
use tailwater_analytics_api::Column;

use super::chart::{Chart, LINES_MAX, Period};
use super::{card, format};
use crate::history::Point;
use crate::records::render::visible;

#[derive(Default)]
pub(crate) struct ResultChart {
    lines: BTreeMap<String, Vec<Point>>,
    omits_lines: bool,
}

/// Parses a timestamp with an offset, a timestamp in UTC without one, or a date.
fn time_ms(text: &str) -> Option<i64> {
    ["", "Z", "T00:00Z"]
        .iter()
        .find_map(|rest| format!("{text}{rest}").parse().ok())
        .map(Timestamp::as_millisecond)
}

impl ResultChart {
    /// Adds a row's points to the lines. A row without a time is ignored.
    pub(crate) fn push(&mut self, columns: &[Column], row: &[Box<RawValue>]) {
        let cells = || {
            columns
                .iter()
                .zip(row)
                .map(|(column, value)| (column, value.get().trim_matches('"')))
        };
        let time = cells().find(|(column, _)| matches!(&*column.data_type, "timestamp" | "date"));
        let Some(at) = time.and_then(|(_, text)| time_ms(text)) else {
            return;
        };

        // The row's text values select the lines. Columns such as `_partition` are not charted.
        let fields = || cells().filter(|(column, _)| !column.name.starts_with('_'));
        let labels: String = fields()
            .filter(|(column, _)| column.data_type == "text")
            .map(|(_, text)| format!("{text:.40} "))
            .collect();

        for (column, text) in fields().filter(|(column, _)| column.is_numeric()) {
            let Some(value) = text.parse().ok().filter(|value: &f64| value.is_finite()) else {
                continue;
            };
            let name = visible(&format!("{labels}{}", column.name)).to_string();
            if self.lines.len() < LINES_MAX || self.lines.contains_key(&name) {
                self.lines
                    .entry(name)
                    .or_default()
                    .push(Point { at_ms: at, value })
            } else {
                self.omits_lines = true;
            }
        }
    }

    /// Returns the chart, if a line has several points.
    pub(crate) fn render(mut self) -> Option<Html> {
        if self.lines.values().all(|points| points.len() <= 1) {
            return None;
        }
        for points in self.lines.values_mut() {
            points.sort_by_key(|point| point.at_ms);
        }

        // Cover all points, and connect them however far apart they are.
        let times = || self.lines.values().flatten().map(|point| point.at_ms);
        let start_ms = times().min()?;
        let end_ms = times().max()?;
        let period = Period {
            seconds: (end_ms - start_ms) / 1000 + 1,
            end_ms,
            gap_ms: i64::MAX,
        };

        let note = if self.omits_lines {
            "Only the first series"
        } else {
            ""
        };
        let chart = Chart {
            lines: self.lines.into_iter().collect(),
            format: format::compact,
            is_wide: true,
        };
        Some(card("Chart", note, &chart.render(period, "")))
    }
}
