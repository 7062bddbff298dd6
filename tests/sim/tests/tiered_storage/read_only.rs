//! A read-only broker on the bucket of a running broker.

use tailwater_partition::Partition;
use tailwater_record::BatchBuilder;
use tailwater_shards::Counter;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::messages::{self as m, create_acls_request, delete_acls_request};
use tailwater_sim::cluster::{
    ClusterSpec, CoordinatorKey, FetchFrom, Isolation, ProducerSession, RequestError,
    ResponseError, build_batch, text,
};

use crate::fixture::{A, B, BROKER, PARTITION, TOPIC, Tiered, any_epoch, ms};

const AUTHORIZER_KEY: &str = "authorizer.class.name";

fn source() -> Tiered {
    let spec = ClusterSpec::standalone()
        .with(
            AUTHORIZER_KEY,
            "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        )
        .with("allow.everyone.if.no.acl.found", "true")
        .with("offsets.topic.num.partitions", "1");
    let mut tiered = Tiered::new(spec, true).started();
    tiered.create(&[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered
}

fn set_read_only(tiered: &mut Tiered, node: i32) {
    tiered
        .config_mut(node)
        .remote
        .as_mut()
        .unwrap()
        .is_read_only = true;
}

fn start_reader(tiered: &mut Tiered) -> i32 {
    let node = tiered.add_node(2);
    tiered.config_mut(node).cluster = None;
    set_read_only(tiered, node);
    tiered.restart(node);
    node
}

/// Returns the values of all records that `node` serves for partition 0 of `topic`.
fn read(tiered: &mut Tiered, node: i32, topic: &'static str) -> Result<Vec<String>, RequestError> {
    tiered.run(async move |client| {
        let mut values = Vec::new();
        let isolation = Isolation::ReadCommitted;
        let mut from = FetchFrom {
            wait_ms: 500,
            ..FetchFrom::new(0, isolation)
        };
        from.offset = client
            .list_offset(any_epoch(node), (topic, 0), -2, isolation)
            .await?;
        loop {
            let fetched = client.fetch(any_epoch(node), (topic, 0), from).await?;
            if fetched.batches.is_empty() {
                return Ok(values);
            }
            values.extend(
                fetched
                    .records
                    .iter()
                    .map(|record| String::from_utf8_lossy(&record.value).into_owned()),
            );
            from.offset = fetched.next_offset;
        }
    })
}

fn is_error<T>(result: Result<T, RequestError>, expected: ResponseError) -> bool {
    result.err() == RequestError::check(expected.code()).err()
}

fn startup_failure(tiered: &mut Tiered, node: i32) -> String {
    tiered.kill(node);
    tiered.allow_exit(node, true);
    tiered.start(node);
    tiered.wait_for("startup to fail", |tiered| tiered.failure(node).is_some());
    tiered.failure(node).unwrap()
}

#[test]
fn follows_records_and_topics_without_writing_to_the_bucket() {
    let mut tiered = source();
    let reader = start_reader(&mut tiered);
    let mut expected = written_values(&tiered);
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap(), expected);

    tiered.send(BROKER, -1, "later").unwrap();
    tiered
        .run(async |client| client.delete_records(BROKER, PARTITION, 4).await)
        .unwrap();
    expected = [&expected[4..], &["later".to_owned()]].concat();
    tiered.bucket.inject(BucketFault::Denied);
    tiered.wait_for_counter(reader, Counter::ReadOnlyRefreshErrors);
    tiered.bucket.heal();
    tiered.run_for(ms(3000));
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap(), expected);

    // The topic is replaced by a compacted one, which is served from its snapshot.
    tiered.run(async |client| {
        client.delete_topic(BROKER, TOPIC).await.unwrap();
        let configs = [("cleanup.policy", "compact")];
        client
            .create_topic(BROKER, TOPIC, &[&[BROKER]], &configs)
            .await
            .unwrap();
    });
    tiered.send(BROKER, -1, "compacted").unwrap();
    tiered.run_for(ms(3000));
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap(), ["compacted"]);
    let writes = [Counter::RemotePutRequests, Counter::RemoteDeleteRequests];
    assert_eq!(
        writes.map(|counter| tiered.counter(reader, counter)),
        [0, 0]
    );
}

fn written_values(tiered: &Tiered) -> Vec<String> {
    tiered
        .written
        .iter()
        .map(|(_, value)| value.clone())
        .collect()
}

fn wait_for_end_offset(tiered: &mut Tiered, node: i32, end: i64) {
    tiered.wait_for("the read-only broker to catch up", |tiered| {
        tiered.inspect(node, Partition::log_end) == Some(end)
    });
}

