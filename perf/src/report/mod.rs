//! Writes the report of a benchmark run: Markdown, one self-contained HTML page, and its charts as
//! SVG files.
//!
//! [`write()`] reads the saved results. Each *section*, which is the scenarios (benchmarks) whose
//! IDs have the same first part, gets its tables and charts. A last table lists the *targets*,
//! which are the limits that the results should meet.

mod bars;
pub(crate) mod builds;
mod headline;
mod section;

use std::fs;

use anyhow::Result;
pub(crate) use tailwater_load::report::number;
use tailwater_load::report::page::{self, Page, escape};
use tailwater_load::report::{chart, summary};

use self::section::Section;
use crate::deployment::System;
use crate::scenarios::{self, Scenario};
use crate::statistics::{ROUNDS_MIN, Ratio, ratio};
use crate::store::{Outcome, ResultStore};

/// Writes `report.md`, `report.html` and the charts to the results directory, and returns the
/// Markdown.
pub(crate) fn write(store: &ResultStore) -> Result<String> {
    let settings = &store.configuration.settings;
    let table = scenarios::table(settings);
    let rows: Vec<_> = table.iter().filter(|row| store.has_any(&row.id)).collect();

    let mut page = Page::new(&format!("tailwater-perf {}", settings.group.name()));
    for warning in &store.configuration.warnings {
        page.text(warning);
    }
    page.text(&format!("Machine: {}.", store.machine.line()));
    let broker = match settings.against {
        Some(addr) => format!("{addr} ({:?})", settings.kind),
        None => format!("{} {:?}", settings.broker.display(), settings.broker_flags),
    };
    page.text(&format!(
        "Broker: {broker} on CPUs {:?}, clients on {:?}. Measurements of {:?}, at {}% of the \
         standard data sizes.",
        settings.broker_cpus, settings.client_cpus, settings.duration, settings.size_percent
    ));
    page.text(
        "Values are medians of the rounds, with their range. A ratio is the first system's median \
         over that in the column before. Tailwater fsyncs before it acknowledges a record, except \
         in the scenarios named `cached` or `no-fsync`, and those with acks of 0 or 1.",
    );

    for rows in rows.chunk_by(|a, b| a.section() == b.section()) {
        Section { rows, store }.write(&mut page)?;
    }
    write_targets(&mut page, &rows, &table, store);

    fs::write(store.dir.join("report.md"), &page.markdown)?;
    let path = store.dir.join("report.html");
    fs::write(&path, page.html)?;
    Ok(format!(
        "{}\nWith charts: {}\n",
        page.markdown,
        path.display()
    ))
}

/// Appends the table of all targets with their results and verdicts.
fn write_targets(page: &mut Page, rows: &[&Scenario], table: &[Scenario], store: &ResultStore) {
    let format_ratio = |ratio: Ratio| {
        let text = summary(&[ratio.least, ratio.median, ratio.most]);
        match ratio.rounds {
            ROUNDS_MIN.. => format!(
                "{text}, 95% interval {}–{}",
                number(ratio.low),
                number(ratio.high)
            ),
            _ => text,
        }
    };

    let mut lines = Vec::new();
    for row in rows {
        for target in &row.targets {
            let evaluation = target.evaluate(row, table, store);
            let on_uring = target.ratio_on_uring(row, table, store);
            let reference = target
                .reference(row, table)
                .map(|key| format!("{} ({})", key.id, label(store, key.system)));
            // The ratio between two measurements of the same broker shows the noise.
            let repeat_key = row.key(System::Repeat, target.metric);
            let own_key = row.key(row.systems[0], target.metric);
            let noise = store.paired(&repeat_key, Some(&own_key));

            lines.push(vec![
                row.id.clone(),
                target.metric.to_owned(),
                reference.unwrap_or_default(),
                evaluation.ratio.map(format_ratio).unwrap_or_default(),
                evaluation.ratio.map_or(0, |ratio| ratio.rounds).to_string(),
                target.goal.map(|goal| goal.to_string()).unwrap_or_default(),
                evaluation.verdict,
                on_uring.map(format_ratio).unwrap_or_default(),
                ratio(&noise.values, &noise.references)
                    .map(format_ratio)
                    .unwrap_or_default(),
            ]);
        }
    }

    if !lines.is_empty() {
        page.heading("Targets");
        let head = [
            "Scenario",
            "Metric",
            "Divided by",
            "Result",
            "Rounds",
            "Target",
            "Verdict",
            "Result on uring",
            "Noise (A/A)",
        ];
        page.table(&head, &lines);
    }
}

/// Returns the name of a system in this run.
fn label(store: &ResultStore, system: System) -> &'static str {
    match store.configuration.settings.against {
        Some(_) if system == System::Tailwater => "running broker",
        _ => system.label(),
    }
}

/// Formats one outcome as a progress line.
pub(crate) fn line(outcome: &Outcome) -> String {
    match outcome {
        Ok(sample) => {
            let values = sample.values.iter();
            let values = values.map(|(name, value)| format!("{name}: {}", number(*value)));
            values.collect::<Vec<_>>().join("; ")
        }
        Err(error) => format!("failed: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::histogram::LatencyHistogram;
    use crate::sample::Sample;
    use crate::scenarios::Group;
    use crate::store::tests::{put_rounds, store_of};

    #[test]
    fn report_is_self_contained_and_lists_failures_and_warnings() {
        let (dir, mut store) = store_of(Group::Run);
        store.configuration.warnings = vec!["<unoptimized>".to_owned()];
        let mut times = LatencyHistogram::default();
        (1..=1000).for_each(|us| times.record(us * 1000));
        let sample = Sample::of_latency(&times);
        let error = "no redis-server".to_owned();
        put_rounds(&mut store, "rate/1000", System::Tailwater, [Ok(sample)]);
        put_rounds(&mut store, "disk/redis", System::Redis, [Err(error)]);
        let markdown = write(&store).unwrap();
        let html = fs::read_to_string(dir.path().join("report.html")).unwrap();
        for text in ["no redis-server", "power loss", "unoptimized", "990"] {
            assert!(html.contains(text) && markdown.contains(text), "{text}");
        }
        assert!(html.contains("&lt;unoptimized&gt;") && html.contains("<svg"));
        for outside in ["src=", "href=", "@import", "url("] {
            assert!(!html.contains(outside), "{outside} would load a resource");
        }
        let chart = fs::read_to_string(dir.path().join("rate.svg")).unwrap();
        assert!(chart.contains("unoptimized build"));
    }
}
