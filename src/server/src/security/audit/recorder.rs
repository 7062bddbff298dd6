//! Records in the audit log what an administrative request has changed, such as a created topic or
//! a deleted ACL.
//!
//! The router calls [`Recorder::begin`] before a handler and [`Recorder::finish`] after it. The
//! recorder keeps a copy of the request, which says what was to change, and takes each item's error
//! code from the response. An item is recorded unless its error code proves that it had no effect.
//! Most handlers therefore need no audit code of their own.
//!
//! A new administrative API needs an entry here.

use std::collections::BTreeMap;

use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::error_code::{NONE, UNKNOWN_SERVER_ERROR};
use tailwater_security::ResourceType;
use tailwater_shards::timeout;
use tailwater_wire::markers::WriteTxnMarkersRequest;
use tailwater_wire::{Request, Response, messages as m};

use super::Audit;
use super::change::{AclBinding, AclFilter, Change, RENEWERS_MAX, Text};
use crate::config::advertised_brokers::kafka_uuid;
use crate::constants::AUDIT_WRITE_WAIT_MAX;
use crate::handlers;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The IncrementalAlterConfigs operation code for SET.
const SET: i8 = 0;

/// An administrative request that is being handled. If it is dropped unfinished, the interruption
/// is recorded.
pub(crate) struct Recorder<'a> {
    audit: &'a Audit,
    context: &'a RequestContext,
    /// The request, or `None` once its changes have been recorded.
    request: Option<Box<Request>>,
    /// [`Audit::changes_recorded`] when the request began.
    recorded_before: u64,
}

impl<'a> Recorder<'a> {
    /// Starts auditing a request, if the audit log is enabled and the request can make an
    /// administrative change. Waits until the log's queue of unwritten changes has room.
    pub(crate) async fn begin(
        shard: &'a Shard,
        context: &'a RequestContext,
        request: &Request,
    ) -> Option<Self> {
        let audit = shard.security.audit.as_deref()?;
        if shard.serves_peers || !can_change(shard, request) {
            return None;
        }

        audit.wait_until(|audit| !audit.is_full()).await;
        Some(Self {
            audit,
            context,
            request: Some(Box::new(request.clone())),
            recorded_before: audit.changes_recorded(),
        })
    }

    /// Records the request's changes and waits a limited time for them to be written, so that a
    /// crash after the response does not lose their audit records.
    pub(crate) async fn finish(mut self, response: &Response) {
        if let Some(request) = self.request.take() {
            self.record_all(&request, response);
        }

        let recorded = self.audit.changes_recorded();
        if recorded > self.recorded_before {
            let written = self
                .audit
                .wait_until(|audit| audit.changes_done.get() >= recorded);
            let _still_queued = timeout(AUDIT_WRITE_WAIT_MAX, written).await;
        }
    }

    fn record(&self, error_code: i16, change: impl FnOnce() -> Change) {
        self.audit.record_change(self.context, error_code, change);
    }

    /// Records the changes of a request, according to its API.
    fn record_all(&self, request: &Request, response: &Response) {
        use {Request as Q, Response as R};

        match (request, response) {
            // Topics and configurations.
            (Q::CreateTopics(q), R::CreateTopics(r)) => self.create_topics(q, r),
            (_, R::DeleteTopics(r)) => self.delete_topics(r),
            (Q::CreatePartitions(q), R::CreatePartitions(r)) => self.create_partitions(q, r),
            (_, R::DeleteRecords(r)) => self.delete_records(r),
            (Q::AlterConfigs(q), R::AlterConfigs(r)) => self.replace_configs(q, r),
            (Q::IncrementalAlterConfigs(q), R::IncrementalAlterConfigs(r)) => {
                self.alter_configs(q, r)
            }

            // Security metadata.
            (Q::CreateAcls(q), R::CreateAcls(r)) => self.create_acls(q, r),
            (Q::DeleteAcls(q), R::DeleteAcls(r)) => self.delete_acls(q, r),
            (Q::AlterUserScramCredentials(q), R::AlterUserScramCredentials(r)) => {
                self.alter_credentials(q, r)
            }
            (Q::AlterClientQuotas(q), R::AlterClientQuotas(r)) => self.alter_quotas(q, r),
            (Q::CreateDelegationToken(q), R::CreateDelegationToken(r)) => self.create_token(q, r),

            // Groups and transactions.
            (_, R::DeleteGroups(r)) => self.delete_groups(r),
            (Q::OffsetDelete(q), R::OffsetDelete(r)) => self.delete_offsets(q, r),
            (Q::WriteTxnMarkers(q), R::WriteTxnMarkers(r)) => self.write_markers(q, r),

            // The offsets and state of share groups.
            (Q::AlterShareGroupOffsets(q), R::AlterShareGroupOffsets(r)) => {
                let results = r.responses.iter().flat_map(|topic| {
                    let partitions = topic.partitions.iter();
                    partitions.map(|partition| (topic.topic_id, partition.error_code))
                });
                self.share_offsets(&q.group_id, results)
            }
            (Q::DeleteShareGroupOffsets(q), R::DeleteShareGroupOffsets(r)) => {
                let results = r
                    .responses
                    .iter()
                    .map(|topic| (topic.topic_id, topic.error_code));
                self.share_offsets(&q.group_id, results)
            }
            (Q::InitializeShareGroupState(q), R::InitializeShareGroupState(r)) => {
                self.share_state(&q.group_id, &r.results)
            }
            (Q::WriteShareGroupState(q), R::WriteShareGroupState(r)) => {
                self.share_state(&q.group_id, &r.results)
            }
            (Q::DeleteShareGroupState(q), R::DeleteShareGroupState(r)) => {
                self.share_state(&q.group_id, &r.results)
            }

            // The other handlers record their own changes.
            _ => {}
        }
    }

