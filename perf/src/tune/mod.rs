//! The `tune` subcommand: sweeps each knob in interleaved rounds, with a new broker for each value, and writes a table
//! and a chart per knob. It ends with a recommendation for `--shards` and `--poll`.

mod knobs;
mod recommendation;

use std::path::PathBuf;
use std::time::Duration;

use crate::driver;
use crate::histogram::LatencyHistogram;
use crate::machine::{self, Machine};
use crate::report::{self, Axis, Chart, Line, Page, median};
use crate::store::{
    self, Configuration, MergedResult, ResultStore, ScenarioResult, Scratch, build_of, own_build,
};
use crate::suite::Scenario;
use crate::testbed::{Testbed, TestbedPlan};
use knobs::{ChartMetric, Knob, knobs};
use recommendation::{Candidate, CpuCounts};

/// Options of a `tune` run.
pub(crate) struct TunePlan {
    pub(crate) broker: PathBuf,
    pub(crate) broker_flags: Vec<String>,
    pub(crate) out: PathBuf,
    /// The broker's CPUs. A single shard runs on the first; multiple shards are assigned round-robin to all of them.
    pub(crate) broker_cpus: Vec<usize>,
    pub(crate) client_cpus: Vec<usize>,
    pub(crate) rounds: usize,
    pub(crate) slice: Duration,
    /// Only knobs whose name contains this text are swept.
    pub(crate) only: String,
}

/// Runs the missing measurements and writes the report.
pub(crate) fn run(plan: TunePlan) -> anyhow::Result<()> {
    std::fs::create_dir_all(&plan.out)?;
    let machine = Machine::describe(&plan.out)?;
    println!("{}", machine.line());
    let configuration = configuration(&plan)?;
    let (store, machine) = ResultStore::open(&plan.out, &configuration, &machine)?;
    let mut knobs = knobs(plan.broker_cpus.len());
    knobs.retain(|knob| knob.name.contains(&plan.only));
    let scratch = Scratch::new(&plan.out)?;
    let mut testbed = Testbed::open(testbed_plan(&plan, scratch.path().to_owned())?)?;
    for round in 0..plan.rounds {
        for row in knobs.iter().flat_map(rows) {
            if store.has(&row.id, round) {
                continue;
            }
            println!("[round {}/{}] {}", round + 1, plan.rounds, row.title);
            let load_before = machine::load();
            let measured = testbed.measure(&row.work);
            let record = driver::record(&row, round, measured, load_before)?;
            println!("    {}", report::line(&record)?);
            store.put(&record)?;
        }
    }
    let advice = recommend(&plan, &knobs, &store.records()?)?;
    write(&store, &knobs, &configuration, &machine, &advice)?;
    advice.iter().for_each(|line| println!("\n{line}"));
    Ok(())
}

/// Returns the recommendations for those of `--shards` and `--poll` that were swept.
fn recommend(
    plan: &TunePlan,
    knobs: &[Knob],
    records: &[ScenarioResult],
) -> anyhow::Result<Vec<String>> {
    let dedicated = plan
        .broker_cpus
        .iter()
        .filter(|cpu| !plan.client_cpus.contains(cpu));
    let cpus = CpuCounts {
        broker: dedicated.count(),
        client: plan.client_cpus.len(),
    };
    let mut lines = Vec::new();
    for knob in knobs {
        let rule = match knob.name {
            "shards" => recommendation::shards,
            "poll" => recommendation::poll,
            _ => continue,
        };
        for (number, measured) in knob.positions[0].loads.iter().enumerate() {
            let advice = rule(&candidates(knob, number, records)?, cpus);
            lines.push(format!(
                "Recommendation for --{} ({}): {advice}",
                knob.name, measured.load
            ));
        }
    }
    Ok(lines)
}

/// Returns each value of a knob with the result of one load in every round: its scalar metric, or its p50 in µs.
fn candidates(
    knob: &Knob,
    load: usize,
    records: &[ScenarioResult],
) -> anyhow::Result<Vec<Candidate>> {
    let mut candidates = Vec::new();
    for (at, position) in knob.positions.iter().enumerate() {
        let (id, mut rounds) = (id(knob, at, load), Vec::new());
        for record in records.iter().filter(|record| record.id == id) {
            rounds.extend(match position.loads[load].draws {
                ChartMetric::Scalar(name) => record.facts.get(name).copied(),
                ChartMetric::Latency => {
                    let encoded = record.histograms.get("latency");
                    let latency = encoded.map(|text| LatencyHistogram::decode(text));
                    latency.transpose()?.map(|latency| latency.us(0.5))
                }
            });
        }
        candidates.push(Candidate {
            value: position.label,
            rounds,
        });
    }
    Ok(candidates)
}

fn configuration(plan: &TunePlan) -> anyhow::Result<Configuration> {
    let against = format!("{} {}", plan.broker.display(), plan.broker_flags.join(" "));
    Ok(Configuration {
        suite: format!("tune on cores {:?}", plan.broker_cpus),
        against: against.trim().to_owned(),
        build: build_of(&plan.broker),
        generator: own_build(),
        kind: "tailwater".to_owned(),
        broker_cpu: plan.broker_cpus[0],
        client_cpus: plan.client_cpus.clone(),
        rounds: plan.rounds,
        slice_ms: u64::try_from(plan.slice.as_millis())?,
    })
}

fn testbed_plan(plan: &TunePlan, scratch: PathBuf) -> anyhow::Result<TestbedPlan> {
    Ok(TestbedPlan {
        against: None,
        broker: Some(plan.broker.clone()),
        broker_flags: plan.broker_flags.clone(),
        scratch,
        broker_cpus: plan.broker_cpus.clone(),
        client_cpus: plan.client_cpus.clone(),
        slice_ns: u64::try_from(plan.slice.as_nanos())?,
        with_kafka: false,
    })
}

