//! Tests of the commits that remove files.

use iceberg::spec::{SnapshotReference, SnapshotRetention};
use serde_json::json;
use tailwater_analytics_api::SinkMode;
use tailwater_jobs::JobWriter;

use super::fixture::{Fixture, Format, advance, chunk};
use super::tables::assert_fails;
use super::{Fault, interrupt};
use crate::workspace::Workspaces;

pub(super) const FORMATS: [Format; 2] = [Format::Iceberg, Format::Delta];

/// Returns an unpartitioned table.
pub(super) async fn table(format: Format, mode: SinkMode) -> Fixture {
    let mut table = Fixture::new(format).await;
    table.spec.mode = mode;
    table.spec.partition_by = None;
    table
}

#[tokio::test]
#[ignore = "slow; the nightly run has it"]
async fn merge_is_planned_again_if_another_writer_replaces_a_file_at_any_step() {
    for format in FORMATS {
        for step in 0.. {
            let table = table(format, SinkMode::Merge).await;
            table.run([3]).await.unwrap();
            let other = async {
                let mut writer = table.open("other").await.unwrap();
                writer.write(chunk(7, [json!({})])).await.unwrap();
                writer.commit(&[(0, 8)].into()).await.unwrap();
            };
            let was_interrupted =
                Box::pin(interrupt(Fault::Suspend, step, table.run([4]), other)).await;
            table.run([4]).await.unwrap();
            assert_eq!(table.offsets(), [2, 3, 7], "{format:?}, step {step}");
            if !was_interrupted {
                break;
            }
        }
    }
}

#[tokio::test]
#[ignore = "slow; the nightly run has it"]
async fn job_overwrites_once_when_a_stale_writer_continues_from_any_step() {
    for format in FORMATS {
        for step in 0.. {
            let mut table = table(format, SinkMode::Append).await;
            table.run([3]).await.unwrap();
            table.spec.mode = SinkMode::Overwrite;
            // This reaches the table's previous offsets, so only the marker fences the stale
            // writer.
            let other = async {
                table.run([3]).await.unwrap();
                advance(&mut table.open("other").await.unwrap(), 1)
                    .await
                    .unwrap();
            };
            let was_interrupted =
                Box::pin(interrupt(Fault::Suspend, step, table.run([1]), other)).await;
            table.run([4]).await.unwrap();
            assert_eq!(table.offsets(), [0, 0, 1, 2, 3], "{format:?}, step {step}");
            if !was_interrupted {
                break;
            }
        }
    }
}

#[tokio::test]
async fn merge_without_an_index_reads_only_the_files_whose_bounds_admit_a_key() {
    for format in FORMATS {
        let mut table = table(format, SinkMode::Merge).await;
        table.run([1]).await.unwrap();
        let first = table.files(".parquet").remove(0);
        table.run([3]).await.unwrap();
        for file in table.files(".parquet").iter().filter(|it| **it != first) {
            std::fs::remove_file(file).unwrap();
        }
        table.workspaces = Workspaces::new(std::env::temp_dir());
        let mut writer = table.open("orders").await.unwrap();
        let report = advance(&mut writer, 4).await.unwrap();
        assert_eq!(report.rewritten_bytes, first.metadata().unwrap().len());
        assert_fails(advance(&mut writer, 5).await, "does not exist");
    }
}

#[tokio::test]
async fn iceberg_deletes_replaced_files_that_no_snapshot_has() {
    let mut table = table(Format::Iceberg, SinkMode::Merge).await;
    table.spec.copy_on_write = true;
    table.run([3]).await.unwrap();
    let tagged = table.files(".parquet").remove(0);
    let id = table.table().unwrap().current_snapshot_id().unwrap();
    let tag = SnapshotReference::new(
        id,
        SnapshotRetention::Tag {
            max_ref_age_ms: None,
        },
    );
    let kept = [("history.expire.min-snapshots-to-keep".into(), "2".into())];
    table.change_table(|it| it.set_ref("audit", tag)?.set_properties(kept.into()));
    table.run(4..=12).await.unwrap();
    // The others are the current file, and those that the last two snapshots have removed.
    assert!(tagged.exists());
    assert_eq!(
        (table.files(".parquet").len(), table.offsets()),
        (4, vec![9, 10, 11])
    );
}

#[tokio::test]
#[ignore = "slow; the nightly run has it"]
async fn compaction_keeps_all_rows_after_a_kill_at_any_step() {
    for format in FORMATS {
        // Odd steps follow a request, and the next one would find the same table.
        for step in (1..).step_by(2) {
            let mut table = table(format, SinkMode::Append).await;
            table.run(1..8).await.unwrap();
            table.spec.compact = true;
            let writer = async {
                let mut writer = table.open("orders").await?;
                advance(&mut writer, 8).await?;
                writer.compact_fully().await
            };
            let was_interrupted = Box::pin(interrupt(Fault::Kill, step, writer, async {})).await;
            table.run([8]).await.unwrap();
            assert_eq!(
                table.offsets(),
                Vec::from_iter(0..8),
                "{format:?}, step {step}"
            );
            if !was_interrupted {
                assert_eq!(table.files(".parquet").len(), 9);
                break;
            }
        }
    }
}
