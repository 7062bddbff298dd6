//! Converts raw observations into a scenario's named metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::clock::SECOND_NS;
use crate::histogram::LatencyHistogram;
use crate::machine;
use crate::peers::Peer;
use crate::recorder::LoadResult;
use crate::suite::{BackgroundLoad, Workload};

/// Histograms and scalar metrics, keyed by a name that includes the unit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measured {
    pub(crate) histograms: BTreeMap<&'static str, LatencyHistogram>,
    pub(crate) facts: BTreeMap<&'static str, f64>,
}

impl Measured {
    /// Creates a result with scalar metrics only.
    pub(super) fn from_scalars(facts: impl IntoIterator<Item = (&'static str, f64)>) -> Self {
        Self {
            histograms: BTreeMap::new(),
            facts: facts.into_iter().collect(),
        }
    }

    /// Creates a result with a single latency histogram.
    pub(super) fn of_latency(times: LatencyHistogram) -> Self {
        Self {
            histograms: BTreeMap::from([("latency", times)]),
            facts: BTreeMap::new(),
        }
    }

    pub(super) fn of_reads(bytes_per_second: f64) -> Self {
        Self::from_scalars([("read MB/s", bytes_per_second / 1e6)])
    }

    /// Creates the startup result of a broker that has sent its first response.
    pub(super) fn of_start(took: Duration, broker: &Peer) -> Self {
        let mb = |kib: u64| kib as f64 * 1024.0 / 1e6;
        Self::from_scalars([
            ("time to first response, ms", took.as_secs_f64() * 1e3),
            ("resident MB", mb(machine::resident_kib(broker.pid))),
            // Memory registered with io_uring. It is included in the resident size.
            ("pinned MB", mb(machine::pinned_kib(broker.pid))),
        ])
    }

    /// Creates the result of a load.
    pub(super) fn of_outcome(outcome: &LoadResult, workload: &Workload) -> Self {
        let mut measured = Self::default();
        for (name, times) in [
            ("latency", &outcome.latency),
            ("send delay", &outcome.send_delay),
            (
                "latency excl. host pauses",
                &outcome.latency_excluding_pauses(),
            ),
            ("produce to consume", &outcome.consume),
        ] {
            if times.len() > 0 {
                measured.histograms.insert(name, times.clone());
            }
        }
        let facts = &mut measured.facts;
        if let Some(pauses) = &outcome.pauses {
            facts.insert("host paused, ms", pauses.total_ms());
            facts.extend(pauses.period_ms().map(|ms| ("host pause period, ms", ms)));
        }
        if workload.acks != 0 {
            facts.insert("records/s", outcome.per_second());
            facts.insert("requests without response", outcome.outstanding as f64);
        }
        if workload.tail_readers > 0 {
            facts.insert("unread records", outcome.unread as f64);
        }
        if let Some(spent_ns) = outcome.broker_cpu_ns.filter(|_| outcome.handled > 0) {
            let us = spent_ns as f64 / 1e3 / outcome.handled as f64;
            facts.insert("broker CPU us/record", us);
        }
        let seconds = outcome.duration_ns as f64 / SECOND_NS as f64;
        if matches!(workload.background, BackgroundLoad::Backfill { .. }) {
            facts.insert("read MB/s", outcome.read_bytes as f64 / 1e6 / seconds);
        }
        if let (Some(ns), BackgroundLoad::Backlog { .. }) =
            (outcome.caught_up_ns, workload.background)
        {
            facts.insert("drained after, s", ns as f64 / SECOND_NS as f64);
        }
        measured
    }
}
