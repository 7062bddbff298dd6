//! Recommends values for the broker's `--shards` and `--poll`, at the end of the report of
//! `tailwater-perf tune`. That command runs a *sweep* of each flag: the same load with each of
//! several values.
//!
//! The rule is the same for both flags: take the value that uses the fewest CPUs among those that
//! no other value clearly beats. If the measurements cannot decide, the recommendation says so and
//! leaves the default.

use std::fmt;

use super::summary;
use crate::deployment::System;
use crate::sample::{P50, RECORD_RATE};
use crate::scenarios::{Group, Scenario};
use crate::statistics::is_clearly_above;
use crate::store::ResultStore;

/// Fewer rounds give no usable estimate of the noise.
const ROUNDS_MIN: usize = 3;

/// One value of a flag and its result in each round.
struct Candidate<'a> {
    value: &'a str,
    rounds: Vec<f64>,
}

/// The CPUs of a run.
#[derive(Clone, Copy)]
struct CpuCounts {
    /// The broker's CPUs that it did not share with the load generator.
    broker: usize,
    client: usize,
}

/// A value to use, with the reason.
struct Recommendation<'a> {
    /// `None` if the measurements do not justify a change from the default.
    value: Option<&'a str>,
    reason: String,
}

impl Recommendation<'_> {
    fn keep_default(reason: String) -> Self {
        Self {
            value: None,
            reason,
        }
    }
}

impl fmt::Display for Recommendation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value {
            Some(value) => write!(f, "use {value}. {}", self.reason),
            None => write!(f, "keep the default. {}", self.reason),
        }
    }
}

/// Returns the recommendations for those of `--shards` and `--poll` that were swept.
pub(super) fn all(rows: &[&Scenario], store: &ResultStore) -> Vec<String> {
    let settings = &store.configuration.settings;
    let is_dedicated = |cpu: &&usize| !settings.client_cpus.contains(cpu);
    let cpus = CpuCounts {
        broker: settings.broker_cpus.iter().filter(is_dedicated).count(),
        client: settings.client_cpus.len(),
    };

    // A rule reads one metric of the scenarios `FLAG/LOAD/VALUE`, such as `poll/cached/spin`.
    let rules = [
        ("shards", "unbatched", RECORD_RATE, shards as Rule),
        ("poll", "durable", P50, poll),
        ("poll", "cached", P50, poll),
    ];

    let mut lines = Vec::new();
    for (flag, load, metric, rule) in rules {
        let candidates = Vec::from_iter(rows.iter().filter_map(|row| {
            let value = row.id.strip_prefix(&format!("{flag}/{load}/"))?;
            let rounds = store.rounds(&row.key(System::Tailwater, metric));
            Some(Candidate { value, rounds })
        }));
        if settings.group == Group::Tune && !candidates.is_empty() {
            let advice = rule(&candidates, cpus);
            lines.push(format!("Recommendation for --{flag} ({load}): {advice}"));
        }
    }
    lines
}

/// A function that chooses among the values of one flag.
type Rule = for<'a> fn(&[Candidate<'a>], CpuCounts) -> Recommendation<'a>;

/// Recommends a shard count. `candidates` are in ascending order and hold records per second.
fn shards<'a>(candidates: &[Candidate<'a>], cpus: CpuCounts) -> Recommendation<'a> {
    // Ignore the counts for which the broker lacked a dedicated CPU per shard.
    let fits = |candidate: &&Candidate| {
        candidate
            .value
            .parse()
            .is_ok_and(|count: usize| count <= cpus.broker)
    };
    let candidates = &candidates[..candidates.iter().take_while(fits).count()];
    if candidates.len() < 2 {
        return Recommendation::keep_default(format!(
            "There are too few CPUs to tell: comparing shard counts needs at least 2 beside the \
             load generator's, and the broker had {}.",
            cpus.broker
        ));
    }

    let mut advice = cheapest_unbeaten(candidates, "Records/s", is_clearly_above);
    if advice.value == candidates.last().map(|largest| largest.value) {
        advice.reason += " No larger count was measured with a CPU for each shard.";
    } else {
        advice.reason += &format!(
            " The load generator may have been the limit: it had {} of the CPUs, and \
             --client-cpus gives it more.",
            cpus.client
        );
    }
    advice
}

/// Recommends a polling mode. `candidates` are in ascending order of CPU use and hold the p50 in
/// µs.
fn poll<'a>(candidates: &[Candidate<'a>], cpus: CpuCounts) -> Recommendation<'a> {
    if cpus.broker == 0 {
        return Recommendation::keep_default(
            "There are too few CPUs to tell: the broker shared its CPU with the load generator."
                .to_owned(),
        );
    }

    let mut advice = cheapest_unbeaten(candidates, "p50 in µs", |ours, theirs| {
        is_clearly_above(theirs, ours)
    });
    if advice.value == Some("spin") {
        advice.reason +=
            " Each shard then uses a whole CPU even when idle, so this is only for dedicated CPUs.";
    }
    advice
}

