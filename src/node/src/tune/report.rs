//! Presents the results of `tailwater tune`: as a table, a configuration file, JSON and a web page.
//! Nothing here does I/O.

use std::time::Duration;

use serde_json::{Value, json};
use tailwater_load::report::chart::{Axis, Chart, Line};
use tailwater_load::report::number;
use tailwater_load::report::page::Page;
use tailwater_load::workload::Workload;
use tailwater_shards::IoResource;
use tailwater_terminal::table::{Column, Row, table};
use tailwater_terminal::{IS_OPTIMIZED, UNOPTIMIZED, version};

use super::disk::DiskSpeed;
use super::host;
use super::sweep::{CONFIRMATION, Findings};
use super::verdict::{BrokerFlags, Candidate, Experiment, TuneGoal, Verdict};
use crate::report_format::json_rows;

/// The first line of the configuration file, by which a later run knows that it may replace it.
pub(super) const FILE_HEADER: &str = "# Written by `tailwater tune`.";

/// The smallest relative gain that the report warns of, if the noise may hide it.
const HIDDEN_GAIN_MIN: f64 = 0.15;

const COLUMNS: [Column; 8] = [
    Column("setting", "the setting that varies"),
    Column("candidate", "the flags that were tried"),
    Column("rounds", "rounds that count"),
    Column("p99_us", "median of the rounds' p99 latencies"),
    Column("records_per_s", "median throughput"),
    Column("cpu_us_per_record", "median CPU time of the broker"),
    Column("change", "change of the goal's metric, with its interval"),
    Column("verdict", "what follows from it"),
];

/// The measured round trip time to another voter's host.
pub(super) struct RoundTrip {
    pub(super) node_id: i32,
    pub(super) time: std::io::Result<Duration>,
}

/// Everything that `tune` has found.
pub(super) struct TuneReport {
    pub(super) goal: TuneGoal,
    pub(super) workload: Workload,
    /// The user's own settings that belong in the configuration file.
    pub(super) given: BrokerFlags,
    pub(super) data: DiskSpeed,
    pub(super) wal: DiskSpeed,
    pub(super) round_trips: Vec<RoundTrip>,
    pub(super) findings: Findings,
    pub(super) host_changes: Vec<host::Change>,
}

fn limit_key(resource: IoResource) -> &'static str {
    match resource {
        IoResource::Operations => "disk-iops",
        IoResource::Bytes => "disk-bandwidth",
    }
}

/// Returns a setting for each provisioned limit of a disk.
pub(super) fn limit_flags(disk: &DiskSpeed) -> BrokerFlags {
    let mut flags = BrokerFlags::new();
    for resource in IoResource::ALL {
        if let Some(limit) = disk.limit(resource) {
            let value = match resource {
                IoResource::Operations => limit.to_string(),
                IoResource::Bytes => format!("{}MiB", limit >> 20),
            };
            flags.insert(limit_key(resource).to_owned(), value);
        }
    }
    flags
}

fn describe_speed(disk: &DiskSpeed, resource: IoResource) -> String {
    let (unit, divisor) = match resource {
        IoResource::Operations => ("IOPS", 1),
        IoResource::Bytes => ("MiB/s", 1 << 20),
    };
    let conclusion = match disk.limit(resource) {
        Some(_) => "which indicates a provisioned limit",
        None => "which shows no fixed limit, so the broker estimates the speed itself",
    };
    format!(
        "The disk writes at {} and reads at {} {unit}, {conclusion}.",
        disk.writes[resource] / divisor,
        disk.reads[resource] / divisor
    )
}

/// Returns a value as a number if it is one, and otherwise as a string.
fn typed(value: &str) -> Value {
    value
        .parse::<i64>()
        .map_or_else(|_| json!(value), Value::from)
}

/// Formats a line of TOML. A JSON string or number is also valid there.
fn toml_line(key: &str, value: &str) -> String {
    format!("{key} = {}\n", typed(value))
}

impl TuneReport {
    /// Returns all settings of the configuration file.
    fn settings(&self) -> BrokerFlags {
        let mut settings = limit_flags(&self.data);
        settings.extend(self.given.clone());
        settings.extend(self.findings.chosen.clone());
        settings
    }

