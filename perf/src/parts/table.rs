//! Prints result tables as Markdown, ready to paste into documentation.

use crate::histogram::LatencyHistogram;

pub struct Table {
    columns: usize,
}

impl Table {
    pub fn new(columns: &[&str]) -> Self {
        println!("\n| {} |", columns.join(" | "));
        println!("|{}", "---|".repeat(columns.len()));
        Self {
            columns: columns.len(),
        }
    }

    pub fn row(&self, cells: &[String]) {
        assert_eq!(
            cells.len(),
            self.columns,
            "a row must have one cell per column"
        );
        println!("| {} |", cells.join(" | "));
    }
}

/// Formats p50, p99 and p99.9 in microseconds, such as `50.1 / 99.9 / 150`.
pub fn percentiles(times: &LatencyHistogram) -> String {
    let cell = |part| number(times.us(part));
    format!("{} / {} / {}", cell(0.5), cell(0.99), cell(0.999))
}

/// Formats a number with three significant digits, or as an integer from 100 up.
pub fn number(value: f64) -> String {
    match value.abs() {
        v if v >= 10_000.0 => thousands(value),
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}
