//! Runs a suite: measures all scenarios in rounds and saves each result to a file immediately.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::load::LoadMode;
use crate::machine::{self, Machine};
use crate::report;
use crate::store::{Configuration, ResultStore, ScenarioResult, Scratch, build_of, own_build};
use crate::suite::{self, BrokerKind, CpuLayout, CpuRole, Scenario, SuiteSize};
use crate::testbed::{Measured, Testbed, TestbedPlan};

/// Options of a suite run.
pub(crate) struct RunPlan {
    pub(crate) size: SuiteSize,
    pub(crate) kind: BrokerKind,
    pub(crate) against: Option<SocketAddr>,
    pub(crate) broker: Option<PathBuf>,
    pub(crate) broker_flags: Vec<String>,
    pub(crate) out: PathBuf,
    pub(crate) broker_cpu: usize,
    pub(crate) client_cpus: Vec<usize>,
    pub(crate) with_kafka: bool,
    /// Only scenarios whose id contains this text are run.
    pub(crate) only: String,
}

/// Returns the number of rounds, the duration of each measurement and the time limit after which no scenario is
/// started.
fn bounds(size: SuiteSize) -> (usize, Duration, Duration) {
    match size {
        SuiteSize::Quick => (
            2,
            Duration::from_millis(2500),
            Duration::from_secs(7 * 60 + 30),
        ),
        SuiteSize::Full => (4, Duration::from_secs(8), Duration::from_secs(58 * 60)),
    }
}

/// Fraction of the offered rate that the broker must acknowledge for the rate to count as sustained.
const SUSTAINED: f64 = 0.95;

/// Runs the scenarios that have no result yet and writes the report.
pub(crate) fn run(plan: RunPlan) -> anyhow::Result<()> {
    let (rounds, slice, time) = bounds(plan.size);
    let began = Instant::now();
    std::fs::create_dir_all(&plan.out)?;
    let machine = Machine::describe(&plan.out)?;
    println!("{}", machine.line());
    let starts_broker = plan.broker.is_some();
    let configuration = configuration(&plan, rounds, slice)?;
    let (store, machine) = ResultStore::open(&plan.out, &configuration, &machine)?;
    let layout = |round| CpuLayout::of_round(plan.size, starts_broker, round);
    let rows_of = |round| {
        let rows = suite::rows(plan.size, plan.kind, starts_broker);
        let rows = rows.into_iter().filter(|row| row.id.contains(&plan.only));
        rows.map(|row| row.at(layout(round)))
            .collect::<Vec<Scenario>>()
    };
    let todo = |store: &ResultStore| {
        let left = |round| {
            let rows = rows_of(round);
            rows.iter().filter(|row| !store.has(&row.id, round)).count()
        };
        (0..rounds).map(left).sum::<usize>()
    };
    let (all, mut done) = (todo(&store), 0);
    if all > 0 {
        let scratch = Scratch::new(&plan.out)?;
        // The testbed for the current broker core. It is shut down before one is started on the other core.
        let mut testbed: Option<(CpuRole, Testbed)> = None;
        for round in 0..rounds {
            let on = layout(round).on;
            // Once a rate is not sustained, higher rates are skipped for the rest of the round.
            let mut knee = false;
            for row in round_order(&rows_of(round), round, rounds)
                .into_iter()
                .filter(|row| !store.has(&row.id, round))
            {
                if began.elapsed() + row.lasts(slice) > time {
                    break;
                }
                if testbed.as_ref().is_none_or(|(core, _)| *core != on) {
                    drop(testbed.take());
                    let testbed_plan = testbed_plan(&plan, on, scratch.path().to_owned(), slice)?;
                    testbed = Some((on, Testbed::open(testbed_plan)?));
                }
                let Some((_, testbed)) = &mut testbed else {
                    break;
                };
                done += 1;
                println!(
                    "[{done}/{all}, round {}/{rounds}, {} s] {}",
                    round + 1,
                    began.elapsed().as_secs(),
                    row.title
                );
                let load_before = machine::load();
                let measured = measure(testbed, row, &mut knee);
                let record = record(row, round, measured, load_before)?;
                println!("    {}", report::line(&record)?);
                store.put(&record)?;
            }
        }
    }
    let left = todo(&store);
    if left > 0 {
        println!("{left} measurements remain; run the same command again to resume");
    }
    report::write(&store, &configuration, &machine)?;
    Ok(())
}

