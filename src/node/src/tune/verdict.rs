//! Judges the results of an [`Experiment`]. Nothing here does I/O.
//!
//! An experiment compares *candidates*, which are sets of broker flags. The first is the
//! *incumbent*: the settings that apply unless another candidate is clearly better. Each candidate
//! has one [`Trial`] in each round, and only trials of the same round are compared.

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;
use tailwater_load::histogram::LatencyHistogram;
use tailwater_load::statistics::{CHANGE_ROUNDS_MIN, Change, Ratio, median, ratio};

/// The smallest relative difference that justifies leaving a default.
const TOLERANCE: f64 = 0.05;

/// The reason why disturbed trials leave a candidate without a verdict.
pub(super) const BUSY_CPUS: &str = "other processes kept the CPUs busy";

/// The values of broker flags, by key.
pub(super) type BrokerFlags = BTreeMap<String, String>;

/// Formats flags for the user.
pub(super) fn label(flags: &BrokerFlags) -> String {
    if flags.is_empty() {
        return "default".to_owned();
    }
    let pairs = flags.iter().map(|(key, value)| format!("{key}={value}"));
    Vec::from_iter(pairs).join(" ")
}

/// The result to optimize.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TuneGoal {
    /// The lowest p99 latency at the workload's rate
    P99,
    /// The most records per second
    Throughput,
    /// The least CPU time per record
    Cpu,
}

impl TuneGoal {
    /// Returns the name of the goal's metric.
    pub(super) fn metric(self) -> &'static str {
        match self {
            Self::P99 => "p99 latency",
            Self::Throughput => "records per second",
            Self::Cpu => "CPU time per record",
        }
    }

    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::P99 | Self::Cpu => "us",
            Self::Throughput => "records/s",
        }
    }

    pub(super) fn value(self, trial: &Trial) -> f64 {
        match self {
            Self::P99 => trial.p99_us,
            Self::Throughput => trial.records_per_s,
            Self::Cpu => trial.cpu_us_per_record,
        }
    }

    fn is_improved_by(self, change: Change) -> bool {
        match self {
            Self::P99 | Self::Cpu => change == Change::Lower,
            Self::Throughput => change == Change::Higher,
        }
    }

    /// Returns whether the goal's metric describes the load generator rather than the broker.
    fn is_limited_by_generator(self, trial: &Trial) -> bool {
        trial.is_generator_saturated || (self == Self::P99 && trial.is_generator_late)
    }
}

/// One run of the workload on one scratch broker.
#[derive(Clone, Debug, Default)]
pub(super) struct Trial {
    /// End-to-end latencies if the workload has consumers, and otherwise produce latencies.
    pub(super) latencies: LatencyHistogram,
    pub(super) p99_us: f64,
    pub(super) records_per_s: f64,
    pub(super) cpu_us_per_record: f64,
    /// The broker's CPU time divided by the elapsed time.
    pub(super) cpus: f64,
    /// Whether the broker fell behind the workload's rate.
    pub(super) is_overloaded: bool,
    pub(super) is_generator_saturated: bool,
    pub(super) is_generator_late: bool,
    /// Whether other processes used so much CPU time that the trial does not count.
    pub(super) is_disturbed: bool,
}

/// A set of flags, and its results.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    /// A challenger's flags in addition to the incumbent's, which are the earlier winners.
    pub(super) flags: BrokerFlags,
    /// One trial for each round, until a failure.
    pub(super) trials: Vec<Trial>,
    /// The reason why the candidate left the experiment.
    pub(super) failure: Option<String>,
}

impl Candidate {
    pub(super) fn label(&self) -> String {
        label(&self.flags)
    }

    /// Returns the trials that count.
    pub(super) fn undisturbed(&self) -> impl Iterator<Item = &Trial> {
        self.trials.iter().filter(|trial| !trial.is_disturbed)
    }

    /// Returns the median of a value over the trials that count, if there are any.
    pub(super) fn median(&self, value: impl Fn(&Trial) -> f64) -> Option<f64> {
        let values = Vec::from_iter(self.undisturbed().map(value));
        (!values.is_empty()).then(|| median(&values))
    }

