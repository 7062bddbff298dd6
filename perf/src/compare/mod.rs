//! The `compare` subcommand: measures the two scenarios ("sides") of every performance goal in interleaved rounds and
//! reports their ratios with confidence intervals.
//!
//! The side under test is measured twice per round, before and after the others. The difference between those two
//! measurements (an A/A test) is the noise floor for the ratios.

mod flushed_rate;
mod goals;
pub(crate) mod statistics;

use std::path::PathBuf;
use std::time::Duration;

use crate::driver;
use crate::histogram::LatencyHistogram;
use crate::machine::{self, Machine};
use crate::report::{Page, number};
use crate::store::{Configuration, ResultStore, ScenarioResult, Scratch, build_of, own_build};
use crate::suite::Scenario;
use crate::table::Table;
use crate::testbed::{Testbed, TestbedPlan};
use goals::{Comparison, Metric, Side};
use statistics::{Goal, Ratio, ratio};

/// Options of a `compare` run.
pub(crate) struct ComparePlan {
    pub(crate) broker: PathBuf,
    pub(crate) broker_flags: Vec<String>,
    pub(crate) out: PathBuf,
    pub(crate) broker_cpu: usize,
    pub(crate) client_cpus: Vec<usize>,
    pub(crate) with_kafka: bool,
    pub(crate) rounds: usize,
    pub(crate) slice: Duration,
    /// Only goals whose description contains this text are checked.
    pub(crate) only: String,
}

/// Measures the missing rounds and reports the ratios.
pub(crate) fn run(plan: ComparePlan) -> anyhow::Result<()> {
    std::fs::create_dir_all(&plan.out)?;
    let machine = Machine::describe(&plan.out)?;
    println!("{}", machine.line());
    let slice_ms = u64::try_from(plan.slice.as_millis())?;
    let configuration = Configuration {
        suite: "compare".to_owned(),
        against: format!("{} {}", plan.broker.display(), plan.broker_flags.join(" "))
            .trim()
            .to_owned(),
        build: build_of(&plan.broker),
        generator: own_build(),
        kind: "tailwater".to_owned(),
        broker_cpu: plan.broker_cpu,
        client_cpus: plan.client_cpus.clone(),
        rounds: plan.rounds,
        slice_ms,
    };
    let (store, machine) = ResultStore::open(&plan.out, &configuration, &machine)?;
    let mut pairs = goals::pairs();
    pairs.retain(|pair| pair.what.contains(&plan.only));
    let needs = |name: &str| {
        let of = |pair: &Comparison| {
            pair.side == name || pair.over.is_some_and(|(over, _)| over == name)
        };
        pairs.iter().any(of)
    };
    let scratch = Scratch::new(&plan.out)?;
    let mut testbed = None;
    let rate = match flushed_rate::found(&store)? {
        Some(rate) => rate,
        None if needs("kafka-flush") => {
            let testbed = testbed.insert(Testbed::open(testbed_plan(
                &plan,
                scratch.path().to_owned(),
            )?)?);
            flushed_rate::search(&store, testbed)?
        }
        None => 0,
    };
    let mut sides = goals::sides(rate);
    sides.retain(|side| needs(side.name));
    for round in 0..plan.rounds {
        for (id, side) in round_order(&sides, &pairs, round) {
            if store.has(&id, round) {
                continue;
            }
            if testbed.is_none() {
                testbed = Some(Testbed::open(testbed_plan(
                    &plan,
                    scratch.path().to_owned(),
                )?)?);
            }
            let Some(testbed) = &mut testbed else {
                continue;
            };
            println!("[round {}/{}] {}", round + 1, plan.rounds, side.title);
            let load_before = machine::load();
            let measured = testbed.measure(&side.work);
            let record = driver::record(&row(&id, side), round, measured, load_before)?;
            println!("    {}", crate::report::line(&record)?);
            store.put(&record)?;
        }
    }
    write_report(&store, &pairs, &configuration, &machine)
}

fn testbed_plan(plan: &ComparePlan, scratch: PathBuf) -> anyhow::Result<TestbedPlan> {
    Ok(TestbedPlan {
        against: None,
        broker: Some(plan.broker.clone()),
        broker_flags: plan.broker_flags.clone(),
        scratch,
        broker_cpus: vec![plan.broker_cpu],
        client_cpus: plan.client_cpus.clone(),
        slice_ns: u64::try_from(plan.slice.as_nanos())?,
        with_kafka: plan.with_kafka,
    })
}

/// Returns the order of one round: all scenarios, then the scenarios under test a second time. Odd rounds run in
/// reverse order.
fn round_order<'a>(
    sides: &'a [Side],
    pairs: &[Comparison],
    round: usize,
) -> Vec<(String, &'a Side)> {
    let about = |side: &&Side| pairs.iter().any(|pair| pair.side == side.name);
    let once = sides.iter().map(|side| (side.name.to_owned(), side));
    let again = sides
        .iter()
        .filter(about)
        .map(|side| (again(side.name), side));
    let mut order: Vec<_> = once.chain(again).collect();
    if round % 2 == 1 {
        order.reverse();
    }
    order
}

/// Returns the result id of a scenario's second measurement in a round.
fn again(name: &str) -> String {
    format!("{name}-again")
}

