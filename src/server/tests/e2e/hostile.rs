//! Tests of malformed input: the server closes the connection or returns Kafka's error, and keeps
//! serving.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{GroupId, JoinGroupRequest};
use kafka_protocol::protocol::StrBytes;
use tailwater_server::ServerConfig;
use tailwater_shards::{now, sleep};

use crate::client::{Client, encode};
use crate::cluster::{Cluster, config};
use crate::requests::*;

/// Builds a request frame from the header fields and `body`.
fn frame(api_key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    let mut frame = BytesMut::new();
    frame.put_i32(i32::try_from(10 + body.len()).unwrap());
    frame.put_i16(api_key);
    frame.put_i16(version);
    frame.put_i32(7);
    frame.put_i16(0);
    frame.extend_from_slice(body);
    frame.to_vec()
}

/// Sends `bytes` on a new connection and returns the response, if any.
fn response_to(cluster: &mut Cluster, bytes: Vec<u8>) -> Option<bytes::Bytes> {
    cluster.client(move |client| async move {
        client.send_raw(&bytes).await;
        client.frame().await
    })
}

fn still_serves(cluster: &mut Cluster) {
    cluster.client(|client| async move {
        let known = client.call(METADATA, &metadata(&[], false)).await;
        assert_eq!(known.brokers.len(), 1);
    });
}

#[test]
fn malformed_requests_close_connection() {
    let mut cluster = Cluster::start(1, config(2));
    let metadata = 3;
    for (bytes, what) in [
        (vec![0xff; 4], "a negative length"),
        (vec![0; 4], "a zero length"),
        (
            0x7fff_ffff_i32.to_be_bytes().to_vec(),
            "a length above the limit",
        ),
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), "another protocol"),
        (vec![0, 0, 0, 2, 0, 18], "half a header"),
        (frame(999, 0, &[]), "an unknown API"),
        (frame(metadata, 99, &[]), "an unknown version"),
        (frame(metadata, -1, &[]), "a negative version"),
        (
            frame(0, 2, &[0, 1, 0, 0, 0, 0, 0, 0, 0, 0]),
            "a Produce before version 3",
        ),
        (frame(metadata, 0, &[]), "a truncated body"),
        (
            frame(metadata, 0, &[0x7f, 0xff, 0xff, 0xff]),
            "a count larger than the frame",
        ),
        (
            frame(metadata, 0, &[0xff, 0xff, 0xff, 0xff]),
            "null in a non-nullable field",
        ),
        (frame(18, 3, &[0, 2]), "a string longer than the frame"),
        (frame(11, 0, &[]), "a JoinGroup request without a body"),
    ] {
        assert_eq!(response_to(&mut cluster, bytes), None, "{what}");
        still_serves(&mut cluster);
    }
}

#[test]
fn every_truncation_of_a_produce_ends_the_connection_or_gets_an_error() {
    let mut cluster = Cluster::start(2, config(2));
    cluster.client(|client| async move { create_topic(&client, "t", 1).await });
    let whole = encode(PRODUCE, 1, &produce("t", 0, -1, batch(&[b"value"])));
    for cut in 4..whole.len() - 1 {
        let body = &whole[4..cut];
        let length = i32::try_from(body.len()).unwrap();
        let bytes = [&length.to_be_bytes()[..], body].concat();
        assert_eq!(response_to(&mut cluster, bytes), None, "cut at {cut}");
    }
    cluster.client(|client| async move {
        let found = client.call(LIST_OFFSETS, &list_offsets("t", 0, -1)).await;
        assert_eq!(
            found.topics[0].partitions[0].offset, 0,
            "no truncated request was appended"
        );
    });
}

#[test]
fn unknown_api_versions_version_gets_v0_response() {
    let mut cluster = Cluster::start(3, config(1));
    for version in [-1, 6, 99] {
        let body: &[u8] = if version < 0 { &[] } else { &[0, 1, 1, 0] };
        let response = response_to(&mut cluster, frame(18, version, body)).expect("a response");
        assert_eq!(
            response[..],
            [0, 0, 0, 7, 0, 35, 0, 0, 0, 1, 0, 18, 0, 0, 0, 5],
            "{version}"
        );
    }
}