/// Returns the result id of one load at one value of a knob.
fn id(knob: &Knob, position: usize, load: usize) -> String {
    format!("{}-{position}-{load}", knob.name)
}

fn rows(knob: &Knob) -> impl Iterator<Item = Scenario> + '_ {
    let positions = knob.positions.iter().enumerate();
    positions.flat_map(move |(at, position)| {
        let loads = position.loads.iter().enumerate();
        loads.map(move |(number, measured)| Scenario {
            id: id(knob, at, number),
            suite: knob.name,
            title: format!("{} {}: {}", knob.name, position.label, measured.load),
            survives: measured.survives,
            work: measured.work.clone(),
        })
    })
}

fn write(
    store: &ResultStore,
    knobs: &[Knob],
    configuration: &Configuration,
    machine: &Machine,
    advice: &[String],
) -> anyhow::Result<()> {
    let merged = store::merge(&store.records()?)?;
    let mut page = Page::new("Tuning knobs");
    page.facts(&[
        ("machine", machine.line()),
        ("broker", configuration.against.clone()),
        (
            "rounds",
            format!(
                "{} of {} ms each",
                configuration.rounds, configuration.slice_ms
            ),
        ),
        (
            "cores",
            format!(
                "{}, client {:?}",
                configuration.suite, configuration.client_cpus
            ),
        ),
    ]);
    page.text(
        "A new broker is started for each value. Latencies are in microseconds from the scheduled send time, with \
         the histograms of all rounds merged. Other metrics are the median of the rounds, with their range.",
    );
    advice.iter().for_each(|line| page.text(line));
    for knob in knobs {
        page.heading(knob.title);
        let chart = chart(knob, &merged).svg();
        std::fs::write(store.dir().join(format!("{}.svg", knob.name)), &chart)?;
        page.chart(&chart);
        let of: Vec<_> = merged.iter().filter(|row| row.suite == knob.name).collect();
        let cells: Vec<_> = of.iter().map(|row| report::cells(row)).collect();
        page.table(&report::HEAD, &cells);
    }
    let path = store.dir().join("tune.html");
    std::fs::write(&path, page.end())?;
    println!("{}", path.display());
    Ok(())
}

fn chart(knob: &Knob, merged: &[MergedResult]) -> Chart {
    let labels = knob.positions.iter().map(|position| position.label);
    let Some(first) = knob.positions.first() else {
        unreachable!("a knob has at least one value");
    };
    let draws = first
        .loads
        .first()
        .map_or(ChartMetric::Latency, |it| it.draws);
    let mut lines = Vec::new();
    for (number, load) in first.loads.iter().enumerate() {
        let metric = |name: String, of: &dyn Fn(&MergedResult) -> Option<f64>| Line {
            name,
            points: (0..knob.positions.len())
                .filter_map(|at| {
                    let row = merged.iter().find(|row| row.id == id(knob, at, number))?;
                    Some((at as f64, of(row)?))
                })
                .collect(),
        };
        match draws {
            ChartMetric::Latency => {
                for (name, part) in [("p50", 0.5), ("p99", 0.99)] {
                    let of = |row: &MergedResult| Some(row.histograms.get("latency")?.us(part));
                    lines.push(metric(format!("{}, {name}", load.load), &of));
                }
            }
            ChartMetric::Scalar(name) => {
                let of = |row: &MergedResult| row.facts.get(name).map(|values| median(values));
                lines.push(metric(load.load.to_owned(), &of));
            }
        }
    }
    lines.retain(|line| !line.points.is_empty());
    Chart {
        title: knob.title.to_owned(),
        unit: draws.unit(),
        x_title: String::new(),
        x: Axis::Names(labels.map(str::to_owned).collect()),
        lines,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::histogram::LatencyHistogram;

    fn merged(id: String, us: u64) -> MergedResult {
        let mut times = LatencyHistogram::default();
        times.record(us * 1000);
        MergedResult {
            id,
            suite: String::new(),
            title: String::new(),
            survives: String::new(),
            rounds: 1,
            absent: None,
            histograms: BTreeMap::from([("latency".to_owned(), times)]),
            facts: BTreeMap::from([("records/s".to_owned(), vec![5.0, 7.0, 6.0])]),
        }
    }

    #[test]
    fn curve_has_one_point_per_measured_value() {
        let all = knobs(1);
        let of = |name: &str| all.iter().find(|knob| knob.name == name).unwrap();
        let poll = of("poll");
        let rows = [merged(id(poll, 0, 1), 100), merged(id(poll, 2, 1), 30)];
        let drawn = chart(poll, &rows);
        assert_eq!(drawn.unit, "us");
        let points: Vec<_> = drawn
            .lines
            .iter()
            .map(|line| line.points.as_slice())
            .collect();
        assert_eq!(
            points.len(),
            2,
            "p50 and p99 of the one load that was measured"
        );
        assert_eq!(points[0].len(), 2);
        assert!((points[0][0].1 - 100.0).abs() < 0.2 && points[0][1].0 == 2.0);
        let batch = of("batch");
        let drawn = chart(batch, &[merged(id(batch, 1, 0), 1)]);
        assert_eq!(
            (drawn.unit, drawn.lines[0].points.as_slice()),
            ("records/s", &[(1.0, 6.0)][..])
        );
        assert!(chart(batch, &[]).svg().contains("records/s"));
    }

    #[test]
    fn knob_scenario_ids_are_unique() {
        let mut ids: Vec<String> = knobs(1)
            .iter()
            .flat_map(|knob| rows(knob).map(|row| row.id).collect::<Vec<_>>())
            .collect();
        let count = ids.len();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), count);
    }
}
