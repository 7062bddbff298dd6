//! Counts the error codes in responses to clients, by API, for `/metrics`.
//!
//! The router passes most responses to [`RequestErrors::count_response`], which finds their error
//! codes through the table in `visit_error_codes`. Produce and Fetch encode their responses
//! directly, and call [`RequestErrors::count`] for each code.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tailwater_client::kafka_protocol::ResponseError;
use tailwater_metadata::error_code::NONE;
use tailwater_wire::{ApiKey, Response};

/// An error code in the responses of one API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiError {
    /// The API.
    pub api: ApiKey,
    /// Kafka's error code.
    pub code: i16,
}

/// The number of occurrences of each API and error code. The broker chooses the codes, so the size
/// is bounded.
pub type ErrorCounts = BTreeMap<ApiError, u64>;

/// One shard's error counters.
#[derive(Debug, Default)]
pub(crate) struct RequestErrors(RefCell<ErrorCounts>);

impl RequestErrors {
    /// Counts `code`, unless it is `NONE`.
    #[inline]
    pub(crate) fn count(&self, api: ApiKey, code: i16) {
        if code != NONE {
            self.increment(api, code);
        }
    }

    #[cold]
    fn increment(&self, api: ApiKey, code: i16) {
        *self
            .0
            .borrow_mut()
            .entry(ApiError { api, code })
            .or_default() += 1;
    }

    /// Counts every error code in `response`. As in Kafka, each failed partition, topic or group
    /// counts once.
    pub(crate) fn count_response(&self, response: &Response) {
        let api = response.api();
        visit_error_codes(response, &|code| self.count(api, code));
    }

    pub(crate) fn counts(&self) -> ErrorCounts {
        self.0.borrow().clone()
    }
}

