//! Tests that no request exhausts a broker's memory or occupies a shard (server thread) for long.
//!
//! For every API, `violations` builds the largest requests that the broker accepts, and `measure`
//! records what handling them allocates. These tests walk the API table, so a new API is covered as
//! soon as it is served.
//!
//! The simulator runs one task poll at a time, which gives exact allocation counts per poll. Those
//! counts stand in for time, which tests never assert.

mod inflate;
mod state;
mod validation;

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use kafka_protocol::messages::DescribeGroupsRequest;
use kafka_protocol::protocol::StrBytes;
use tailwater_client::Frame;
use tailwater_record::{BatchBuilder, Codec, Compression, NewRecord};
use tailwater_shards::sim::StepKind;
use tailwater_wire::{ApiKey, prevalidate};
use uuid::Uuid;

use self::inflate::{Fill, Inflated, Schema};
use self::state::{BIG, populate};
use crate::client::{Client, encode};
use crate::cluster::{Cluster, config};
use crate::requests::*;

const POLICY_VIOLATION: i16 = 44;
const REQUEST_TIMED_OUT: i16 = 7;

/// The most memory that a request may need in decoded form on the test's broker. The broker rejects
/// a request whose estimate is higher.
const WORKING_BYTES_MAX: usize = 8 << 20;

/// The most that one request may allocate at a time, including its frame and its response. The
/// broker has 128 MiB.
const PEAK_BYTES_MAX: i64 = 32 << 20;

/// The most allocations in one poll. Loops over a request's elements yield every few hundred
/// elements, but one coordinator step is atomic and makes a few allocations for each of up to
/// 16,000 elements.
const POLL_ALLOCATIONS_MAX: u64 = 80_000;

