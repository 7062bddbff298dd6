//! Decides which experiments to run, and for how long. All I/O is behind the trait [`Lab`].
//!
//! The settings are swept one after another, and each sweep starts from the winners of the earlier
//! ones. With a dozen comparisons, one may win by chance, so the winners are then compared with the
//! defaults once more, in fresh rounds:
//!
//! ```text
//!   engine -> shards -> log-shards -> poll -> confirmation
//!   round 1: default uring epoll | round 2: uring epoll default | ...
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_load::statistics::{CHANGE_ROUNDS_MIN, ROUNDS_MIN};
use tailwater_load::workload::Timing;

use super::verdict::{BUSY_CPUS, BrokerFlags, Candidate, Experiment, Trial, TuneGoal};

/// The name of the last experiment.
pub(super) const CONFIRMATION: &str = "confirmation";
/// The range of a trial's time under load, of which a quarter is the warm-up.
pub(super) const LOAD_TIME_MIN: Duration = Duration::from_millis(600);
const LOAD_TIME_MAX: Duration = Duration::from_secs(12);
const ROUNDS_MAX: usize = 30;
/// The spin times that `--poll adaptive` is tried with, in microseconds.
const SPIN_US: [&str; 3] = ["20", "50", "250"];
const OUT_OF_TIME: &str = "the time ran out; raise --budget";

/// The reason why a trial has no result.
#[derive(Debug)]
pub(super) enum TrialError {
    /// The broker does not start or work with these flags.
    Failed(String),
    /// No further trial can run, for example after a signal.
    Stopped(String),
}

/// The means to run trials.
pub(super) trait Lab {
    /// Runs the workload on a broker that has `flags` in addition to the user's.
    fn trial(&mut self, flags: &BrokerFlags, timing: Timing) -> Result<Trial, TrialError>;

    /// Returns the usual time of a trial besides its load, such as for starting the broker.
    fn overhead(&self) -> Duration;

    /// Returns whether other processes disturbed the latest trial.
    fn is_busy(&self) -> bool;

    /// Returns the unused part of the time budget.
    fn remaining(&self) -> Duration;
}

/// Divides a trial's time under load into its warm-up and its measurement.
pub(super) fn timing_of(load_time: Duration) -> Timing {
    let warm_up = load_time / 4;
    Timing {
        warm_up,
        duration: load_time - warm_up,
    }
}

/// The alternatives to the default of one setting, in ascending order of their cost.
#[derive(Clone, Debug)]
pub(super) struct Sweep {
    pub(super) name: String,
    pub(super) alternatives: Vec<BrokerFlags>,
}

impl Sweep {
    pub(super) fn of(key: &str, values: impl IntoIterator<Item = impl ToString>) -> Self {
        let values = values.into_iter().map(|value| value.to_string());
        Self {
            name: key.to_owned(),
            alternatives: values
                .map(|value| BrokerFlags::from([(key.to_owned(), value)]))
                .collect(),
        }
    }

    /// Returns the usual sweeps for a broker that has `shards` shards with the flags `given`. A
    /// setting that is given is not swept.
    pub(super) fn standard(given: &BrokerFlags, shards: usize) -> Vec<Self> {
        let fractions = |divisors: &[usize]| {
            let counts = divisors.iter().map(|divisor| (shards / divisor).max(1));
            BTreeSet::from_iter(counts.filter(|count| *count < shards))
        };

        // With a limit on IOPS, the default may already be fewer log shards than shards.
        let mut log_shards = fractions(&[shards, 4]);
        if given.contains_key("disk-iops") && shards > 1 {
            log_shards.insert(shards);
        }

        let mut poll = Self::of("poll", ["adaptive"]);
        if !given.contains_key("spin-us") {
            poll.alternatives = Self::of("spin-us", SPIN_US).alternatives;
            for flags in &mut poll.alternatives {
                flags.insert("poll".to_owned(), "adaptive".to_owned());
            }
        }
        poll.alternatives
            .extend(Self::of("poll", ["spin"]).alternatives);

        let mut sweeps = vec![
            Self::of("engine", ["uring", "epoll"]),
            Self::of("shards", fractions(&[shards, 4, 2])),
            Self::of("log-shards", log_shards),
            poll,
        ];
        if given.get("poll").is_some_and(|mode| mode == "adaptive") {
            sweeps.push(Self::of("spin-us", [SPIN_US[0], SPIN_US[2]]));
        }
        sweeps.retain(|sweep| !given.contains_key(&sweep.name) && !sweep.alternatives.is_empty());
        sweeps
    }

