//! The brokers that may lead partitions, and how suitable each is.

use super::sessions::Sessions;
use crate::MetadataImage;
use crate::config::MAINTENANCE_CONFIG;

/// The condition of an active broker. Elections choose the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Healthy,
    /// `broker.maintenance` is set.
    InMaintenance,
    /// The broker's disk is full or stalled.
    Degraded,
}

/// The brokers that are neither fenced nor shutting down, sorted by ID.
pub(super) struct ActiveBrokers(Vec<(i32, Health)>);

impl ActiveBrokers {
    pub(super) fn new(image: &MetadataImage, sessions: &Sessions) -> Self {
        let Some(cluster) = image.cluster() else {
            return Self(Vec::new());
        };
        let health = |id| {
            let configs = cluster.broker_configs(id);
            let maintenance = configs.and_then(|configs| configs.get(MAINTENANCE_CONFIG));
            if sessions.is_degraded(id) {
                Health::Degraded
            } else if maintenance.is_some_and(|value| value == "true") {
                Health::InMaintenance
            } else {
                Health::Healthy
            }
        };
        let active = cluster.brokers().filter(|broker| broker.is_active());
        let ids = active.map(|broker| broker.identity.id);
        Self(ids.map(|id| (id, health(id))).collect())
    }

    /// Returns a broker's health, or `None` if it is not active.
    pub(super) fn health(&self, id: i32) -> Option<Health> {
        let index = self.0.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        Some(self.0[index].1)
    }

    /// Returns the first of the healthiest active brokers among `candidates`.
    pub(super) fn best(&self, candidates: impl Iterator<Item = i32>) -> Option<i32> {
        let active = candidates.filter_map(|id| Some((id, self.health(id)?)));
        active.min_by_key(|(_, health)| *health).map(|(id, _)| id)
    }
}
