//! Tests of deletes, the key index and compaction in a merge.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::Array as _;
use iceberg::io::FileIO;
use iceberg::spec::{
    DataContentType, DataFileBuilder, DataFileFormat, MAIN_BRANCH, ManifestListWriter,
    ManifestWriterBuilder, SnapshotReference, SnapshotRetention, Struct,
};
use serde_json::{Value, json};
use tailwater_analytics_api::SinkMode;
use tailwater_jobs::{CommitReport, JobWriter};
use tailwater_source::{Record, RecordChunk};

use super::fixture::{Fixture, Format};
use super::reader;
use super::rewrites::{FORMATS, table};
use super::tables::assert_fails;
use super::{Fault, count_requests, interrupt};
use crate::error::Result;
use crate::workspace::Workspaces;
use crate::writer::SinkWriter;

pub(super) const UNCHANGED: &str = "__debezium_unavailable_value";

/// Returns the change event that gives the key `id` these columns.
pub(super) fn upsert(id: i64, mut row: Value) -> Record {
    row["id"] = id.into();
    event(id, &json!({"op": "u", "source": {}, "after": row}))
}

pub(super) fn delete(id: i64) -> Record {
    event(id, &json!({"op": "d", "source": {}, "before": {"id": id}}))
}

fn event(id: i64, value: &Value) -> Record {
    Record {
        key: Some(json!({"id": id}).to_string().into()),
        ..Record::new(value.to_string())
    }
}

/// Gives records to a writer, from the offset `start` on, and returns the next offset.
pub(super) async fn write(
    writer: &mut SinkWriter,
    start: i64,
    records: impl IntoIterator<Item = Record>,
) -> Result<i64> {
    let numbered = (start..).zip(records);
    let records = Vec::from_iter(numbered.map(|(offset, record)| Record { offset, ..record }));
    let next_offset = start + records.len() as i64;
    let chunk = RecordChunk {
        partition: 0,
        next_offset,
        records,
    };
    assert_eq!(writer.write(Arc::new(chunk)).await?.rejections, []);
    Ok(next_offset)
}

pub(super) fn next_offset(writer: &SinkWriter) -> i64 {
    writer.committed().get(&0).copied().unwrap_or(0)
}

/// Writes and commits records after the table's offset.
pub(super) async fn merge(
    writer: &mut SinkWriter,
    records: impl IntoIterator<Item = Record>,
) -> Result<CommitReport> {
    let end = write(writer, next_offset(writer), records).await?;
    writer.commit(&[(0, end)].into()).await
}

/// Returns a column's value in each row by the row's ID, which must be unique.
pub(super) fn column(table: &Fixture, name: &str) -> BTreeMap<i64, Value> {
    let mut values = BTreeMap::new();
    for row in table.rows() {
        let previous = values.insert(row["id"].as_i64().unwrap(), row[name].clone());
        assert_eq!(previous, None, "{row} is repeated");
    }
    values
}

pub(super) fn texts<const N: usize>(values: [(i64, &str); N]) -> BTreeMap<i64, Value> {
    values.map(|(id, text)| (id, text.into())).into()
}

fn text_row(id: i64, text: &str) -> Record {
    upsert(id, json!({"text": text}))
}

/// Returns the requests and the written bytes of 100 scattered updates in a table of `rows` rows.
async fn cost_of_updates(format: Format, rows: i64) -> [u64; 2] {
    let table = table(format, SinkMode::Merge).await;
    let mut writer = table.open("orders").await.unwrap();
    let row = |id, version| text_row(id, &format!("{:x}", (id + version) * 0x9e37_79b9));
    for part in 0..2 {
        let ids = (0..rows).filter(|id| id % 2 == part);
        merge(&mut writer, ids.map(|id| row(id, 0))).await.unwrap();
    }

    // The update must not read the existing files, even with a new writer.
    for file in table.files(".parquet") {
        std::fs::write(file, "unreadable").unwrap();
    }
    drop(writer);
    let mut writer = table.open("orders").await.unwrap();

    let size = || -> u64 {
        let files = table.files("").into_iter();
        files.map(|file| file.metadata().unwrap().len()).sum()
    };
    let size_before = size();
    let updates = (0..100).map(|index| row(index * (rows / 100) + index % 2, 1));
    let requests = count_requests(merge(&mut writer, updates)).await;
    [requests, size() - size_before]
}