    fn share_state(&self, group: &str, topics: &[m::own::StateTopicResult]) {
        let results = topics.iter().flat_map(|topic| {
            let partitions = topic.partitions.iter();
            partitions.map(|partition| (topic.topic_id, partition.error_code))
        });
        self.share_offsets(group, results);
    }

    /// Records one change per topic, given the topic ID and error code of each result.
    fn share_offsets(&self, group: &str, results: impl Iterator<Item = (uuid::Uuid, i16)>) {
        for (topic, code) in Outcomes::new(results).0 {
            self.record(code, || Change::AlterShareOffsets {
                group: Text::new(group),
                topic_id: kafka_uuid(topic),
            });
        }
    }

    fn create_topics(&self, request: &m::CreateTopicsRequest, response: &m::CreateTopicsResponse) {
        let results = response.topics.iter();
        let outcomes = Outcomes::new(results.map(|result| (&result.name, result.error_code)));
        for (topic, code) in outcomes.pair_with(&request.topics, |topic| &topic.name) {
            let name = Text::new(&topic.name);
            self.record(code, || {
                Change::CreateTopic(name.clone(), topic.num_partitions)
            });
            for config in &topic.configs {
                let resource = (ResourceType::Topic, name.clone());
                self.record(code, || {
                    config_change(resource, SET, &config.name, config.value.as_deref())
                });
            }
        }
    }

    fn delete_topics(&self, response: &m::DeleteTopicsResponse) {
        for result in &response.responses {
            self.record(result.error_code, || {
                Change::DeleteTopic(match &result.name {
                    Some(name) => Text::new(name),
                    None => Text::new(&kafka_uuid(result.topic_id)),
                })
            });
        }
    }

    fn create_partitions(
        &self,
        request: &m::CreatePartitionsRequest,
        response: &m::CreatePartitionsResponse,
    ) {
        let results = response.results.iter();
        let outcomes = Outcomes::new(results.map(|result| (&result.name, result.error_code)));
        for (topic, code) in outcomes.pair_with(&request.topics, |topic| &topic.name) {
            self.record(code, || {
                Change::SetPartitionCount(Text::new(&topic.name), topic.count)
            });
        }
    }

    fn delete_records(&self, response: &m::DeleteRecordsResponse) {
        for topic in &response.topics {
            let name = Text::new(&topic.name);
            for result in &topic.partitions {
                self.record(result.error_code, || Change::DeleteRecords {
                    topic: name.clone(),
                    partition: result.partition_index,
                    low_watermark: result.low_watermark,
                });
            }
        }
    }

    fn replace_configs(
        &self,
        request: &m::AlterConfigsRequest,
        response: &m::AlterConfigsResponse,
    ) {
        let results = response.responses.iter();
        let outcomes = Outcomes::new(results.map(|result| {
            (
                (result.resource_type, &result.resource_name),
                result.error_code,
            )
        }));
        let changed = outcomes.pair_with(&request.resources, |requested| {
            (requested.resource_type, &requested.resource_name)
        });

        for (requested, code) in changed {
            let resource = config_resource(requested.resource_type, &requested.resource_name);
            self.record(code, || {
                let (kind, name) = resource.clone();
                Change::ResetConfigs(kind, name)
            });
            for config in &requested.configs {
                let value = config.value.as_deref();
                self.record(code, || {
                    config_change(resource.clone(), SET, &config.name, value)
                });
            }
        }
    }