#[test]
fn a_connection_that_dies_in_the_middle_of_a_frame_costs_nothing() {
    let mut cluster = Cluster::start(4, config(2));
    for _ in 0..50 {
        cluster.client(|client| async move {
            let large = [&(64_i32 << 20).to_be_bytes()[..], &[0; 10_000]].concat();
            client.send_raw(&large).await;
            client.close();
        });
    }
    still_serves(&mut cluster);
}

#[test]
fn server_survives_connection_churn() {
    let mut cluster = Cluster::start(5, config(2));
    cluster.client(|client| async move { create_topic(&client, "t", 2).await });
    for index in 0..50 {
        cluster.simulation.spawn("visitor", async move {
            let client = Client::connect().await;
            if index % 2 == 0 {
                client
                    .send(FETCH, &fetch("t", index % 4 / 2, 0, 1, 60_000))
                    .await;
            } else {
                client
                    .send(PRODUCE, &produce("t", index % 4 / 2, -1, batch(&[b"x"])))
                    .await;
            }
            client.close();
        });
    }
    cluster.simulation.run_for(Duration::from_secs(10));
    still_serves(&mut cluster);
}

/// A server with 3.5 MiB for large frames.
fn small() -> ServerConfig {
    ServerConfig {
        memory_bytes: 16 << 20,
        ..config(1)
    }
}

/// Measures the latency of a 3 MiB request, ignoring its result.
async fn large_request() -> Duration {
    let client = Client::connect().await;
    let before = now();
    let too_large = Bytes::from(vec![0; 3 << 20]);
    client.call(PRODUCE, &produce("t", 0, -1, too_large)).await;
    now() - before
}

#[test]
fn waiting_join_does_not_hold_frame_memory() {
    let mut config = small();
    let delay = "group.initial.rebalance.delay.ms".to_owned();
    config.broker.insert(delay, "3000".to_owned());
    let mut cluster = Cluster::start(6, config);
    cluster.client(|client| async move {
        create_topic(&client, "t", 1).await;
        let text = StrBytes::from_static_str;
        let coordinator = kafka_protocol::messages::FindCoordinatorRequest::default();
        client.call(0, &coordinator.with_key(text("g"))).await;
        sleep(Duration::from_secs(1)).await;
        let protocol = JoinGroupRequestProtocol::default()
            .with_name(text("range"))
            .with_metadata(Bytes::from(vec![0; 900_000]));
        let join = JoinGroupRequest::default()
            .with_group_id(GroupId(text("g")))
            .with_session_timeout_ms(10_000)
            .with_rebalance_timeout_ms(60_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        let id = client.send(3, &join).await;
        sleep(Duration::from_secs(1)).await;
        assert!(large_request().await < Duration::from_secs(1));
        let before = now();
        let joined = client.receive::<JoinGroupRequest>(3, id).await;
        assert!(
            now() - before > Duration::from_secs(1),
            "the join was still waiting"
        );
        assert_eq!(joined.error_code, 0);
    });
}

#[test]
fn waiting_fetch_does_not_hold_frame_memory() {
    let mut cluster = Cluster::start(7, small());
    cluster.client(|client| async move {
        create_topic(&client, "t", 1).await;
        let before = now();
        client.call(FETCH, &fetch("t", 0, 0, 1, 5_000)).await;
        assert!(
            now() - before >= Duration::from_secs(5),
            "a small fetch waits"
        );
        // Repeat the same partition many times; the last entry wins.
        let mut large = fetch("t", 0, 0, 1, 60_000);
        let wanted = large.topics[0].partitions[0].clone();
        large.topics[0].partitions = vec![wanted; 15_000];
        let id = client.send(FETCH, &large).await;
        sleep(Duration::from_millis(100)).await;
        assert!(large_request().await < Duration::from_secs(1));
        let before = now();
        client
            .receive::<kafka_protocol::messages::FetchRequest>(FETCH, id)
            .await;
        assert!(
            now() - before < Duration::from_secs(1),
            "a fetch too large for the long-poll pool returns immediately"
        );
    });
}

#[test]
fn accepts_non_utf8_client_id() {
    let mut cluster = Cluster::start(1, config(1));
    let api_versions = b"\0\0\0\x0c\0\x12\0\0\0\0\0\x07\0\x02\xff\xfe";
    let response = response_to(&mut cluster, api_versions.to_vec()).expect("a response");
    assert_eq!(response[..6], [0, 0, 0, 7, 0, 0]);
}