/// The resources that handling one request used.
#[derive(Debug, Default)]
struct Usage {
    /// The peak of allocated bytes, less what the request left behind as state.
    peak_bytes: i64,
    /// The most allocations in one poll on a shard, and the task that made them.
    poll_allocations: (u64, &'static str),
    /// The number of polls that simulate jobs on worker threads.
    worker_jobs: usize,
    /// False if the broker closed the connection instead.
    has_response: bool,
}

/// Starts a server that enforces ACLs. `allow_everyone` decides whether a resource without ACLs is
/// open to all clients or to none.
fn start(allow_everyone: bool) -> Cluster {
    let mut config = config(2);
    let authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let settings = [
        ("authorizer.class.name", authorizer),
        (
            "allow.everyone.if.no.acl.found",
            &allow_everyone.to_string(),
        ),
        ("offsets.topic.num.partitions", "4"),
        ("transaction.state.log.num.partitions", "4"),
        ("group.initial.rebalance.delay.ms", "0"),
    ];
    let settings = settings.map(|(key, value)| (key.to_owned(), value.to_owned()));
    config.broker.extend(settings);
    Cluster::start(1, config)
}

/// Sends `frame` on a new connection, and measures every step until the response has been read.
fn measure(cluster: &mut Cluster, frame: Bytes) -> Usage {
    // After each step of the simulation, `shard_task` names the server's task that was polled, if
    // any.
    let shard_task = Rc::new(Cell::new(None));
    let outcome = Rc::new(Cell::new(None));
    let polled = Rc::clone(&shard_task);
    cluster.simulation.on_step(move |step| {
        polled.set(match step.kind {
            StepKind::Polled { process, task, .. } => process.map(|_| task),
            StepKind::Event => None,
        });
    });

    // Send the request from a client task.
    let done = Rc::clone(&outcome);
    let sent = frame.clone();
    let _client = cluster.simulation.spawn("client", async move {
        done.set(Some(
            Client::connect().await.exchange_discarding(sent).await,
        ));
    });

    // Run the simulation one step at a time, and count each step's allocations.
    let mut usage = Usage::default();
    let mut allocated = 0;
    while outcome.get().is_none() {
        let step = allocation_counter::measure(|| assert!(cluster.simulation.step_once()));
        usage.peak_bytes = usage.peak_bytes.max(allocated + step.bytes_max as i64);
        allocated += step.bytes_current;
        match shard_task.get() {
            Some("worker thread") => usage.worker_jobs += 1,
            Some(task) => {
                usage.poll_allocations = usage.poll_allocations.max((step.count_total, task))
            }
            None => {}
        }
    }

    // What is still allocated has become broker state, and is not the cost of handling the request.
    usage.peak_bytes -= allocated.max(0);
    usage.has_response = outcome.get() == Some(true);
    usage
}

impl Usage {
    fn is_within_limits(&self) -> bool {
        self.peak_bytes <= PEAK_BYTES_MAX && self.poll_allocations.0 <= POLL_ALLOCATIONS_MAX
    }
}

/// Inflates every array of every version of `api` to the largest size that the broker accepts, and
/// returns the cases that exceed the limits.
fn violations(cluster: &mut Cluster, api: ApiKey, topic_id: Uuid, fill: Fill) -> Vec<String> {
    let records = batch(&[b"value"]);
    let mut found = Vec::new();
    let served = api.row().served;
    // All versions share a handler, so only `Fill::Repeated` runs against every version. The other
    // ways to fill an array run against the oldest and the newest.
    let is_tested =
        |version: &i16| fill == Fill::Repeated || [served.min, served.max].contains(version);
    for version in served.iter().filter(is_tested) {
        let schema = Schema::of(api, version);
        for array in &schema.arrays() {
            let request = |count| Inflated {
                array,
                count,
                fill,
                topic_id,
                records: &records,
            };
            let cost = |count| {
                prevalidate::working_bytes(api, version, &schema.body(&request(count)), usize::MAX)
                    .unwrap()
            };
            // With long names, even the smallest topology is too large.
            let Some(room) = WORKING_BYTES_MAX.checked_sub(cost(1)) else {
                assert!(!measure(cluster, schema.frame(&request(1))).has_response);
                continue;
            };
            // Later elements have longer names and cost more, so the first guess can be too high.
            let per_element = (cost(101) - cost(1)) / 100;
            let mut count = room / per_element * 95 / 100;
            while cost(count) > WORKING_BYTES_MAX {
                count = count * 95 / 100;
            }
            let usage = measure(cluster, schema.frame(&request(count)));
            let case = format!("{api:?} v{version} {array} x {count}, {fill:?}: {usage:?}");
            if !usage.is_within_limits() || !usage.has_response {
                found.push(case);
            }
        }
    }
    found
}

fn apis_with_arrays() -> impl Iterator<Item = ApiKey> {
    let has_arrays = |api: &ApiKey| {
        let mut versions = api.row().served.iter();
        versions.any(|version| !Schema::of(*api, version).arrays().is_empty())
    };
    ApiKey::ALL.iter().copied().filter(has_arrays)
}

fn check_with_large_state(fill: Fill) {
    let mut found = Vec::new();
    for api in apis_with_arrays() {
        let mut cluster = start(true);
        let topic_id = cluster.client(move |client| async move { populate(&client, api).await });
        found.extend(violations(&mut cluster, api, topic_id, fill));
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn repeating_a_large_resource_stays_within_limits() {
    check_with_large_state(Fill::Repeated);
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn naming_many_resources_stays_within_limits() {
    check_with_large_state(Fill::Distinct);
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn long_names_stay_within_limits() {
    check_with_large_state(Fill::LongNames);
}

#[test]
fn denied_requests_stay_within_limits() {
    let mut cluster = start(false);
    let check = |api| violations(&mut cluster, api, Uuid::max(), Fill::Distinct);
    let found: Vec<String> = apis_with_arrays().flat_map(check).collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn request_with_too_many_elements_is_rejected_before_decoding() {
    let mut cluster = start(true);
    for api in apis_with_arrays() {
        let version = api.row().served.max;
        let schema = Schema::of(api, version);
        for array in &schema.arrays() {
            let request = |count| Inflated {
                array,
                count,
                fill: Fill::Repeated,
                topic_id: Uuid::max(),
                records: b"",
            };
            let cost = |count| {
                let body = schema.body(&request(count));
                prevalidate::working_bytes(api, version, &body, usize::MAX).unwrap()
            };
            let frame = schema.frame(&request(2 * WORKING_BYTES_MAX / (cost(2) - cost(1))));
            let limit = 3 * frame.len() as i64 + (1 << 20);
            let usage = measure(&mut cluster, frame);
            assert!(
                !usage.has_response && usage.peak_bytes < limit,
                "{api:?} {array}: {usage:?}"
            );
        }
    }
}

#[test]
fn request_with_too_many_tagged_fields_is_rejected() {
    let mut cluster = start(true);
    let tags = |count| Frame::bare().varint(count).raw(&[9, 0].repeat(count)).end();
    let request = |header_tags, body_tags| {
        let header = Frame::request(ApiKey::ListGroups as i16, 3, "test").raw(&tags(header_tags));
        Bytes::from(header.raw(&tags(body_tags)).end())
    };
    assert!(measure(&mut cluster, request(10, 10)).has_response);
    assert!(!measure(&mut cluster, request(1_000_000, 0)).has_response);
    assert!(!measure(&mut cluster, request(0, 1_000_000)).has_response);
}

#[test]
fn describe_groups_returns_what_fits_and_an_error_for_the_rest() {
    let mut cluster = start(true);
    cluster.client(|client| async move {
        populate(&client, ApiKey::DescribeGroups).await;
        let groups = vec![StrBytes::from_static_str(BIG).into(); 10_000];
        let request = DescribeGroupsRequest::default().with_groups(groups);
        let groups = client.call(6, &request).await.groups;
        let (described, rejected) = groups.split_at(8);
        assert!(
            described
                .iter()
                .all(|group| group.members[0].member_metadata.len() == 500_000)
        );
        assert!(
            rejected
                .iter()
                .all(|group| group.error_code == POLICY_VIOLATION)
        );
        assert_eq!(rejected.len(), 9_992);
    });
}

/// Returns a small zstd batch with one record of `bytes` zeros.
fn compressible_batch(bytes: usize) -> Bytes {
    let mut batch = BatchBuilder::new();
    batch.push(NewRecord {
        timestamp: 1_000,
        value: Some(&vec![0; bytes]),
        ..NewRecord::default()
    });
    batch.compression(Compression::of(Codec::Zstd)).build()
}

#[test]
fn large_decompression_runs_on_a_worker_thread_and_keeps_the_order() {
    let mut cluster = start(true);
    cluster.client(|client| async move { create_topic(&client, "t", 1).await });
    let batches = [
        compressible_batch(16 << 20),
        compressible_batch(1 << 20),
        batch(&[b"plain"]),
    ];
    let request = produce_many("t", -1, batches.clone().map(|batch| (0, batch)).into());
    assert_eq!(
        measure(&mut cluster, encode(PRODUCE, 1, &request)).worker_jobs,
        1
    );
    let search = encode(LIST_OFFSETS, 1, &list_offsets("t", 0, 0));
    assert_eq!(measure(&mut cluster, search).worker_jobs, 1);
    cluster.client(|client| async move {
        let stored = fetched(&client.call(FETCH, &fetch("t", 0, 0, 1, 0)).await);
        let lengths: Vec<usize> = stored.iter().map(|(_, batch)| batch.len()).collect();
        assert_eq!(lengths, batches.map(|batch| batch.len()));
        let found = client.call(LIST_OFFSETS, &list_offsets("t", 0, 0)).await;
        assert_eq!(found.topics[0].partitions[0].offset, 0);
    });
}

#[test]
fn batches_that_grow_when_recompressed_are_limited_per_request() {
    let mut cluster = start(true);
    cluster.client(|client| async move {
        let topic = create("t", 1, &[("compression.type", "uncompressed")]);
        client.call(CREATE_TOPICS, &topic).await;
        let request = produce_many("t", -1, vec![(0, compressible_batch(1_000_000)); 500]);
        let response = client.call(PRODUCE, &request).await;
        let (stored, retriable) = response.responses[0].partition_responses.split_at(17);
        assert!(stored.iter().all(|result| result.error_code == 0));
        assert!(
            retriable
                .iter()
                .all(|result| result.error_code == REQUEST_TIMED_OUT)
        );
    });
}
