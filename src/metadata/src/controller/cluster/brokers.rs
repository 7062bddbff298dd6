//! The brokers that may lead partitions, and how suitable each is. The controller builds an
//! [`ActiveBrokers`] for each decision, from the registrations and the last heartbeats, and
//! elections choose from it.

use std::time::Duration;

use rpds::RedBlackTreeMapSync;

use super::diskless::DisklessPlacer;
use super::sessions::Sessions;
use crate::{BrokerRegistration, METADATA_FORMAT_FEATURE, MetadataImage, SECOND_LEVEL};

/// The condition of an active broker, from best to worst. Elections prefer the lowest value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Healthy,
    /// `broker.maintenance` is set.
    InMaintenance,
    /// The broker's disk is full or stalled.
    Degraded,
}

/// The brokers that are neither fenced nor shutting down.
#[derive(Default)]
pub(super) struct ActiveBrokers {
    /// Sorted by ID.
    active: Vec<(i32, Health)>,
    registered: RedBlackTreeMapSync<i32, BrokerRegistration>,
    /// The brokers that get no new replicas.
    cordoned: Vec<i32>,
    /// The brokers that send heartbeats and are not shutting down, even if they are still fenced.
    live: Vec<i32>,
    /// See [`Self::can_report`].
    pub(super) can_report: bool,
    /// The time of the decision.
    pub(super) now: Duration,
    /// Chooses brokers for diskless partitions, which any broker can lead because their records are
    /// in object storage. It counts its choices for as long as this value lives.
    pub(super) diskless: DisklessPlacer,
}

impl ActiveBrokers {
    pub(super) fn new(image: &MetadataImage, sessions: &Sessions) -> Self {
        let Some(cluster) = image.cluster() else {
            return Self::default();
        };

        let health = |id| {
            if sessions.is_degraded(id) {
                Health::Degraded
            } else if cluster.is_in_maintenance(id) {
                Health::InMaintenance
            } else {
                Health::Healthy
            }
        };

        let active = cluster.brokers().filter(|broker| broker.is_active());
        let ids: Vec<i32> = active.map(|broker| broker.identity.id).collect();
        let staying = cluster.brokers().filter(|broker| !broker.is_shutting_down);
        let staying = staying.map(|broker| broker.identity.id);
        Self {
            live: staying.filter(|id| sessions.is_live(*id)).collect(),
            can_report: Self::can_report(image),
            now: sessions.now(),
            cordoned: ids
                .iter()
                .copied()
                .filter(|id| cluster.is_cordoned(*id))
                .collect(),
            active: ids.into_iter().map(|id| (id, health(id))).collect(),
            registered: cluster.brokers.clone(),
            diskless: DisklessPlacer::new(image, sessions),
        }
    }

    /// Returns whether all brokers can send [reports](crate::replica_report). While one runs release
    /// 0.1.0, elections wait for none.
    pub(super) fn can_report(image: &MetadataImage) -> bool {
        let cluster = image.cluster();
        let mut brokers = cluster.into_iter().flat_map(|cluster| cluster.brokers());
        brokers.all(|broker| {
            broker
                .identity
                .supports(METADATA_FORMAT_FEATURE, SECOND_LEVEL)
        })
    }

    pub(super) fn is_live(&self, id: i32) -> bool {
        self.live.contains(&id)
    }

    /// Returns whether a broker is active or shutting down, and so may be acknowledging records.
    pub(super) fn is_unfenced(&self, id: i32) -> bool {
        let broker = self.registered.get(&id);
        broker.is_some_and(|broker| !broker.is_fenced)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (i32, Health)> {
        self.active.iter().copied()
    }

    /// Returns a broker's health, or `None` if it is not active.
    pub(super) fn health(&self, id: i32) -> Option<Health> {
        let index = self.active.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        let (_, health) = self.active[index];
        Some(health)
    }

    /// Returns whether an active broker is cordoned.
    pub(super) fn is_cordoned(&self, id: i32) -> bool {
        self.cordoned.contains(&id)
    }

    /// Returns whether `rack` is set and the broker is registered in it. The broker need not be
    /// active.
    pub(super) fn is_in_rack(&self, id: i32, rack: Option<&str>) -> bool {
        rack.is_some()
            && self
                .registered
                .get(&id)
                .is_some_and(|broker| broker.identity.rack.as_deref() == rack)
    }

    /// Returns the first of the healthiest active brokers among `candidates`.
    pub(super) fn best(&self, candidates: impl Iterator<Item = i32>) -> Option<i32> {
        let active = candidates.filter_map(|id| Some((id, self.health(id)?)));
        active.min_by_key(|(_, health)| *health).map(|(id, _)| id)
    }
}
