//! Records that another copy of the cluster has written to the bucket, and applies the operator's resolution.

use smallvec::smallvec;

use super::Records;
use super::partition_change::without;
use crate::cluster::PRODUCER_ID_GAP;
use crate::cluster_request::ReportBucketConflictRequest;
use crate::config::{BUCKET_CONFLICT_CONFIG, BrokerScope, BucketConflict, Overrides};
use crate::{
    Controller, LEADER_EPOCH_GAP, LogReset, MetadataError, MetadataImage, MetadataRecord,
    NO_LEADER, PartitionState, Topic,
};

/// The operator's choice.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resolution {
    /// Leaves the bucket to the other copy.
    Detach,
    /// Takes the bucket over, with its records.
    Adopt,
    /// Takes the bucket over, and deletes the records that conflict with the logs.
    Overwrite,
}

impl Resolution {
    /// Returns the resolution that `values` select, unless it was already in effect `before`.
    fn requested(before: &MetadataImage, values: &Overrides) -> Option<Self> {
        let previous = before
            .settings()
            .dynamic(BrokerScope::AllBrokers)
            .get(BUCKET_CONFLICT_CONFIG);
        match values
            .get(BUCKET_CONFLICT_CONFIG)
            .filter(|value| Some(*value) != previous)?
            .as_str()
        {
            "detach" => Some(Self::Detach),
            "adopt" => Some(Self::Adopt),
            "overwrite" => Some(Self::Overwrite),
            _ => None,
        }
    }

    /// Returns by how many gaps epochs and producer IDs rise. An overwrite must outbid the other copy's adoption.
    fn gaps(self) -> i32 {
        if self == Self::Overwrite { 2 } else { 1 }
    }

    fn apply(self, topic: &Topic, old: &PartitionState) -> PartitionState {
        let mut state = old.clone();
        state.leader_epoch = old
            .leader_epoch
            .saturating_add(LEADER_EPOCH_GAP * self.gaps());
        state.partition_epoch = old.partition_epoch.saturating_add(1);
        let adopts_bucket = self == Self::Adopt && topic.can_adopt_bucket();
        if self != Self::Detach {
            state.reset = Some(LogReset {
                leader_epoch: state.leader_epoch,
                adopts_bucket,
            });
        }
        if adopts_bucket {
            // Only the leader will have the adopted records.
            state.isr = smallvec![state.leader];
            state.elr = smallvec![];
            if topic.config.compact {
                // The followers can have keys whose tombstones the other copy has removed.
                state.lost_replicas = without(&state.replicas, &state.isr);
            }
        }
        state
    }
}

impl Controller {
    pub(in crate::controller) fn report_bucket_conflict(
        &mut self,
        request: &ReportBucketConflictRequest,
        records: &mut Records,
    ) -> bool {
        let image = self.state.image();
        let state = image
            .topic_by_id(request.topic_id)
            .and_then(|topic| topic.state(request.partition));
        let is_current = !self.is_clustered()
            || state.map_or(
                request.topic_id.is_nil() && image.topics().next().is_none(),
                |state| state.leader_epoch == request.leader_epoch,
            );
        let recorded = image
            .settings()
            .dynamic(BrokerScope::AllBrokers)
            .get(BUCKET_CONFLICT_CONFIG);
        if is_current
            && BucketConflict::of(recorded.map(String::as_str)) == Ok(BucketConflict::None)
        {
            self.set_bucket_conflict(Some("detected"), records);
        }
        is_current
    }

    /// Checks the value of [`BUCKET_CONFLICT_CONFIG`] among the new dynamic `values` of `scope`.
    pub(in crate::controller) fn check_conflict_resolution(
        &self,
        scope: BrokerScope,
        values: &Overrides,
    ) -> Result<(), MetadataError> {
        let (image, Some(value)) = (self.state.image(), values.get(BUCKET_CONFLICT_CONFIG)) else {
            return Ok(());
        };
        if !self.is_clustered() {
            return BucketConflict::of(Some(value)).map(drop);
        }
        let adopts = Resolution::requested(image, values) == Some(Resolution::Adopt);
        let problem = if scope != BrokerScope::AllBrokers {
            format!("{BUCKET_CONFLICT_CONFIG} can be set only for all brokers.")
        } else if adopts && image.settings().bucket_conflict != BucketConflict::Detected {
            "The bucket's records can be adopted only while a conflict is detected and unresolved."
                .to_owned()
        } else if adopts
            && image
                .topics()
                .filter(|topic| topic.is_uploaded())
                .flat_map(|topic| &topic.states)
                .any(|state| state.leader == NO_LEADER)
        {
            "The bucket's records can be adopted only while all tiered and compacted partitions have a leader.".to_owned()
        } else {
            return Ok(());
        };
        Err(MetadataError::InvalidConfig(problem))
    }

    /// Applies the resolution that was requested since `before`, if any.
    pub(in crate::controller) fn resolve_bucket_conflict(
        &mut self,
        before: &MetadataImage,
        records: &mut Records,
    ) {
        let image = self.state.image().clone();
        let Some(resolution) =
            Resolution::requested(before, image.settings().dynamic(BrokerScope::AllBrokers))
        else {
            return;
        };
        for topic in image.topics() {
            let states = topic
                .states
                .iter()
                .map(|state| resolution.apply(topic, state));
            self.write_states(topic, (0..).zip(states).collect(), records);
        }
        if resolution != Resolution::Detach {
            // The next metadata backup is of a new generation, which fences the other copy.
            let end = image
                .next_producer_id()
                .saturating_add(PRODUCER_ID_GAP * i64::from(resolution.gaps()));
            self.write(MetadataRecord::GrantProducerIds { end }, records);
            self.set_bucket_conflict(None, records);
        }
    }

    fn set_bucket_conflict(&mut self, value: Option<&str>, records: &mut Records) {
        let scope = BrokerScope::AllBrokers;
        let mut values = self.state.image().settings().dynamic(scope).clone();
        values.remove(BUCKET_CONFLICT_CONFIG);
        values.extend(value.map(|value| (BUCKET_CONFLICT_CONFIG.to_owned(), value.to_owned())));
        self.write(MetadataRecord::SetBrokerValues { scope, values }, records);
    }
}
