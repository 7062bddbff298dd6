//! UpdateFeatures (KIP-584), and the responses to quorum requests where there is no quorum.

use uuid::Uuid;

use super::Controller;
use crate::cluster_request::{QuorumDescription, QuorumMember, UpdateFeaturesRequest};
use crate::{
    KAFKA_METADATA_VERSION, METADATA_FORMAT_FEATURE, MetadataError, MetadataRecord, SECOND_LEVEL,
    supported_features,
};
use tailwater_shards_api::ShardId;

/// The reason why a feature cannot be set to a level.
#[derive(Debug, thiserror::Error)]
enum FeatureLevelError {
    #[error("It is fixed at {0}. The metadata format is {METADATA_FORMAT_FEATURE}.")]
    Fixed(i16),
    #[error("The controller does not support this feature.")]
    UnknownFeature,
    #[error("The controller only supports versions {min}-{max}.")]
    OutOfRange { min: i16, max: i16 },
    #[error("Broker {0} does not support this version.")]
    UnsupportedByBroker(i32),
    #[error("A downgrade must be requested explicitly.")]
    ImplicitDowngrade,
    #[error(
        "Deleted topics are still restorable. Purge those that `tailwater topics deleted` lists."
    )]
    RestorableTopics,
}

impl Controller {
    /// Changes finalized feature levels, either all or none. A standalone broker always uses its
    /// highest levels.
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

        for record in changes {
            self.write(record, records);
        }
        Ok(())
    }

    /// Returns a feature's current level, or the reason why the level cannot be changed to `level`.
    ///
    /// When a level introduces a new kind of record, this function must also reject a downgrade
    /// below that level while the metadata contains such a record.
    fn check_feature_level(
        &self,
        name: &str,
        level: i16,
        may_downgrade: bool,
    ) -> Result<i16, FeatureLevelError> {
        let (fixed_name, fixed) = KAFKA_METADATA_VERSION;
        if name == fixed_name {
            return if level == fixed {
                Ok(fixed)
            } else {
                Err(FeatureLevelError::Fixed(fixed))
            };
        }

        let mut supported = supported_features(self.state.image().settings());
        let Some((min, max)) = supported.remove(name) else {
            return Err(FeatureLevelError::UnknownFeature);
        };

        // A standalone broker is always at the highest level, and cannot change it.
        let (min, current) = match self.state.image().cluster() {
            Some(cluster) => (min, cluster.features().get(name).copied().unwrap_or(0)),
            None => (max, max),
        };
        if !(min..=max).contains(&level) {
            return Err(FeatureLevelError::OutOfRange { min, max });
        }

        if let Some(broker) = self
            .brokers()
            .find(|broker| !broker.identity.supports(name, level))
        {
            return Err(FeatureLevelError::UnsupportedByBroker(broker.identity.id));
        }
        if level < current && !may_downgrade {
            return Err(FeatureLevelError::ImplicitDowngrade);
        }
        if name == METADATA_FORMAT_FEATURE
            && level < SECOND_LEVEL
            && !self.state.image().kept_topics.is_empty()
        {
            return Err(FeatureLevelError::RestorableTopics);
        }
        Ok(current)
    }
}

/// In a cluster, the owner of the Raft log serves the quorum requests, because this state machine
/// does not know the voters.
impl Controller {
    /// Describes a standalone broker as the only voter. In a cluster, describes a quorum without a
    /// leader.
    pub(super) fn describe_quorum(&self) -> QuorumDescription {
        let node_id = self.nodes.id(ShardId(0));
        let end_offset = self.state.version().cast_signed();
        let mut description = QuorumDescription {
            leader_id: -1,
            leader_epoch: i32::try_from(self.generation).unwrap_or(i32::MAX),
            high_watermark: end_offset,
            members: Vec::new(),
        };

        if !self.is_clustered() {
            description.leader_id = node_id;
            description.members.push(QuorumMember {
                node_id,
                directory: Uuid::nil(),
                is_voter: true,
                address: String::new(),
                log_end_offset: end_offset,
                last_contact_ms: -1,
            });
        }
        description
    }

    /// Rejects AddVoter or RemoveVoter, which this state machine never serves.
    pub(super) fn reject_voter_change(&self) -> Result<(), MetadataError> {
        if self.is_clustered() {
            return Err(MetadataError::NotController);
        }
        let message = "A standalone broker has no metadata quorum. Convert it first with \
                       `tailwater serve --convert-to-cluster --voters ID@HOST:PORT`.";
        Err(MetadataError::InvalidRequest(message.to_owned()))
    }
}