    fn alter_configs(
        &self,
        request: &m::IncrementalAlterConfigsRequest,
        response: &m::IncrementalAlterConfigsResponse,
    ) {
        let results = response.responses.iter();
        let outcomes = Outcomes::new(results.map(|result| {
            (
                (result.resource_type, &result.resource_name),
                result.error_code,
            )
        }));
        let changed = outcomes.pair_with(&request.resources, |requested| {
            (requested.resource_type, &requested.resource_name)
        });

        for (requested, code) in changed {
            let resource = config_resource(requested.resource_type, &requested.resource_name);
            for config in &requested.configs {
                let operation = config.config_operation;
                let value = config.value.as_deref();
                self.record(code, || {
                    config_change(resource.clone(), operation, &config.name, value)
                });
            }
        }
    }

    fn create_acls(&self, request: &m::CreateAclsRequest, response: &m::CreateAclsResponse) {
        for (acl, result) in request.creations.iter().zip(&response.results) {
            self.record(result.error_code, || {
                Change::CreateAcl(AclBinding {
                    resource_type: acl.resource_type,
                    pattern_type: acl.resource_pattern_type,
                    name: Text::new(&acl.resource_name),
                    principal: Text::new(&acl.principal),
                    host: Text::new(&acl.host),
                    operation: acl.operation,
                    permission: acl.permission_type,
                })
            });
        }
    }

    fn delete_acls(&self, request: &m::DeleteAclsRequest, response: &m::DeleteAclsResponse) {
        for AclDeletion { error_code, change } in acl_deletions(request, response) {
            self.record(error_code, || change);
        }
    }

    fn alter_credentials(
        &self,
        request: &m::AlterUserScramCredentialsRequest,
        response: &m::AlterUserScramCredentialsResponse,
    ) {
        // A deletion is recorded like an upsertion without iterations.
        let deletions = request
            .deletions
            .iter()
            .map(|deletion| (&deletion.name, deletion.mechanism, None));
        let upsertions = request.upsertions.iter().map(|upsertion| {
            (
                &upsertion.name,
                upsertion.mechanism,
                Some(upsertion.iterations),
            )
        });

        let results = response.results.iter();
        let outcomes = Outcomes::new(results.map(|result| (&result.user, result.error_code)));
        let changed = outcomes.pair_with(deletions.chain(upsertions), |(user, ..)| *user);
        for ((user, mechanism, iterations), code) in changed {
            self.record(code, || Change::AlterCredential {
                user: Text::new(user),
                mechanism,
                iterations,
            });
        }
    }

    fn alter_quotas(
        &self,
        request: &m::AlterClientQuotasRequest,
        response: &m::AlterClientQuotasResponse,
    ) {
        for (entry, result) in request.entries.iter().zip(&response.entries) {
            // A valid entity has at most a user and a client id.
            let parts = entry.entity.iter().take(2).map(|part| {
                let name = part.entity_name.as_deref().unwrap_or("<default>");
                format!("{:.16}={name:.256}", &*part.entity_type)
            });
            let entity = Text::new(&parts.collect::<Vec<_>>().join(","));
            for op in &entry.ops {
                self.record(result.error_code, || Change::AlterQuota {
                    entity: entity.clone(),
                    key: Text::new(&op.key),
                    value: (!op.remove).then_some(op.value),
                });
            }
        }
    }

    fn create_token(
        &self,
        request: &m::CreateDelegationTokenRequest,
        response: &m::CreateDelegationTokenResponse,
    ) {
        let user = |name: &str| Text::new(&format!("User:{name}"));
        let renewers = request.renewers.iter().take(RENEWERS_MAX);
        self.record(response.error_code, || Change::CreateToken {
            id: Text::new(&response.token_id),
            owner: user(&response.principal_name),
            renewers: renewers
                .map(|renewer| user(&renewer.principal_name))
                .collect(),
            renewer_count: request.renewers.len(),
            expiry_ms: response.expiry_timestamp_ms,
        });
    }

    fn delete_groups(&self, response: &m::DeleteGroupsResponse) {
        for result in &response.results {
            self.record(result.error_code, || {
                Change::DeleteGroup(Text::new(&result.group_id))
            });
        }
    }

    fn delete_offsets(&self, request: &m::OffsetDeleteRequest, response: &m::OffsetDeleteResponse) {
        let group = Text::new(&request.group_id);
        for topic in &response.topics {
            let name = Text::new(&topic.name);
            for result in &topic.partitions {
                self.record(result.error_code, || Change::DeleteOffset {
                    group: group.clone(),
                    topic: name.clone(),
                    partition: result.partition_index,
                });
            }
        }
    }