fn row(id: &str, side: &Side) -> Scenario {
    let (title, work) = (side.title.to_owned(), side.work.clone());
    Scenario {
        id: id.to_owned(),
        suite: "compare",
        title,
        survives: side.survives,
        work,
    }
}

/// Returns a metric's value in one round, or `None` if it was not measured.
fn value(
    records: &[ScenarioResult],
    id: &str,
    round: usize,
    metric: Metric,
) -> anyhow::Result<Option<f64>> {
    let Some(record) = records
        .iter()
        .find(|record| record.id == id && record.round == round)
    else {
        return Ok(None);
    };
    Ok(match metric {
        Metric::Scalar(name) => record.facts.get(name).copied(),
        Metric::Percentile(name, part) => match record.histograms.get(name) {
            Some(text) => Some(LatencyHistogram::decode(text)?.us(part)),
            None => None,
        },
    })
}

/// Returns the values of two compared scenarios, for the rounds in which both were measured.
fn both(
    records: &[ScenarioResult],
    rounds: usize,
    (a, figure_a): (&str, Metric),
    (b, figure_b): (&str, Metric),
) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
    let mut found = (Vec::new(), Vec::new());
    for round in 0..rounds {
        if let (Some(a), Some(b)) = (
            value(records, a, round, figure_a)?,
            value(records, b, round, figure_b)?,
        ) {
            found.0.push(a);
            found.1.push(b);
        }
    }
    Ok(found)
}

const HEAD: [&str; 9] = [
    "",
    "median",
    "baseline",
    "ratio",
    "95% interval",
    "range (rounds)",
    "goal",
    "",
    "noise (A/A), 95% interval",
];

fn write_report(
    store: &ResultStore,
    pairs: &[Comparison],
    configuration: &Configuration,
    machine: &Machine,
) -> anyhow::Result<()> {
    let records = store.records()?;
    let mut rows = Vec::new();
    for pair in pairs {
        rows.push(cells(&records, configuration.rounds, pair)?);
    }
    let mut page = Page::new("Performance goals");
    page.facts(&[
        ("machine", machine.line()),
        ("broker", configuration.against.clone()),
        (
            "rounds",
            format!(
                "{} of {} ms per scenario",
                configuration.rounds, configuration.slice_ms
            ),
        ),
        (
            "Kafka with fsync",
            match flushed_rate::found(store)? {
                Some(rate) => format!("sustains {rate}/s"),
                None => "not measured".to_owned(),
            },
        ),
        (
            "cores",
            format!(
                "broker {}, client {:?}",
                configuration.broker_cpu, configuration.client_cpus
            ),
        ),
    ]);
    page.text(
        "Each ratio compares medians over rounds, with a bootstrap confidence interval. A goal is reported as met or \
         not met only if the whole interval lies on one side of it. Noise compares two measurements of the same \
         scenario in one round. Latencies are in microseconds from the scheduled send time. During each measurement, \
         all other brokers are paused (SIGSTOP) and their writes are flushed to disk. Kafka runs with a longer \
         broker.session.timeout.ms to allow that, and otherwise with its defaults.",
    );
    page.table(&HEAD, &rows);
    page.heading("Durability of acknowledged writes");
    let survives = goals::sides(0)
        .into_iter()
        .map(|side| vec![side.title.to_owned(), side.survives.to_owned()]);
    page.table(&["", "survives"], &survives.collect::<Vec<_>>());
    let path = store.dir().join("compare.html");
    std::fs::write(&path, page.end())?;
    let mut table = Table::new(&HEAD);
    rows.iter().for_each(|row| table.row(row));
    drop(table);
    println!("\n{}", path.display());
    Ok(())
}

fn cells(
    records: &[ScenarioResult],
    rounds: usize,
    pair: &Comparison,
) -> anyhow::Result<Vec<String>> {
    let a = (pair.side, pair.metric);
    let second = again(pair.side);
    let noise = both(records, rounds, (&second, pair.metric), a)?;
    let (values, over) = match pair.over {
        Some(b) => both(records, rounds, a, b)?,
        None => {
            let (_, values) = both(records, rounds, a, a)?;
            let ones = vec![1.0; values.len()];
            (values, ones)
        }
    };
    let Some(found) = ratio(&values, &over) else {
        let why = records.iter().find_map(|record| {
            let of = record.id == pair.side || pair.over.is_some_and(|(over, _)| record.id == over);
            record.absent.as_ref().filter(|_| of)
        });
        let mut cells = vec![String::new(); HEAD.len()];
        cells[0] = pair.what.to_owned();
        cells[3] = format!("skipped: {}", why.map_or("not measured", String::as_str));
        cells[6] = pair.goal.to_string();
        return Ok(cells);
    };
    let median = crate::report::median;
    let interval = |ratio: Option<Ratio>| {
        ratio.map_or(String::new(), |r| {
            format!("{} to {}", number(r.low), number(r.high))
        })
    };
    Ok(vec![
        pair.what.to_owned(),
        number(median(&values)),
        if pair.over.is_some() {
            number(median(&over))
        } else {
            String::new()
        },
        number(found.median),
        interval(Some(found)),
        format!(
            "{} to {} ({})",
            number(found.least),
            number(found.most),
            values.len()
        ),
        pair.goal.to_string(),
        Goal::verdict(pair.goal, &found).to_owned(),
        interval(ratio(&noise.0, &noise.1)),
    ])
}