    /// Drops the numbers of log shards that the shards in `chosen` make pointless.
    fn after(mut self, chosen: &BrokerFlags) -> Self {
        let count = |flags: &BrokerFlags, key| flags.get(key)?.parse::<usize>().ok();
        if let Some(shards) = count(chosen, "shards") {
            let is_useful = |log_shards| log_shards <= shards && shards > 1;
            self.alternatives
                .retain(|flags| count(flags, "log-shards").is_none_or(is_useful));
        }
        self
    }

    fn candidates(&self) -> u32 {
        self.alternatives.len() as u32 + 1
    }
}

/// The outcome of all experiments.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) experiments: Vec<Experiment>,
    /// The flags to adopt. They have won their sweeps and the confirmation.
    pub(super) chosen: BrokerFlags,
    /// The reason of [`TrialError::Stopped`], if that ended the experiments.
    pub(super) stopped: Option<String>,
}

/// Runs the sweeps and the confirmation within the lab's time budget. If the lab has `stopped`
/// already, this only lists them as not measured.
pub(super) fn run(
    lab: &mut impl Lab,
    goal: TuneGoal,
    sweeps: &[Sweep],
    stopped: Option<String>,
) -> Findings {
    const CONFIRMATION_CANDIDATES: u32 = 2;
    let mut findings = Findings {
        stopped,
        ..Findings::default()
    };

    for (index, sweep) in sweeps.iter().enumerate() {
        let sweep = sweep.clone().after(&findings.chosen);
        if sweep.alternatives.is_empty() {
            continue;
        }

        // Every candidate gets the same share of the time that is left.
        let later: u32 = sweeps[index + 1..].iter().map(Sweep::candidates).sum();
        let all = sweep.candidates() + later + CONFIRMATION_CANDIDATES;
        let allowance = Allowance {
            share: lab.remaining() * sweep.candidates() / all,
            reserve: shortest_experiment(lab, CONFIRMATION_CANDIDATES),
        };
        let experiment = run_experiment(lab, goal, sweep, allowance, &mut findings);
        if let Some(winner) = experiment.winner() {
            findings.chosen.extend(winner.flags.clone());
        }
        findings.experiments.push(experiment);
    }

    if !findings.chosen.is_empty() {
        let sweep = Sweep {
            name: CONFIRMATION.to_owned(),
            alternatives: vec![std::mem::take(&mut findings.chosen)],
        };
        let allowance = Allowance {
            share: lab.remaining(),
            reserve: Duration::ZERO,
        };
        let experiment = run_experiment(lab, goal, sweep, allowance, &mut findings);
        if let Some(winner) = experiment.winner() {
            findings.chosen.clone_from(&winner.flags);
        }
        findings.experiments.push(experiment);
    }
    findings
}

/// The time for one experiment.
#[derive(Clone, Copy)]
struct Allowance {
    /// The time that it should take. It takes longer if it has too few rounds by then.
    share: Duration,
    /// The part of the budget that it must leave.
    reserve: Duration,
}

/// Returns the time for the fewest and shortest rounds that allow a verdict, and one to spare.
fn shortest_experiment(lab: &impl Lab, candidates: u32) -> Duration {
    (lab.overhead() + LOAD_TIME_MIN) * candidates * (CHANGE_ROUNDS_MIN as u32 + 1)
}

