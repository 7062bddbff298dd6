//! Requests to the controller and their responses.
//!
//! Both are plain data, so they can be sent to whichever thread or node runs the controller. The
//! controller has no clock and no randomness, so a request carries the current time and any new
//! topic IDs that it needs.
//!
//! The table in `controller_calls!` pairs each request with its response type. A caller sends any
//! [`ControllerCall`], and gets that type back.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_security::{Acl, AclFilter, Token};
use uuid::Uuid;

use crate::cluster_request::{
    AddVoterRequest, AlterPartitionRequest, AlterPartitionResponse, AlterReassignmentsRequest,
    BrokerHeartbeatRequest, BrokerHeartbeatResponse, DescribeQuorumRequest, ElectLeadersRequest,
    PartitionResults, QuorumDescription, RegisterBrokerRequest, RemoveVoterRequest,
    ReportBucketConflictRequest, ReportLostReplicasRequest, UnregisterBrokerRequest,
    UpdateFeaturesRequest,
};
use crate::config::{ConfigChange, ConfigResource};
use crate::link::LinkAction;
use crate::{
    AlteredCredentials, CreatePartitions, CreateTopic, CreatedTopic, DeletedTopic, Handover,
    JournalMarkUpdate, MetadataError, MetadataImage, Placement, PlacementReason, QuotaAlteration,
    Requester, SecurityResult, ShardLoad, SourceEpoch, SourceTopic, TopicKey, Upsertion,
};

/// The number of journal marks (progress reports of diskless partitions) that count as one item in
/// [`ControllerRequest::has_more_items_than`].
const MARKS_PER_ITEM: usize = 16;

/// One kind of [`ControllerRequest`], with the type of its response.
pub trait ControllerCall: Into<ControllerRequest> {
    /// The contents of the matching [`ControllerResponse`] variant.
    type Response;

    /// Unwraps `response`. Returns `None` if it belongs to another kind of request.
    fn extract_response(response: ControllerResponse) -> Option<Self::Response>;
}

/// Defines [`ControllerRequest`], [`ControllerResponse`] and the [`ControllerCall`] implementations
/// from one table.
macro_rules! controller_calls {
    ($($name:ident($request:ident) -> $response:ty;)*) => {
        /// A request for [`Controller::handle`](crate::Controller::handle).
        #[derive(Clone, Serialize, Deserialize)]
        pub enum ControllerRequest {
            $(
                #[doc = concat!("See [`", stringify!($request), "`].")]
                $name($request),
            )*
        }

        /// The response to the [`ControllerRequest`] variant with the same name.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub enum ControllerResponse {
            $(
                #[doc = concat!("The response to [`", stringify!($request), "`].")]
                $name($response),
            )*
        }

        impl ControllerResponse {
            fn is_same_kind(&self, request: &ControllerRequest) -> bool {
                matches!((self, request), $((Self::$name(_), ControllerRequest::$name(_)))|*)
            }
        }

        /// Prints only the kind of request, because configuration values can be passwords.
        impl fmt::Debug for ControllerRequest {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Self::$name(_) => stringify!($name),)*
                })
            }
        }

        $(
            impl From<$request> for ControllerRequest {
                fn from(request: $request) -> Self {
                    Self::$name(request)
                }
            }

            impl ControllerCall for $request {
                type Response = $response;

                fn extract_response(response: ControllerResponse) -> Option<Self::Response> {
                    match response {
                        ControllerResponse::$name(response) => Some(response),
                        _ => None,
                    }
                }
            }
        )*
    };
}

