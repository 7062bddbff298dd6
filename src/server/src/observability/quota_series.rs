//! Chooses the client quotas that have their own series in `/metrics`.
//!
//! Clients choose their IDs, so the number of series is limited, as in
//! [`series_limits`](super::series_limits). Unlike a topic, a client ID is never deleted, so the
//! series go to the clients that use the largest part of their quotas, not to the first ones seen.
//! All other consumption is added up under [`OTHER`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_security::{Consumption, ConsumptionReport, EntityName, QuotaKey, QuotaTable};

use super::series_limits::{OTHER, is_label};

/// The part of a series' weight that remains from one scrape to the next. A steady client thus
/// weighs ten times its load, so similar clients do not keep displacing each other.
const WEIGHT_DECAY: f64 = 0.9;

/// The CPU time that a request quota of 1% allows each second.
const PERCENT_NS: f64 = 1e7;

/// The consumption of one quota by one entity, or by all entities beyond the limit.
#[derive(Clone, Debug, PartialEq)]
pub struct QuotaSeries {
    /// Kafka's name for the quota, such as `producer_byte_rate`.
    pub quota: &'static str,
    /// The user's name or `(other)`. Empty if all users of a client ID share the quota.
    pub user: Arc<str>,
    /// The client ID or `(other)`. Empty if all clients of a user share the quota.
    pub client_id: Arc<str>,
    /// The quota. `None` for `(other)`.
    pub limit: Option<f64>,
    /// The use since the series began, in the quota's unit multiplied by seconds.
    pub used: f64,
    /// The sum of the throttle times since the series began.
    pub throttle: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Labels {
    key: QuotaKey,
    user: Arc<str>,
    client_id: Arc<str>,
}

impl Labels {
    fn series(&self, limit: Option<f64>, consumption: Consumption) -> QuotaSeries {
        QuotaSeries {
            quota: self.key.name(),
            user: Arc::clone(&self.user),
            client_id: Arc::clone(&self.client_id),
            limit,
            used: used(self.key, consumption),
            throttle: Duration::from_micros(consumption.throttle_us),
        }
    }
}

/// A quota that has, or competes for, its own series.
#[derive(Clone, Copy, Debug, Default)]
struct Candidate {
    limit: f64,
    /// The consumption that its own series has reported.
    reported: Consumption,
    /// The consumption since the last scrape.
    recent: Consumption,
    /// The seconds of its quota that the entity has used, with less weight for earlier scrapes.
    weight: f64,
}

/// The quotas with their own series. No counter decreases while its series exists, and each
/// consumption is counted once.
#[derive(Debug, Default)]
pub(super) struct QuotaSelection {
    selected: BTreeMap<Labels, Candidate>,
    /// The counters of [`OTHER`], for each kind of quota that has needed them.
    other: BTreeMap<QuotaKey, Consumption>,
    omitted: usize,
}

impl QuotaSelection {
    /// Adds the consumption since the last scrape, and returns the series to export.
    pub(super) fn update(
        &mut self,
        report: ConsumptionReport,
        table: &QuotaTable,
        quotas_max: usize,
    ) -> Vec<QuotaSeries> {
        self.omitted = 0;
        let mut candidates = Vec::from_iter(self.candidates(report, table));
        candidates.sort_by(|(_, first), (_, second)| second.weight.total_cmp(&first.weight));

        for (labels, mut candidate) in candidates {
            if self.selected.len() < quotas_max {
                candidate.reported += std::mem::take(&mut candidate.recent);
                self.selected.insert(labels, candidate);
            } else {
                self.omitted += 1;
                self.add_to_other(labels.key, candidate.recent);
            }
        }

        let mut series = Vec::new();
        for (labels, candidate) in &self.selected {
            series.push(labels.series(Some(candidate.limit), candidate.reported));
        }
        for (key, consumption) in &self.other {
            let labels = Labels {
                key: *key,
                user: OTHER.into(),
                client_id: OTHER.into(),
            };
            series.push(labels.series(None, *consumption));
        }
        series
    }

    /// Returns the number of quotas without their own series.
    pub(super) fn omitted_count(&self) -> usize {
        self.omitted
    }