    /// Returns the sentences that say what was measured, and what limits the results.
    fn context(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        let experiments = &self.findings.experiments;
        if experiments.is_empty() {
            return sentences;
        }

        sentences.push(format!("Workload: {}.", self.workload));
        sentences.push(format!(
            "Each change is that of the {}, with its 95% confidence interval.",
            self.goal.metric()
        ));
        sentences.push("Each sweep compares with the winners of the earlier ones.".to_owned());
        if let Some(hidden) = self.largest_hidden_gain() {
            sentences.push(format!(
                "The noise could hide a gain of up to {:.0}%. A larger --budget narrows that.",
                100.0 * hidden
            ));
        }
        if !IS_OPTIMIZED {
            sentences.push(format!("Warning: this is an {UNOPTIMIZED}."));
        }
        if experiments[0]
            .incumbent
            .is_mostly(|trial| trial.is_overloaded)
        {
            sentences.push("Warning: with the defaults, the broker fell behind this load.".into());
        }
        if let Some(reason) = &self.findings.stopped {
            sentences.push(format!("Warning: the experiments ended early: {reason}."));
        }
        sentences
    }

    /// Returns the largest relative gain that the interval of an undecided candidate includes, if
    /// that is enough to matter.
    fn largest_hidden_gain(&self) -> Option<f64> {
        let mut largest: f64 = 0.0;
        for experiment in &self.findings.experiments {
            for challenger in &experiment.challengers {
                let judgement = experiment.judge(challenger);
                if let Some(ratio) = judgement.ratio
                    && judgement.verdict == Verdict::WithinNoise
                {
                    largest = largest.max(match self.goal {
                        TuneGoal::P99 | TuneGoal::Cpu => 1.0 - ratio.low,
                        TuneGoal::Throughput => ratio.high - 1.0,
                    });
                }
            }
        }
        (largest >= HIDDEN_GAIN_MIN).then_some(largest)
    }

    /// Returns the sentence that sums up the experiments.
    pub(super) fn conclusion(&self) -> String {
        let experiments = &self.findings.experiments;
        let confirmation = experiments.last().filter(|last| last.name == CONFIRMATION);
        let Some(confirmation) = confirmation else {
            return if experiments.iter().any(Experiment::is_measured) {
                "No setting that was measured is clearly better than its default.".to_owned()
            } else {
                "No setting was measured, so all keep their defaults.".to_owned()
            };
        };

        let challenger = &confirmation.challengers[0];
        let outcome = outcome(confirmation, challenger);
        match confirmation.winner() {
            Some(_) => format!(
                "Use {}. Fresh rounds confirm it: {outcome}.",
                challenger.label()
            ),
            None => format!(
                "Keep the defaults. Fresh rounds did not confirm {}: {outcome}.",
                challenger.label()
            ),
        }
    }

    fn rows(&self) -> Vec<Row> {
        self.findings.experiments.iter().flat_map(rows_of).collect()
    }

    /// Formats the table of all candidates, followed by the conclusion.
    pub(super) fn to_text(&self) -> String {
        if self.findings.experiments.is_empty() {
            return String::new();
        }
        let mut text = table(&COLUMNS, &self.rows(), None) + "\n";
        for sentence in self.context().into_iter().chain([self.conclusion()]) {
            text += &format!("{sentence}\n");
        }
        text
    }

    /// Formats the configuration file. Each value follows the measurements that justify it.
    pub(super) fn to_toml(&self) -> String {
        let chosen = &self.findings.chosen;
        let mut text = format!("{FILE_HEADER}\n");
        for sentence in self.context().into_iter().chain([self.conclusion()]) {
            text += &format!("# {sentence}\n");
        }

        let mut given = self.given.clone();
        given.retain(|key, _| !chosen.contains_key(key));
        if !given.is_empty() {
            text += "\n# These settings were given to `tailwater tune`.\n";
            text.extend(given.iter().map(|(key, value)| toml_line(key, value)));
        }

        text += "\n";
        let limits = limit_flags(&self.data);
        for resource in IoResource::ALL {
            text += &format!("# {}\n", describe_speed(&self.data, resource));
            let key = limit_key(resource);
            let is_set = given.contains_key(key) || chosen.contains_key(key);
            if let Some(value) = limits.get(key).filter(|_| !is_set) {
                text += &toml_line(key, value);
            }
        }
        for sentence in self.latency_sentences() {
            text += &format!("# {sentence}\n");
        }

        for experiment in &self.findings.experiments {
            if experiment.name != CONFIRMATION {
                text += &self.toml_section(experiment);
            }
        }
        text + "\n" + &host::describe(&self.host_changes)
    }

    fn toml_section(&self, experiment: &Experiment) -> String {
        let adopted = experiment
            .winner()
            .filter(|_| !self.findings.chosen.is_empty());
        let mut text = match adopted {
            Some(_) => format!("\n# {}:\n", experiment.name),
            None => format!("\n# {} keeps its default:\n", experiment.name),
        };
        for challenger in &experiment.challengers {
            let outcome = outcome(experiment, challenger);
            text += &format!("#   {}: {outcome}\n", challenger.label());
        }
        for (key, value) in adopted.iter().flat_map(|winner| &winner.flags) {
            text += &toml_line(key, value);
        }
        text
    }

