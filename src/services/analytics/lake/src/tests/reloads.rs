//! Tests of the operations on a whole merged table: reloads and changes of its columns.

use std::sync::Arc;

use arrow::array::StringArray;
use arrow::datatypes::{DataType, Field};
use serde_json::json;
use tailwater_analytics_api::SinkMode;
use tailwater_jobs::JobWriter;

use super::fixture::{Fixture, Format};
use super::merges::{UNCHANGED, column, delete, merge, next_offset, texts, upsert, write};
use super::rewrites::{FORMATS, table};
use super::tables::assert_fails;
use super::{Fault, interrupt};
use crate::error::Result;
use crate::merge::{self, ColumnSource, NewColumn};
use crate::rows::{RowDecoder, RowOptions};
use crate::writer::SinkWriter;

async fn start_reload(table: &Fixture, writer: &mut SinkWriter) -> Result<()> {
    let (merger, output) = writer.merge_state();
    merge::start_reload(&merger, output).await?;
    let options = RowOptions::new(&table.spec, "orders")?;
    writer.replace_decoder(RowDecoder::new(options, Vec::new()));
    Ok(())
}

/// Commits those of the first `count` events that the table lacks, one at a time.
async fn reload(table: &Fixture, count: i64) -> Result<()> {
    let row = |id, name: &str, text: &str| upsert(id, json!({"region": id % 2, name: text}));
    let mut writer = table.open("orders").await?;
    for offset in next_offset(&writer)..count {
        let records = match offset {
            0 => vec![row(1, "old", "a"), row(2, "old", "b"), row(3, "old", "c")],
            // The first reload is abandoned.
            1 => {
                start_reload(table, &mut writer).await?;
                vec![row(9, "abandoned", "x")]
            }
            2 => {
                start_reload(table, &mut writer).await?;
                vec![]
            }
            3 => vec![row(1, "new", "d"), row(5, "new", "e"), row(7, "new", "f")],
            4 => {
                write(&mut writer, offset, [delete(5), row(7, "new", UNCHANGED)]).await?;
                merge::finish_reload(writer.merge_state().1);
                vec![row(4, "new", "g")]
            }
            _ => vec![row(1, "new", "h")],
        };
        write(&mut writer, offset, records).await?;
        writer.commit(&[(0, offset + 1)].into()).await?;
    }
    Ok(())
}

async fn partitioned_table(format: Format) -> Fixture {
    let mut table = Fixture::new(format).await;
    table.spec.mode = SinkMode::Merge;
    table.stops_at_rejection = true;
    table
}

fn is_original(table: &Fixture) -> bool {
    column(table, "old") == texts([(1, "a"), (2, "b"), (3, "c")])
}

fn is_reloaded(table: &Fixture) -> bool {
    column(table, "new") == texts([(1, "d"), (4, "g"), (7, "f")])
}

#[tokio::test]
async fn reload_replaces_rows_and_columns_at_its_end_across_restarts() {
    for format in FORMATS {
        let table = partitioned_table(format).await;
        for count in 1..5 {
            reload(&table, count).await.unwrap();
            assert!(is_original(&table), "{format:?}, {count}");
        }
        assert_eq!(next_offset(&table.open("orders").await.unwrap()), 4);

        reload(&table, 5).await.unwrap();
        assert!(is_reloaded(&table), "{format:?}");
        assert!(table.files("/reloads/").is_empty());
        let schema = table.committer("orders").await.unwrap().schema().unwrap();
        assert!(schema.index_of("old").is_err() && schema.index_of("abandoned").is_err());

        reload(&table, 6).await.unwrap();
        assert_eq!(column(&table, "new"), texts([(1, "h"), (4, "g"), (7, "f")]));
    }
}

#[tokio::test]
async fn reload_that_precedes_the_first_commit_is_resumed() {
    for format in FORMATS {
        let table = table(format, SinkMode::Merge).await;
        let mut writer = table.open("orders").await.unwrap();
        write(&mut writer, 0, [upsert(1, json!({"old": "a"}))])
            .await
            .unwrap();
        start_reload(&table, &mut writer).await.unwrap();
        merge(&mut writer, [upsert(2, json!({"new": "b"}))])
            .await
            .unwrap();

        let mut writer = table.open("orders").await.unwrap();
        assert_eq!(next_offset(&writer), 1, "{format:?}");
        merge::finish_reload(writer.merge_state().1);
        writer.commit(&[(0, 2)].into()).await.unwrap();
        assert_eq!(column(&table, "new"), texts([(2, "b")]));
    }
}