    /// Empties the selection, and returns the quotas that can have a series. The consumption of the
    /// others goes to [`OTHER`].
    fn candidates(
        &mut self,
        report: ConsumptionReport,
        table: &QuotaTable,
    ) -> BTreeMap<Labels, Candidate> {
        for (key, consumption) in report.evicted {
            self.add_to_other(key, consumption);
        }

        let previous = std::mem::take(&mut self.selected);
        let mut candidates = BTreeMap::new();
        for entry in report.entities {
            // A bucket can outlive its quota.
            let Some(limit) = table.of_sharing(entry.key, &entry.entity) else {
                self.add_to_other(entry.key, entry.consumption);
                continue;
            };
            let labels = Labels {
                key: entry.key,
                user: label(entry.entity.user),
                client_id: label(entry.entity.client),
            };
            if !is_label(&labels.user) || !is_label(&labels.client_id) {
                self.omitted += 1;
                self.add_to_other(entry.key, entry.consumption);
                continue;
            }

            // An empty client ID has the same label as none, so two buckets can share a series.
            let mut initial = previous.get(&labels).copied().unwrap_or_default();
            initial.weight *= WEIGHT_DECAY;
            let candidate = candidates.entry(labels).or_insert(initial);
            candidate.limit = limit;
            candidate.recent += entry.consumption;
            candidate.weight += used(entry.key, entry.consumption) / limit;
        }
        candidates
    }

    fn add_to_other(&mut self, key: QuotaKey, consumption: Consumption) {
        if consumption != Consumption::default() {
            *self.other.entry(key).or_default() += consumption;
        }
    }
}

fn label(name: Option<EntityName>) -> Arc<str> {
    match name {
        Some(EntityName::One(name)) => name,
        Some(EntityName::Default) | None => Arc::default(),
    }
}

/// Converts a consumption to the quota's unit multiplied by seconds, so that its rate is comparable
/// with the quota.
fn used(key: QuotaKey, consumption: Consumption) -> f64 {
    match key {
        QuotaKey::Request => consumption.used as f64 / PERCENT_NS,
        _ => consumption.used as f64,
    }
}

#[cfg(test)]
mod tests {
    use tailwater_security::{Buckets, Entity};

    use super::*;

    /// A broker with a default produce quota for each client ID, and room for two series.
    #[derive(Default)]
    struct Fixture {
        buckets: Buckets,
        table: QuotaTable,
        selection: QuotaSelection,
    }

    fn client(name: EntityName) -> Entity {
        Entity {
            client: Some(name),
            ..Entity::default()
        }
    }

    impl Fixture {
        fn new() -> Self {
            let mut fixture = Self::default();
            let quotas = [(QuotaKey::Produce, 100.0)].into();
            fixture.table.set(client(EntityName::Default), quotas);
            fixture
        }

        fn produce(&self, client_id: &str, bytes: u64) {
            let entity = client(EntityName::One(client_id.into()));
            let bucket = self.buckets.of(QuotaKey::Produce, &entity, 100.0, 0);
            bucket.count(bytes, Duration::ZERO);
        }

        fn scrape(&mut self) -> String {
            let report = self.buckets.take_consumption();
            let series = self.selection.update(report, &self.table, 2);
            let show = |series: &QuotaSeries| format!("{}={}", series.client_id, series.used);
            Vec::from_iter(series.iter().map(show)).join(" ")
        }
    }

    #[test]
    fn heaviest_clients_have_series_and_each_byte_is_counted_once() {
        let mut fixture = Fixture::new();
        for (client_id, bytes) in [("a", 50), ("b", 30), ("c", 20)] {
            fixture.produce(client_id, bytes);
        }
        assert_eq!(fixture.scrape(), "a=50 b=30 (other)=20");
        assert_eq!(fixture.selection.omitted_count(), 1);

        // A slightly heavier client does not displace a steady one, but a much heavier one does.
        fixture.produce("b", 30);
        fixture.produce("c", 40);
        assert_eq!(fixture.scrape(), "a=50 b=60 (other)=60");
        fixture.produce("c", 500);
        assert_eq!(fixture.scrape(), "b=60 c=500 (other)=60");
    }

    #[test]
    fn series_stay_bounded_and_complete_when_buckets_are_evicted() {
        let mut fixture = Fixture::new();
        for index in 0..10_000 {
            fixture.produce(&index.to_string(), 1);
        }
        fixture.produce("heavy", 7);
        fixture.produce("next", 5);
        assert_eq!(fixture.scrape(), "heavy=7 next=5 (other)=10000");
    }

    #[test]
    fn unusable_labels_and_removed_quotas_have_no_series() {
        let mut fixture = Fixture::new();
        for client_id in ["a", "line\nbreak", OTHER, &"x".repeat(256)] {
            fixture.produce(client_id, 1);
        }
        assert_eq!(fixture.scrape(), "a=1 (other)=3");

        fixture.table = QuotaTable::default();
        assert_eq!(fixture.scrape(), "(other)=3");
    }
}
