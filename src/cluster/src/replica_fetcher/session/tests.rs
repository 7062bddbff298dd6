use tailwater_client::kafka_protocol::messages::fetch_response::FetchableTopicResponse;
use uuid::Uuid;

use super::*;
use crate::replica_fetcher::response::tests::records;

const TOPIC: Uuid = Uuid::from_u128(7);
const PARAMS: RequestParams = RequestParams {
    replica: ReplicaId {
        broker_id: 2,
        broker_epoch: 9,
    },
    wait_max: Duration::from_millis(500),
    partition_bytes_max: 10,
    response_bytes_max: 10,
};

fn put(session: &mut FetchSession<()>, partition: i32, offset: i64) {
    let position = Position {
        leader_epoch: 1,
        offset,
        last_epoch: 1,
        log_start: 0,
    };
    session.put(TopicPartition::new(TOPIC, partition), position, ());
}

fn response(partitions: &[i32]) -> FetchResponse {
    let data = |index: &i32| PartitionData::default().with_partition_index(*index);
    let topic = FetchableTopicResponse::default()
        .with_topic_id(TOPIC)
        .with_partitions(partitions.iter().map(data).collect());
    FetchResponse::default()
        .with_session_id(5)
        .with_responses(vec![topic])
}

fn listed(request: &FetchRequest) -> Vec<i32> {
    let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|of| of.partition).collect()
}

/// Returns an established session with partitions 0, 1 and 2.
fn established() -> FetchSession<()> {
    let mut session = FetchSession::new();
    (0..3).for_each(|partition| put(&mut session, partition, 0));
    let request = session.request(PARAMS);
    assert_eq!(
        (request.session_epoch, listed(&request)),
        (0, vec![0, 1, 2])
    );
    session.accept(&request, response(&[0, 1, 2])).unwrap();
    session
}

#[test]
fn incremental_request_lists_only_changes() {
    let mut session = established();
    put(&mut session, 0, 0);
    put(&mut session, 1, 4);
    session.remove(TopicPartition::new(TOPIC, 2));
    let request = session.request(PARAMS);
    assert_eq!((request.session_id, request.session_epoch), (5, 1));
    assert_eq!(listed(&request), [1]);
    assert_eq!(request.forgotten_topics_data[0].partitions, [2]);
    assert!(session.accept(&request, response(&[])).unwrap().is_empty());
    session.repeat(TopicPartition::new(TOPIC, 0));
    assert_eq!(listed(&session.request(PARAMS)), [0]);
}

#[test]
fn lost_response_or_lost_session_leads_to_full_request() {
    let mut session = established();
    session.request(PARAMS);
    assert_eq!(listed(&session.request(PARAMS)), [0, 1, 2]);

    let mut session = established();
    let request = session.request(PARAMS);
    let lost = response(&[]).with_error_code(error_code::FETCH_SESSION_ID_NOT_FOUND);
    assert!(session.accept(&request, lost.clone()).unwrap().is_empty());
    let request = session.request(PARAMS);
    assert_eq!(
        (request.session_epoch, listed(&request)),
        (0, vec![0, 1, 2])
    );
    assert!(
        session.accept(&request, lost).is_err(),
        "a full request has no session to lose"
    );
}

#[test]
fn rejects_responses_that_do_not_match_the_request() {
    let with_batches = |batches: &[(i64, i32)]| {
        let mut response = response(&[0]);
        response.responses[0].partitions[0].records = Some(records(batches));
        response
    };
    let accepts = |response| {
        let mut session = established();
        let request = session.request(PARAMS);
        session.accept(&request, response).is_ok()
    };
    assert!(!accepts(response(&[3])));
    assert!(!accepts(response(&[1, 1])));
    assert!(!accepts(response(&[1]).with_session_id(6)));
    assert!(!accepts(with_batches(&[(0, 1), (2, 1)])));
    assert!(
        accepts(with_batches(&[(0, 1)])),
        "a single batch may exceed the limit"
    );

    let mut session = established();
    session.reset();
    let request = session.request(PARAMS);
    assert!(session.accept(&request, response(&[0, 1])).is_err());
}