#[tokio::test]
async fn reload_without_rows_empties_the_table() {
    for format in FORMATS {
        let table = partitioned_table(format).await;
        reload(&table, 2).await.unwrap();
        let mut writer = table.open("orders").await.unwrap();
        start_reload(&table, &mut writer).await.unwrap();
        merge::finish_reload(writer.merge_state().1);
        writer.commit(&[(0, 9)].into()).await.unwrap();

        assert!(table.rows().is_empty());
        assert_eq!(next_offset(&table.open("orders").await.unwrap()), 9);
    }
}

#[tokio::test]
#[ignore = "slow; the nightly run has it"]
async fn reload_is_atomic_after_any_fault_at_any_step() {
    for format in FORMATS {
        for step in 0.. {
            let fault = [Fault::Kill, Fault::Error, Fault::Suspend][step as usize % 3];
            let table = partitioned_table(format).await;
            reload(&table, 1).await.unwrap();
            let other = async {
                assert!(is_original(&table) || is_reloaded(&table));
                reload(&table, 6).await.unwrap();
            };
            let was_interrupted = Box::pin(interrupt(fault, step, reload(&table, 5), other)).await;

            reload(&table, 6).await.unwrap();
            let expected = texts([(1, "h"), (4, "g"), (7, "f")]);
            assert_eq!(column(&table, "new"), expected, "{format:?}, step {step}");
            if !was_interrupted {
                break;
            }
        }
    }
}

/// Replaces the columns `old` with `new` ones.
async fn change(writer: &mut SinkWriter, old: &[&str], new: Vec<NewColumn>) -> Result<()> {
    let (merger, output) = writer.merge_state();
    let mut columns = new;
    for field in output.schema()?.fields() {
        if !old.contains(&field.name().as_str()) {
            columns.push(NewColumn {
                field: Arc::clone(field),
                source: ColumnSource::Column(field.name().clone()),
            });
        }
    }
    merge::change_columns(&merger, output, columns).await?;
    writer.use_table_schema()
}

fn text_column(name: &str, source: ColumnSource) -> NewColumn {
    let field = Arc::new(Field::new(name, DataType::Utf8, true));
    NewColumn { field, source }
}

fn renamed(old: &str, new: &str) -> NewColumn {
    text_column(new, ColumnSource::Column(old.to_owned()))
}

#[tokio::test]
async fn column_changes_apply_to_stored_and_pending_rows() {
    for format in FORMATS {
        let table = table(format, SinkMode::Merge).await;
        let mut writer = table.open("orders").await.unwrap();
        let row = |id, a: &str| upsert(id, json!({"a": a, "b": "b", "gone": "x", "flag": true}));
        let rows = [row(1, "one"), row(2, "two"), row(3, "three")];
        merge(&mut writer, rows).await.unwrap();
        merge(&mut writer, [delete(3)]).await.unwrap();

        // Swap two names, convert a column, and then add a dropped one again with a constant.
        write(&mut writer, 4, [row(2, UNCHANGED), row(4, "four")])
            .await
            .unwrap();
        let new = vec![
            renamed("a", "b"),
            renamed("b", "a"),
            renamed("flag", "flag"),
        ];
        change(&mut writer, &["a", "b", "gone", "flag"], new)
            .await
            .unwrap();
        let constant = ColumnSource::Constant(Arc::new(StringArray::from(vec!["filled"])));
        change(&mut writer, &[], vec![text_column("gone", constant)])
            .await
            .unwrap();
        writer.commit(&[(0, 6)].into()).await.unwrap();

        let all = |text| texts([(1, text), (2, text), (4, text)]);
        assert_eq!(
            column(&table, "b"),
            texts([(1, "one"), (2, "two"), (4, "four")])
        );
        assert_eq!(column(&table, "a"), all("b"));
        assert_eq!(column(&table, "flag"), all("true"));
        assert_eq!(column(&table, "gone"), all("filled"));
    }
}

#[tokio::test]
async fn iceberg_renames_and_drops_columns_without_a_rewrite() {
    let table = partitioned_table(Format::Iceberg).await;
    let mut writer = table.open("orders").await.unwrap();
    let row = upsert(1, json!({"region": 1, "a": "kept", "gone": "x"}));
    merge(&mut writer, [row]).await.unwrap();
    let files = table.live_files();

    let new = vec![renamed("a", "b")];
    change(&mut writer, &["a", "gone"], new).await.unwrap();
    writer.commit(&[(0, 2)].into()).await.unwrap();
    assert_eq!(table.live_files(), files);

    let row = upsert(1, json!({"region": 1, "b": UNCHANGED}));
    merge(&mut writer, [row]).await.unwrap();
    assert_eq!(column(&table, "b"), texts([(1, "kept")]));
    assert_fails(
        change(&mut writer, &["region"], vec![]).await,
        "partition column",
    );
}