    /// Returns whether `holds` for most of the trials that count.
    pub(super) fn is_mostly(&self, holds: impl Fn(&Trial) -> bool) -> bool {
        let count = self.undisturbed().filter(|trial| holds(trial)).count();
        2 * count > self.undisturbed().count()
    }

    /// Returns this candidate's metric over that of `other`, in the rounds that count for both.
    fn ratio_to(&self, other: &Self, goal: TuneGoal) -> Option<Ratio> {
        let pairs = self.trials.iter().zip(&other.trials);
        let (ours, theirs): (Vec<f64>, Vec<f64>) = pairs
            .filter(|(ours, theirs)| !ours.is_disturbed && !theirs.is_disturbed)
            .map(|(ours, theirs)| (goal.value(ours), goal.value(theirs)))
            .unzip();
        ratio(&ours, &theirs).filter(|ratio| ratio.rounds >= CHANGE_ROUNDS_MIN)
    }
}

/// The judgement of a candidate against the incumbent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Better,
    Worse,
    WithinNoise,
    GeneratorLimited,
    /// The candidate fell behind a rate that the incumbent sustained.
    Overloaded,
    NotMeasured(String),
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Better => f.write_str("better"),
            Self::Worse => f.write_str("worse"),
            Self::WithinNoise => f.write_str("within noise"),
            Self::GeneratorLimited => f.write_str("the load generator was the limit"),
            Self::Overloaded => f.write_str("did not sustain the rate"),
            Self::NotMeasured(reason) => write!(f, "not measured: {reason}"),
        }
    }
}

/// A candidate's metric over the incumbent's, and what follows from it.
#[derive(Debug)]
pub(super) struct Judgement {
    pub(super) ratio: Option<Ratio>,
    pub(super) verdict: Verdict,
}

/// A comparison of candidates in interleaved rounds.
#[derive(Debug)]
pub(super) struct Experiment {
    /// The setting that varies.
    pub(super) name: String,
    pub(super) goal: TuneGoal,
    pub(super) incumbent: Candidate,
    /// The other candidates, in ascending order of the resources that they use.
    pub(super) challengers: Vec<Candidate>,
    /// The reason why the experiment ended early or did not start.
    pub(super) cut_short: Option<String>,
}

impl Experiment {
    pub(super) fn judge(&self, challenger: &Candidate) -> Judgement {
        let goal = self.goal;
        let ratio = challenger.ratio_to(&self.incumbent, goal);
        let Some(found) = ratio.filter(|_| challenger.failure.is_none()) else {
            let verdict = Verdict::NotMeasured(self.why_not_measured(challenger));
            return Judgement { ratio, verdict };
        };

        let is_limited = |candidate: &Candidate| {
            candidate.is_mostly(|trial| goal.is_limited_by_generator(trial))
        };
        let is_overloaded =
            |candidate: &Candidate| candidate.is_mostly(|trial| trial.is_overloaded);
        let change = found.change(TOLERANCE);

        let verdict = if is_limited(challenger) || is_limited(&self.incumbent) {
            Verdict::GeneratorLimited
        } else if is_overloaded(challenger) && !is_overloaded(&self.incumbent) {
            Verdict::Overloaded
        } else if change == Change::WithinNoise {
            Verdict::WithinNoise
        } else if goal.is_improved_by(change) {
            Verdict::Better
        } else {
            Verdict::Worse
        };
        Judgement { ratio, verdict }
    }

    fn why_not_measured(&self, challenger: &Candidate) -> String {
        if let Some(failure) = challenger.failure.as_ref() {
            return failure.clone();
        }
        if let Some(failure) = &self.incumbent.failure {
            return format!("with the default, {failure}");
        }

        // The time may have run out only because some rounds did not count.
        let mut trials = challenger.trials.iter().chain(&self.incumbent.trials);
        if trials.any(|trial| trial.is_disturbed) {
            return BUSY_CPUS.to_owned();
        }
        self.cut_short.clone().unwrap_or_default()
    }

