//! `tailwater verify DIR`: checks the data directory of a stopped broker, and prints the results.
//!
//! The storage crate does the checking. [`verify`] runs it on a temporary *shard*, which is a
//! thread with the broker's async executor, and formats its report as text or JSON.

use std::path::Path;
use std::sync::Arc;

use anyhow::bail;
use serde_json::{Value, json};
use tailwater_broker::recovery_topics;
use tailwater_metadata::MetadataState;
use tailwater_metadata::config::BrokerSettings;
use tailwater_storage::{
    MetadataReplay, StorageConfig, StorageError, VerifyReport, check_keys, verify_with_progress,
};
use tailwater_terminal::{Progress, counted, one_line};

use crate::encryption::KeyArgs;
use crate::offline::run_on_shard;
use crate::report_format::print_line;

/// Verifies a data directory without modifying it. Returns an error if problems are found, so that
/// scripts can detect them.
pub(crate) fn verify(
    dir: &Path,
    wal_dir: Option<&Path>,
    keys: &KeyArgs,
    is_json: bool,
) -> anyhow::Result<()> {
    // Every data directory has a file named `root`, which the first startup creates.
    if !dir.join("root").is_file() {
        bail!(
            "{} is not a data directory: it has no root file; to check a bucket, give its URL, such as file:///PATH",
            dir.display()
        );
    }

    let report = run(StorageConfig {
        wal_dir: wal_dir.map(Path::to_owned),
        encryption: keys.load()?,
        ..StorageConfig::new(dir)
    })?;

    if is_json {
        print_line!("{:#}", to_json(&report))
    } else {
        print_text(&report)
    }

    match report.problems.len() {
        0 => Ok(()),
        count => bail!("{} found", counted(count, "problem")),
    }
}

fn to_json(report: &VerifyReport) -> Value {
    json!({
        "wal_files": report.wal_files,
        "wal_batches": report.wal_batches,
        "segments": report.segments,
        "batches": report.batches,
        "indexes": report.indexes,
        "snapshots": report.snapshots,
        "checkpoints": report.checkpoints,
        "partitions": report.partitions,
        "problem_count": report.problems.len(),
        "problems": Vec::from_iter(report.problems.iter().map(|problem| one_line(&problem.to_string()))),
    })
}

fn print_text(report: &VerifyReport) {
    print_line!(
        "{} with {}, {} with {}, {}, {}, {} of {}",
        counted(report.wal_files, "WAL file"),
        counted(report.wal_batches, "WAL batch"),
        counted(report.segments, "segment"),
        counted(report.batches, "record batch"),
        counted(report.indexes, "index"),
        counted(report.snapshots, "snapshot"),
        counted(report.checkpoints, "checkpoint"),
        counted(report.partitions, "partition"),
    );

    for problem in &report.problems {
        print_line!("{}", one_line(&problem.to_string()));
    }
    if report.problems.is_empty() {
        print_line!("no problems found");
    }
}

/// Returns a function that shows the verified and total bytes. The bar is erased when its last
/// clone is dropped.
fn progress_bar() -> impl Fn(u64, u64) + Clone + Send + Sync {
    let progress = Arc::new(Progress::bytes("verifying", Some(0)));
    move |done_bytes, total_bytes| {
        progress.set_total(total_bytes);
        progress.set_position(done_bytes);
    }
}

/// Verifies the directory on a new shard, and shows a progress bar meanwhile.
fn run(config: StorageConfig) -> anyhow::Result<VerifyReport> {
    let show_progress = progress_bar();
    run_on_shard(async move || {
        // Fail at once for a wrong key or an unsupported format, because neither is corruption. The
        // report covers any other error.
        if let Err(error @ (StorageError::MasterKey { .. } | StorageError::Foreign { .. })) =
            check_keys(&config).await
        {
            return Err(error.into());
        }

        // Replay the metadata log to learn which topics must exist. The set of topics does not
        // depend on any setting, so the defaults suffice.
        let known_topics = |replay: &MetadataReplay| {
            let settings = Arc::new(BrokerSettings::default());
            let snapshot = replay.snapshot.as_deref();
            let state = MetadataState::replay(settings, snapshot, &replay.entries);
            Ok(recovery_topics(&state?))
        };
        Ok(verify_with_progress(&config, known_topics, show_progress).await)
    })?
}
