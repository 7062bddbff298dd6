//! Buckets with small pieces and pages, and the segments to put in them.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_encryption::{MasterKey, MasterKeys};
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sim::{SimObjectStore, Simulation};
use tailwater_shards::{Counter, counters};
use tailwater_storage::Read;
use tailwater_tiered::{
    Bucket, BucketReport, Manifest, ManifestEdit, ManifestKind, ManifestWriter, RemoteConfig,
    RemoteError, RemoteSegment, SegmentReader,
};

pub(crate) use crate::golden::{CLUSTER, TP};

/// Runs a test with an empty store.
pub(crate) fn run(test: impl AsyncFnOnce(SimObjectStore) + 'static) {
    Simulation::new(1).run(async move { test(SimObjectStore::new()).await });
}

/// Runs a test without encryption, and then with it.
pub(crate) fn run_both(test: impl AsyncFnOnce(SimObjectStore, RemoteConfig) + Copy + 'static) {
    for keys in [None, master_keys(1, &[])] {
        run(async move |store| {
            test(
                store.clone(),
                RemoteConfig {
                    keys,
                    ..config(&store)
                },
            )
            .await
        });
    }
}

pub(crate) fn master_keys(current: u8, previous: &[u8]) -> Option<MasterKeys> {
    let key = |byte: &u8| MasterKey::from_bytes([*byte; 32]);
    Some(MasterKeys::new(
        key(&current),
        previous.iter().map(key).collect(),
    ))
}

pub(crate) fn config(store: &SimObjectStore) -> RemoteConfig {
    RemoteConfig {
        piece_bytes: 100,
        read_bytes: 256,
        page_segments: 3,
        ..RemoteConfig::new(Arc::new(store.clone()), "sim://bucket")
    }
}

pub(crate) fn open(config: RemoteConfig) -> Bucket {
    Bucket::new(config, CLUSTER)
}

pub(crate) fn set_latency_ms(store: &SimObjectStore, ms: u64) {
    store.set_latency(Duration::from_millis(ms)..Duration::from_millis(ms));
}

pub(crate) fn counter(counter: Counter) -> u64 {
    counters().total(counter)
}

/// Returns the first object name that contains `part`.
pub(crate) fn name_with(store: &SimObjectStore, part: &str) -> String {
    store
        .names()
        .into_iter()
        .find(|name| name.contains(part))
        .unwrap()
}

pub(crate) fn batch(offset: i64, timestamp: i64, value: &[u8]) -> Bytes {
    let record = NewRecord {
        timestamp,
        key: None,
        value: Some(value),
        headers: &[],
    };
    BatchBuilder::new()
        .base_offset(offset)
        .producer(7, 0, 0)
        .record(record)
        .build()
}

/// Returns one batch for each offset, whose timestamp is ten times the offset.
pub(crate) fn records(offsets: Range<i64>) -> Vec<u8> {
    offsets
        .flat_map(|offset| batch(offset, offset * 10, b"plaintext"))
        .collect()
}

pub(crate) fn read_of(bytes: &[u8], slice_bytes: usize) -> Read {
    Read {
        slices: bytes
            .chunks(slice_bytes)
            .map(Bytes::copy_from_slice)
            .collect(),
        bytes: bytes.len(),
        ..Read::default()
    }
}

pub(crate) async fn fence(bucket: &Bucket, epoch: i32) -> Result<ManifestWriter, RemoteError> {
    let latest = bucket.load_manifest(TP).await?;
    ManifestWriter::fence(bucket, TP, latest, epoch, ManifestKind::Tiered).await
}

pub(crate) async fn upload_bytes(
    writer: &ManifestWriter,
    offsets: Range<i64>,
    bytes: &[u8],
) -> Result<RemoteSegment, RemoteError> {
    let mut upload = writer.begin_segment(offsets.start);
    upload.append(&read_of(bytes, 100_000)).await?;
    upload
        .finish(
            offsets.end,
            offsets.end * 10,
            Vec::new(),
            Bytes::from_static(b"plaintext"),
        )
        .await
}

pub(crate) async fn upload(
    writer: &ManifestWriter,
    offsets: Range<i64>,
) -> Result<RemoteSegment, RemoteError> {
    upload_bytes(writer, offsets.clone(), &records(offsets)).await
}

pub(crate) fn start_at(log_start: i64) -> ManifestEdit {
    ManifestEdit {
        log_start,
        ..ManifestEdit::default()
    }
}

pub(crate) async fn commit(
    writer: &mut ManifestWriter,
    append: Vec<RemoteSegment>,
) -> Result<(), RemoteError> {
    writer
        .commit(ManifestEdit {
            append,
            ..start_at(writer.manifest().log_start)
        })
        .await
}

/// Uploads and commits a segment of two records.
pub(crate) async fn extend(writer: &mut ManifestWriter) -> Result<(), RemoteError> {
    let end = writer.manifest().end_offset();
    let segment = upload(writer, end..end + 2).await?;
    commit(writer, vec![segment]).await
}

/// Returns a new writer that has committed this many segments.
pub(crate) async fn filled(bucket: &Bucket, segments: usize) -> ManifestWriter {
    let mut writer = fence(bucket, 0).await.unwrap();
    for _ in 0..segments {
        extend(&mut writer).await.unwrap();
    }
    writer
}

pub(crate) async fn all_segments(
    bucket: &Bucket,
    manifest: &Rc<Manifest>,
) -> Result<Vec<RemoteSegment>, RemoteError> {
    let mut all = Vec::new();
    let mut cursor = bucket.segments(TP, manifest, 0);
    while let Some(segment) = cursor.next().await? {
        all.push(segment);
    }
    Ok(all)
}

/// Returns the batches of all segments in the latest manifest.
pub(crate) async fn read_log(bucket: &Bucket) -> Result<Vec<u8>, RemoteError> {
    let manifest = bucket.load_manifest(TP).await?.unwrap();
    let mut log = Vec::new();
    for segment in all_segments(bucket, &manifest).await? {
        let mut reader = SegmentReader::new(bucket, TP, &segment);
        while let Some(batches) = reader.next().await? {
            log.extend_from_slice(&batches);
        }
    }
    Ok(log)
}

pub(crate) async fn assert_clean(bucket: &Bucket) -> BucketReport {
    let report = bucket.verify().await.unwrap();
    assert!(
        report.problems.is_empty() && report.orphans.is_empty(),
        "{report:#?}"
    );
    report
}
