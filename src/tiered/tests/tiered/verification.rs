//! `Bucket::verify` on damaged and on live buckets.

use tailwater_shards::object_store::PutMode;
use tailwater_shards::spawn;
use tailwater_tiered::RemoteError;

use crate::golden;
use crate::harness::*;

#[test]
fn names_each_corrupt_or_missing_object() {
    run_both(async |store, config| {
        let bucket = open(config.clone());
        filled(&bucket, 4).await;
        bucket
            .put_cluster_object("metadata/1", "backup".into(), PutMode::Create)
            .await
            .unwrap();
        let is_unused = |name: &str| {
            name.ends_with("/probe") || name.contains("/manifests/") && !name.ends_with('5')
        };
        for name in store.names().into_iter().filter(|name| !is_unused(name)) {
            let good = store.remove(&name).unwrap();
            // Nothing in the bucket references the latest manifest or backup.
            if !name.contains("/manifests/") && !name.contains("/metadata/") {
                let problems = open(config.clone()).verify().await.unwrap().problems;
                assert_eq!(
                    problems,
                    [RemoteError::Missing {
                        object: name.clone()
                    }]
                );
            }
            store.insert(&name, good.slice(..good.len() - 1));
            let problems = open(config.clone()).verify().await.unwrap().problems;
            assert!(
                matches!(&problems[..], [RemoteError::Corrupt { object, .. }] if *object == name),
                "{name}: {problems:?}"
            );
            store.insert(&name, good);
        }
    });
}

#[test]
fn finds_inconsistencies_behind_valid_checksums() {
    run(async |_| {
        let store = golden::load(golden::UNENCRYPTED);
        let manifest = "manifests/00000000000000000002";
        for (part, bytes_from_end, expected) in [
            ("/1.log", 3, "fails its CRC"),
            ("/0.log", 100, "offsets are out of order"),
            ("/index", 20, "matches no batch"),
            ("/pages/", 40, "totals differ"),
            (manifest, 56, "gap or overlap"),
            (manifest, 32, "largest timestamp"),
        ] {
            let name = name_with(&store, part);
            let mut contents = golden::contents(&store, &name);
            *contents.iter_mut().nth_back(bytes_from_end - 1).unwrap() ^= 1;
            let problems = golden::exercise(&store, &name, golden::frame(&name, &contents))
                .await
                .problems;
            assert!(problems[0].to_string().contains(expected), "{problems:?}");
        }
    });
}

#[test]
fn segments_without_a_manifest_are_a_problem_unless_the_topic_is_deleted() {
    run(async |store| {
        let bucket = open(config(&store));
        filled(&bucket, 1).await;
        for _ in 0..2 {
            store.remove(&name_with(&store, "/manifests/"));
        }
        assert!(matches!(
            bucket.verify().await.unwrap().problems[..],
            [RemoteError::Missing { .. }]
        ));
        let report = bucket
            .verify_with_deletions(async |topic| topic == TP.topic)
            .await
            .unwrap();
        assert_eq!((report.problem_count, report.orphan_count), (0, 4));
    });
}

#[test]
fn counts_all_orphans_and_names_a_limited_number() {
    run(async |store| {
        let bucket = open(config(&store));
        upload(&filled(&bucket, 0).await, 0..2).await.unwrap();
        let index = name_with(&store, "/index");
        (0..10_000).for_each(|copy| store.insert(&format!("{index}{copy}"), ""));
        let report = bucket.verify().await.unwrap();
        assert_eq!(
            (
                report.problem_count,
                report.orphan_count,
                report.orphans.len()
            ),
            (0, 10_004, 10_000)
        );
    });
}

#[test]
fn concurrent_uploads_and_retention_are_not_problems() {
    run(async |store| {
        let bucket = open(config(&store));
        let mut writer = filled(&bucket, 0).await;
        let _writer = spawn("writer", async move {
            loop {
                for _ in 0..8 {
                    extend(&mut writer).await.unwrap();
                }
                writer
                    .commit(start_at(writer.manifest().end_offset() - 1))
                    .await
                    .unwrap();
            }
        });
        for _ in 0..100 {
            assert_eq!(bucket.verify().await.unwrap().problems, []);
        }
        assert!(
            counter(tailwater_shards::Counter::RemoteErrorsMissing) > 0,
            "no check raced with a deletion"
        );
    });
}