/// Chooses the first candidate that no other candidate `beats`.
fn cheapest_unbeaten<'a>(
    candidates: &[Candidate<'a>],
    metric: &str,
    beats: fn(&[f64], &[f64]) -> bool,
) -> Recommendation<'a> {
    if let Some(short) = candidates
        .iter()
        .find(|candidate| candidate.rounds.len() < ROUNDS_MIN)
    {
        return Recommendation::keep_default(format!(
            "Telling a difference from noise needs {ROUNDS_MIN} rounds, and the value {} has \
             results for {}.",
            short.value,
            short.rounds.len()
        ));
    }

    let describe =
        |candidate: &Candidate| format!("{} with {}", summary(&candidate.rounds), candidate.value);
    let results: Vec<String> = candidates.iter().map(describe).collect();
    let results = format!("{metric}: {}.", results.join(", "));

    let is_beaten = |candidate: &Candidate| {
        candidates
            .iter()
            .any(|other| beats(&other.rounds, &candidate.rounds))
    };
    if !candidates.iter().any(is_beaten) {
        return Recommendation::keep_default(format!(
            "The differences are within noise. {results}"
        ));
    }

    let chosen = candidates.iter().find(|candidate| !is_beaten(candidate));
    Recommendation {
        value: chosen.map(|candidate| candidate.value),
        reason: format!(
            "Of the values that no other clearly beats, it uses the least CPU. {results}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpus(broker: usize) -> CpuCounts {
        CpuCounts { broker, client: 1 }
    }

    /// Returns candidates with three rounds each, `spread` apart.
    fn sweep(values: [&'static str; 3], medians: [f64; 3], spread: f64) -> Vec<Candidate<'static>> {
        let candidate = |(value, median): (&'static str, f64)| Candidate {
            value,
            rounds: vec![median - spread, median, median + spread],
        };
        values.into_iter().zip(medians).map(candidate).collect()
    }

    const COUNTS: [&str; 3] = ["1", "2", "4"];
    const MODES: [&str; 3] = ["park", "adaptive", "spin"];

    #[test]
    fn recommends_fewest_shards_that_reach_best_throughput() {
        let advice = shards(&sweep(COUNTS, [100.0, 190.0, 200.0], 2.0), cpus(4));
        assert_eq!(advice.value, Some("2"));
        assert!(advice.reason.contains("190 (188–192) with 2"), "{advice}");
        assert!(advice.reason.contains("--client-cpus"), "{advice}");
        assert_eq!(
            shards(&sweep(COUNTS, [200.0, 150.0, 100.0], 2.0), cpus(4)).value,
            Some("1")
        );
    }

    #[test]
    fn ignores_shard_counts_above_cpu_count() {
        let scaling = sweep(COUNTS, [100.0, 200.0, 400.0], 2.0);
        assert_eq!(shards(&scaling, cpus(4)).value, Some("4"));
        assert_eq!(shards(&scaling, cpus(3)).value, Some("2"));
        let advice = shards(&scaling, cpus(1));
        assert!(
            advice.value.is_none() && advice.reason.contains("too few CPUs"),
            "{advice}"
        );
    }

    #[test]
    fn keeps_default_when_rounds_overlap_or_difference_is_small() {
        for (medians, spread) in [([100.0, 80.0, 60.0], 25.0), ([100.0, 97.0, 94.0], 0.1)] {
            let advice = poll(&sweep(MODES, medians, spread), cpus(1));
            assert!(
                advice.value.is_none() && advice.reason.contains("within noise"),
                "{advice}"
            );
        }
    }

    #[test]
    fn recommends_spin_only_if_it_clearly_beats_adaptive() {
        let advice = |medians| poll(&sweep(MODES, medians, 1.0), cpus(1));
        assert_eq!(advice([100.0, 62.0, 60.0]).value, Some("adaptive"));
        assert_eq!(advice([100.0, 90.0, 60.0]).value, Some("spin"));
        assert!(advice([100.0, 90.0, 60.0]).reason.contains("whole CPU"));
    }

    #[test]
    fn keeps_default_with_shared_cpu_or_too_few_rounds() {
        let mut modes = sweep(MODES, [100.0, 90.0, 60.0], 1.0);
        assert_eq!(poll(&modes, cpus(0)).value, None);
        modes[1].rounds.pop();
        let advice = poll(&modes, cpus(1));
        assert!(
            advice.value.is_none() && advice.reason.contains("3 rounds"),
            "{advice}"
        );
    }
}
