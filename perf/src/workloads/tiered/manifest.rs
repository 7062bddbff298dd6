//! Fakes a long history in tiered storage, for the benchmark of a broker's startup time.
//!
//! A partition's *manifest* is the object in the bucket that lists its uploaded segments. Uploading
//! 100,000 segments would take minutes, so [`add_segments`] writes only their manifest entries. The
//! broker is stopped meanwhile.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use tailwater_shards::object_store::DirectoryStore;
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, ManifestEdit, ManifestWriter, RemoteConfig, RemoteSegment};

/// Appends `count` segments of one offset each to the only partition of the bucket in the directory
/// `root`. Only the last segment has objects in the bucket.
pub(super) async fn add_segments(root: PathBuf, count: i64) -> Result<()> {
    let config = RemoteConfig::new(
        Arc::new(DirectoryStore::new(&root)),
        root.display().to_string(),
    );
    let cluster_id = Bucket::cluster_ids(&config)
        .await?
        .pop()
        .context("the bucket is empty")?;
    let bucket = Bucket::new(config, cluster_id);
    let topic = bucket
        .topics()
        .await?
        .pop()
        .context("the bucket has no topic")?;

    // Find the last uploaded segment of the only partition.
    let tp = TopicPartition {
        topic,
        partition: 0,
    };
    let manifest = bucket
        .load_manifest(tp)
        .await?
        .context("there is no manifest")?;
    let uploaded = *manifest.last_segment().context("there is no segment")?;
    let producers = bucket.producers(tp, &uploaded).await?;

    // Become the manifest's writer, as a new leader would. `fence` writes the next version of the
    // manifest, after which no earlier writer can commit.
    let latest = Some(std::rc::Rc::clone(&manifest));
    let mut writer =
        ManifestWriter::fence(&bucket, tp, latest, manifest.leader_epoch, manifest.kind).await?;

    // Upload one empty segment at the new end, so that the last entry has objects.
    let end_offset = uploaded.end_offset + count;
    let upload = writer.begin_segment(end_offset - 1);
    let last = upload
        .finish(end_offset, uploaded.newest_ms, Vec::new(), producers)
        .await?;

    // Add a copy of that segment's entry for every new offset.
    let entry = |base_offset| RemoteSegment {
        base_offset,
        end_offset: base_offset + 1,
        ..last
    };
    let edit = ManifestEdit {
        log_start: manifest.log_start,
        cut_from: None,
        append: (uploaded.end_offset..end_offset).map(entry).collect(),
        epochs: manifest.epochs.clone(),
    };
    Ok(writer.commit(edit).await?)
}