controller_calls! {
    CreateTopics(CreateTopicsRequest) -> ItemResults<String, CreatedTopic>;
    DeleteTopics(DeleteTopicsRequest) -> Vec<DeletedTopic<MetadataError>>;
    CreatePartitions(CreatePartitionsRequest) -> ItemResults<String, ()>;
    AlterConfigs(AlterConfigsRequest) -> ItemResults<ConfigResource, ()>;
    AllocateProducerIds(AllocateProducerIdsRequest) -> Result<i64, MetadataError>;
    CreateAcls(CreateAclsRequest) -> SecurityResult<()>;
    DeleteAcls(DeleteAclsRequest) -> SecurityResult<Vec<Vec<Acl>>>;
    AlterCredentials(AlterCredentialsRequest) -> AlteredCredentials;
    AlterQuotas(AlterQuotasRequest) -> Vec<SecurityResult<()>>;
    CreateToken(CreateTokenRequest) -> SecurityResult<()>;
    SetTokenExpiry(SetTokenExpiryRequest) -> SecurityResult<i64>;
    RemoveExpiredTokens(RemoveExpiredTokensRequest) -> ();
    Mirror(MirrorRequest) -> Result<(), MetadataError>;
    MirrorBatch(MirrorBatchRequest) -> Vec<Result<(), MetadataError>>;
    RegisterBroker(RegisterBrokerRequest) -> Result<i64, MetadataError>;
    BrokerHeartbeat(BrokerHeartbeatRequest) -> Result<BrokerHeartbeatResponse, MetadataError>;
    AlterPartition(AlterPartitionRequest) -> AlterPartitionResponse;
    ReportLostReplicas(ReportLostReplicasRequest) -> Result<(), MetadataError>;
    UnregisterBroker(UnregisterBrokerRequest) -> Result<(), MetadataError>;
    ElectLeaders(ElectLeadersRequest) -> ItemResults<(String, i32), ()>;
    AlterReassignments(AlterReassignmentsRequest) -> PartitionResults<()>;
    UpdateFeatures(UpdateFeaturesRequest) -> Result<(), MetadataError>;
    DescribeQuorum(DescribeQuorumRequest) -> QuorumDescription;
    AddVoter(AddVoterRequest) -> Result<(), MetadataError>;
    RemoveVoter(RemoveVoterRequest) -> Result<(), MetadataError>;
    FinishRemoteDeletions(FinishRemoteDeletionsRequest) -> ();
    ReportBucketConflict(ReportBucketConflictRequest) -> bool;
    SetJournalMarks(SetJournalMarksRequest) -> Vec<bool>;
    PlaceTopic(PlaceTopicRequest) -> Result<(), MetadataError>;
    ReportShardLoad(ReportShardLoadRequest) -> Result<Vec<PlacementReason>, MetadataError>;
    ShortenGracePeriods(ShortenGracePeriodsRequest) -> ();
}

impl ControllerResponse {
    /// Returns whether this is the kind of response that `request` calls for, and has the results
    /// that callers rely on. A response from another node must pass this check before it is used.
    pub fn is_response_to(&self, request: &ControllerRequest) -> bool {
        use ControllerRequest as Request;
        match (self, request) {
            (Self::CreateTopics(results), Request::CreateTopics(request)) => {
                results.is_empty() == request.topics.is_empty()
            }
            (Self::AlterConfigs(results), Request::AlterConfigs(request)) => {
                results.is_empty() == request.changes.is_empty()
            }
            (Self::DeleteAcls(Ok(results)), Request::DeleteAcls(request)) => {
                results.len() == request.filters.len()
            }
            (Self::AlterQuotas(results), Request::AlterQuotas(request)) => {
                results.len() == request.alterations.len()
            }
            (Self::AlterPartition(Ok(results)), Request::AlterPartition(request)) => {
                results.len() == request.changes.len()
            }
            (Self::AlterReassignments(Ok(results)), Request::AlterReassignments(request)) => {
                results.len() == request.reassignments.len()
            }
            (Self::SetJournalMarks(results), Request::SetJournalMarks(request)) => {
                results.len() == request.updates.len()
            }
            (Self::MirrorBatch(results), Request::MirrorBatch(batch)) => {
                results.len() == batch.requests.len()
            }
            (Self::AllocateProducerIds(Ok(first)), Request::AllocateProducerIds(_)) => {
                (0..=i64::MAX - crate::PRODUCER_ID_BLOCK).contains(first)
            }
            _ => self.is_same_kind(request),
        }
    }
}

