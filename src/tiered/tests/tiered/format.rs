//! Compatibility with stored buckets, and the rejection of altered objects.

use tailwater_shards::Counter;
use tailwater_storage::{AbortedTransaction, EpochStart};
use tailwater_tiered::{CHUNK_BYTES, ManifestKind, RemoteConfig, RemoteError};

use crate::golden::{self, UNENCRYPTED};
use crate::harness::*;

const ENCRYPTED: &str = include_str!("golden_encrypted.txt");
const ABORTED: AbortedTransaction = AbortedTransaction {
    producer_id: 7,
    first_offset: 3,
    last_offset: 9,
};

#[test]
fn reads_buckets_of_format_version_2() {
    for (text, keys) in [(UNENCRYPTED, None), (ENCRYPTED, master_keys(1, &[]))] {
        run(async move |_| {
            let bucket = open(RemoteConfig {
                keys,
                ..config(&golden::load(text))
            });
            assert_eq!(assert_clean(&bucket).await.metadata_backups, 1);
            assert_eq!(read_log(&bucket).await.unwrap(), records(0..6));
            let manifest = bucket.load_manifest(TP).await.unwrap().unwrap();
            assert_eq!(
                (manifest.number, manifest.session, manifest.leader_epoch),
                (2, 1, 5)
            );
            assert_eq!(
                (manifest.kind, manifest.log_start, manifest.max_producer_id),
                (ManifestKind::Tiered, 1, 7)
            );
            assert_eq!(
                manifest.epochs,
                [EpochStart::new(2, 1), EpochStart::new(5, 4)]
            );
            assert_eq!(
                (
                    manifest.pages.len(),
                    manifest.segment_count(),
                    manifest.max_timestamp()
                ),
                (1, 3, 50)
            );
            let last = manifest.last_segment().unwrap();
            assert_eq!(last.newest_ms, 60);
            assert_eq!(
                bucket.load_index(TP, last).await.unwrap().aborted,
                [ABORTED]
            );
            assert_eq!(bucket.producers(TP, last).await.unwrap(), "producers");
        });
    }
}

/// Returns a stored bucket whose frame headers have another format version.
fn with_version(text: &str, version: u8) -> String {
    let header = |version: u8, cipher: u8| {
        format!(
            "54574f42{version:02x}{cipher:02x}{:02x}{:02x}",
            !version, !cipher
        )
    };
    text.replace(&header(2, 0), &header(version, 0))
        .replace(&header(2, 1), &header(version, 1))
}

#[test]
fn bucket_of_an_unknown_format_is_rejected_and_not_taken_for_corrupt_or_empty() {
    for version in [1, 3] {
        for (text, keys) in [(UNENCRYPTED, None), (ENCRYPTED, master_keys(1, &[]))] {
            run(async move |_| {
                let store = golden::load(&with_version(text, version));
                let bucket = open(RemoteConfig {
                    keys,
                    ..config(&store)
                });
                let expected = format!("version {version}, but this release reads only version 2");
                for result in [
                    bucket.get_cluster_object("metadata/1").await.map(drop),
                    bucket.load_manifest(TP).await.map(drop),
                ] {
                    let error = result.unwrap_err();
                    assert!(error.to_string().contains(&expected), "{error}");
                }
                assert_eq!(counter(Counter::RemoteErrorsCorrupt), 0);
                assert_eq!(counter(Counter::RemotePutRequests), 0);
                assert_eq!(counter(Counter::RemoteDeleteRequests), 0);
            });
        }
    }
}

#[test]
fn decoders_survive_mutations_behind_valid_checksums() {
    run(async |_| {
        let store = golden::load(UNENCRYPTED);
        for part in [
            "manifests/00000000000000000002",
            "/pages/",
            "/index",
            "/0.log",
        ] {
            let name = name_with(&store, part);
            let good = golden::contents(&store, &name);
            assert_eq!(golden::frame(&name, &good), store.object(&name).unwrap());
            for at in 0..good.len() {
                let truncated =
                    golden::exercise(&store, &name, golden::frame(&name, &good[..at])).await;
                assert_eq!(truncated.problem_count, 1, "{name} cut at {at}");
                for byte in [0, 0x3f, 0xff].into_iter().filter(|byte| *byte != good[at]) {
                    let mut mutated = good.clone();
                    mutated[at] = byte;
                    golden::exercise(&store, &name, golden::frame(&name, &mutated)).await;
                }
            }
        }
    });
}

#[test]
fn every_flipped_bit_and_truncation_is_corruption() {
    run_both(async |store, config| {
        let bucket = open(config);
        let segment = filled(&bucket, 1).await.manifest().segments[0];
        let name = name_with(&store, "/producers");
        let good = store.object(&name).unwrap();
        for bit in 0..good.len() * 8 {
            let mut flipped = good.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for bad in [flipped, good[..bit / 8].to_vec()] {
                store.insert(&name, bad);
                let result = bucket.producers(TP, &segment).await;
                assert!(
                    matches!(result, Err(RemoteError::Corrupt { .. })),
                    "bit {bit}: {result:?}"
                );
            }
        }
        assert_eq!(
            counter(Counter::RemoteErrorsCorrupt),
            good.len() as u64 * 16
        );
    });
}

#[test]
fn frames_cannot_be_dropped_reordered_or_moved() {
    run_both(async |store, config| {
        let bucket = open(config);
        for name in ["metadata/1", "metadata/2"] {
            let mode = tailwater_shards::object_store::PutMode::Create;
            bucket
                .put_cluster_object(name, vec![1; 3 * CHUNK_BYTES].into(), mode)
                .await
                .unwrap();
        }
        let name = name_with(&store, "metadata/1");
        let good = store.object(&name).unwrap();
        let frames: Vec<_> = good.chunks(good.len() / 3).collect();
        let moved = store
            .object(&name_with(&store, "metadata/2"))
            .unwrap()
            .to_vec();
        for bad in [
            frames[..2].concat(),
            [frames[1], frames[0], frames[2]].concat(),
            moved,
        ] {
            store.insert(&name, bad);
            assert!(matches!(
                bucket.get_cluster_object("metadata/1").await,
                Err(RemoteError::Corrupt { .. })
            ));
        }
    });
}

#[test]
fn newer_format_is_not_reported_as_corruption() {
    run(async |store| {
        let bucket = open(config(&store));
        filled(&bucket, 0).await;
        store.insert(
            &name_with(&store, "/manifests/"),
            &b"TWOB\x03\x00\xfc\xff"[..],
        );
        assert!(matches!(
            bucket.load_manifest(TP).await,
            Err(RemoteError::UnsupportedVersion { version: 3, .. })
        ));
    });
}
