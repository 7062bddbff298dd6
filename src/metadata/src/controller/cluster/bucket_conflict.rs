//! Records that another copy of the cluster has written to the *bucket* (the object store), and
//! applies the operator's resolution.
//!
//! Two copies exist if, for example, a cluster is restored while the original still runs. A leader
//! that finds an object of the other copy reports it, and the controller sets
//! `remote.storage.conflict=detected`, which stops all writes to the bucket. The operator then sets
//! that key to one of the [`Resolution`]s.
//!
//! Every resolution makes the leader epochs jump by a large *gap*, to get past the epochs that the
//! other copy may have used.

use smallvec::SmallVec;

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
        let value = values.get(BUCKET_CONFLICT_CONFIG)?;
        if previous == Some(value) {
            return None;
        }
        match value.as_str() {
            "detach" => Some(Self::Detach),
            "adopt" => Some(Self::Adopt),
            "overwrite" => Some(Self::Overwrite),
            _ => None,
        }
    }

    /// Returns the multiple of [`LEADER_EPOCH_GAP`] and [`PRODUCER_ID_GAP`] by which epochs and
    /// producer IDs rise. An overwrite uses two gaps, so that it ends up higher even if the other
    /// copy has used one gap to adopt the bucket.
    fn gaps(self) -> i32 {
        if self == Self::Overwrite { 2 } else { 1 }
    }

    /// Returns a partition's state after the resolution.
    fn apply(self, topic: &Topic, old: &PartitionState) -> PartitionState {
        let mut state = old.clone();
        state.leader_epoch = old
            .leader_epoch
            .saturating_add(LEADER_EPOCH_GAP * self.gaps());
        state.partition_epoch = old.partition_epoch.saturating_add(1);

        let adopts_bucket = self == Self::Adopt && topic.can_adopt_bucket();

        // A reset tells the leader that its log and the bucket may disagree, and which of them
        // wins.
        if self != Self::Detach {
            state.reset = Some(LogReset {
                leader_epoch: state.leader_epoch,
                adopts_bucket,
            });
        }
        if adopts_bucket {
            // Only the leader will have the adopted records.
            state.isr = SmallVec::from([state.leader]);
            state.elr = SmallVec::new();
            if topic.config.compact {
                // A follower can have a key that the other copy has since deleted, and whose
                // tombstone is already compacted away. Catching up would never delete that key, so
                // the follower's log counts as lost.
                state.lost_replicas = without(&state.replicas, &state.isr);
            }
        }
        state
    }
}

impl Controller {
    /// Records a conflict that a leader has found. Returns whether the report is current, and
    /// therefore counts.
    pub(in crate::controller) fn report_bucket_conflict(
        &mut self,
        request: &ReportBucketConflictRequest,
        records: &mut Records,
    ) -> bool {
        let image = self.state.image();
        let state = image
            .topic_by_id(request.topic_id)
            .and_then(|topic| topic.state(request.partition));

        // A cluster without topics can still find a conflict, which it reports with the nil topic
        // ID.
        let is_current = match state {
            _ if !self.is_clustered() => true,
            Some(state) => state.leader_epoch == request.leader_epoch,
            None => request.topic_id.is_nil() && image.topics().next().is_none(),
        };

        // Keep a conflict that is already recorded, and the operator's decision to detach.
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
    pub(in crate::controller) fn check_bucket_conflict_setting(
        &self,
        scope: BrokerScope,
        values: &Overrides,
    ) -> Result<(), MetadataError> {
        let Some(value) = values.get(BUCKET_CONFLICT_CONFIG) else {
            return Ok(());
        };
        if !self.is_clustered() {
            return BucketConflict::of(Some(value)).map(drop);
        }
        let reject = |message: &str| Err(MetadataError::InvalidConfig(message.to_owned()));
        if scope != BrokerScope::AllBrokers {
            return reject(&format!(
                "{BUCKET_CONFLICT_CONFIG} can be set only for all brokers."
            ));
        }

        // Only an adoption has further preconditions.
        let image = self.state.image();
        if Resolution::requested(image, values) != Some(Resolution::Adopt) {
            return Ok(());
        }
        if image.settings().bucket_conflict != BucketConflict::Detected {
            return reject(
                "The bucket's records can be adopted only while a conflict is detected and \
                 unresolved.",
            );
        }
        let uploaded_topics = image.topics().filter(|topic| topic.is_uploaded());
        let mut states = uploaded_topics.flat_map(|topic| &topic.states);
        if states.any(|state| state.leader == NO_LEADER) {
            return reject(
                "The bucket's records can be adopted only while all tiered and compacted \
                 partitions have a leader.",
            );
        }
        Ok(())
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
            // Raise the producer IDs. Metadata backups in the bucket are ordered by the range of
            // producer IDs that they have reached, so this cluster's next backup outranks the other
            // copy's. That fences the other copy.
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
        match value {
            Some(value) => values.insert(BUCKET_CONFLICT_CONFIG.to_owned(), value.to_owned()),
            None => values.remove(BUCKET_CONFLICT_CONFIG),
        };
        self.write(MetadataRecord::SetBrokerValues { scope, values }, records);
    }
}