    /// Returns the challenger to adopt: among those that are better than the incumbent, the
    /// cheapest that no other beats.
    pub(super) fn winner(&self) -> Option<&Candidate> {
        let is_better = |candidate: &&Candidate| self.judge(candidate).verdict == Verdict::Better;
        let better = Vec::from_iter(self.challengers.iter().filter(is_better));

        let beats = |ours: &Candidate, theirs: &Candidate| {
            let ratio = ours.ratio_to(theirs, self.goal);
            ratio.is_some_and(|ratio| self.goal.is_improved_by(ratio.change(TOLERANCE)))
        };
        let is_unbeaten =
            |candidate: &&Candidate| !better.iter().any(|other| beats(other, candidate));
        better.iter().copied().find(is_unbeaten)
    }

    /// Returns whether any challenger could be compared.
    pub(super) fn is_measured(&self) -> bool {
        let mut verdicts = self
            .challengers
            .iter()
            .map(|other| self.judge(other).verdict);
        verdicts.any(|verdict| !matches!(verdict, Verdict::NotMeasured(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a candidate whose three metrics have `value`, give or take 2%, in eight rounds.
    fn candidate(name: &str, value: f64) -> Candidate {
        let trial = |round: u32| {
            let value = value * (0.98 + f64::from(round * name.len() as u32 % 5) / 100.0);
            Trial {
                p99_us: value,
                records_per_s: value,
                cpu_us_per_record: value,
                ..Trial::default()
            }
        };
        Candidate {
            flags: BrokerFlags::from([("poll".to_owned(), name.to_owned())]),
            trials: (0..8).map(trial).collect(),
            failure: None,
        }
    }

    fn experiment(goal: TuneGoal, adaptive: f64, spin: f64) -> Experiment {
        Experiment {
            name: "poll".to_owned(),
            goal,
            incumbent: candidate("default", 100.0),
            challengers: vec![candidate("adaptive", adaptive), candidate("spin", spin)],
            cut_short: None,
        }
    }

    fn winner(experiment: &Experiment) -> Option<&str> {
        Some(&experiment.winner()?.flags["poll"])
    }

    fn verdict_of_spin(experiment: &Experiment) -> String {
        experiment
            .judge(&experiment.challengers[1])
            .verdict
            .to_string()
    }

    #[test]
    fn chooses_the_cheapest_candidate_that_no_other_beats() {
        assert_eq!(
            winner(&experiment(TuneGoal::P99, 62.0, 60.0)),
            Some("adaptive")
        );
        assert_eq!(winner(&experiment(TuneGoal::P99, 80.0, 60.0)), Some("spin"));
        assert_eq!(winner(&experiment(TuneGoal::Cpu, 130.0, 900.0)), None);
        assert_eq!(
            winner(&experiment(TuneGoal::Throughput, 130.0, 60.0)),
            Some("adaptive")
        );
    }

    #[test]
    fn small_difference_keeps_the_default() {
        let close = experiment(TuneGoal::P99, 100.0, 97.0);
        assert_eq!(winner(&close), None);
        assert_eq!(verdict_of_spin(&close), "within noise");
    }

    #[test]
    fn late_generator_decides_nothing_about_latency_but_cpu_time_still_counts() {
        for (goal, expected) in [(TuneGoal::P99, None), (TuneGoal::Cpu, Some("spin"))] {
            let mut limited = experiment(goal, 100.0, 50.0);
            for trial in &mut limited.incumbent.trials {
                trial.is_generator_late = true;
            }
            assert_eq!(winner(&limited), expected);
        }
    }

    #[test]
    fn candidate_cannot_save_cpu_time_by_falling_behind() {
        let mut slow = experiment(TuneGoal::Cpu, 100.0, 50.0);
        for trial in &mut slow.challengers[1].trials {
            trial.is_overloaded = true;
        }
        assert_eq!(verdict_of_spin(&slow), "did not sustain the rate");
    }

    #[test]
    fn disturbed_rounds_do_not_count() {
        let mut busy = experiment(TuneGoal::P99, 100.0, 50.0);
        busy.incumbent.trials[0].is_disturbed = true;
        busy.challengers[1].trials[1].is_disturbed = true;
        assert_eq!(winner(&busy), Some("spin"));

        busy.incumbent.trials[2].is_disturbed = true;
        assert_eq!(
            verdict_of_spin(&busy),
            "not measured: other processes kept the CPUs busy"
        );
    }
}
