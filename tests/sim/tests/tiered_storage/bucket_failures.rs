//! A standalone broker whose bucket is slow, unavailable, damaged or shared.

use tailwater_partition::{Partition, RemoteStats};
use tailwater_shards::Counter;
use tailwater_shards::sim::ObjectFaults;
use tailwater_sim::cluster::{ClusterSpec, FetchFrom, Isolation, RequestError, ResponseError};
use tailwater_sim::{BucketFault, check_disk_is_encrypted};

use crate::fixture::{BROKER, PARTITION, TIERED, TOPIC, Tiered, WHOLE_SEGMENTS, any_epoch, ms};
use crate::log_capture::assert_logged;

/// Starts a broker whose six records are only in the bucket.
fn offloaded(is_encrypted: bool) -> Tiered {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), is_encrypted).started();
    tiered.create(&[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered
}

fn stats(tiered: &Tiered, node: i32) -> RemoteStats {
    tiered
        .inspect(node, Partition::remote_stats)
        .flatten()
        .unwrap()
}

/// Returns the values of one fetch.
fn fetch(tiered: &mut Tiered, node: i32, offset: i64) -> Result<Vec<bytes::Bytes>, RequestError> {
    let from = FetchFrom {
        wait_ms: 2_000,
        ..FetchFrom::new(offset, Isolation::ReadCommitted)
    };
    let fetched =
        tiered.run(async move |client| client.fetch(any_epoch(node), PARTITION, from).await)?;
    Ok(fetched
        .records
        .into_iter()
        .map(|record| record.value)
        .collect())
}

fn assert_retriable(result: Result<Vec<bytes::Bytes>, RequestError>) {
    assert!(
        matches!(result, Err(RequestError::Code(code)) if code.is_retriable()),
        "{result:?}"
    );
}

/// Checks that a fault stops uploads but not clients, is counted and logged, and that uploads
/// resume afterwards.
fn survives(fault: BucketFault, counter: Counter, message: &str) {
    let mut tiered = offloaded(false);
    tiered.bucket.inject(fault);
    tiered.write_segments(2);
    tiered.wait_for_counter(BROKER, counter);
    assert_logged(message);
    tiered.run_for(ms(1_000));
    let lagging = stats(&tiered, BROKER);
    tiered.require(
        lagging.local_log_start == 6,
        "records stay local until they are uploaded",
    );
    assert!(
        lagging.upload_lag_bytes >= 3_000 && lagging.upload_lag_ms > 0,
        "{lagging:?}"
    );
    assert_eq!(
        fetch(&mut tiered, BROKER, 6).unwrap()[0],
        tiered.written[6].1
    );
    tiered.bucket.heal();
    tiered.check_offloaded();
    assert_eq!(stats(&tiered, BROKER).upload_lag_bytes, 0);
}

#[test]
fn slow_bucket_delays_only_uploads() {
    survives(
        BucketFault::Slow(ms(25_000)),
        Counter::RemoteSlowRequests,
        "remote storage is slow",
    );
}

#[test]
fn full_bucket_keeps_segments_local() {
    survives(
        BucketFault::Full,
        Counter::RemoteErrorsFull,
        "remote storage is full",
    );
}

#[test]
fn rejected_credentials_keep_segments_local() {
    survives(
        BucketFault::Denied,
        Counter::RemoteErrorsDenied,
        "remote storage denied access",
    );
}

#[test]
fn outage_of_an_hour_with_a_restart_loses_nothing() {
    let mut tiered = offloaded(false);
    tiered.bucket.inject(BucketFault::Down);
    tiered.power_off(BROKER);
    let slower = tiered.bucket.config(1_000);
    let config = tiered.config_mut(BROKER);
    config.remote = Some(slower);
    config
        .broker
        .insert("log.retention.check.interval.ms".into(), "5000".into());
    tiered.restart(BROKER);
    for _ in 0..6 {
        tiered.write_segments(1);
        assert_retriable(fetch(&mut tiered, BROKER, 0));
        tiered.sim.run_for(ms(600_000));
    }
    let lagging = stats(&tiered, BROKER);
    assert_eq!(lagging.local_log_start, 6);
    assert!(lagging.upload_lag_ms >= 3_000_000, "{lagging:?}");
    let failed = tiered.counter(BROKER, Counter::RemoteErrorsUnavailable);
    assert!(
        (1..3 * 3_600).contains(&failed),
        "{failed} requests in 3,600 task intervals"
    );
    assert_logged("remote storage is unavailable");
    tiered.bucket.heal();
    tiered.sim.run_for(ms(60_000));
    tiered.check_offloaded();
}

#[test]
fn disk_that_fills_during_an_outage_rejects_produce_until_uploads_free_it() {
    let mut tiered = offloaded(false);
    tiered.bucket.inject(BucketFault::Down);
    for _ in 0..8 {
        let value = "x".repeat(100_000);
        let offset = tiered.send(BROKER, -1, &value).unwrap();
        tiered.written.push((offset, value));
    }
    tiered.fill_disk(BROKER, 900 << 10);
    tiered.run_for(ms(10_000));
    let rejected = tiered.send(BROKER, -1, "rejected");
    assert_eq!(
        rejected,
        Err(RequestError::Code(ResponseError::KafkaStorageError))
    );
    assert_eq!(stats(&tiered, BROKER).local_log_start, 6);
    tiered.bucket.heal();
    tiered.write();
    tiered.check_offloaded();
}

#[test]
fn puts_that_fail_but_take_effect_leave_no_duplicate_or_orphan() {
    for (fail_after_per_1000, late_per_1000) in [(1_000, 0), (600, 0), (0, 600)] {
        let mut tiered = offloaded(true);
        tiered.store().set_faults(ObjectFaults {
            fail_after_per_1000,
            late_per_1000,
            late_max: ms(2_000),
            ..ObjectFaults::default()
        });
        tiered.write_segments(4);
        tiered.run_for(ms(10_000));
        assert!(tiered.counter(BROKER, Counter::RemoteErrorsUnavailable) > 0);
        tiered.bucket.heal();
        tiered.run_for(ms(2_000));
        tiered.check_offloaded();
    }
}

#[test]
fn store_without_create_only_puts_is_not_used() {
    let tiered = Tiered::new(ClusterSpec::standalone(), false);
    tiered.store().set_faults(ObjectFaults {
        ignores_create_only: true,
        ..ObjectFaults::default()
    });
    let mut tiered = tiered.started();
    tiered.create(&[]);
    tiered.write_segments(5);
    tiered.wait_for_counter(BROKER, Counter::RemoteErrorsUnsupported);
    assert_logged("remote storage is incompatible");
    assert!(tiered.manifest().is_none());
    tiered.check_log();
}

#[test]
fn missing_or_corrupt_object_is_a_retriable_error_for_its_segment_only() {
    let missing = Counter::RemoteErrorsMissing;
    let corrupt = Counter::RemoteErrorsCorrupt;
    for (is_encrypted, suffix, counter) in [
        (false, ".log", missing),
        (false, ".log", corrupt),
        (true, ".log", corrupt),
        (true, "index", missing),
        (false, "index", corrupt),
    ] {
        let mut tiered = offloaded(is_encrypted);
        tiered.bucket.allow_missing_objects();
        let name = tiered
            .objects()
            .into_iter()
            .find(|name| name.ends_with(suffix))
            .unwrap();
        let intact = tiered.store().remove(&name).unwrap();
        if counter == corrupt {
            let mut damaged = intact.to_vec();
            damaged[intact.len() - 20] ^= 1;
            tiered.store().insert(&name, damaged);
        }
        assert_retriable(fetch(&mut tiered, BROKER, 0));
        assert!(tiered.counter(BROKER, counter) > 0, "{name}: {counter:?}");
        assert!(tiered.counter(BROKER, Counter::RemoteFetchErrors) > 0);
        assert_logged(if counter == corrupt {
            "a remote object is corrupt"
        } else {
            "a remote object is missing"
        });
        assert_logged("remote read failed");
        assert_eq!(
            fetch(&mut tiered, BROKER, 5).unwrap()[0],
            tiered.written[5].1
        );
        tiered.write_segments(1);
        tiered.wait_until_offloaded();
        tiered.store().insert(&name, intact);
        tiered.check_offloaded();
    }
}

/// Starts a broker with offsets 0 to 14 in the bucket, and removes the manifest page that lists
/// offsets 0 to 8. Also returns the page's name and contents.
fn with_missing_page() -> (Tiered, String, bytes::Bytes) {
    let mut tiered = Tiered::standalone();
    tiered.create(&[WHOLE_SEGMENTS, ("retention.ms", "3600000")]);
    tiered.write_segments(5);
    tiered.wait_until_offloaded();
    tiered.bucket.allow_missing_objects();
    let mut names = tiered.objects().into_iter();
    let name = names.find(|name| name.contains("/pages/")).unwrap();
    let page = tiered.store().remove(&name).unwrap();
    (tiered, name, page)
}

#[test]
fn delete_records_inside_a_missing_page_does_not_stop_uploads() {
    let (mut tiered, name, page) = with_missing_page();
    tiered.delete_records(4);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    assert_eq!(tiered.manifest().unwrap().log_start, 4);
    tiered.store().insert(&name, page);
    tiered.check_offloaded();
}

#[test]
fn retention_drops_a_missing_page_once_all_its_records_have_expired() {
    let (mut tiered, ..) = with_missing_page();
    // The leader has cached the first segment's entry.
    tiered.restart(BROKER);
    tiered.jump_clocks(4_000_000);
    tiered.wait_for("retention", |tiered| {
        tiered.manifest().unwrap().log_start == 15
    });
    tiered.written.clear();
    tiered.write_segments(1);
    tiered.check_offloaded();
}

#[test]
fn emptied_bucket_raises_an_alarm_and_deletes_nothing() {
    let mut tiered = offloaded(false);
    tiered.bucket.allow_missing_objects();
    let names = tiered.objects();
    let copy = tiered.store().snapshot();
    tiered.kill(BROKER);
    for name in &names {
        tiered.store().remove(name);
    }
    tiered.restart(BROKER);
    tiered.write_segments(2);
    tiered.wait_for("an alarm", |tiered| stats(tiered, BROKER).is_conflicted);
    assert_logged("manifest is missing or outdated");
    assert_eq!((tiered.list_offset(-2), tiered.list_offset(-4)), (0, 6));
    for name in &names {
        tiered.store().insert(name, copy.object(name).unwrap());
    }
    tiered.restart(BROKER);
    tiered.wait_until_offloaded();
    tiered.check_log();
}

#[test]
fn clusters_with_different_ids_share_a_prefix() {
    let mut tiered = offloaded(false);
    let other = tiered.add_node(1);
    tiered.allow_new_cluster(other);
    tiered.restart(other);
    let created = tiered.run(async move |client| {
        client
            .create_topic(other, TOPIC, &[&[other]], &TIERED)
            .await
    });
    created.unwrap();
    tiered.send(other, -1, "other").unwrap();
    tiered.wait_for("an upload", |tiered| {
        stats(tiered, other).local_log_start == 1
    });
    // Both brokers sweep in this time.
    tiered.run_for(ms(5_000));
    assert_eq!(fetch(&mut tiered, other, 0).unwrap(), ["other"]);
    tiered.kill(other);
    tiered.check_log();
    tiered.check_no_alarm();
}

#[test]
fn copied_data_directory_raises_an_alarm_and_loses_nothing() {
    for copy_starts_first in [false, true] {
        let mut tiered = offloaded(false);
        tiered.power_off(BROKER);
        let copy = tiered.add_node(1);
        tiered.config_mut(copy).node_id = BROKER;
        tiered
            .machine(copy)
            .restore_disk(&tiered.machine(BROKER).back_up_disk());
        if copy_starts_first {
            tiered.restart(copy);
            tiered.run_for(ms(1_000));
        }
        let mut tiered = tiered.started();
        // Both brokers have the same leader epoch, and write batches of the same size at the same
        // offsets.
        let mut ends = [(BROKER, 6), (copy, 6)];
        for offset in 6..12 {
            for (node, end) in &mut ends {
                let result = tiered.send(*node, -1, &format!("{offset} of {node}"));
                // A broker rejects writes once it has found the other's records in the bucket.
                if result != Err(RequestError::Code(ResponseError::PolicyViolation)) {
                    assert_eq!(result, Ok(offset));
                    *end += 1;
                }
            }
            tiered.run_for(ms(500));
        }
        assert!(ends.iter().all(|(_, end)| *end > 6) && ends.iter().any(|(_, end)| *end == 12));
        tiered.wait_for("an alarm", |tiered| tiered.alarms() > 0);
        assert_logged("another copy of this cluster is running");
        // A restart must not make a broker adopt the other's records.
        for node in [BROKER, copy] {
            tiered.restart(node);
            tiered.run_for(ms(3_000));
        }
        for (node, end) in ends {
            assert_eq!(fetch(&mut tiered, node, 0).unwrap()[0], tiered.written[0].1);
            for offset in 6..end {
                let values = fetch(&mut tiered, node, offset).unwrap();
                tiered.require(
                    values[0] == format!("{offset} of {node}"),
                    "each broker serves its own records",
                );
            }
        }
    }
}

#[test]
fn records_are_in_plaintext_only_without_a_key() {
    for is_encrypted in [false, true] {
        let mut tiered = offloaded(is_encrypted);
        tiered.write();
        tiered.kill(BROKER);
        assert_eq!(
            check_disk_is_encrypted(tiered.machine(BROKER)).is_ok(),
            is_encrypted
        );
        let store = tiered.store();
        let has_record = |name: &String| {
            memchr::memmem::find(&store.object(name).unwrap(), b"record-").is_some()
        };
        assert_eq!(store.names().iter().any(has_record), !is_encrypted);
    }
}

#[test]
fn repeatedly_failing_upload_does_not_sweep_a_large_partition_each_time() {
    const PAGES: u64 = 5;
    let mut tiered = offloaded(false);
    let remote = tiered.config_mut(BROKER).remote.as_mut().unwrap();
    remote.sweep_interval_ms = 3_600_000;
    tiered.restart(BROKER);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    let name = tiered.objects().remove(0);
    let directory = name.split("/manifests/").next().unwrap();
    for number in 0..PAGES * 1000 {
        tiered
            .store()
            .insert(&format!("{directory}/other/{number}"), "");
    }
    tiered.store().set_latency(ms(100)..ms(100));
    tiered.bucket.inject(BucketFault::Full);
    let before = tiered.store().requests().lists;
    tiered.write_segments(1);
    tiered.run_for(ms(20_000));
    let sweeps = (tiered.store().requests().lists - before) / PAGES;
    let failures = tiered.counter(BROKER, Counter::RemoteTieringErrors);
    assert!(
        sweeps > 0 && sweeps * 2 < failures,
        "{sweeps} sweeps, {failures} failures"
    );
}