    fn write_markers(
        &self,
        request: &WriteTxnMarkersRequest,
        response: &m::WriteTxnMarkersResponse,
    ) {
        let markers = request.markers.iter().map(|writable| &writable.marker);
        for (marker, results) in markers.zip(&response.markers) {
            for topic in &results.topics {
                let name = Text::new(&topic.name);
                for result in &topic.partitions {
                    self.record(result.error_code, || Change::WriteTxnMarker {
                        topic: name.clone(),
                        partition: result.partition_index,
                        producer_id: marker.producer_id,
                        commits: marker.commits,
                    });
                }
            }
        }
    }
}

impl Drop for Recorder<'_> {
    fn drop(&mut self) {
        // A request that `finish` has not taken was cancelled before it had a response.
        // UNKNOWN_SERVER_ERROR makes the audit log report the outcome as unknown.
        if self.request.is_some() {
            self.record(UNKNOWN_SERVER_ERROR, || Change::Interrupted);
        }
    }
}

/// Returns whether a request can make an administrative change.
fn can_change(shard: &Shard, request: &Request) -> bool {
    match request {
        Request::Metadata(request) => {
            shard.broker.image().settings().auto_create_topics
                && handlers::metadata::may_create_topics(shard, request)
        }

        // These change nothing if they only validate.
        Request::CreateTopics(request) => !request.validate_only,
        Request::CreatePartitions(request) => !request.validate_only,
        Request::AlterConfigs(request) => !request.validate_only,
        Request::IncrementalAlterConfigs(request) => !request.validate_only,
        Request::AlterClientQuotas(request) => !request.validate_only,
        Request::UpdateFeatures(request) => !request.validate_only,

        Request::DeleteTopics(_)
        | Request::ElectLeaders(_)
        | Request::AlterPartitionReassignments(_)
        | Request::AddRaftVoter(_)
        | Request::RemoveRaftVoter(_)
        | Request::UnregisterBroker(_)
        | Request::DeleteRecords(_)
        | Request::CreateAcls(_)
        | Request::DeleteAcls(_)
        | Request::AlterUserScramCredentials(_)
        | Request::CreateDelegationToken(_)
        | Request::RenewDelegationToken(_)
        | Request::ExpireDelegationToken(_)
        | Request::DeleteGroups(_)
        | Request::OffsetDelete(_)
        | Request::AlterShareGroupOffsets(_)
        | Request::DeleteShareGroupOffsets(_)
        | Request::InitializeShareGroupState(_)
        | Request::WriteShareGroupState(_)
        | Request::DeleteShareGroupState(_)
        | Request::WriteTxnMarkers(_) => true,

        // No wildcard, so that a new API cannot be left out of the audit log by accident.
        Request::Produce(_)
        | Request::Fetch(_)
        | Request::ListOffsets(_)
        | Request::OffsetCommit(_)
        | Request::OffsetFetch(_)
        | Request::FindCoordinator(_)
        | Request::JoinGroup(_)
        | Request::Heartbeat(_)
        | Request::LeaveGroup(_)
        | Request::SyncGroup(_)
        | Request::DescribeGroups(_)
        | Request::ListGroups(_)
        | Request::SaslHandshake(_)
        | Request::ApiVersions(_)
        | Request::InitProducerId(_)
        | Request::OffsetForLeaderEpoch(_)
        | Request::AddPartitionsToTxn(_)
        | Request::AddOffsetsToTxn(_)
        | Request::EndTxn(_)
        | Request::TxnOffsetCommit(_)
        | Request::DescribeAcls(_)
        | Request::DescribeConfigs(_)
        | Request::DescribeLogDirs(_)
        | Request::AlterReplicaLogDirs(_)
        | Request::ListPartitionReassignments(_)
        | Request::DescribeQuorum(_)
        | Request::UnregisterController(_)
        | Request::SaslAuthenticate(_)
        | Request::DescribeDelegationToken(_)
        | Request::DescribeClientQuotas(_)
        | Request::DescribeUserScramCredentials(_)
        | Request::DescribeCluster(_)
        | Request::DescribeProducers(_)
        | Request::DescribeTransactions(_)
        | Request::ListTransactions(_)
        | Request::ConsumerGroupHeartbeat(_)
        | Request::ConsumerGroupDescribe(_)
        | Request::DescribeTopicPartitions(_)
        | Request::ShareGroupHeartbeat(_)
        | Request::ShareGroupDescribe(_)
        | Request::ShareAcknowledge(_)
        | Request::DescribeShareGroupOffsets(_)
        | Request::ReadShareGroupState(_)
        | Request::ReadShareGroupStateSummary(_)
        | Request::StreamsGroupHeartbeat(_)
        | Request::StreamsGroupDescribe(_)
        | Request::StreamsGroupTopologyDescriptionUpdate(_)
        | Request::GetTelemetrySubscriptions(_)
        | Request::PushTelemetry(_)
        | Request::ListConfigResources(_)
        | Request::ShareFetch(_)
        | Request::ClusterRpc(_)
        | Request::UnsupportedApiVersions => false,
    }
}

