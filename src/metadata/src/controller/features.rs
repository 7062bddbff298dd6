//! UpdateFeatures (KIP-584), and the responses to quorum requests where there is no quorum.

use uuid::Uuid;

use super::Controller;
use crate::cluster::{
    JOURNAL_MARKS_LEVEL, PARTITION_LIMIT_LEVEL, RECOVERY_LEVEL, REGIONS_LEVEL,
    RESOURCE_CONFIGS_LEVEL, TIERED_STORAGE_LEVEL,
};
use crate::cluster_request::{QuorumDescription, QuorumMember, UpdateFeaturesRequest};
use crate::config::{Overrides, PARTITION_LIMIT_CONFIG};
use crate::{
    KAFKA_METADATA_VERSION, METADATA_FORMAT_FEATURE, MetadataError, MetadataRecord,
    supported_features,
};
use tailwater_shards_api::ShardId;

impl Controller {
    pub(super) fn require_level(&self, level: i16, subject: &str) -> Result<(), MetadataError> {
        self.state.image().require_level(level, subject)
    }

    /// Checks that every node enforces `max.partition.bytes`, if a topic's `overrides` have it.
    pub(super) fn check_partition_limit(&self, overrides: &Overrides) -> Result<(), MetadataError> {
        match overrides.contains_key(PARTITION_LIMIT_CONFIG) {
            true => self.require_level(PARTITION_LIMIT_LEVEL, PARTITION_LIMIT_CONFIG),
            false => Ok(()),
        }
    }

    fn uses_partition_limits(&self) -> bool {
        let image = self.state.image();
        image
            .topics()
            .any(|it| it.overrides.contains_key(PARTITION_LIMIT_CONFIG))
    }

    /// Changes finalized feature levels, either all or none. A standalone broker always uses its highest levels.
    pub(super) fn update_features(
        &mut self,
        request: &UpdateFeaturesRequest,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let mut changes = Vec::new();
        for (name, &(level, may_downgrade)) in &request.updates {
            let current = self
                .check_feature_level(name, level, may_downgrade)
                .map_err(|reason| {
                    MetadataError::InvalidFeatureUpdate(format!(
                        "Invalid update version {level} for feature {name}. {reason}"
                    ))
                })?;
            if level != current && !request.validate_only {
                let name = name.clone();
                changes.push(MetadataRecord::SetFeatureLevel { name, level });
            }
        }
        changes
            .into_iter()
            .for_each(|record| self.write(record, records));
        Ok(())
    }

    /// Returns a feature's current level, or the reason why it cannot be changed to `level`.
    fn check_feature_level(
        &self,
        name: &str,
        level: i16,
        may_downgrade: bool,
    ) -> Result<i16, String> {
        let (fixed_name, fixed) = KAFKA_METADATA_VERSION;
        if name == fixed_name {
            return match level == fixed {
                true => Ok(fixed),
                false => Err(format!(
                    "It is fixed at {fixed}. The metadata format is {METADATA_FORMAT_FEATURE}."
                )),
            };
        }
        let Some((min, max)) = supported_features().remove(name) else {
            return Err("The controller does not support this feature.".to_owned());
        };
        let (min, current) = match self.state.image().cluster() {
            Some(cluster) => (min, cluster.features().get(name).copied().unwrap_or(0)),
            None => (max, max),
        };
        if !(min..=max).contains(&level) {
            return Err(format!(
                "The controller only supports versions {min}-{max}."
            ));
        }
        if let Some(broker) = self
            .brokers()
            .find(|broker| !broker.identity.supports(name, level))
        {
            return Err(format!(
                "Broker {} does not support this version.",
                broker.identity.id
            ));
        }
        if level < current && !may_downgrade {
            return Err("A downgrade must be requested explicitly.".to_owned());
        }
        if name == METADATA_FORMAT_FEATURE
            && let Some(reason) = self.format_obstacle(level, current)
        {
            return Err(reason.to_owned());
        }
        Ok(current)
    }

    /// Returns the reason why the metadata cannot be written in the format `level`, if there is one.
    fn format_obstacle(&self, level: i16, current: i16) -> Option<&'static str> {
        let image = self.state.image();
        if level < TIERED_STORAGE_LEVEL && self.uses_tiering_format() {
            Some("The cluster uses tiered storage.")
        } else if level < RECOVERY_LEVEL && self.state.has_recoveries() {
            Some("The cluster has recorded an unclean election or a recovery.")
        } else if level < RESOURCE_CONFIGS_LEVEL && image.configured_resources().len() > 0 {
            Some("The cluster has configurations of groups or client metrics.")
        } else if level < current.min(REGIONS_LEVEL) && self.uses_balancing() {
            Some("The cluster uses the balancer or leader.rack.")
        } else if level < self.level_of_links() {
            Some("The cluster has links or mirror topics.")
        } else if level < REGIONS_LEVEL && self.uses_storage_modes() {
            Some("A topic sets storage.mode.")
        } else if level < JOURNAL_MARKS_LEVEL && !image.journal_marks.is_empty() {
            Some("The cluster has recorded the offsets of diskless topics.")
        } else if level < PARTITION_LIMIT_LEVEL && self.uses_partition_limits() {
            Some("A topic sets max.partition.bytes.")
        } else {
            None
        }
    }
}

/// In a cluster, the owner of the Raft log serves the quorum requests, because this state machine does not know the
/// voters.
impl Controller {
    /// Describes a standalone broker as the only voter. In a cluster, describes a quorum without a leader.
    pub(super) fn describe_quorum(&self) -> QuorumDescription {
        let node_id = self.nodes.id(ShardId(0));
        let end_offset = self.state.version().cast_signed();
        let itself = (!self.is_clustered()).then(|| QuorumMember {
            node_id,
            directory: Uuid::nil(),
            is_voter: true,
            address: String::new(),
            log_end_offset: end_offset,
            last_contact_ms: -1,
        });
        QuorumDescription {
            leader_id: itself.as_ref().map_or(-1, |member| member.node_id),
            leader_epoch: i32::try_from(self.generation).unwrap_or(i32::MAX),
            high_watermark: end_offset,
            members: Vec::from_iter(itself),
        }
    }

    pub(super) fn reject_voter_change(&self) -> Result<(), MetadataError> {
        if self.is_clustered() {
            return Err(MetadataError::NotController);
        }
        let message = "A standalone broker has no metadata quorum. Convert it first with `tailwater serve --convert-to-cluster --voters ID@HOST:PORT`.";
        Err(MetadataError::InvalidRequest(message.to_owned()))
    }
}
