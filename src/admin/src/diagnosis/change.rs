//! Finds when the latency was far above its baseline, and which stage grew.

use std::time::Duration;

use serde_json::{Value, json};
use tailwater_shards::{STAGES, Snapshot, Stage};

use crate::baseline::{Increase, latency_of};
use crate::history::{Timeline, TimelineInterval};
use crate::shortage::Shortages;

/// The sums over some intervals.
pub(super) struct Span {
    pub(super) requests: Snapshot,
    pub(super) shortages: Shortages,
    /// The total length of the intervals, which need not be adjacent.
    pub(super) lasted: Duration,
}

impl Span {
    pub(super) fn of<'a>(intervals: impl IntoIterator<Item = &'a TimelineInterval>) -> Self {
        let mut span = Self {
            requests: Snapshot::empty(),
            shortages: Shortages::default(),
            lasted: Duration::ZERO,
        };
        for interval in intervals {
            span.requests.merge(&interval.requests.unpacked());
            span.shortages.merge(&interval.shortages);
            span.lasted += interval.lasted;
        }
        span
    }
}

/// A time for each stage, in nanoseconds.
#[derive(Clone, Copy)]
pub(super) struct Breakdown(pub(super) [u64; STAGES]);

impl Breakdown {
    pub(super) fn total(&self) -> Duration {
        Duration::from_nanos(self.0.iter().sum())
    }

    /// Returns the fraction of the total that is in `stages`.
    pub(super) fn share(&self, stages: &[Stage]) -> f64 {
        let part: u64 = stages.iter().map(|stage| self.0[*stage as usize]).sum();
        part as f64 / self.0.iter().sum::<u64>().max(1) as f64
    }

    pub(super) fn longest_stage(&self) -> Stage {
        let stages = Stage::ALL.iter().copied();
        let longest = stages.max_by_key(|stage| self.0[*stage as usize]);
        longest.expect("there are stages")
    }
}

/// A time in which the latency was far above its baseline.
pub(super) struct Change {
    pub(super) increase: Increase,
    /// The intervals of the period that were far above the baseline.
    pub(super) span: Span,
    pub(super) began_ago: Duration,
    /// Zero if the change lasts.
    pub(super) ended_ago: Duration,
}

impl Change {
    /// Finds the change that lasts until the latest requests. Otherwise finds the earlier changes,
    /// if they have raised the percentile of the `whole` period.
    ///
    /// The first case does not depend on the whole period, because a fault that lets few requests
    /// through hardly moves the percentiles of an hour.
    pub(super) fn find(timeline: &Timeline, whole: &Span, percentile: f64) -> Option<Self> {
        let baseline = timeline.baseline.as_ref()?;
        let increase_of = |requests: &Snapshot| Increase::find(requests, baseline, percentile);

        // `raised[latest_from..]` are the raised intervals that no normal one follows.
        let mut raised = Vec::new();
        let mut latest_from = 0;
        let mut has_normal_interval = false;
        for interval in &timeline.intervals {
            let requests = interval.requests.unpacked();
            if increase_of(&requests).is_some() {
                raised.push(interval);
            } else if requests.count() > 0 {
                latest_from = raised.len();
                has_normal_interval = true;
            }
        }

        let mut chosen = &raised[latest_from..];
        if chosen.is_empty() {
            increase_of(&whole.requests)?;
            chosen = &raised;
        }

        // Some intervals can be raised at the median and others in the tail, so that their sum is
        // raised at neither. Use only the last interval then.
        let mut span = Span::of(chosen.iter().copied());
        if increase_of(&span.requests).is_none() {
            chosen = std::slice::from_ref(chosen.last()?);
            span = Span::of(chosen.iter().copied());
        }

        // The change may have begun before the period.
        let mut began_ago = chosen.first()?.ago;
        if !has_normal_interval && let Some(raised_for) = timeline.raised_for {
            began_ago = began_ago.max(raised_for);
        }

        let last = chosen.last()?;
        Some(Self {
            increase: increase_of(&span.requests)?,
            span,
            began_ago,
            ended_ago: last.ago.saturating_sub(last.lasted),
        })
    }

    /// Returns by how much each stage exceeds its baseline.
    pub(super) fn growth(&self) -> Breakdown {
        let Increase { current, usual, .. } = &self.increase;
        Breakdown(std::array::from_fn(|stage| {
            current.stages_ns[stage].saturating_sub(usual.stages_ns[stage])
        }))
    }

    pub(super) fn to_json(&self) -> Value {
        let Increase {
            percentile,
            current,
            usual,
        } = &self.increase;
        let stage = self.growth().longest_stage();
        let stage_ns = current.stages_ns[stage as usize];
        let usual_stage_ns = usual.stages_ns[stage as usize];

        let began = rounded(self.began_ago);
        let (when, verb) = if self.ended_ago.is_zero() {
            (format!("for about the last {began}"), "has been")
        } else {
            let ended = rounded(self.ended_ago);
            (format!("between {began} and {ended} ago"), "was")
        };
        let summary = format!(
            "{when}, p{percentile} {verb} {:.1?} against a baseline of {:.1?}; `{}` grew most, \
             by {:.1?}",
            latency_of(current),
            latency_of(usual),
            stage.name(),
            Duration::from_nanos(stage_ns.saturating_sub(usual_stage_ns)),
        );

        json!({
            "summary": summary,
            "percentile": percentile,
            "began_s_ago": self.began_ago.as_secs(),
            "ended_s_ago": self.ended_ago.as_secs(),
            "stage": stage.name(),
            "stage_ns": stage_ns,
            "baseline_stage_ns": usual_stage_ns,
        })
    }
}

/// Formats a duration in whole seconds, minutes or hours.
pub(super) fn rounded(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}