#[test]
fn follows_a_cluster_across_a_leader_change() {
    let mut tiered = Tiered::cluster();
    tiered.create(&[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    let reader = start_reader(&mut tiered);
    let mut expected = written_values(&tiered);
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap(), expected);

    // The fixture's helpers would also ask the read-only broker for the leader.
    tiered.kill(A);
    tiered.wait_for("a new leader", |tiered| {
        tiered.inspect(B, Partition::is_leader) == Some(true)
    });
    assert_eq!(tiered.send(B, -1, "later"), Ok(6));
    expected.push("later".to_owned());
    wait_for_end_offset(&mut tiered, reader, 7);
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap(), expected);
    tiered.check_no_alarm();
}

/// Begins a transaction with one record, whose value is `id`.
fn begin_transaction(tiered: &mut Tiered, id: &'static str) -> ProducerSession {
    tiered.retry("begin a transaction", async move |client| {
        let node = client
            .find_coordinator(CoordinatorKey::Transaction(id))
            .await?;
        let session = client.init_producer(node, Some(id), true).await?;
        let batch = build_batch(session.batch(0), [(id, id)]);
        client
            .produce(BROKER, PARTITION, -1, Some(&session), batch)
            .await?;
        Ok(session)
    })
}

fn end_transaction(tiered: &mut Tiered, session: ProducerSession, commits: bool) {
    tiered.retry("end a transaction", async move |client| {
        client.end_txn(BROKER, &session, commits).await
    });
}

#[test]
fn read_committed_gets_the_outcome_of_a_transaction_that_is_open_at_the_remote_end() {
    for commits in [false, true] {
        let mut tiered = source();
        let mut expected = written_values(&tiered);
        let first = begin_transaction(&mut tiered, "first");
        assert_eq!(tiered.send(BROKER, -1, "plain"), Ok(7));
        expected.extend(commits.then(|| "first".to_owned()));
        expected.push("plain".to_owned());
        tiered.run_for(ms(400));
        // The second transaction holds the last stable offset between the first one's record and
        // its marker.
        let second = begin_transaction(&mut tiered, "second");
        end_transaction(&mut tiered, first, commits);
        let reader = start_reader(&mut tiered);
        wait_for_end_offset(&mut tiered, reader, 8);
        // The reader may hold back the transaction, but must neither skip a committed record nor
        // serve an aborted one.
        let found = read(&mut tiered, reader, TOPIC).unwrap();
        assert!(
            found.len() >= 6 && expected.starts_with(&found),
            "{found:?}"
        );

        end_transaction(&mut tiered, second, false);
        wait_for_end_offset(&mut tiered, reader, 11);
        assert_eq!(read(&mut tiered, reader, TOPIC).unwrap(), expected);
    }
}

#[test]
fn rejects_changes_and_keeps_its_own_group_offsets() {
    let mut tiered = source();
    let reader = start_reader(&mut tiered);
    assert!(is_error(
        tiered.send(reader, -1, "value"),
        ResponseError::PolicyViolation
    ));
    let results = tiered.run(async move |client| {
        [
            client
                .create_topic(reader, "other", &[&[reader]], &[])
                .await,
            client
                .alter_topic(reader, TOPIC, &[("retention.ms", "5")])
                .await,
            client.delete_records(reader, PARTITION, 1).await.map(drop),
            client.delete_topic(reader, TOPIC).await,
        ]
    });
    assert!(
        results
            .into_iter()
            .all(|result| is_error(result, ResponseError::PolicyViolation))
    );
    tiered.retry("commit an offset", async move |client| {
        let find = m::FindCoordinatorRequest::default().with_key(text("group"));
        client.call(reader, 3, &find).await?;
        client
            .commit_offset(reader, "group", ("", -1), PARTITION, 3)
            .await
    });
    tiered.restart(reader);
    let committed = tiered.retry("fetch the offset", async move |client| {
        client.fetch_offset(reader, "group", PARTITION).await
    });
    assert_eq!(
        (committed, read(&mut tiered, reader, TOPIC).unwrap().len()),
        (3, 6)
    );
}

