//! Failures of the store, and their counters.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use tailwater_shards::object_store::{
    ObjectErrorKind, ObjectFuture, ObjectPage, ObjectStore, PutMode,
};
use tailwater_shards::sim::{ObjectFaults, SimObjectStore};
use tailwater_shards::{Counter, now, sleep};
use tailwater_tiered::{RemoteConfig, RemoteError};

use crate::harness::*;

#[test]
fn counts_each_failure_and_retries_only_unavailability() {
    for (kind, errors, attempts) in [
        (
            ObjectErrorKind::Unavailable,
            Counter::RemoteErrorsUnavailable,
            3,
        ),
        (ObjectErrorKind::Denied, Counter::RemoteErrorsDenied, 1),
        (ObjectErrorKind::Full, Counter::RemoteErrorsFull, 1),
    ] {
        run(async move |store| {
            let bucket = open(config(&store));
            let mut writer = filled(&bucket, 4).await;
            store.set_faults(ObjectFaults {
                fail_puts: Some(kind),
                ..ObjectFaults::default()
            });
            writer.commit(start_at(4)).await.unwrap_err();
            assert_eq!(counter(errors), attempts);
            assert_eq!(assert_clean(&bucket).await.segments, 4);
            let requests = store.requests();
            let counters = [
                Counter::RemotePutRequests,
                Counter::RemoteGetRequests,
                Counter::RemoteListRequests,
                Counter::RemoteDeleteRequests,
            ];
            assert_eq!(
                counters.map(counter),
                [
                    requests.puts,
                    requests.gets,
                    requests.lists,
                    requests.deletes
                ]
            );
        });
    }
}

#[test]
fn slow_requests_are_counted_and_time_out() {
    run(async |store| {
        let bucket = open(RemoteConfig {
            request_timeout_ms: 15_000,
            ..config(&store)
        });
        set_latency_ms(&store, 11_000);
        assert_eq!(bucket.load_manifest(TP).await, Ok(None));
        assert_eq!(counter(Counter::RemoteSlowRequests), 1);
        set_latency_ms(&store, 3_600_000);
        assert!(matches!(
            bucket.verify().await,
            Err(RemoteError::Unavailable { .. })
        ));
    });
}

/// Awaits `request`, whose first attempt never gets a response.
async fn with_lost_response<T>(store: &SimObjectStore, request: impl Future<Output = T>) -> T {
    store.set_faults(ObjectFaults {
        unanswered_per_1000: 1000,
        ..ObjectFaults::default()
    });
    let heal = async {
        sleep(Duration::from_millis(10)).await;
        store.heal();
    };
    join(request, heal).await.0
}

#[test]
fn unanswered_request_of_every_kind_is_hedged() {
    run(async |store| {
        let bucket = open(config(&store));
        let put = |name| bucket.put_cluster_object(name, "contents".into(), PutMode::Create);

        // Let the client observe the latency of each kind.
        put("a/1").await.unwrap();
        bucket.get_cluster_object("a/1").await.unwrap();
        bucket.list_cluster_objects("a").await.unwrap();
        bucket.delete_cluster_object("a/1").await.unwrap();

        // The hedge of the put finds the original's object, which is no conflict.
        let started = now();
        with_lost_response(&store, put("a/2")).await.unwrap();
        let found = with_lost_response(&store, bucket.get_cluster_object("a/2")).await;
        assert_eq!(found, Ok(Some("contents".into())));
        let listed = with_lost_response(&store, bucket.list_cluster_objects("a")).await;
        assert_eq!(listed.unwrap(), ["2"]);
        let deleted = with_lost_response(&store, bucket.delete_cluster_object("a/2")).await;
        deleted.unwrap();

        assert_eq!(counter(Counter::RemoteHedgedRequests), 4);
        assert!(started.elapsed() < Duration::from_millis(500));
    });
}

#[test]
fn timeouts_follow_the_latency_down_and_up() {
    run(async |store| {
        let bucket = open(config(&store));
        assert_eq!(bucket.load_manifest(TP).await, Ok(None));

        // Three attempts fail after 5, 10 and 20 s, long before the configured two minutes.
        set_latency_ms(&store, 50_000);
        let started = now();
        bucket.load_manifest(TP).await.unwrap_err();
        assert_eq!(started.elapsed().as_secs(), 35);

        // The next request waits long enough, and later ones need no second attempt.
        assert_eq!(bucket.load_manifest(TP).await, Ok(None));
        let timeouts = counter(Counter::RemoteErrorsUnavailable);
        assert_eq!(bucket.load_manifest(TP).await, Ok(None));
        assert_eq!(counter(Counter::RemoteErrorsUnavailable), timeouts);
    });
}

