//! Handles AlterConfigs and IncrementalAlterConfigs.
//!
//! Each resource of a request succeeds or fails on its own. A `check_*` function for the resource's
//! kind computes its new values, validates them, and returns the record that stores them. In a
//! cluster, the partitions then react to the new values, for example with an election.
//!
//! Besides Kafka's resources there are *links*, which mirror topics from other clusters. The
//! *bucket* is the object store. A *bucket conflict* means that another copy of this cluster has
//! written to it, and is recorded as a cluster-wide broker value.

use super::admission::OwnerChange;
use super::cluster::check_per_broker_keys;
use super::shard_placement::check_shard_width;
use super::{Controller, Decision, reject_duplicates, split_duplicates};
use crate::config::{
    Alteration, BUCKET_CONFLICT_CONFIG, BrokerScope, CHOSEN_MIN_ISR_MARKER, ConfigChange,
    ConfigResource, MIN_ISR_CONFIG, Overrides, PROTECTION_CONFIG, REPLICATED_MARKER, ResourceKind,
    protection, tiering,
};
use crate::image::Topic;
use crate::limits::{BROKER_CONFIGS, config_usage, resource_usage};
use crate::nodes::Nodes;
use crate::record::MetadataRecord;
use crate::request::ItemResults;
use crate::topic_name::check_topic_name;
use crate::{Item, METADATA_FORMAT_FEATURE, MetadataError, Requester, SECOND_LEVEL};
use std::collections::BTreeSet;
use std::sync::Arc;

const DUPLICATE_RESOURCE: &str = "Each resource must appear at most once.";

impl Controller {
    /// Changes the overrides of each resource. A resource that is repeated in the request gets one
    /// result.
    pub(super) fn alter_configs(
        &mut self,
        changes: &[ConfigChange],
        validate_only: bool,
        requester: &Requester,
    ) -> Decision<ItemResults<ConfigResource, ()>> {
        let (unique, duplicates) = split_duplicates(changes, |change| &change.resource);
        let mut outcomes = reject_duplicates(duplicates, DUPLICATE_RESOURCE);
        let mut broker_ids = BTreeSet::new();
        let mut records = Vec::new();

        // A cluster's partitions must react to the changes afterwards, which needs the old
        // configuration to compare with.
        let before = self.is_clustered().then(|| self.state.image().clone());
        for change in unique {
            // "1", "01" and "+1" are the same broker, and each would add a record with its whole
            // configuration.
            if change.resource.kind == ResourceKind::Broker
                && let Ok(id) = change.resource.name.parse::<i32>()
                && !broker_ids.insert(id)
            {
                let error = MetadataError::InvalidRequest(DUPLICATE_RESOURCE.to_owned());
                outcomes.push((change.resource.clone(), Err(error)));
                continue;
            }

            let outcome = self.alter_config(change, validate_only, requester, &mut records);
            outcomes.push((change.resource.clone(), outcome));
        }

        // Applying the changes visits every partition. Skip it if only groups, subscriptions or
        // links have changed.
        let affects_partitions = |record: &MetadataRecord| {
            matches!(
                record,
                MetadataRecord::SetTopicOverrides { .. }
                    | MetadataRecord::SetBrokerValues { .. }
                    | MetadataRecord::SetBrokerConfigs { .. }
            )
        };
        if let Some(before) = before
            && records.iter().any(affects_partitions)
        {
            self.resolve_bucket_conflict(&before, &mut records);
            self.apply_config_changes(&before, &mut records);
        }
        Decision {
            response: outcomes,
            records,
        }
    }

    /// Validates and admits one change and, unless `validate_only` is set, writes its records.
    fn alter_config(
        &mut self,
        change: &ConfigChange,
        validate_only: bool,
        requester: &Requester,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let Some(record) = self.check_alteration(change)? else {
            return Ok(());
        };
        self.check_protection(&record)?;
        let owner = match &record {
            MetadataRecord::SetTopicOverrides { id, overrides } => {
                self.admit_topic_configs(*id, overrides, requester)?
            }
            MetadataRecord::SetResourceConfigs { resource, values } => {
                match Item::of_resource(resource) {
                    Some(item) => self.admit(item, resource_usage(resource, values), requester)?,
                    None => OwnerChange::default(),
                }
            }
            _ => OwnerChange::default(),
        };

        if !validate_only {
            self.prepare_link_change(&record, records);
            let fixed_before = self.fixed_width_topics(&record);
            self.write(record, records);
            self.write_owner(owner, records);
            self.keep_unset_widths(&fixed_before, records);
        }
        Ok(())
    }

