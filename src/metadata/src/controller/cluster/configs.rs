//! The configuration changes that only a cluster has, and their effect on partitions.
//!
//! This module validates the values of a single broker, and raises the replication defaults once
//! the metadata quorum has three voters. After any configuration change,
//! [`Controller::apply_config_changes`] updates the partitions that depend on it. The ELR is the
//! set of eligible leader replicas (KIP-966).

use std::collections::BTreeSet;

use super::Records;
use crate::config::{
    Alteration, BrokerScope, CHOSEN_MIN_ISR_MARKER, MIN_ISR_CONFIG, Overrides, PER_BROKER_CONFIGS,
    REPLICATED_MARKER, REPLICATING_VOTERS_MIN,
};
use crate::limits::{BROKER_CONFIGS, config_usage};
use crate::{Controller, MetadataError, MetadataImage, MetadataRecord, NO_LEADER, Topic};

/// Rejects the keys that can be set only for one broker of a cluster.
pub(in crate::controller) fn check_per_broker_keys(
    values: &Overrides,
) -> Result<(), MetadataError> {
    match PER_BROKER_CONFIGS
        .iter()
        .find(|name| values.contains_key(**name))
    {
        None => Ok(()),
        Some(name) => Err(MetadataError::InvalidRequest(format!(
            "{name} can be set only for an individual broker of a cluster."
        ))),
    }
}

impl Controller {
    /// Validates a change to one broker's configuration. Returns its record, or `None` if nothing
    /// would change.
    pub(in crate::controller) fn check_broker_alteration(
        &self,
        id: i32,
        alteration: &Alteration,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        if self.broker(id).is_none() {
            return Err(MetadataError::BrokerIdNotRegistered(id));
        }

        let current = self
            .state
            .image()
            .cluster()
            .and_then(|cluster| cluster.broker_configs(id));
        let current = current.cloned().unwrap_or_default();
        let values = alteration.of_broker(&current)?;

        if values.contains_key(MIN_ISR_CONFIG) {
            return Err(MetadataError::InvalidConfig(format!(
                "Broker-level {MIN_ISR_CONFIG} cannot be altered while ELR is enabled."
            )));
        }
        self.check_balancer_keys(BrokerScope::ThisBroker, &values)?;
        self.check_tiering_defaults(BrokerScope::ThisBroker, &values)?;
        BROKER_CONFIGS.check(config_usage(&current), config_usage(&values))?;
        Ok((values != current).then_some(MetadataRecord::SetBrokerConfigs { id, values }))
    }

    /// Records that the cluster replicates by default, once it has enough voters. The record
    /// remains if a voter is removed later.
    pub(super) fn ensure_replicated_defaults(&mut self, voters: usize, records: &mut Records) {
        let settings = self.state.image().settings();
        let scope = BrokerScope::AllBrokers;
        if voters >= REPLICATING_VOTERS_MIN && !settings.replicates_by_default() {
            let mut values = settings.dynamic(scope).clone();
            values.insert(REPLICATED_MARKER.to_owned(), "true".to_owned());
            self.write(MetadataRecord::SetBrokerValues { scope, values }, records);
        }
    }

    /// Returns this node's static value of a minimum ISR key, or else 2 if the cluster replicates
    /// by default.
    pub(super) fn configured_min_isr(&self, key: &str) -> Option<String> {
        let settings = self.state.image().settings();
        let automatic = settings.replicates_by_default().then_some("2");
        let value = settings.static_value(key).or(automatic);
        value.map(str::to_owned)
    }

    /// Sets the cluster-wide `min.insync.replicas` if it has no value. In a small cluster without a
    /// configured value it stays unset, so that a value of 1 is always the user's choice and can be
    /// kept when the cluster grows.
    pub(super) fn ensure_default_min_isr(&mut self, records: &mut Records) {
        let before = self.state.image().clone();
        let scope = BrokerScope::AllBrokers;
        let mut values = before.settings().dynamic(scope).clone();
        if !values.contains_key(MIN_ISR_CONFIG)
            && let Some(value) = self.configured_min_isr(MIN_ISR_CONFIG)
        {
            values.insert(MIN_ISR_CONFIG.to_owned(), value);
            self.write(MetadataRecord::SetBrokerValues { scope, values }, records);
            self.apply_config_changes(&before, records);
        }
    }

    /// Raises the cluster-wide `min.insync.replicas` to a registering broker's static value, unless
    /// a client has chosen the current one. It never falls in this way, so one node with an old
    /// file cannot weaken the cluster.
    pub(super) fn raise_default_min_isr(&mut self, min_isr: i32, records: &mut Records) {
        let before = self.state.image().clone();
        let scope = BrokerScope::AllBrokers;
        let mut values = before.settings().dynamic(scope).clone();
        let current: i32 = before.settings().number(MIN_ISR_CONFIG);
        if min_isr > current && !values.contains_key(CHOSEN_MIN_ISR_MARKER) {
            values.insert(MIN_ISR_CONFIG.to_owned(), min_isr.to_string());
            self.write(MetadataRecord::SetBrokerValues { scope, values }, records);
            self.apply_config_changes(&before, records);
        }
    }

    /// Updates the partitions that are affected by the configuration changes since `before`.
    pub(in crate::controller) fn apply_config_changes(
        &mut self,
        before: &MetadataImage,
        records: &mut Records,
    ) {
        // Raise the partition epoch wherever `min.insync.replicas` has changed. Otherwise this
        // could happen:
        //
        // 1. The minimum rises from 1 to 2, and the leader has not seen that yet.
        // 2. The leader shrinks the ISR to itself. The controller puts the follower into the ELR,
        //    because it expects the high watermark to stop.
        // 3. The leader still uses the minimum 1, and commits records that the follower lacks.
        //
        // With the new epoch, step 2 fails until the leader has read the metadata. Building the
        // change also clears the ELR if the ISR has reached the new minimum.
        let old_min_isr = |id| {
            before
                .topic_by_id(id)
                .map(|topic| topic.config.min_insync_replicas)
        };
        let topics = self.state.image().topics();
        let changed =
            topics.filter(|topic| old_min_isr(topic.id) != Some(topic.config.min_insync_replicas));
        let changed: BTreeSet<_> = changed.map(|topic| topic.id).collect();
        if !changed.is_empty() {
            self.change_partitions(
                |topic, state| state.replicas.len() > 1 && changed.contains(&topic.id),
                |change| change.must_raise_epoch = true,
                records,
            );
        }

        // Where `leader.rack` has changed, make a replica in that rack the preferred leader.
        let has_new_rack = |topic: &Topic| {
            let rack = &topic.config.leader_rack;
            rack.is_some()
                && before
                    .topic_by_id(topic.id)
                    .is_some_and(|old| old.config.leader_rack != *rack)
        };
        self.change_partitions(
            |topic, _| has_new_rack(topic),
            |change| change.prefer_leader_rack(),
            records,
        );

        // Hold the elections that have become possible: a broker may have entered or left
        // maintenance, and unclean elections may have been enabled.
        let has_broker_changes = before.cluster() != self.state.image().cluster();
        self.change_partitions(
            |_, state| has_broker_changes || state.leader == NO_LEADER,
            |_| {},
            records,
        );
    }
}