#[test]
fn put_that_failed_but_took_effect_is_not_a_conflict() {
    run_both(async |store, config| {
        store.set_faults(ObjectFaults {
            fail_after_per_1000: 100,
            ..ObjectFaults::default()
        });
        let bucket = open(config);
        filled(&bucket, 30).await;
        assert!(counter(Counter::RemoteErrorsUnavailable) > 0);
        assert_eq!(read_log(&bucket).await.unwrap(), records(0..60));
    });
}

#[test]
fn store_that_ignores_create_only_gets_only_the_probe() {
    run_both(async |store, config| {
        store.set_faults(ObjectFaults {
            ignores_create_only: true,
            ..ObjectFaults::default()
        });
        assert_eq!(
            fence(&open(config), 0).await.unwrap_err(),
            RemoteError::NoConditionalPut
        );
        assert_eq!(store.names(), [format!("{CLUSTER}/probe")]);
        assert_eq!(counter(Counter::RemoteErrorsUnsupported), 1);
    });
}

#[test]
fn read_only_bucket_sends_no_writes() {
    run_both(async |store, config| {
        let bucket = open(RemoteConfig {
            is_read_only: true,
            ..config
        });
        assert_eq!(fence(&bucket, 0).await.unwrap_err(), RemoteError::ReadOnly);
        assert_eq!(
            bucket.delete_topic(TP.topic).await,
            Err(RemoteError::ReadOnly)
        );
        assert_eq!(store.requests().puts + store.requests().deletes, 0);
    });
}

#[test]
fn cluster_object_is_created_once() {
    run_both(async |_, config| {
        let bucket = open(config);
        let create = |contents: &'static str| {
            bucket.put_cluster_object("metadata/1", contents.into(), PutMode::Create)
        };
        create("first").await.unwrap();
        assert!(matches!(
            create("fir").await,
            Err(RemoteError::Conflict { .. })
        ));
        assert_eq!(
            bucket.list_cluster_objects("metadata").await.unwrap(),
            ["1"]
        );
        assert_eq!(
            bucket.get_cluster_object("metadata/1").await,
            Ok(Some("first".into()))
        );
        bucket.delete_cluster_object("metadata/1").await.unwrap();
        assert_eq!(bucket.get_cluster_object("metadata/1").await, Ok(None));
    });
}

#[test]
fn large_objects_are_loaded_one_at_a_time() {
    run_both(async |store, config| {
        let bucket = open(config);
        for (name, bytes, round_trips) in [("small", 1 << 20, 1), ("large", 3 << 20, 5)] {
            let contents = Bytes::from(vec![7; bytes]);
            let put = bucket.put_cluster_object(name, contents.clone(), PutMode::Create);
            put.await.unwrap();
            set_latency_ms(&store, 1000);
            let began = now();
            for loaded in join_all([name; 4].map(|name| bucket.get_cluster_object(name))).await {
                assert!(loaded.unwrap() == Some(contents.clone()));
            }
            assert_eq!(began.elapsed().as_secs(), round_trips);
        }
    });
}

/// A store whose listings never end.
#[derive(Debug)]
struct EndlessListing(SimObjectStore);

impl ObjectStore for EndlessListing {
    fn put(&self, name: &str, data: Vec<Bytes>, mode: PutMode) -> ObjectFuture<()> {
        self.0.put(name, data, mode)
    }

    fn get(&self, name: &str, range: Range<u64>) -> ObjectFuture<Bytes> {
        self.0.get(name, range)
    }

    fn list(&self, directory: &str, after: Option<&str>) -> ObjectFuture<ObjectPage> {
        let pages = after.map_or(0, |token| token.parse::<u32>().unwrap());
        assert!(pages < 200_000, "the listing has no limit");
        let page = self.0.list(directory, None);
        Box::pin(async move {
            Ok(ObjectPage {
                next: Some((pages + 1).to_string()),
                ..page.await?
            })
        })
    }

    fn list_directories(&self, directory: &str) -> ObjectFuture<Vec<String>> {
        self.0.list_directories(directory)
    }

    fn delete(&self, name: &str) -> ObjectFuture<()> {
        self.0.delete(name)
    }
}

#[test]
fn listing_that_never_ends_fails() {
    run(async |store| {
        let bucket = open(RemoteConfig::new(Arc::new(EndlessListing(store)), "sim://"));
        let error = bucket.load_manifest(TP).await.unwrap_err();
        assert!(matches!(error, RemoteError::Unavailable { .. }), "{error}");
    });
}
