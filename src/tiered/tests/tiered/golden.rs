//! A stored bucket of format version 2, and its mutation. The `bucket` fuzz target includes this
//! file.

use std::sync::Arc;

use tailwater_record::crc32c;
use tailwater_shards::sim::SimObjectStore;
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, BucketReport, ManifestKind, ManifestWriter, RemoteConfig};
use uuid::Uuid;

pub(crate) const CLUSTER: Uuid = Uuid::from_u128(1);
pub(crate) const TP: TopicPartition = TopicPartition::new(Uuid::from_u128(2), 0);
/// One line per object: its name, and its bytes in hexadecimal.
pub(crate) const UNENCRYPTED: &str = include_str!("golden_unencrypted.txt");

pub(crate) fn load(text: &str) -> SimObjectStore {
    let store = SimObjectStore::new();
    for (name, hex) in text.lines().filter_map(|line| line.split_once(' ')) {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        store.insert(
            name,
            (0..hex.len()).step_by(2).map(byte).collect::<Vec<_>>(),
        );
    }
    store
}

/// Returns the contents of an unencrypted object of one frame.
pub(crate) fn contents(store: &SimObjectStore, name: &str) -> Vec<u8> {
    let stored = store.object(name).unwrap();
    stored[8..stored.len() - 4].to_vec()
}

/// Builds an unencrypted object of one frame, as docs/internals/bucket.md specifies it.
pub(crate) fn frame(name: &str, contents: &[u8]) -> Vec<u8> {
    let crc = crc32c(&[name.as_bytes(), &0_u64.to_le_bytes(), &[1], contents].concat());
    [b"TWOB\x02\x00\xfd\xff", contents, &crc.to_le_bytes()].concat()
}

/// Replaces one object in a copy of the store, and runs every decoder. Operations may fail, but
/// must not panic.
pub(crate) async fn exercise(store: &SimObjectStore, name: &str, stored: Vec<u8>) -> BucketReport {
    let store = store.snapshot();
    store.insert(name, stored);
    let bucket = Bucket::new(RemoteConfig::new(Arc::new(store), "sim://bucket"), CLUSTER);
    let report = bucket.verify().await.unwrap();
    if let Ok(Some(manifest)) = bucket.load_manifest(TP).await {
        let _ = bucket.retention_start(TP, &manifest, Some(30), 200).await;
        let writer =
            ManifestWriter::fence(&bucket, TP, Some(manifest), i32::MAX, ManifestKind::Tiered)
                .await;
        let _ = writer.unwrap().sweep().await;
    }
    report
}