    /// Describes the two waits of an acknowledgement: a durable write and a round trip.
    fn latency_sentences(&self) -> Vec<String> {
        let mut sentences = vec![format!(
            "A durable write takes {:.1?}.",
            self.wal.durable_write
        )];
        for RoundTrip { node_id, time } in &self.round_trips {
            sentences.push(match time {
                Ok(time) => format!("A round trip to the host of node {node_id} takes {time:.1?}."),
                Err(error) => format!("Node {node_id} is unreachable: {error}."),
            });
        }
        sentences
    }

    pub(super) fn to_json(&self) -> Value {
        let disk = |disk: &DiskSpeed| {
            json!({
                "write_iops": disk.writes.operations,
                "write_bytes_per_s": disk.writes.bytes,
                "read_iops": disk.reads.operations,
                "read_bytes_per_s": disk.reads.bytes,
                "durable_write_us": disk.durable_write.as_micros(),
            })
        };
        let voters = self
            .round_trips
            .iter()
            .map(|RoundTrip { node_id, time }| match time {
                Ok(time) => json!({"node": node_id, "round_trip_us": time.as_micros()}),
                Err(error) => json!({"node": node_id, "error": error.to_string()}),
            });
        let settings = self.settings().into_iter();

        json!({
            "settings": Value::from_iter(settings.map(|(key, value)| (key, typed(&value)))),
            "conclusion": self.conclusion(),
            "workload": self.workload,
            "candidates": json_rows(&COLUMNS, &self.rows()),
            "data_disk": disk(&self.data),
            "wal_disk": disk(&self.wal),
            "voters": Vec::from_iter(voters),
            "host_changes": Vec::from_iter(self.host_changes.iter().map(host::Change::to_json)),
        })
    }

    /// Formats a page that needs no other file, with each experiment's table and latency curves.
    pub(super) fn to_html(&self, host_name: &str) -> String {
        let mut page = Page::new(&format!("tailwater tune on {host_name}"));
        page.text(&self.conclusion());
        for sentence in self.context() {
            page.text(&sentence);
        }
        page.text(&format!("Tailwater {}.", version()));

        let head = Vec::from_iter(COLUMNS[1..].iter().map(|Column(name, _)| *name));
        let cell = |value: &Value| match value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        for experiment in &self.findings.experiments {
            page.heading(&experiment.name);
            let rows = rows_of(experiment).into_iter();
            page.table(
                &head,
                &Vec::from_iter(rows.map(|row| row[1..].iter().map(cell).collect())),
            );

            let chart = latency_curves(experiment);
            if !chart.lines.is_empty() {
                page.html += &chart.svg();
            }
        }

        page.heading("Configuration file");
        page.preformatted(&self.to_toml());
        page.html
    }
}

/// Describes how a challenger did, as in `better, 410 instead of 520 us, -21% (-31% to -12%)`.
fn outcome(experiment: &Experiment, challenger: &Candidate) -> String {
    let judgement = experiment.judge(challenger);
    let median = |candidate: &Candidate| candidate.median(|trial| experiment.goal.value(trial));
    match (
        judgement.ratio,
        median(challenger),
        median(&experiment.incumbent),
    ) {
        (Some(ratio), Some(ours), Some(theirs)) => format!(
            "{}, {} instead of {} {}, {} in {} rounds",
            judgement.verdict,
            number(ours),
            number(theirs),
            experiment.goal.unit(),
            ratio.percentages(),
            ratio.rounds
        ),
        _ => judgement.verdict.to_string(),
    }
}

/// Returns the values of [`COLUMNS`] for each candidate.
fn rows_of(experiment: &Experiment) -> Vec<Row> {
    let whole = |value: f64| value.round() as u64;
    let row = |candidate: &Candidate, change: Option<String>, verdict: Option<String>| {
        let cpu_us = candidate.median(|trial| trial.cpu_us_per_record);
        vec![
            json!(experiment.name),
            json!(candidate.label()),
            json!(candidate.undisturbed().count()),
            json!(candidate.median(|trial| trial.p99_us).map(whole)),
            json!(candidate.median(|trial| trial.records_per_s).map(whole)),
            json!(cpu_us.map(|us| (us * 100.0).round() / 100.0)),
            json!(change),
            json!(verdict),
        ]
    };

    let mut rows = vec![row(&experiment.incumbent, None, None)];
    for challenger in &experiment.challengers {
        let judgement = experiment.judge(challenger);
        let change = judgement.ratio.map(|ratio| ratio.percentages());
        rows.push(row(challenger, change, Some(judgement.verdict.to_string())));
    }
    rows
}

