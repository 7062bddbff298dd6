//! Counts down the grace periods of [restorable topics](tailwater_metadata::RestorableTopic).
//!
//! Every node measures the periods on its monotonic clock, so a node that takes over the reports
//! loses no time. A restart loses the time since the last report, which only extends the periods.
//!
//! Each report causes a metadata backup, so the time between reports doubles up to an hour. A
//! broker that restarts often thus still counts about half of the time for which it runs.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_metadata::MetadataImage;
use tailwater_metadata::request::ShortenGracePeriodsRequest;
use tailwater_shards::{Instant, YieldBudget, now};
use uuid::Uuid;

use crate::broker::BrokerShard;

/// The longest time between two reports.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The most topics in one request to the controller.
const REQUEST_TOPICS_MAX: usize = 1000;

/// One topic's grace period, as this node measures it.
#[derive(Clone, Copy)]
struct Countdown {
    started_at: Instant,
    /// The time that remained at `started_at`.
    initial_ms: u64,
}

impl Countdown {
    fn remaining_ms(self) -> u64 {
        let elapsed_ms = u64::try_from(self.started_at.elapsed().as_millis());
        self.initial_ms
            .saturating_sub(elapsed_ms.unwrap_or(u64::MAX))
    }
}

/// The grace periods of all restorable topics.
pub(super) struct GracePeriods {
    countdowns: BTreeMap<Uuid, Countdown>,
    /// The time since which this node has known any restorable topic.
    counting_since: Instant,
    reported_at: Instant,
}

impl GracePeriods {
    pub(super) fn new() -> Self {
        Self {
            countdowns: BTreeMap::new(),
            counting_since: now(),
            reported_at: now(),
        }
    }

    /// Starts the countdowns of the new restorable topics in `image`, and drops those that have
    /// ended.
    pub(super) async fn track(&mut self, image: &MetadataImage) {
        if self.countdowns.is_empty() {
            *self = Self::new();
        }

        let mut previous = std::mem::take(&mut self.countdowns);
        let mut work = YieldBudget::default();
        for topic in image.restorable_topics() {
            work.spend(1).await;
            // The metadata has less time if another node has measured for longer than this one.
            let countdown = previous
                .remove(&topic.id)
                .filter(|countdown| countdown.remaining_ms() <= topic.remaining_ms)
                .unwrap_or_else(|| Countdown {
                    started_at: now(),
                    initial_ms: topic.remaining_ms,
                });
            self.countdowns.insert(topic.id, countdown);
        }
    }

    /// Tells the controller which grace periods are over, and when a report is due, how much
    /// remains of the others. The next call repeats what has failed.
    pub(super) async fn report(&mut self, broker: &BrokerShard) {
        let interval = (self.reported_at - self.counting_since).min(REPORT_INTERVAL_MAX);
        let is_due = self.reported_at.elapsed() > interval;

        let mut periods = Vec::new();
        let mut work = YieldBudget::default();
        for (id, countdown) in &self.countdowns {
            work.spend(1).await;
            let remaining_ms = countdown.remaining_ms();
            if is_due || remaining_ms == 0 {
                periods.push((*id, remaining_ms));
            }
        }

        for periods in periods.chunks(REQUEST_TOPICS_MAX) {
            let request = ShortenGracePeriodsRequest {
                remaining_ms: periods.to_vec(),
            };
            if let Err(error) = broker.send_to_controller(request).await {
                tracing::debug!(%error, "failed to report grace periods; retrying");
                return;
            }
        }
        if is_due {
            self.reported_at = now();
        }
    }
}
