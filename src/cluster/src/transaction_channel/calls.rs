//! Builds the WriteTxnMarkers and AddPartitionsToTxn requests that a broker sends to other brokers,
//! and checks their responses.
//!
//! A *call* is one transaction's part of a request: a [`MarkerCall`] or an [`AddPartitionsCall`].
//! The queue combines several calls with [`Call::request`], and splits the response with
//! [`Call::outputs`]. A response must list the requested transactions and partitions in the same
//! order, or all of it is rejected.

use tailwater_broker::transaction::{AddPartitions, MarkerTarget, Partitions, TransactionError};
use tailwater_client::kafka_protocol::messages::add_partitions_to_txn_request::{
    AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
};
use tailwater_client::kafka_protocol::messages::add_partitions_to_txn_response::AddPartitionsToTxnResult;
use tailwater_client::kafka_protocol::messages::write_txn_markers_request::{
    WritableTxnMarker, WritableTxnMarkerTopic,
};
use tailwater_client::kafka_protocol::messages::write_txn_markers_response::WritableTxnMarkerResult;
use tailwater_client::kafka_protocol::messages::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, WriteTxnMarkersRequest,
    WriteTxnMarkersResponse,
};
use tailwater_client::topic_name;
use tailwater_metadata::error_code::NONE;
use tailwater_record::TxnMarker;
use tailwater_wire::StrBytes;
use tailwater_wire::markers::{FENCING_TAG, encode_fencing};

use super::queue::Call;

/// The coordinator errors that are passed on. Any other error, such as a partition that the
/// coordinator does not know yet, becomes the retriable `CoordinatorNotAvailable`.
const FORWARDED_ERRORS: [TransactionError; 8] = [
    TransactionError::CoordinatorLoadInProgress,
    TransactionError::NotCoordinator,
    TransactionError::InvalidRequest,
    TransactionError::InvalidProducerIdMapping,
    TransactionError::ProducerFenced,
    TransactionError::ConcurrentTransactions,
    TransactionError::InvalidTxnState,
    TransactionError::LimitReached,
];

/// One marker for some partitions of a broker.
pub(super) struct MarkerCall {
    pub(super) marker: TxnMarker,
    pub(super) targets: Vec<MarkerTarget>,
}

impl MarkerCall {
    fn to_wire(&self) -> WritableTxnMarker {
        let topics = self.targets.chunk_by(|a, b| a.topic == b.topic);
        let topics = topics.map(|targets| {
            WritableTxnMarkerTopic::default()
                .with_name(topic_name(&targets[0].topic))
                .with_partition_indexes(targets.iter().map(|target| target.partition).collect())
        });
        let epochs: Vec<_> = self
            .targets
            .iter()
            .map(|target| target.leader_epoch)
            .collect();

        // A private tagged field carries each partition's expected leader epoch, and the fields of
        // the marker that version 1 of the request lacks.
        WritableTxnMarker::default()
            .with_producer_id(self.marker.producer_id.into())
            .with_producer_epoch(self.marker.producer_epoch)
            .with_transaction_result(self.marker.commits)
            .with_coordinator_epoch(self.marker.coordinator_epoch)
            .with_topics(topics.collect())
            .with_unknown_tagged_field(FENCING_TAG.into(), encode_fencing(&self.marker, &epochs))
    }

    /// Returns the error code of each target, or `None` if `result` is not for this marker and
    /// exactly these partitions.
    fn output(&self, result: &WritableTxnMarkerResult) -> Option<Vec<i16>> {
        if result.producer_id.0 != self.marker.producer_id {
            return None;
        }

        let mut targets = self.targets.iter();
        let mut codes = Vec::with_capacity(self.targets.len());
        for topic in &result.topics {
            for partition in &topic.partitions {
                let target = targets.next()?;
                if topic.name.as_str() != &*target.topic
                    || partition.partition_index != target.partition
                {
                    return None;
                }
                codes.push(partition.error_code);
            }
        }
        targets.next().is_none().then_some(codes)
    }
}

impl Call for MarkerCall {
    type Request = WriteTxnMarkersRequest;
    type Output = Vec<i16>;
    const VERSION: i16 = 1;

    fn partition_count(&self) -> usize {
        self.targets.len()
    }

    fn request(calls: &[Self]) -> WriteTxnMarkersRequest {
        WriteTxnMarkersRequest::default().with_markers(calls.iter().map(Self::to_wire).collect())
    }

    fn outputs(calls: &[Self], response: WriteTxnMarkersResponse) -> Option<Vec<Vec<i16>>> {
        let output = |(index, call): (usize, &Self)| call.output(response.markers.get(index)?);
        calls.iter().enumerate().map(output).collect()
    }
}

/// The addition or verification of one transaction's partitions.
pub(super) struct AddPartitionsCall {
    pub(super) add: AddPartitions,
    pub(super) verify_only: bool,
}

impl AddPartitionsCall {
    fn to_wire(&self) -> AddPartitionsToTxnTransaction {
        let topics = self.add.partitions.iter().map(|(name, indexes)| {
            AddPartitionsToTxnTopic::default()
                .with_name(topic_name(name))
                .with_partitions(indexes.iter().copied().collect())
        });
        AddPartitionsToTxnTransaction::default()
            .with_transactional_id(StrBytes::from_string(self.add.id.to_string()).into())
            .with_producer_id(self.add.producer_id.into())
            .with_producer_epoch(self.add.epoch)
            .with_verify_only(self.verify_only)
            .with_topics(topics.collect())
    }