/// Returns the chart of each candidate's latencies in the round with its median p99. Merging the
/// rounds would let one stall decide the tail, and so contradict the table.
fn latency_curves(experiment: &Experiment) -> Chart {
    let mut lines = Vec::new();
    for candidate in [&experiment.incumbent]
        .into_iter()
        .chain(&experiment.challengers)
    {
        let mut trials = Vec::from_iter(candidate.undisturbed());
        trials.sort_by(|left, right| left.p99_us.total_cmp(&right.p99_us));
        if let Some(median) = trials.get(trials.len() / 2)
            && !median.latencies.is_empty()
        {
            lines.push(Line::percentiles(candidate.label(), &median.latencies));
        }
    }
    Chart {
        title: "Latency in the median round".to_owned(),
        unit: "us".to_owned(),
        x_title: "percentile".to_owned(),
        x: Axis::percentiles(),
        lines,
    }
}

#[cfg(test)]
mod tests {
    use tailwater_load::workload::Profile;
    use tailwater_shards::PerResource;

    use super::*;
    use crate::tune::verdict::Trial;

    fn flags(key: &str, value: &str) -> BrokerFlags {
        BrokerFlags::from([(key.to_owned(), value.to_owned())])
    }

    fn experiment(name: &str, tried: BrokerFlags, p99_us: u64) -> Experiment {
        let candidate = |flags, p99_us: u64| {
            let mut trial = Trial {
                p99_us: p99_us as f64,
                ..Trial::default()
            };
            trial.latencies.record(p99_us * 1000);
            Candidate {
                flags,
                trials: vec![trial; 6],
                failure: None,
            }
        };
        Experiment {
            name: name.to_owned(),
            goal: TuneGoal::P99,
            incumbent: candidate(BrokerFlags::new(), 1000),
            challengers: vec![candidate(tried, p99_us)],
            cut_short: None,
        }
    }

    /// Returns the report for a volume that is limited to 3,000 IOPS, on which `uring` won its
    /// sweep and then had `confirmed_p99_us`.
    fn report(confirmed_p99_us: u64) -> TuneReport {
        let rates = |operations, mib: u64| PerResource {
            operations,
            bytes: mib << 20,
        };
        let disk = DiskSpeed {
            writes: rates(3_000, 600),
            reads: rates(3_010, 1_200),
            durable_write: Duration::from_micros(800),
        };
        let confirmation = experiment(CONFIRMATION, flags("engine", "uring"), confirmed_p99_us);
        let chosen = confirmation.winner().map(|winner| winner.flags.clone());

        TuneReport {
            goal: TuneGoal::P99,
            workload: Profile::named("latency").workload(),
            given: flags("data-dir", "/my \"data\""),
            data: disk,
            wal: disk,
            round_trips: Vec::new(),
            findings: Findings {
                experiments: vec![
                    experiment("engine", flags("engine", "uring"), 800),
                    experiment("poll", flags("poll", "spin"), 990),
                    confirmation,
                ],
                chosen: chosen.unwrap_or_default(),
                stopped: None,
            },
            host_changes: Vec::new(),
        }
    }

    fn settings(toml: &str) -> Vec<&str> {
        let is_setting = |line: &&str| !line.is_empty() && !line.starts_with('#');
        toml.lines().filter(is_setting).collect()
    }

    #[test]
    fn file_has_given_measured_and_confirmed_settings_with_their_reasons() {
        let toml = report(800).to_toml();
        let expected = [
            r#"data-dir = "/my \"data\"""#,
            "disk-iops = 3000",
            r#"engine = "uring""#,
        ];
        assert_eq!(settings(&toml), expected);
        assert!(
            toml.contains(
                "better, 800 instead of 1,000 us, -20% (-20% to -20%) in 6 rounds\nengine"
            )
        );
        assert!(toml.contains("poll keeps its default:\n#   poll=spin: within noise"));

        assert_eq!(settings(&report(1000).to_toml()), expected[..2]);
    }

    #[test]
    fn page_has_curves_and_loads_nothing() {
        let html = report(800).to_html("<host>");
        assert_eq!(html.matches("<polyline").count(), 6);
        for outside in ["<host>", "src=", "href=", "@import", "url("] {
            assert!(!html.contains(outside), "{outside}");
        }
    }
}