    /// Validates a change and returns its metadata record, or `None` if nothing would change.
    fn check_alteration(
        &self,
        change: &ConfigChange,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        let resource = &change.resource;
        match resource.kind {
            ResourceKind::Topic => self.check_topic_alteration(change),
            ResourceKind::Broker => {
                // A cluster stores each broker's own values separately from the settings.
                if self.is_clustered()
                    && let Ok(id) = resource.name.parse()
                {
                    return self.check_broker_alteration(id, &change.alteration);
                }
                let scope = broker_scope(&resource.name, &self.nodes)?;
                self.check_settings_alteration(scope, &change.alteration)
            }
            ResourceKind::GROUP | ResourceKind::CLIENT_METRICS => {
                self.check_resource_alteration(change)
            }
            ResourceKind::LINK => {
                self.check_link_alteration(change)?;
                self.check_resource_alteration(change)
            }
            ResourceKind::Other(number) => Err(unknown_resource(number)),
        }
    }

    /// Checks that the configuration change in `record` deletes no records of a protected topic.
    fn check_protection(&self, record: &MetadataRecord) -> Result<(), MetadataError> {
        let image = self.state.image();
        let settings = image.settings();
        let with_own_values = |values: Option<&Overrides>| {
            settings.with_dynamic(BrokerScope::ThisBroker, values.cloned().unwrap_or_default())
        };

        match record {
            MetadataRecord::SetTopicOverrides { id, overrides } => {
                let topic = image.topic_by_id(*id).expect("altered topic exists");
                protection::check_supported(&topic.name, overrides, image)?;
                protection::check_topic_change(topic, overrides, settings)
            }
            // In a cluster, this node's own values must not hide the effect on the other nodes.
            MetadataRecord::SetBrokerValues { scope, values } if self.is_clustered() => {
                let old = with_own_values(None);
                let new = old.with_dynamic(*scope, values.clone());
                protection::check_default_change(image, &old, &new)
            }
            MetadataRecord::SetBrokerValues { scope, values } => {
                let new = settings.with_dynamic(*scope, values.clone());
                protection::check_default_change(image, settings, &new)
            }
            MetadataRecord::SetBrokerConfigs { id, values } => {
                let cluster = image.cluster();
                let old = with_own_values(cluster.and_then(|cluster| cluster.broker_configs(*id)));
                protection::check_default_change(image, &old, &with_own_values(Some(values)))
            }
            _ => Ok(()),
        }
    }

    fn check_topic_alteration(
        &self,
        change: &ConfigChange,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        let topic = self.topic_to_alter(&change.resource.name)?;
        let settings = self.state.image().settings();
        let mut overrides = change.alteration.of_topic(&topic.overrides, settings)?;

        // Links keep their state in hidden topic overrides, whose keys start with `link.`. Carry
        // those over, so that a client cannot remove them.
        let current = topic.overrides.clone().into_iter();
        overrides.extend(current.filter(|(name, _)| name.starts_with("link.")));

        // AlterConfigs removes whatever it does not list, which must not lift a protection.
        if matches!(change.alteration, Alteration::Replace(_))
            && topic.config.is_protected
            && let Some(value) = topic.overrides.get(PROTECTION_CONFIG)
        {
            let entry = overrides.entry(PROTECTION_CONFIG.to_owned());
            entry.or_insert_with(|| value.clone());
        }

        super::mirrors::check_alterable(topic, &overrides)?;
        tiering::check_mode_change(&topic.overrides, &overrides)?;
        self.check_tiering(&topic.name, &topic.overrides, &overrides)?;
        self.check_leader_rack(&topic.overrides, &overrides)?;
        check_shard_width(&topic.name, &topic.overrides, &overrides)?;

        if overrides == topic.overrides {
            return Ok(None);
        }
        Ok(Some(MetadataRecord::SetTopicOverrides {
            id: topic.id,
            overrides,
        }))
    }