    /// Returns the partitions that are not in the transaction, or the coordinator's error. Returns
    /// `None` if `result` is not for this transaction and exactly these partitions.
    fn output(
        &self,
        result: &AddPartitionsToTxnResult,
    ) -> Option<Result<Partitions, TransactionError>> {
        let partitions = || {
            result.topic_results.iter().flat_map(|topic| {
                let results = topic.results_by_partition.iter();
                results.map(|partition| (topic.name.as_str(), partition))
            })
        };

        let requested = self.add.partitions.iter();
        let requested = requested
            .flat_map(|(name, indexes)| indexes.iter().map(move |index| (&**name, *index)));
        if result.transactional_id.as_str() != &*self.add.id
            || !requested
                .eq(partitions().map(|(name, partition)| (name, partition.partition_index)))
        {
            return None;
        }

        // `TransactionAbortable` marks a partition that is not in the transaction. Any other error
        // fails the whole call.
        let mut missing = Partitions::new();
        for (name, partition) in
            partitions().filter(|(_, partition)| partition.partition_error_code != NONE)
        {
            let code = partition.partition_error_code;
            if code != TransactionError::TransactionAbortable.code() {
                let known = FORWARDED_ERRORS
                    .into_iter()
                    .find(|error| error.code() == code);
                return Some(Err(
                    known.unwrap_or(TransactionError::CoordinatorNotAvailable)
                ));
            }
            missing
                .entry(name.into())
                .or_default()
                .insert(partition.partition_index);
        }
        Some(Ok(missing))
    }
}

impl Call for AddPartitionsCall {
    type Request = AddPartitionsToTxnRequest;
    type Output = Result<Partitions, TransactionError>;
    /// Version 5 stands for `transaction.version` 2, the only one under which a broker adds
    /// partitions itself.
    const VERSION: i16 = 5;

    fn partition_count(&self) -> usize {
        self.add
            .partitions
            .values()
            .map(|indexes| indexes.len())
            .sum()
    }

    fn request(calls: &[Self]) -> AddPartitionsToTxnRequest {
        AddPartitionsToTxnRequest::default()
            .with_transactions(calls.iter().map(Self::to_wire).collect())
    }

    fn outputs(calls: &[Self], response: AddPartitionsToTxnResponse) -> Option<Vec<Self::Output>> {
        let results = &response.results_by_transaction;
        let output = |(index, call): (usize, &Self)| call.output(results.get(index)?);
        calls.iter().enumerate().map(output).collect()
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::frame_of;
    use tailwater_client::kafka_protocol::messages::add_partitions_to_txn_response::{
        AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
    };
    use tailwater_wire::{Request, RequestFrame};

    use super::*;

    #[test]
    fn receiver_decodes_the_fencing_fields_of_a_marker() {
        let marker = TxnMarker {
            producer_id: 7,
            producer_epoch: 3,
            commits: true,
            coordinator_epoch: 9,
            transaction_version: 2,
            decision_end: 1234,
        };
        let target = |(topic, partition, leader_epoch): (&str, i32, i32)| MarkerTarget {
            topic: topic.into(),
            partition,
            leader_epoch,
        };
        let targets = [("a", 0, 4), ("a", 2, 5), ("b", 1, 6)].map(target).to_vec();
        let request = MarkerCall::request(&[MarkerCall { marker, targets }]);
        let frame = frame_of(MarkerCall::VERSION, 1, &StrBytes::new(), &request)
            .unwrap()
            .slice(4..);
        let read = RequestFrame::decode(&frame).unwrap();
        let body = Request::decode(&read.header, frame.slice(read.body_offset..));
        let Ok(Request::WriteTxnMarkers(decoded)) = body else {
            panic!("the request was not decoded: {body:?}");
        };
        let decoded = &decoded.markers[0];
        assert_eq!(
            (decoded.marker, &decoded.leader_epochs[..]),
            (marker, &[4, 5, 6][..])
        );
        assert_eq!(
            decoded.topics,
            [("a".into(), vec![0, 2]), ("b".into(), vec![1])]
        );
    }

    #[test]
    fn verification_needs_a_result_for_every_partition() {
        let partitions =
            |indexes: &[i32]| Partitions::from([("t".into(), indexes.iter().copied().collect())]);
        let add = AddPartitions {
            id: "a".into(),
            producer_id: 7,
            epoch: 0,
            version: 0,
            partitions: partitions(&[0, 1]),
        };
        let call = AddPartitionsCall {
            add,
            verify_only: true,
        };
        let output = |codes: &[i16]| {
            let results = codes.iter().zip(0..).map(|(code, index)| {
                AddPartitionsToTxnPartitionResult::default()
                    .with_partition_index(index)
                    .with_partition_error_code(*code)
            });
            let topic = AddPartitionsToTxnTopicResult::default()
                .with_name(topic_name("t"))
                .with_results_by_partition(results.collect());
            let result = AddPartitionsToTxnResult::default()
                .with_transactional_id(StrBytes::from("a").into())
                .with_topic_results(vec![topic]);
            call.output(&result)
        };
        assert_eq!(output(&[0, 0]), Some(Ok(Partitions::new())));
        assert_eq!(output(&[0, 120]), Some(Ok(partitions(&[1]))));
        assert_eq!(
            output(&[90, 90]),
            Some(Err(TransactionError::ProducerFenced))
        );
        assert_eq!(
            output(&[55, 3]),
            Some(Err(TransactionError::CoordinatorNotAvailable))
        );
        assert_eq!(output(&[0]), None);
    }
}
