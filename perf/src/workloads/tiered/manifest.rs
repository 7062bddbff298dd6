//! Startup time and memory with a long remote history.
//!
//! Uploading 100,000 segments would take minutes, so their entries are added to the manifest of a `file://` bucket
//! without objects, and `tailwater restore` creates the data directory.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tailwater_shards::RunConfig;
use tailwater_shards::object_store::DirectoryStore;
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, ManifestEdit, ManifestWriter, RemoteConfig, RemoteSegment};

use super::broker::TieredBroker;
use super::{RatioTable, interleave};
use crate::compare::statistics::Goal;
use crate::parts::PartsPlan;

const TOPIC: &str = "history";
const SEGMENTS: usize = 100_000;
/// The time from startup until memory is measured, in which the broker loads the manifest.
const SETTLE: Duration = Duration::from_millis(600);
/// The largest ratio that counts as no difference.
const UNCHANGED: Goal = Goal::AtMost(1.1);

pub fn measure(plan: &PartsPlan) -> anyhow::Result<()> {
    let (scratch, segments) = (plan.scratch(), plan.count(SEGMENTS));
    let dir = scratch.path().canonicalize()?;
    let sides = [
        restored(plan, &dir.join("long"), segments)?,
        restored(plan, &dir.join("short"), 1)?,
    ];
    let results = interleave(plan, sides, |broker| {
        let began = Instant::now();
        broker.restart();
        broker.control()?.log_start(TOPIC)?;
        let startup_ms = began.elapsed().as_secs_f64() * 1e3;
        std::thread::sleep(SETTLE);
        let resident_megabytes = broker.process.resident_bytes() as f64 / 1e6;
        broker.stop();
        Ok((startup_ms, resident_megabytes))
    })?;
    let [long, short]: [(Vec<f64>, Vec<f64>); 2] = results.map(|side| side.into_iter().unzip());
    let mut table = RatioTable::new(&format!("{segments} remote segments"), "5");
    table.row("exec to ListOffsets, ms", &long.0, &short.0, UNCHANGED);
    table.row("resident memory, MB", &long.1, &short.1, UNCHANGED);
    Ok(())
}

/// Returns a stopped broker whose topic has four uploaded segments and `added` more.
fn restored(plan: &PartsPlan, bucket: &Path, added: usize) -> anyhow::Result<TieredBroker> {
    std::fs::create_dir(bucket)?;
    let url = format!("file://{}", bucket.display());
    let mut broker = TieredBroker::start(plan, &url, &[], &[]);
    broker.create_remote(TOPIC, 20)?;
    broker.stop();
    let root = bucket.to_owned();
    tailwater_shards::run(RunConfig::new(vec![plan.broker_cpu]), move |_| {
        let adding = add_segments(root.clone(), added as i64);
        async move { adding.await.expect("the manifest is extended") }
    })?
    .join()?;
    std::fs::remove_dir_all(&broker.options.data_dir)?;
    let mut restore = Command::new(tailwater_kit::binary());
    restore
        .args(["restore", &url, "--data-dir"])
        .arg(&broker.options.data_dir);
    let (status, errors) = tailwater_kit::finish(restore);
    ensure!(status.success(), "the restore failed: {errors}");
    broker.restart();
    let [segments] = broker.metrics(["tailwater_topic_remote_segments"])?;
    ensure!(
        segments > added as f64,
        "the broker has only {segments} remote segments"
    );
    broker.stop();
    Ok(broker)
}

/// Appends segments of one offset each to the only partition in a bucket. Only the last one has objects.
async fn add_segments(root: PathBuf, count: i64) -> anyhow::Result<()> {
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
    let latest = Some(std::rc::Rc::clone(&manifest));
    let mut writer =
        ManifestWriter::fence(&bucket, tp, latest, manifest.leader_epoch, manifest.kind).await?;
    let end_offset = uploaded.end_offset + count;
    let upload = writer.begin_segment(end_offset - 1);
    let last = upload
        .finish(end_offset, uploaded.newest_ms, Vec::new(), producers)
        .await?;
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
