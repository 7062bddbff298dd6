//! The chart of a query's result: a line over its first time column for each numeric column and each combination of texts.

use std::collections::BTreeMap;

use jiff::Timestamp;
use maud::Markup;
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

fn time_ms(text: &str) -> Option<i64> {
    ["", "Z", "T00:00Z"]
        .iter()
        .find_map(|rest| format!("{text}{rest}").parse().ok())
        .map(Timestamp::as_millisecond)
}

impl ResultChart {
    pub(crate) fn push(&mut self, columns: &[Column], row: &[Box<RawValue>]) {
        let cells = || {
            columns
                .iter()
                .zip(row)
                .map(|(column, value)| (column, value.get().trim_matches('"')))
        };
        let Some(at) = cells()
            .find(|it| matches!(&*it.0.data_type, "timestamp" | "date"))
            .and_then(|it| time_ms(it.1))
        else {
            return;
        };
        let fields = || cells().filter(|it| !it.0.name.starts_with('_'));
        let labels = String::from_iter(
            fields()
                .filter(|it| it.0.data_type == "text")
                .map(|it| format!("{:.40} ", it.1)),
        );
        for (column, text) in fields().filter(|it| it.0.is_numeric()) {
            let Some(value) = text.parse().ok().filter(|it: &f64| it.is_finite()) else {
                continue;
            };
            let name = visible(&format!("{labels}{}", column.name)).to_string();
            if self.lines.len() < LINES_MAX || self.lines.contains_key(&name) {
                self.lines.entry(name).or_default().push((at, value))
            } else {
                self.omits_lines = true;
            }
        }
    }

    /// Returns the chart, if a line has several points.
    pub(crate) fn render(mut self) -> Option<Markup> {
        self.lines
            .values_mut()
            .for_each(|it| it.sort_by_key(|point| point.0));
        self.lines.values().find(|it| it.len() > 1)?;
        let times = || self.lines.values().flatten().map(|it| it.0);
        let period = Period {
            seconds: (times().max()? - times().min()?) / 1000 + 1,
            end_ms: times().max()?,
            gap_ms: i64::MAX,
        };
        let chart = Chart {
            lines: self.lines.into_iter().collect(),
            format: format::compact,
            is_wide: true,
        };
        Some(card(
            "Chart",
            if self.omits_lines {
                "Only the first series"
            } else {
                ""
            },
            &chart.render(period, ""),
        ))
    }
}