#[tokio::test]
async fn cost_of_updates_does_not_grow_with_the_table() {
    for format in FORMATS {
        let [small_requests, small_bytes] = Box::pin(cost_of_updates(format, 200)).await;
        let [requests, bytes] = Box::pin(cost_of_updates(format, 8000)).await;
        assert_eq!(requests, small_requests, "{format:?}");
        assert!(bytes < small_bytes * 3 / 2, "{bytes} and {small_bytes}");
    }
}

/// Applies random changes in many commits, with new writers and lost indexes in between.
async fn check_random_changes(format: Format, copy_on_write: bool) {
    let mut table = Fixture::new(format).await;
    table.spec.mode = SinkMode::Merge;
    table.spec.copy_on_write = copy_on_write;
    let mut state: u64 = 1;
    let mut random = |limit: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        ((state >> 33) % limit) as i64
    };

    let mut expected = BTreeMap::new();
    let mut writer = table.open("orders").await.unwrap();
    for round in 0..55 {
        let mut records = Vec::new();
        for index in 0..8 {
            let id = random(80);
            let region = random(2);
            let text = format!("{round}.{index}");
            match random(5) {
                0 => {
                    expected.remove(&id);
                    records.push(delete(id));
                }
                1 if expected.contains_key(&id) => {
                    records.push(upsert(id, json!({"region": region, "text": UNCHANGED})));
                }
                _ => {
                    expected.insert(id, json!(text));
                    records.push(upsert(id, json!({"region": region, "text": text})));
                }
            }
        }

        // A compaction that started with the last commit misses the deletes of this one.
        writer.wait_for_compaction().await;
        merge(&mut writer, records).await.unwrap();
        assert_eq!(column(&table, "text"), expected, "{format:?}, {round}");

        if round % 13 == 12 {
            drop(writer);
            if round % 2 == 0 {
                table.workspaces = Workspaces::new(std::env::temp_dir());
            }
            writer = table.open("orders").await.unwrap();
        }
    }

    writer.compact_fully().await.unwrap();
    assert_eq!(column(&table, "text"), expected);
    let files = table.live_files();
    assert!(files.len() < 2 * 8, "{format:?} has {} files", files.len());
    let has_deletes = !table.files("delet").is_empty();
    assert_eq!(has_deletes, !copy_on_write);
}

#[tokio::test]
async fn random_changes_are_merged_with_position_deletes() {
    Box::pin(check_random_changes(Format::Iceberg, false)).await;
}

#[tokio::test]
async fn random_changes_are_merged_with_deletion_vectors() {
    Box::pin(check_random_changes(Format::Delta, false)).await;
}

#[tokio::test]
async fn random_changes_are_merged_with_copy_on_write() {
    Box::pin(check_random_changes(Format::Delta, true)).await;
}

#[tokio::test]
async fn iceberg_keeps_few_files_however_many_commits_delete_rows() {
    let table = table(Format::Iceberg, SinkMode::Merge).await;
    let mut writer = table.open("orders").await.unwrap();
    let rows = (0..200).map(|id| text_row(id, "old"));
    merge(&mut writer, rows).await.unwrap();
    let kept = [("history.expire.min-snapshots-to-keep".into(), "2".into())];
    table.change_table(|builder| builder.set_properties(kept.into()));

    // This counts all files in the storage, including those that no snapshot needs.
    for id in 0..64 {
        merge(&mut writer, [text_row(id, "new")]).await.unwrap();
        writer.compact_fully().await.unwrap();
        let count = table.files("").len();
        assert!(count < 50, "{count} files after {id} commits");
    }
    let updated = column(&table, "text").into_values();
    assert_eq!(updated.filter(|text| text == "new").count(), 64);
}