impl ControllerRequest {
    /// Returns whether handling the request involves more than `limit` items, such as topics,
    /// configuration entries or ACLs. Callers use this to tell large requests from the small ones
    /// that they handle inline. Takes time proportional to `limit` at most, however large the
    /// request is.
    pub fn has_more_items_than(&self, limit: usize, image: &MetadataImage) -> bool {
        match self {
            Self::CreateTopics(request) => {
                let topics = request.topics.iter();
                let items =
                    topics.map(|(topic, _)| 1 + topic.configs.len() + topic.assignments.len());
                sum_exceeds(items, limit)
            }
            Self::DeleteTopics(request) => request.topics.len() > limit,
            Self::FinishRemoteDeletions(request) => request.topic_ids.len() > limit,
            Self::ShortenGracePeriods(request) => request.remaining_ms.len() > limit,
            Self::CreatePartitions(request) => request.topics.len() > limit,
            Self::AlterConfigs(request) => {
                let changes = request.changes.iter();
                sum_exceeds(changes.map(|change| 1 + change.alteration.len()), limit)
            }
            Self::CreateAcls(request) => request.acls.len() > limit,
            // Each filter is compared with every ACL.
            Self::DeleteAcls(request) => {
                request.filters.len() * image.security().acls.len() > limit
            }
            Self::AlterCredentials(request) => {
                request.deletions.len() + request.upsertions.len() > limit
            }
            Self::AlterQuotas(request) => {
                let alterations = request.alterations.iter();
                sum_exceeds(
                    alterations.map(|alteration| 1 + alteration.quotas.len()),
                    limit,
                )
            }
            Self::AlterPartition(request) => request.changes.len() > limit,
            // A mark costs a fraction of any other item, and producers wait for it.
            Self::SetJournalMarks(request) => {
                request.updates.len().div_ceil(MARKS_PER_ITEM) > limit
            }
            Self::ReportLostReplicas(request) => request.partitions.len() > limit,
            Self::AlterReassignments(request) => request.reassignments.len() > limit,
            Self::ElectLeaders(request) => {
                let partitions = request.partitions.as_ref();
                partitions.map_or(image.partition_count(), Vec::len) > limit
            }
            Self::Mirror(MirrorRequest::RaiseEpochs(epochs)) => epochs.len() > limit,
            Self::Mirror(MirrorRequest::Act { .. } | MirrorRequest::EndPromotions(_)) => {
                image.partition_count() > limit
            }
            Self::MirrorBatch(batch) => {
                let sizes = batch.requests.iter().map(MirrorRequest::batched_partitions);
                sum_exceeds(sizes.map(|partitions| partitions.unwrap_or(1)), limit)
            }
            // These count as one item.
            Self::RegisterBroker(_)
            | Self::BrokerHeartbeat(_)
            | Self::UnregisterBroker(_)
            | Self::ReportBucketConflict(_)
            | Self::UpdateFeatures(_)
            | Self::PlaceTopic(_)
            | Self::ReportShardLoad(_)
            | Self::DescribeQuorum(_)
            | Self::AddVoter(_)
            | Self::RemoveVoter(_)
            | Self::AllocateProducerIds(_)
            | Self::Mirror(_)
            | Self::CreateToken(_)
            | Self::SetTokenExpiry(_)
            | Self::RemoveExpiredTokens(_) => limit == 0,
        }
    }
}

/// Returns whether the sum of `counts` exceeds `limit`. Stops reading as soon as it does.
fn sum_exceeds(mut counts: impl Iterator<Item = usize>, limit: usize) -> bool {
    counts.try_fold(limit, usize::checked_sub).is_none()
}

/// One result for each distinct key (topic name or resource) of a request.
pub type ItemResults<K, T> = Vec<(K, Result<T, MetadataError>)>;

/// A request to create topics.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreateTopicsRequest {
    /// Each topic, with the new random ID that it gets. A topic that already exists with that ID
    /// counts as created, so the request can be repeated.
    pub topics: Vec<(CreateTopic, Uuid)>,
    /// Whether to validate the request without changing anything.
    pub validate_only: bool,
    /// The principal that is charged for what the request adds.
    pub requester: Requester,
}

/// A request to delete topics.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteTopicsRequest {
    /// The topics, by name or ID.
    pub topics: Vec<TopicKey>,
    /// The principal that is charged for what the request adds.
    pub requester: Requester,
}

/// A request to record that deleted topics have no objects left in remote storage.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FinishRemoteDeletionsRequest {
    /// The topics. Those without a [pending deletion](MetadataImage::remote_deletions) are ignored.
    pub topic_ids: Vec<Uuid>,
}

/// A request to lower the time for which deleted topics stay restorable, because time has passed or
/// a user purges them. It can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShortenGracePeriodsRequest {
    /// The time that remains for each topic, where 0 begins the removal of its objects. Topics that
    /// are not [restorable](MetadataImage::restorable_topics), or have less time, are ignored.
    pub remaining_ms: Vec<(Uuid, u64)>,
}

