//! `tailwater verify DIR`: runs the offline consistency check on one shard and prints the results.

use std::path::Path;
use std::sync::{Arc, mpsc};

use tailwater_broker::recovery_topics;
use tailwater_metadata::MetadataState;
use tailwater_metadata::config::BrokerSettings;
use tailwater_shards as shards;
use tailwater_storage::{MetadataReplay, VerifyReport, verify_with_progress};

use crate::machine;
use crate::plural::counted;
#[cfg(feature = "tools")]
use crate::progress::Progress;

/// Verifies a data directory without modifying it. Returns an error if problems are found, so that scripts can detect
/// them.
pub(crate) fn verify(dir: &Path, wal_dir: Option<&Path>) -> Result<(), String> {
    if !dir.join("root").is_file() {
        return Err(format!(
            "{} is not a data directory: it has no root file",
            dir.display()
        ));
    }
    let report = run(dir, wal_dir)?;
    println!(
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
        println!("{}", crate::escape::one_line(&problem.to_string()));
    }
    match report.problems.len() {
        0 => {
            println!("no problems found");
            Ok(())
        }
        count => Err(format!("{} found", counted(count, "problem"))),
    }
}

/// Returns a function that shows the verified and total bytes. The bar is erased when its last clone is dropped.
#[cfg(feature = "tools")]
fn progress_bar() -> impl Fn(u64, u64) + Clone + Send + Sync {
    let progress = Arc::new(Progress::bytes("verifying", Some(0)));
    move |done_bytes, total_bytes| {
        progress.set_total(total_bytes);
        progress.set_position(done_bytes);
    }
}

#[cfg(not(feature = "tools"))]
fn progress_bar() -> impl Fn(u64, u64) + Clone + Send + Sync {
    |_, _| {}
}

fn run(dir: &Path, wal_dir: Option<&Path>) -> Result<VerifyReport, String> {
    let (sender, receiver) = mpsc::channel();
    let (dir, wal_dir) = (dir.to_owned(), wal_dir.map(Path::to_owned));
    let config = shards::RunConfig::new(vec![machine::usable_cpus()[0]]);
    let show_progress = progress_bar();
    let running = shards::run(config, move |_| {
        let show_progress = show_progress.clone();
        let (sender, dir, wal_dir) = (sender.clone(), dir.clone(), wal_dir.clone());
        async move {
            // The set of topics does not depend on any setting, so the defaults suffice.
            let known = |replay: &MetadataReplay| {
                let settings = Arc::new(BrokerSettings::default());
                let snapshot = replay.snapshot.as_deref();
                let state = MetadataState::replay(settings, snapshot, &replay.entries);
                Ok(recovery_topics(&state.map_err(|error| error.to_string())?))
            };
            let report = verify_with_progress(&dir, wal_dir.as_deref(), known, show_progress).await;
            sender
                .send(report)
                .expect("the receiver outlives the shard");
        }
    })
    .map_err(|error| error.to_string())?;
    running.join().map_err(|error| error.to_string())?;
    receiver
        .recv()
        .map_err(|_| "the check ended without a report".to_owned())
}