#[tokio::test]
async fn delta_checkpoint_has_one_tombstone_for_each_commit() {
    let table = table(Format::Delta, SinkMode::Merge).await;
    let mut writer = table.open("orders").await.unwrap();
    for file in 0..5 {
        let rows = (0..50).map(|row| text_row(row * 5 + file, "old"));
        merge(&mut writer, rows).await.unwrap();
    }
    for row in 0..45 {
        let deletes = (0..5).map(|file| delete(row * 5 + file));
        merge(&mut writer, deletes).await.unwrap();
    }

    // Of the 225 tombstones, the last commit keeps its five, and the first one none, because it
    // has replaced no vector.
    let checkpoint = table.files(".checkpoint.").remove(0);
    let counts =
        reader::batches(checkpoint).map(|rows| rows.num_rows() - rows["remove"].null_count());
    assert_eq!(counts.sum::<usize>(), 5 + 43);

    // A new writer finds the vectors in the checkpoint.
    drop(writer);
    let mut writer = table.open("orders").await.unwrap();
    merge(&mut writer, (225..249).map(delete)).await.unwrap();
    assert_eq!(column(&table, "text"), texts([(249, "old")]));
}

#[tokio::test]
async fn file_with_many_deleted_rows_is_rewritten_in_the_background() {
    for format in FORMATS {
        let mut table = table(format, SinkMode::Merge).await;
        table.spec.compression = tailwater_analytics_api::SinkCompression::None;
        let mut writer = table.open("orders").await.unwrap();
        let rows = (0..10).map(|id| text_row(id, &id.to_string().repeat(100_000)));
        merge(&mut writer, rows).await.unwrap();

        // The first commit starts the compaction, and the second one overtakes it.
        merge(&mut writer, [delete(0), delete(4)]).await.unwrap();
        merge(&mut writer, [delete(6)]).await.unwrap();
        writer.wait_for_compaction().await;
        writer.maintain(&[(0, 0)].into()).await.unwrap();
        let deleted = Vec::from_iter(table.live_files().into_values());
        assert_eq!(deleted, [[4].into()], "{format:?}");

        merge(&mut writer, [delete(7)]).await.unwrap();
        let ids = Vec::from_iter(column(&table, "id").into_keys());
        assert_eq!(ids, [1, 2, 3, 5, 8, 9]);
    }
}

#[tokio::test]
async fn update_with_unchanged_values_waits_for_the_snapshot_row() {
    for format in FORMATS {
        let mut table = table(format, SinkMode::Merge).await;
        table.stops_at_rejection = true;
        let mut writer = table.open("orders").await.unwrap();
        merge(&mut writer, [text_row(1, "one")]).await.unwrap();

        for _ in 0..2 {
            let report = merge(&mut writer, [text_row(2, UNCHANGED)]).await.unwrap();
            assert!(report.warnings.settings.unwrap().contains("was skipped"));
            assert_eq!(column(&table, "text"), texts([(1, "one")]));
        }
        let records = [text_row(2, UNCHANGED), text_row(2, "two")];
        merge(&mut writer, records).await.unwrap();
        merge(&mut writer, [text_row(2, UNCHANGED)]).await.unwrap();
        assert_eq!(column(&table, "text"), texts([(1, "one"), (2, "two")]));
    }
}

#[tokio::test]
async fn rows_that_a_rollback_restores_are_found_again() {
    let table = table(Format::Iceberg, SinkMode::Merge).await;
    let mut writer = table.open("orders").await.unwrap();
    let rows = (1..=3).map(|id| text_row(id, "old"));
    merge(&mut writer, rows).await.unwrap();
    let first = table.table().unwrap().current_snapshot_id().unwrap();

    // The index drops the entry of the deleted row when it takes the next file.
    merge(&mut writer, [text_row(1, "undone")]).await.unwrap();
    let main = SnapshotReference::new(first, SnapshotRetention::branch(None, None, None));
    table.change_table(|builder| builder.set_ref(MAIN_BRANCH, main));

    let report = merge(&mut writer, [text_row(1, "new")]).await.unwrap();
    assert!(report.warnings.loss.is_some());
    let expected = texts([(1, "new"), (2, "old"), (3, "old")]);
    assert_eq!(column(&table, "text"), expected);
}