/// Compares the alternatives of `sweep` with the flags that are chosen so far.
fn run_experiment(
    lab: &mut impl Lab,
    goal: TuneGoal,
    sweep: Sweep,
    allowance: Allowance,
    findings: &mut Findings,
) -> Experiment {
    let count = sweep.candidates();
    let challengers = sweep.alternatives.into_iter().map(|flags| Candidate {
        flags,
        ..Candidate::default()
    });
    let mut experiment = Experiment {
        name: sweep.name,
        goal,
        incumbent: Candidate {
            flags: findings.chosen.clone(),
            ..Candidate::default()
        },
        challengers: challengers.collect(),
        cut_short: findings.stopped.clone(),
    };

    let trial_time = allowance.share / (count * ROUNDS_MIN as u32);
    let load_time = trial_time.saturating_sub(lab.overhead());
    let load_time = load_time.clamp(LOAD_TIME_MIN, LOAD_TIME_MAX);
    let remaining_after_share = lab.remaining().saturating_sub(allowance.share);

    for round in 0..ROUNDS_MAX {
        if experiment.cut_short.is_some() || experiment.incumbent.failure.is_some() {
            break;
        }

        // Begin only if all the rounds that a verdict needs fit into the budget.
        let round_time = (load_time + lab.overhead()) * count;
        let needed = CHANGE_ROUNDS_MIN.saturating_sub(round) as u32;
        if lab.remaining() < allowance.reserve + round_time * needed.max(1) {
            // Busy CPUs make the trials slow, and more time would not help.
            let reason = if lab.is_busy() {
                BUSY_CPUS
            } else {
                OUT_OF_TIME
            };
            experiment.cut_short = Some(reason.to_owned());
            break;
        }
        let have_all_failed = experiment
            .challengers
            .iter()
            .all(|other| other.failure.is_some());
        if have_all_failed || (needed == 0 && lab.remaining() < remaining_after_share + round_time)
        {
            break;
        }

        findings.stopped =
            run_round(lab, &mut experiment, round, &findings.chosen, load_time).err();
        experiment.cut_short.clone_from(&findings.stopped);
    }
    experiment
}