/// A leader's request to record how far its diskless partitions reach in object storage. The
/// response says for each update, in order, whether it was accepted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetJournalMarksRequest {
    /// The new marks. If a partition has several updates, the last accepted update counts.
    pub updates: Vec<JournalMarkUpdate>,
}

/// A request to change the slots of a topic's partitions. It fails with `InvalidRequest` if the
/// topic is pinned or has a fixed `shard.width`. Only tests send it, because the shard balancer
/// runs inside the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceTopicRequest {
    /// The topic's ID.
    pub id: Uuid,
    /// The placement on which the decision is based. The request fails if the topic has another.
    pub expected: Placement,
    /// The new placement. Its width must not exceed the [number of slots](MetadataImage::slots).
    pub placement: Placement,
    /// The reason for the change, which must not be `Created`.
    pub reason: PlacementReason,
    /// The current Unix time.
    pub now_ms: i64,
}

/// A broker's report to the shard balancer. The response has the reason for each change of
/// placement that the report has caused.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReportShardLoadRequest {
    /// The broker's ID.
    pub broker: i32,
    /// The load of each of the broker's log shards, by shard index.
    pub shards: Vec<ShardLoad>,
    /// The broker's monotonic time. Only a standalone broker's controller uses it, because a
    /// cluster's controller has a time of its own.
    pub monotonic_time: Duration,
    /// The current Unix time, which is recorded with the changes.
    pub now_ms: i64,
}

/// A request to add partitions to topics.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreatePartitionsRequest {
    /// The topics and their new partition counts.
    pub topics: Vec<CreatePartitions>,
    /// Whether to validate the request without changing anything.
    pub validate_only: bool,
    /// The principal that is charged for what the request adds.
    pub requester: Requester,
}

/// A request to change the configuration overrides of topics or brokers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AlterConfigsRequest {
    /// The change to each resource.
    pub changes: Vec<ConfigChange>,
    /// Whether to validate the request without changing anything.
    pub validate_only: bool,
    /// The principal that is charged for what the request adds.
    pub requester: Requester,
}

/// A request for a block of [`PRODUCER_ID_BLOCK`](crate::PRODUCER_ID_BLOCK) producer IDs. The
/// response is the first ID.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AllocateProducerIdsRequest;

/// A request to create ACLs, either all or none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreateAclsRequest {
    /// The ACLs. Those that already exist are ignored.
    pub acls: Vec<Acl>,
}

/// A request to delete ACLs. The response lists the deleted ACLs for each filter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteAclsRequest {
    /// The filters that select the ACLs.
    pub filters: Vec<AclFilter>,
}

/// A request to delete and upsert SCRAM credentials.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AlterCredentialsRequest {
    /// The user name and mechanism number of each credential to delete.
    pub deletions: Vec<(Arc<str>, i8)>,
    /// The credentials to create or replace.
    pub upsertions: Vec<Upsertion>,
}

/// A request to change client quotas. The response has one result per entity, in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AlterQuotasRequest {
    /// The changes to each entity.
    pub alterations: Vec<QuotaAlteration>,
    /// Whether to validate the request without changing anything.
    pub validate_only: bool,
    /// The principal that is charged for what the request adds.
    pub requester: Requester,
}

/// A request to store a new delegation token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreateTokenRequest {
    /// The token.
    pub token: Token,
    /// The principal whose priority applies. The token's owner is charged.
    pub requester: Requester,
}

/// A request to renew or expire a delegation token. The response is the new expiry as Unix time in
/// ms.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetTokenExpiryRequest {
    /// The token's ID.
    pub token_id: Arc<str>,
    /// The principal that makes the request, which must be allowed to renew the token.
    pub principal: Arc<str>,
    /// The token's new lifetime from `now_ms`. A negative one expires the token immediately.
    pub period_ms: i64,
    /// The current Unix time.
    pub now_ms: i64,
}

/// A request to remove the delegation tokens that have expired.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemoveExpiredTokensRequest {
    /// The current Unix time.
    pub now_ms: i64,
}