    /// Validates a change to the cluster-wide dynamic values, or to a standalone broker's own
    /// values.
    fn check_settings_alteration(
        &self,
        scope: BrokerScope,
        alteration: &Alteration,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        let current = self.state.image().settings().dynamic(scope);
        let mut values = alteration.of_broker(current)?;

        // Keep a recorded bucket conflict even if the request replaces all values. Without that
        // entry, this cluster would write to the bucket again.
        if let Some(conflict) = current.get(BUCKET_CONFLICT_CONFIG)
            && !values.contains_key(BUCKET_CONFLICT_CONFIG)
        {
            if matches!(alteration, Alteration::Operations(_)) {
                return Err(MetadataError::InvalidConfig(format!(
                    "{BUCKET_CONFLICT_CONFIG} cannot be removed. Use `tailwater cluster bucket`."
                )));
            }
            values.insert(BUCKET_CONFLICT_CONFIG.to_owned(), conflict.clone());
        }
        // Keep the hidden entries. Clients cannot see them, so they cannot remove them either.
        for name in [REPLICATED_MARKER, CHOSEN_MIN_ISR_MARKER] {
            if let Some(marker) = current.get(name) {
                values.insert(name.to_owned(), marker.clone());
            }
        }
        let image = self.state.image();
        if self.is_clustered()
            && values.get(MIN_ISR_CONFIG) != current.get(MIN_ISR_CONFIG)
            && image.has_feature(METADATA_FORMAT_FEATURE, SECOND_LEVEL)
        {
            values.insert(CHOSEN_MIN_ISR_MARKER.to_owned(), "true".to_owned());
        }

        check_per_broker_keys(&values)?;
        self.check_balancer_keys(scope, &values)?;
        self.check_tiering_defaults(scope, &values)?;
        if self.is_clustered()
            && current.contains_key(MIN_ISR_CONFIG)
            && !values.contains_key(MIN_ISR_CONFIG)
        {
            return Err(MetadataError::InvalidConfig(format!(
                "Cluster-level {MIN_ISR_CONFIG} cannot be removed while ELR is enabled."
            )));
        }
        BROKER_CONFIGS.check(config_usage(current), config_usage(&values))?;

        if values == *current {
            return Ok(None);
        }
        Ok(Some(MetadataRecord::SetBrokerValues { scope, values }))
    }

    /// Validates a change to the configuration of a group, a client metrics subscription or a link.
    fn check_resource_alteration(
        &self,
        change: &ConfigChange,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        let resource = change.resource.clone();
        let image = self.state.image();
        let current = image.resource_overrides(&resource);
        let values = change.alteration.applied_to_resource(&resource, image)?;

        if current.map_or(values.is_empty(), |current| *current == values) {
            return Ok(None);
        }
        Ok(Some(MetadataRecord::SetResourceConfigs {
            resource,
            values,
        }))
    }

    fn topic_to_alter(&self, name: &str) -> Result<&Arc<Topic>, MetadataError> {
        if let Some(topic) = self.state.image().topic(name) {
            return Ok(topic);
        }
        check_topic_name(name)?;
        Err(MetadataError::NoSuchTopic(name.to_owned()))
    }
}

/// Resolves the name of a broker resource to a configuration scope.
pub fn broker_scope(name: &str, nodes: &Nodes) -> Result<BrokerScope, MetadataError> {
    if name.is_empty() {
        return Ok(BrokerScope::AllBrokers);
    }
    let Ok(id) = name.parse::<i32>() else {
        return Err(MetadataError::InvalidRequest(format!(
            "Broker id must be an integer, but it is: {name}"
        )));
    };
    if !nodes.has(id) {
        return Err(unexpected_broker_id(&nodes.named(), name));
    }
    // Configuration is process-wide, so setting it for one shard's broker ID sets it for all
    // shards.
    Ok(BrokerScope::ThisBroker)
}

/// Returns the error for a broker ID that is not this broker's.
pub fn unexpected_broker_id(expected: &str, got: &str) -> MetadataError {
    MetadataError::InvalidRequest(format!(
        "Unexpected broker id, expected {expected} or empty string, but received {got}"
    ))
}

/// Returns the error for an unsupported resource type.
pub fn unknown_resource(number: i8) -> MetadataError {
    MetadataError::InvalidRequest(format!("Unknown resource type {number}"))
}