/// A response's error codes indexed by resource, for responses whose results are not in request
/// order.
struct Outcomes<K>(BTreeMap<K, i16>);

impl<K: Ord> Outcomes<K> {
    /// Keeps only the resources that may have changed. A resource that occurs twice keeps its best
    /// outcome: success, or else an uncertain error such as a timeout. A failing duplicate
    /// therefore cannot hide a change.
    fn new(results: impl Iterator<Item = (K, i16)>) -> Self {
        let mut codes = BTreeMap::new();
        for (key, code) in results {
            let best = codes.entry(key).or_insert(code);
            if code == NONE || (*best != NONE && super::may_have_changed(code)) {
                *best = code;
            }
        }
        codes.retain(|_, code| super::may_have_changed(*code));
        Self(codes)
    }

    /// Pairs each item of the request that may have taken effect with its error code.
    fn pair_with<T>(
        self,
        items: impl IntoIterator<Item = T>,
        key: impl Fn(&T) -> K,
    ) -> impl Iterator<Item = (T, i16)> {
        items.into_iter().filter_map(move |item| {
            let code = *self.0.get(&key(&item))?;
            Some((item, code))
        })
    }
}

/// One change that a DeleteAcls request attempted.
#[derive(Debug)]
pub(super) struct AclDeletion {
    /// The error code in the response.
    pub(super) error_code: i16,
    /// The deletion of one ACL, or of all that match a filter.
    pub(super) change: Change,
}

/// Returns the changes of a DeleteAcls request with their error codes. A filter that failed, for
/// example by timing out, lists no ACLs but may have deleted some, so the filter itself is
/// returned.
pub(super) fn acl_deletions(
    request: &m::DeleteAclsRequest,
    response: &m::DeleteAclsResponse,
) -> impl Iterator<Item = AclDeletion> {
    let results = request.filters.iter().zip(&response.filter_results);
    results.flat_map(|(filter, result)| {
        // A filter that failed is recorded itself, because it names no ACLs.
        let failed = (result.error_code != NONE).then(|| {
            let filter = AclFilter {
                resource_type: filter.resource_type_filter,
                pattern_type: filter.pattern_type_filter,
                name: filter.resource_name_filter.as_deref().map(Text::new),
                principal: filter.principal_filter.as_deref().map(Text::new),
                host: filter.host_filter.as_deref().map(Text::new),
                operation: filter.operation,
                permission: filter.permission_type,
            };
            AclDeletion {
                error_code: result.error_code,
                change: Change::DeleteMatchingAcls(filter),
            }
        });

        let deleted = result.matching_acls.iter().map(|acl| {
            let binding = AclBinding {
                resource_type: acl.resource_type,
                pattern_type: acl.pattern_type,
                name: Text::new(&acl.resource_name),
                principal: Text::new(&acl.principal),
                host: Text::new(&acl.host),
                operation: acl.operation,
                permission: acl.permission_type,
            };
            AclDeletion {
                error_code: acl.error_code,
                change: Change::DeleteAcl(binding),
            }
        });

        failed.into_iter().chain(deleted)
    })
}

/// Returns the ACL resource type and the name under which a config resource is recorded.
fn config_resource(kind: i8, name: &str) -> (ResourceType, Text) {
    match ResourceKind::from(kind) {
        ResourceKind::Topic => (ResourceType::Topic, Text::new(name)),
        ResourceKind::GROUP => (ResourceType::Group, Text::new(name)),
        _ => (ResourceType::Cluster, Text::new(name)),
    }
}

fn config_change(
    resource: (ResourceType, Text),
    operation: i8,
    key: &str,
    value: Option<&str>,
) -> Change {
    Change::AlterConfig {
        resource,
        operation,
        key: Text::new(key),
        value: value.map(|value| Text::config_value(key, value)),
    }
}