#[test]
fn enforces_the_acls_of_the_newest_backup() {
    let mut tiered = source();
    let without_authorizer = tiered.add_node(1);
    set_read_only(&mut tiered, without_authorizer);
    tiered
        .config_mut(without_authorizer)
        .broker
        .remove(AUTHORIZER_KEY);
    tiered.restart(without_authorizer);
    assert_eq!(
        read(&mut tiered, without_authorizer, TOPIC).unwrap().len(),
        6
    );
    // Allows all operations on the topic to another user, and so none to the anonymous one.
    let acl = create_acls_request::AclCreation::default()
        .with_resource_type(2)
        .with_resource_name(text(TOPIC))
        .with_resource_pattern_type(3)
        .with_principal(text("User:other"))
        .with_host(text("*"))
        .with_operation(2)
        .with_permission_type(3);
    let create = m::CreateAclsRequest::default().with_creations(vec![acl]);
    tiered
        .run(async move |client| client.call(BROKER, 2, &create).await)
        .unwrap();
    tiered.run_for(ms(2000));
    let reader = start_reader(&mut tiered);
    assert!(is_error(
        read(&mut tiered, reader, TOPIC),
        ResponseError::TopicAuthorizationFailed
    ));

    assert!(is_error(
        read(&mut tiered, without_authorizer, TOPIC),
        ResponseError::KafkaStorageError
    ));
    assert!(startup_failure(&mut tiered, without_authorizer).contains(AUTHORIZER_KEY));

    let any = delete_acls_request::DeleteAclsFilter::default()
        .with_resource_type_filter(1)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(1)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(1)
        .with_permission_type(1);
    let delete = m::DeleteAclsRequest::default().with_filters(vec![any]);
    tiered
        .run(async move |client| client.call(BROKER, 2, &delete).await)
        .unwrap();
    tiered.run_for(ms(2000));
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap().len(), 6);
}

#[test]
fn does_not_start_on_an_ordinary_data_directory() {
    let mut tiered = source();
    set_read_only(&mut tiered, BROKER);
    assert!(startup_failure(&mut tiered, BROKER).contains("an empty --data-dir"));
}

#[test]
fn reads_across_the_offset_gaps_of_a_compacted_snapshot() {
    let mut tiered = Tiered::standalone();
    let configs = [
        ("cleanup.policy", "compact"),
        ("segment.ms", "100"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    tiered.create_topic(TOPIC, &[&[BROKER]], &configs);
    // The first snapshot must follow the compaction, which runs every 15 s.
    tiered.bucket.inject(BucketFault::Full);
    for index in 0..20 {
        let key = if index % 3 == 1 { index } else { 0 };
        let record = (key.to_string(), format!("{index:.<3000}"));
        tiered
            .run(async move |client| {
                client
                    .produce(
                        BROKER,
                        PARTITION,
                        -1,
                        None,
                        build_batch(BatchBuilder::new(), [record]),
                    )
                    .await
            })
            .unwrap();
        tiered.run_for(ms(110));
    }
    tiered.run_for(ms(16_000));
    tiered.bucket.heal();
    tiered.wait_for("a snapshot", |tiered| {
        tiered
            .manifest()
            .is_some_and(|manifest| manifest.end_offset() == 20)
    });
    let expected = read(&mut tiered, BROKER, TOPIC).unwrap();
    let reader = start_reader(&mut tiered);
    assert_eq!(expected.len(), 8);
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap(), expected);
}

#[test]
fn partition_is_unavailable_until_its_manifest_is_loaded() {
    let mut tiered = source();
    tiered.run_for(ms(500));
    tiered.bucket.allow_missing_objects();
    let name = tiered
        .objects()
        .into_iter()
        .rfind(|name| name.contains("/manifests/"))
        .unwrap();
    let intact = tiered.store().remove(&name).unwrap();
    tiered.store().insert(&name, vec![0; 100]);
    let reader = start_reader(&mut tiered);
    let from = FetchFrom::new(3, Isolation::ReadCommitted);
    let fetched =
        tiered.run(async move |client| client.fetch(any_epoch(reader), PARTITION, from).await);
    assert!(is_error(fetched, ResponseError::KafkaStorageError));
    assert!(is_error(
        read(&mut tiered, reader, TOPIC),
        ResponseError::KafkaStorageError
    ));
    tiered.store().insert(&name, intact);
    tiered.run_for(ms(500));
    assert_eq!(read(&mut tiered, reader, TOPIC).unwrap().len(), 6);
}

#[test]
fn reports_backup_and_manifest_numbers_that_have_decreased() {
    for directory in ["/metadata/", "/manifests/"] {
        let mut tiered = source();
        tiered.create_topic("other", &[&[BROKER]], &[]);
        tiered.run_for(ms(500));
        tiered.kill(BROKER);
        tiered.run_for(ms(500));
        let reader = start_reader(&mut tiered);
        assert_eq!(tiered.counter(reader, Counter::ReadOnlyRefreshErrors), 0);
        tiered.bucket.allow_missing_objects();
        let mut names = tiered.store().names().into_iter();
        let newest = names.rfind(|name| name.contains(directory)).unwrap();
        tiered.store().remove(&newest);
        tiered.wait_for_counter(reader, Counter::ReadOnlyRefreshErrors);
    }
}