/// A request to change *mirrors*: read-only topics that a *link* copies from another cluster, until
/// a *promotion* makes them writable. A topic that is named by ID is ignored if it is no longer in
/// the expected phase.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MirrorRequest {
    /// Creates a mirror, or updates its partitions and configuration to match its source.
    Sync {
        /// The topic in the source cluster.
        source: Box<SourceTopic>,
        /// A new random ID, used if the topic is created.
        new_topic_id: Uuid,
    },
    /// Deletes a mirror whose source was deleted, if its link is configured to repeat the source's
    /// deletions.
    Delete(Uuid),
    /// Stops mirroring a topic, for the given reason.
    Hold(Uuid, String),
    /// Raises leader epochs. An epoch is never lowered.
    RaiseEpochs(Vec<SourceEpoch>),
    /// Records an operator's action. The sender has already checked the preconditions that depend
    /// on the partitions' logs.
    Act {
        /// The link's name.
        link: String,
        /// The action.
        action: LinkAction,
    },
    /// Makes topics writable, given where mirroring ended in each of their partitions.
    EndPromotions(Vec<(Uuid, Vec<Handover>)>),
    /// Replaces the hashes of the ACLs or quotas that the named link has copied from its source.
    SetImports(
        String,
        crate::link::ImportKind,
        std::collections::BTreeSet<u64>,
    ),
    /// Records progress and warnings for a mirror's partitions, by index.
    Mark(Uuid, Vec<(i32, crate::link::MirrorMarks)>),
}

impl MirrorRequest {
    /// Returns the number of partitions, at least 1, with which the request counts in a
    /// [`MirrorBatchRequest`]. A request about a whole link has `None`, and is sent alone.
    pub fn batched_partitions(&self) -> Option<usize> {
        let partitions = match self {
            Self::Sync { source, .. } => source.origin.epochs.len(),
            Self::RaiseEpochs(epochs) => epochs.len(),
            Self::Mark(_, marks) => marks.len(),
            Self::Delete(_) | Self::Hold(..) => 1,
            Self::Act { .. } | Self::EndPromotions(_) | Self::SetImports(..) => return None,
        };
        Some(partitions.max(1))
    }
}

/// Several [`MirrorRequest`]s that share one commit. Each succeeds or fails by itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MirrorBatchRequest {
    /// The requests, in the order in which they are applied.
    pub requests: Vec<MirrorRequest>,
}

impl MirrorBatchRequest {
    /// The most [partitions](MirrorRequest::batched_partitions) in a batch of several requests.
    pub const PARTITIONS_MAX: usize = 1_000;

    /// Returns how many of the leading `requests` fit in one batch.
    pub fn capacity_for<'a>(requests: impl Iterator<Item = &'a MirrorRequest>) -> usize {
        let mut count = 0;
        let mut total = 0;
        for partitions in requests.map_while(MirrorRequest::batched_partitions) {
            total += partitions;
            if count > 0 && total > Self::PARTITIONS_MAX {
                break;
            }
            count += 1;
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_that_lacks_a_result_does_not_match_its_request() {
        let request = ControllerRequest::from(AlterQuotasRequest {
            alterations: vec![Default::default(); 2],
            validate_only: false,
            requester: Requester::Administrator,
        });
        let response = |results| ControllerResponse::AlterQuotas(vec![Ok(()); results]);
        assert!(response(2).is_response_to(&request));
        assert!(!response(1).is_response_to(&request));
    }

    #[test]
    fn producer_id_block_that_overflows_does_not_match_its_request() {
        let request = ControllerRequest::from(AllocateProducerIdsRequest);
        let response = |first| ControllerResponse::AllocateProducerIds(Ok(first));
        assert!(response(0).is_response_to(&request));
        assert!(!response(i64::MAX).is_response_to(&request));
    }

    #[test]
    fn item_count_includes_nested_entries() {
        let image = MetadataImage::new(Arc::default());
        let topic = CreateTopic {
            name: "t".to_owned(),
            num_partitions: -1,
            replication_factor: -1,
            assignments: vec![(0, vec![1])],
            configs: vec![("retention.ms".to_owned(), None); 2],
        };
        let request = ControllerRequest::from(CreateTopicsRequest {
            topics: vec![(topic, Uuid::nil()); 2],
            validate_only: true,
            requester: Requester::Administrator,
        });
        assert!(request.has_more_items_than(7, &image));
        assert!(!request.has_more_items_than(8, &image));
    }
}