#[tokio::test]
async fn deletes_and_compactions_of_another_writer_are_followed() {
    for format in FORMATS {
        let table = table(format, SinkMode::Merge).await;
        let mut writer = table.open("orders").await.unwrap();
        let rows = (1..=4).map(|id| text_row(id, "old"));
        merge(&mut writer, rows).await.unwrap();

        let mut other = table.open("other").await.unwrap();
        merge(&mut other, [delete(1), text_row(2, "other")])
            .await
            .unwrap();
        merge(&mut writer, [text_row(1, "new"), delete(2)])
            .await
            .unwrap();
        for id in 10..17 {
            merge(&mut other, [text_row(id, "other")]).await.unwrap();
        }
        other.compact_fully().await.unwrap();
        assert!(table.live_files().len() < 3);

        let records = (10..17).map(delete).chain([text_row(3, "new")]);
        merge(&mut writer, records).await.unwrap();
        let expected = texts([(1, "new"), (3, "new"), (4, "old")]);
        assert_eq!(column(&table, "text"), expected, "{format:?}");
    }
}

#[tokio::test]
async fn merge_rejects_equality_deletes() {
    let table = table(Format::Iceberg, SinkMode::Merge).await;
    table.run([3]).await.unwrap();

    let metadata = table.table().unwrap();
    let output = |path: &str| FileIO::new_with_fs().new_output(path).unwrap();
    let mut manifest = ManifestWriterBuilder::new(
        output(&format!("{}/metadata/foreign.avro", metadata.location())),
        Some(1),
        Arc::clone(metadata.current_schema()),
        metadata.default_partition_spec().as_ref().clone(),
    )
    .build_v2_deletes();
    let file = DataFileBuilder::default()
        .content(DataContentType::EqualityDeletes)
        .equality_ids(Some(vec![1]))
        .file_format(DataFileFormat::Parquet)
        .file_path(format!("{}/data/foreign.parquet", metadata.location()))
        .partition_spec_id(0)
        .partition(Struct::empty())
        .record_count(1)
        .file_size_in_bytes(1)
        .build();
    manifest.add_file(file.unwrap(), 1).unwrap();
    let manifest = manifest.write_manifest_file().await.unwrap();

    let list = output(metadata.current_snapshot().unwrap().manifest_list());
    let mut list = ManifestListWriter::v2(list.writer().await.unwrap(), 1, None, 1);
    list.add_manifests([manifest].into_iter()).unwrap();
    list.close().await.unwrap();
    assert_fails(table.run([4]).await, "has equality deletes");
}

#[tokio::test]
async fn existing_delta_table_does_not_get_deletion_vectors() {
    let mut table = table(Format::Delta, SinkMode::Merge).await;
    table.spec.copy_on_write = true;
    table.run([3]).await.unwrap();
    table.spec.copy_on_write = false;
    table.run([4]).await.unwrap();

    let log = json!(reader::delta_actions(table.directory.path())).to_string();
    assert!(!log.contains("eletionVector"), "{log}");
    assert_eq!(table.offsets(), [1, 2, 3]);
}

/// Commits whichever of these the table lacks: eight files, which start a compaction, an update
/// that overtakes the compaction, and the compaction.
async fn update_during_compaction(table: &Fixture, commits: i64) -> Result<()> {
    let mut writer = table.open("orders").await?;
    for commit in next_offset(&writer) / 2..commits {
        let records = match commit {
            ..8 => [text_row(commit, "old"), text_row(commit + 10, "old")],
            8 => [text_row(3, "new"), delete(14)],
            _ => [text_row(13, UNCHANGED), delete(5)],
        };
        writer.wait_for_compaction().await;
        merge(&mut writer, records).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow; the nightly run has it"]
async fn compaction_keeps_concurrent_deletes_after_any_fault_at_any_step() {
    let ids = (0..8).chain(10..18).filter(|id| ![5, 14].contains(id));
    let mut expected = BTreeMap::from_iter(ids.map(|id| (id, json!("old"))));
    expected.insert(3, json!("new"));

    for format in FORMATS {
        for step in 0.. {
            let fault = [Fault::Kill, Fault::Error, Fault::Suspend][step as usize % 3];
            let table = table(format, SinkMode::Merge).await;
            update_during_compaction(&table, 8).await.unwrap();

            let writer = update_during_compaction(&table, 9);
            let other = async { update_during_compaction(&table, 10).await.unwrap() };
            let was_interrupted = Box::pin(interrupt(fault, step, writer, other)).await;
            assert_eq!(column(&table, "text"), expected, "{format:?}, step {step}");
            if !was_interrupted {
                assert_eq!(table.live_files().len(), 3);
                break;
            }
        }
    }
}
