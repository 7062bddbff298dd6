//! AlterConfigs and IncrementalAlterConfigs.

use super::{Controller, Decision, reject_duplicates, split_duplicates};
use crate::BrokerError;
use crate::config::{BrokerScope, ConfigChange, ConfigOutcome, ResourceKind};
use crate::metadata::image::Topic;
use crate::metadata::limits::{BROKER_CONFIGS, config_usage};
use crate::metadata::record::MetadataRecord;
use crate::metadata::topic_name::check_topic_name;
use crate::nodes::Nodes;
use std::sync::Arc;

impl Controller {
    /// Changes the overrides of each resource. A resource that is repeated in the request gets one result.
    pub(crate) fn alter_configs(
        &mut self,
        asked: &[ConfigChange],
        validate_only: bool,
    ) -> Decision<Vec<ConfigOutcome>> {
        let (unique, duplicates) = split_duplicates(asked, |one| &one.resource);
        let mut outcomes = reject_duplicates(duplicates, "Each resource must appear at most once.");
        let mut changes = Vec::new();
        for one in unique {
            let outcome = self.decide_alteration(one).map(|change| {
                if let Some(change) = change.filter(|_| !validate_only) {
                    self.take(&change);
                    changes.push(change);
                }
            });
            outcomes.push((one.resource.clone(), outcome));
        }
        Decision { outcomes, changes }
    }

    /// Validates a change and returns its metadata record, or `None` if nothing would change.
    fn decide_alteration(
        &self,
        asked: &ConfigChange,
    ) -> Result<Option<MetadataRecord>, BrokerError> {
        let (resource, settings) = (&asked.resource, self.state.image().settings());
        match resource.kind {
            ResourceKind::Topic => {
                let topic = self.topic_to_alter(&resource.name)?;
                topic.check_writable()?;
                let overrides = asked.alteration.of_topic(&topic.overrides, settings)?;
                self.check_topic_config_size(&topic.overrides, &overrides)?;
                let changed = overrides != topic.overrides;
                Ok(changed.then_some(MetadataRecord::SetTopicOverrides {
                    id: topic.id,
                    overrides,
                }))
            }
            ResourceKind::Broker => {
                let scope = broker_scope(&resource.name, &self.nodes)?;
                let current = settings.dynamic(scope);
                let values = asked.alteration.of_broker(current)?;
                BROKER_CONFIGS.check(config_usage(current), config_usage(&values))?;
                let changed = values != *current;
                Ok(changed.then_some(MetadataRecord::SetBrokerValues { scope, values }))
            }
            ResourceKind::Other(number) => Err(unknown_resource(number)),
        }
    }

    fn topic_to_alter(&self, name: &str) -> Result<&Arc<Topic>, BrokerError> {
        if let Some(topic) = self.state.image().topic(name) {
            return Ok(topic);
        }
        check_topic_name(name)?;
        Err(BrokerError::NoSuchTopic(name.to_owned()))
    }
}

/// Resolves the name of a broker resource to a configuration scope.
pub(crate) fn broker_scope(name: &str, nodes: &Nodes) -> Result<BrokerScope, BrokerError> {
    if name.is_empty() {
        return Ok(BrokerScope::AllBrokers);
    }
    let Ok(id) = name.parse::<i32>() else {
        return Err(BrokerError::InvalidRequest(format!(
            "Broker id must be an integer, but it is: {name}"
        )));
    };
    if !nodes.has(id) {
        return Err(unexpected_broker_id(&nodes.named(), name));
    }
    // Configuration is process-wide, so setting it for one shard's broker ID sets it for all shards.
    Ok(BrokerScope::ThisBroker)
}

/// Returns the error for a broker ID that is not this broker's.
pub(crate) fn unexpected_broker_id(expected: &str, got: &str) -> BrokerError {
    BrokerError::InvalidRequest(format!(
        "Unexpected broker id, expected {expected} or empty string, but received {got}"
    ))
}

/// Returns the error for an unsupported resource type.
pub(crate) fn unknown_resource(number: i8) -> BrokerError {
    BrokerError::InvalidRequest(format!("Unknown resource type {number}"))
}