/// Gives each candidate one trial. The order rotates, so that a drift of the host affects all
/// alike. Fails with the reason of [`TrialError::Stopped`].
fn run_round(
    lab: &mut impl Lab,
    experiment: &mut Experiment,
    round: usize,
    chosen: &BrokerFlags,
    load_time: Duration,
) -> Result<(), String> {
    let mut order = vec![&mut experiment.incumbent];
    order.extend(&mut experiment.challengers);
    order.retain(|candidate| candidate.failure.is_none());
    let first = round % order.len();
    order.rotate_left(first);

    for candidate in order {
        let mut flags = chosen.clone();
        flags.extend(candidate.flags.clone());
        match lab.trial(&flags, timing_of(load_time)) {
            Ok(trial) => candidate.trials.push(trial),
            Err(TrialError::Failed(reason)) => candidate.failure = Some(reason),
            Err(TrialError::Stopped(reason)) => return Err(reason),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tailwater_load::generator::frames::SplitMix64;

    use super::*;
    use crate::tune::verdict::Verdict;

    const OVERHEAD: Duration = Duration::from_millis(300);
    const BUDGET: Duration = Duration::from_secs(280);

    /// A lab whose p99 is a function of the flags and of the trial's number.
    struct ModelLab<F> {
        p99_us: F,
        remaining: Duration,
        tried: Vec<BrokerFlags>,
    }

    impl<F: FnMut(&BrokerFlags, usize) -> Result<f64, TrialError>> Lab for ModelLab<F> {
        fn trial(&mut self, flags: &BrokerFlags, timing: Timing) -> Result<Trial, TrialError> {
            let left = self
                .remaining
                .checked_sub(OVERHEAD + timing.warm_up + timing.duration);
            self.remaining = left.expect("the sweep exceeds its budget");
            self.tried.push(flags.clone());
            Ok(Trial {
                p99_us: (self.p99_us)(flags, self.tried.len())?,
                ..Trial::default()
            })
        }

        fn overhead(&self) -> Duration {
            OVERHEAD
        }

        fn is_busy(&self) -> bool {
            false
        }

        fn remaining(&self) -> Duration {
            self.remaining
        }
    }

    fn tune(
        budget: Duration,
        p99_us: impl FnMut(&BrokerFlags, usize) -> Result<f64, TrialError>,
    ) -> Findings {
        let mut lab = ModelLab {
            p99_us,
            remaining: budget,
            tried: Vec::new(),
        };
        let sweeps = Sweep::standard(&BrokerFlags::new(), 16);
        run(&mut lab, TuneGoal::P99, &sweeps, None)
    }

    fn has(flags: &BrokerFlags, key: &str, value: &str) -> bool {
        flags.get(key).is_some_and(|found| found == value)
    }

    fn chosen(findings: &Findings) -> Vec<String> {
        let pairs = findings.chosen.iter();
        pairs.map(|(key, value)| format!("{key}={value}")).collect()
    }

    fn last_verdict(experiment: &Experiment) -> Verdict {
        experiment
            .judge(experiment.challengers.last().unwrap())
            .verdict
    }

    /// Returns a p99 that is lowest with `uring` and four shards.
    fn model(flags: &BrokerFlags) -> f64 {
        let engine = if has(flags, "engine", "uring") {
            0.8
        } else {
            1.0
        };
        let shards = if has(flags, "shards", "4") { 0.5 } else { 1.0 };
        1000.0 * engine * shards
    }

    #[test]
    fn finds_the_best_settings_although_the_host_drifts() {
        let findings = tune(BUDGET, |flags, trial| {
            Ok(model(flags) * (1.0 + trial as f64 / 300.0))
        });
        assert_eq!(chosen(&findings), ["engine=uring", "shards=4"]);
        assert!(findings.experiments.iter().all(Experiment::is_measured));
    }

    #[test]
    fn noise_alone_changes_no_default() {
        for seed in 0..5 {
            let mut noise = SplitMix64::new(seed);
            let findings = tune(BUDGET, |_, _| Ok(1000.0 + (noise.next_u64() % 1000) as f64));
            assert!(findings.chosen.is_empty(), "seed {seed}");
        }
    }

    #[test]
    fn winner_that_the_confirmation_contradicts_is_dropped() {
        let lucky = |flags: &BrokerFlags, trial| trial < 40 && has(flags, "engine", "epoll");
        let findings = tune(BUDGET, |flags, trial| {
            Ok(if lucky(flags, trial) { 1.0 } else { 2.0 })
        });
        assert!(findings.experiments[0].winner().is_some());
        assert!(findings.chosen.is_empty());
    }

    #[test]
    fn small_budget_measures_the_first_settings_and_reports_the_others() {
        let findings = tune(Duration::from_secs(35), |flags, _| Ok(model(flags)));
        assert_eq!(chosen(&findings), ["engine=uring"]);
        let unmeasured = Verdict::NotMeasured(OUT_OF_TIME.to_owned());
        assert_eq!(last_verdict(&findings.experiments[1]), unmeasured);
    }

    #[test]
    fn failure_removes_one_candidate_and_a_stop_ends_everything() {
        let findings = tune(BUDGET, |flags, trial| {
            assert!(trial <= 50, "a trial ran after the stop");
            if has(flags, "engine", "epoll") {
                return Err(TrialError::Failed("no epoll".to_owned()));
            }
            if trial == 50 {
                return Err(TrialError::Stopped("disk full".to_owned()));
            }
            Ok(model(flags))
        });

        let [engine, .., confirmation] = &findings.experiments[..] else {
            panic!("experiments are missing");
        };
        assert!(engine.winner().is_some() && findings.chosen.is_empty());
        assert_eq!(last_verdict(engine).to_string(), "not measured: no epoll");
        assert_eq!(
            last_verdict(confirmation).to_string(),
            "not measured: disk full"
        );
    }

    #[test]
    fn given_settings_and_impossible_counts_are_not_swept() {
        let names = |given: &[(&str, &str)], shards| {
            let given = given
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string()));
            let sweeps = Sweep::standard(&given.collect(), shards);
            Vec::from_iter(sweeps.into_iter().map(|sweep| sweep.name))
        };
        assert_eq!(names(&[], 1), ["engine", "poll"]);
        assert_eq!(
            names(&[("shards", "8"), ("poll", "adaptive")], 8),
            ["engine", "log-shards", "spin-us"]
        );
    }
}