/// Returns Kafka's name of an error code, such as `NOT_LEADER_OR_FOLLOWER`, or the number if it has
/// no known name.
pub fn error_name(code: i16) -> String {
    let camel_case = match ResponseError::try_from_code(code) {
        None | Some(ResponseError::Unknown(_)) => return code.to_string(),
        Some(error) => error.to_string(),
    };

    let mut name = String::new();
    for letter in camel_case.chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// Calls `$visit` with the field at the end of a path. Every earlier field of the path is a list.
/// For example, `topics partitions error_code` expands to a loop over the topics, a loop over their
/// partitions, and a call with each partition's `error_code`.
macro_rules! visit_path {
    ($visit:ident, $item:ident, $code:ident) => {
        $visit($item.$code)
    };
    ($visit:ident, $item:ident, $list:ident $($rest:ident)+) => {
        for item in &$item.$list {
            visit_path!($visit, item, $($rest)+);
        }
    };
}

/// Matches a response, given the paths to the error codes of each API. An API without a row does
/// not compile.
macro_rules! visit_response {
    ($visit:ident, $response:ident, $($api:ident: $($($field:ident).+),+;)+) => {
        match $response {
            $(Response::$api(message) => {
                $(visit_path!($visit, message, $($field)+);)+
            })+
        }
    };
}

/// Calls `visit` with every error code in a response. A row lists the paths to an API's error
/// codes.
fn visit_error_codes(response: &Response, visit: &dyn Fn(i16)) {
    visit_response! {
        visit, response,
        Produce: topics.partitions.error_code;
        Fetch: error_code, topics.partitions.error_code;
        ListOffsets: topics.partitions.error_code;
        Metadata: error_code, topics.error_code, topics.partitions.error_code;
        OffsetCommit: topics.partitions.error_code;
        OffsetFetch: error_code, groups.error_code, topics.partitions.error_code, groups.topics.partitions.error_code;
        FindCoordinator: error_code, coordinators.error_code;
        JoinGroup: error_code;
        Heartbeat: error_code;
        LeaveGroup: error_code, members.error_code;
        SyncGroup: error_code;
        DescribeGroups: groups.error_code;
        ListGroups: error_code;
        SaslHandshake: error_code;
        ApiVersions: error_code;
        CreateTopics: topics.error_code;
        DeleteTopics: responses.error_code;
        DeleteRecords: topics.partitions.error_code;
        InitProducerId: error_code;
        OffsetForLeaderEpoch: topics.partitions.error_code;
        AddPartitionsToTxn: error_code,
            results_by_topic_v3_and_below.results_by_partition.partition_error_code,
            results_by_transaction.topic_results.results_by_partition.partition_error_code;
        AddOffsetsToTxn: error_code;
        EndTxn: error_code;
        WriteTxnMarkers: markers.topics.partitions.error_code;
        TxnOffsetCommit: topics.partitions.error_code;
        DescribeAcls: error_code;
        CreateAcls: results.error_code;
        DeleteAcls: filter_results.error_code, filter_results.matching_acls.error_code;
        DescribeConfigs: results.error_code;
        AlterConfigs: responses.error_code;
        AlterReplicaLogDirs: results.partitions.error_code;
        DescribeLogDirs: error_code, results.error_code;
        SaslAuthenticate: error_code;
        CreatePartitions: results.error_code;
        CreateDelegationToken: error_code;
        RenewDelegationToken: error_code;
        ExpireDelegationToken: error_code;
        DescribeDelegationToken: error_code;
        DeleteGroups: results.error_code;
        ElectLeaders: error_code, replica_election_results.partition_result.error_code;
        IncrementalAlterConfigs: responses.error_code;
        AlterPartitionReassignments: error_code, responses.partitions.error_code;
        ListPartitionReassignments: error_code;
        OffsetDelete: error_code, topics.partitions.error_code;
        DescribeClientQuotas: error_code;
        AlterClientQuotas: entries.error_code;
        DescribeUserScramCredentials: error_code, results.error_code;
        AlterUserScramCredentials: results.error_code;
        DescribeQuorum: error_code, topics.partitions.error_code;
        UpdateFeatures: error_code, results.error_code;
        DescribeCluster: error_code;
        DescribeProducers: topics.partitions.error_code;
        UnregisterBroker: error_code;
        UnregisterController: error_code;
        DescribeTransactions: transaction_states.error_code;
        ListTransactions: error_code;
        ConsumerGroupHeartbeat: error_code;
        ConsumerGroupDescribe: groups.error_code;
        DescribeTopicPartitions: topics.error_code, topics.partitions.error_code;
        AddRaftVoter: error_code;
        RemoveRaftVoter: error_code;
        ShareFetch: error_code, responses.partitions.error_code, responses.partitions.acknowledge_error_code;
        ShareGroupHeartbeat: error_code;
        ShareGroupDescribe: groups.error_code;
        ShareAcknowledge: error_code, responses.partitions.error_code;
        DescribeShareGroupOffsets: groups.error_code, groups.topics.partitions.error_code;
        AlterShareGroupOffsets: error_code, responses.partitions.error_code;
        DeleteShareGroupOffsets: error_code, responses.error_code;
        InitializeShareGroupState: results.partitions.error_code;
        ReadShareGroupState: results.partitions.error_code;
        WriteShareGroupState: results.partitions.error_code;
        DeleteShareGroupState: results.partitions.error_code;
        ReadShareGroupStateSummary: results.partitions.error_code;
        StreamsGroupHeartbeat: error_code;
        StreamsGroupDescribe: groups.error_code;
        StreamsGroupTopologyDescriptionUpdate: error_code;
        GetTelemetrySubscriptions: error_code;
        PushTelemetry: error_code;
        ListConfigResources: error_code;
    }
}

#[cfg(test)]
mod tests {
    use tailwater_wire::messages::MetadataResponse;
    use tailwater_wire::messages::metadata_response::{
        MetadataResponsePartition, MetadataResponseTopic,
    };

    use super::*;

    #[test]
    fn counts_each_nested_error_and_ignores_success() {
        let partition = |code| MetadataResponsePartition::default().with_error_code(code);
        let topics = vec![
            MetadataResponseTopic::default().with_error_code(3),
            MetadataResponseTopic::default().with_partitions([5, 0, 5].map(partition).to_vec()),
        ];
        let errors = RequestErrors::default();
        let response = MetadataResponse::default().with_topics(topics);
        errors.count_response(&Response::Metadata(response));
        let error = |code| ApiError {
            api: ApiKey::Metadata,
            code,
        };
        let expected = [(error(3), 1), (error(5), 2)];
        assert_eq!(errors.counts(), ErrorCounts::from(expected));
    }

    #[test]
    fn names_errors_like_kafka() {
        assert_eq!(error_name(-1), "UNKNOWN_SERVER_ERROR");
        assert_eq!(error_name(6), "NOT_LEADER_OR_FOLLOWER");
        assert_eq!(error_name(30_000), "30000");
    }
}