/// Measures one scenario. `knee` tracks whether the broker has failed to sustain an offered rate in this round.
fn measure(testbed: &mut Testbed, row: &Scenario, knee: &mut bool) -> anyhow::Result<Measured> {
    let is_rate = row.suite == "rate";
    ensure!(!(is_rate && *knee), "a lower rate was not sustained");
    let measured = testbed.measure(&row.work);
    let sustained = measured.as_ref().is_ok_and(|it| is_sustained(row, it));
    *knee |= is_rate && !sustained;
    measured
}

fn configuration(plan: &RunPlan, rounds: usize, slice: Duration) -> anyhow::Result<Configuration> {
    let broker = plan
        .broker
        .as_ref()
        .map(|path| format!("{} {}", path.display(), plan.broker_flags.join(" ")));
    let against = plan.against.map(|addr| addr.to_string());
    Ok(Configuration {
        suite: format!("{:?}", plan.size).to_lowercase(),
        against: against.or(broker).unwrap_or_default().trim().to_owned(),
        build: plan.broker.as_deref().map(build_of).unwrap_or_default(),
        generator: own_build(),
        kind: format!("{:?}", plan.kind).to_lowercase(),
        broker_cpu: plan.broker_cpu,
        client_cpus: plan.client_cpus.clone(),
        rounds,
        slice_ms: u64::try_from(slice.as_millis())?,
    })
}

/// Returns the testbed plan. With `CpuRole::Client`, the broker and the client swap cores.
fn testbed_plan(
    plan: &RunPlan,
    on: CpuRole,
    scratch: PathBuf,
    slice: Duration,
) -> anyhow::Result<TestbedPlan> {
    let (broker_cpu, client_cpus) = match on {
        CpuRole::Broker => (plan.broker_cpu, plan.client_cpus.clone()),
        CpuRole::Client => (plan.client_cpus[0], vec![plan.broker_cpu]),
    };
    Ok(TestbedPlan {
        against: plan.against,
        broker: plan.broker.clone(),
        broker_flags: plan.broker_flags.clone(),
        scratch,
        broker_cpus: vec![broker_cpu],
        client_cpus,
        slice_ns: u64::try_from(slice.as_nanos())?,
        with_kafka: plan.with_kafka,
    })
}

/// Returns the scenarios of a round, keeping each suite together and in order. Each round starts with a different
/// suite, to reduce ordering bias.
fn round_order(rows: &[Scenario], round: usize, rounds: usize) -> Vec<&Scenario> {
    let suites: Vec<&[Scenario]> = rows.chunk_by(|a, b| a.suite == b.suite).collect();
    let shift = round * suites.len() / rounds;
    suites
        .iter()
        .cycle()
        .skip(shift)
        .take(suites.len())
        .flat_map(|suite| suite.iter())
        .collect()
}

/// Returns whether an open-loop scenario reached its offered rate. Always true for other scenarios.
pub(crate) fn is_sustained(row: &Scenario, measured: &Measured) -> bool {
    let Some(workload) = row.work.load() else {
        return true;
    };
    let LoadMode::Open { rate } = workload.mode else {
        return true;
    };
    let reached = measured.facts.get("records/s").copied().unwrap_or(0.0);
    reached >= SUSTAINED * rate as f64
}

/// Converts a measurement, or the error that prevented it, into a result to store.
pub(crate) fn record(
    row: &Scenario,
    round: usize,
    measured: anyhow::Result<Measured>,
    load_before: String,
) -> anyhow::Result<ScenarioResult> {
    let absent = measured.as_ref().err().map(|error| format!("{error:#}"));
    let measured = measured.unwrap_or_default();
    let facts = measured
        .facts
        .iter()
        .map(|(name, value)| ((*name).to_owned(), *value))
        .collect();
    let encoded = |(name, times): (&&'static str, &crate::histogram::LatencyHistogram)| {
        Ok(((*name).to_owned(), times.encode()?))
    };
    let histograms = measured
        .histograms
        .iter()
        .map(encoded)
        .collect::<anyhow::Result<_>>()?;
    Ok(ScenarioResult {
        id: row.id.clone(),
        suite: row.suite.to_owned(),
        title: row.title.clone(),
        survives: row.survives.to_owned(),
        round,
        work: format!("{:?}", row.work),
        absent,
        facts,
        histograms,
        load_before,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_begin_with_different_suites_and_rates_rise_in_each() {
        let rows = suite::rows(SuiteSize::Full, BrokerKind::Tailwater, true);
        let first = round_order(&rows, 0, 4);
        for round in 1..4 {
            let order = round_order(&rows, round, 4);
            assert_ne!(order[0].id, first[0].id);
            assert_eq!(order.len(), rows.len());
            let rates: Vec<&str> = order
                .iter()
                .filter(|row| row.suite == "rate")
                .map(|row| row.id.as_str())
                .collect();
            assert!(rates.is_sorted());
        }
    }
}
