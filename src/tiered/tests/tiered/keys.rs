//! Encryption, topic keys and their rotation.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use tailwater_encryption::MasterKeys;
use tailwater_shards::Counter;
use tailwater_shards::object_store::PutMode;
use tailwater_shards::sim::SimObjectStore;
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, ManifestKind, ManifestWriter, RemoteConfig, RemoteError};

use crate::harness::*;

fn with_keys(store: &SimObjectStore, keys: Option<MasterKeys>) -> Bucket {
    open(RemoteConfig {
        keys,
        ..config(store)
    })
}

async fn back_up(bucket: &Bucket, number: u64) -> Result<(), RemoteError> {
    bucket
        .put_cluster_object(
            &format!("metadata/{number}"),
            "backup".into(),
            PutMode::Create,
        )
        .await
}

#[test]
fn only_unencrypted_objects_contain_plaintext() {
    run_both(async |store, config| {
        filled(&open(config.clone()), 4).await;
        let has_plaintext = |name: &String| {
            store
                .object(name)
                .unwrap()
                .windows(9)
                .any(|bytes| bytes == b"plaintext")
        };
        assert_eq!(
            store.names().iter().any(has_plaintext),
            config.keys.is_none()
        );
    });
}

#[test]
fn each_write_of_a_name_has_a_new_salt() {
    run(async |store| {
        let bucket = with_keys(&store, master_keys(1, &[]));
        let mut salts = BTreeSet::new();
        for _ in 0..3 {
            bucket
                .put_cluster_object("metadata/1", "same".into(), PutMode::Overwrite)
                .await
                .unwrap();
            assert!(
                salts.insert(
                    store.object(&name_with(&store, "metadata/1")).unwrap()[8..40].to_vec()
                )
            );
        }
    });
}

#[test]
fn wrong_absent_and_unexpected_keys_are_reported_as_such() {
    let key = |byte| master_keys(byte, &[]);
    for (written, read) in [(key(1), key(2)), (key(1), None), (None, key(1))] {
        run(async move |store| {
            filled(&with_keys(&store, written), 1).await;
            let version = store.version();
            assert!(matches!(
                fence(&with_keys(&store, read), 1).await,
                Err(RemoteError::WrongKey { .. })
            ));
            assert_eq!(
                (counter(Counter::RemoteErrorsWrongKey), store.version()),
                (1, version)
            );
        });
    }
}

#[test]
fn rotation_rewrites_only_keys_and_continues_past_a_corrupt_one() {
    run(async |store| {
        let old = with_keys(&store, master_keys(1, &[]));
        filled(&old, 4).await;
        old.put_cluster_object("metadata/1", "backup".into(), PutMode::Create)
            .await
            .unwrap();
        let before = store.snapshot();
        let both = with_keys(&store, master_keys(2, &[1]));
        let first_key = name_with(&store, "/keys/");
        store.insert(&first_key, "corrupt");
        assert!(matches!(
            both.rotate_keys().await,
            Err(RemoteError::Corrupt { .. })
        ));
        store.insert(&first_key, before.object(&first_key).unwrap());
        assert_eq!(
            (both.rotate_keys().await, both.rotate_keys().await),
            (Ok(1), Ok(0))
        );
        for name in store.names() {
            assert_eq!(
                store.object(&name) != before.object(&name),
                name.contains("/keys/")
            );
        }
        assert_eq!(
            assert_clean(&with_keys(&store, master_keys(2, &[])))
                .await
                .segments,
            4
        );
        assert_eq!(
            with_keys(&store, master_keys(1, &[]))
                .verify()
                .await
                .unwrap()
                .problem_count,
            2
        );
    });
}

#[test]
fn concurrent_writers_share_one_key_and_never_replace_a_lost_one() {
    run(async |store| {
        let start = async |partition| {
            let bucket = with_keys(&store, master_keys(1, &[]));
            let tp = TopicPartition::new(TP.topic, partition);
            ManifestWriter::fence(&bucket, tp, None, 0, ManifestKind::Tiered).await
        };
        let writers = try_join_all((0..8).map(|partition| Box::pin(start(partition))))
            .await
            .unwrap();
        assert_eq!(assert_clean(writers[0].bucket()).await.partitions, 8);
        let object = name_with(&store, "/keys/");
        store.remove(&object);
        assert_eq!(start(8).await.unwrap_err(), RemoteError::Missing { object });
    });
}

#[test]
fn writers_restore_keys_that_the_bucket_has_lost() {
    run(async |store| {
        let bucket = with_keys(&store, master_keys(1, &[]));
        let mut writer = filled(&bucket, 1).await;
        back_up(&bucket, 1).await.unwrap();
        for _ in 0..2 {
            store.remove(&name_with(&store, "/keys/"));
        }
        extend(&mut writer).await.unwrap();
        back_up(&bucket, 2).await.unwrap();
        assert_eq!(counter(Counter::RemoteErrorsMissing), 2);
        assert_eq!(
            assert_clean(&with_keys(&store, master_keys(1, &[])))
                .await
                .segments,
            2
        );
    });
}

#[test]
fn keys_created_while_the_bucket_appeared_empty_are_abandoned() {
    for reads_first in [false, true] {
        run(async move |store| {
            let mounted = SimObjectStore::new();
            let original = with_keys(&mounted, master_keys(1, &[]));
            filled(&original, 1).await;
            back_up(&original, 1).await.unwrap();

            let bucket = with_keys(&store, master_keys(1, &[]));
            let mut writer = filled(&bucket, 1).await;
            back_up(&bucket, 1).await.unwrap();
            for name in store.names() {
                store.remove(&name);
            }
            for name in mounted.names() {
                store.insert(&name, mounted.object(&name).unwrap());
            }

            if reads_first {
                bucket.load_manifest(TP).await.unwrap_err();
                bucket.load_manifest(TP).await.unwrap();
            }
            assert!(matches!(
                extend(&mut writer).await,
                Err(RemoteError::WrongKey { .. })
            ));
            assert!(matches!(
                back_up(&bucket, 2).await,
                Err(RemoteError::WrongKey { .. })
            ));
            filled(&bucket, 1).await.sweep().await.unwrap();
            back_up(&bucket, 2).await.unwrap();
            assert_eq!(
                assert_clean(&with_keys(&store, master_keys(1, &[])))
                    .await
                    .segments,
                2
            );
        });
    }
}

#[test]
fn topic_deletion_removes_the_key_and_more_than_one_listing_page() {
    run(async |store| {
        let bucket = with_keys(&store, master_keys(1, &[]));
        upload(&filled(&bucket, 1).await, 2..1400).await.unwrap();
        assert!(bucket.delete_topic(TP.topic).await.unwrap() > 1000);
        assert_eq!(store.names(), [format!("{CLUSTER}/probe")]);
    });
}
