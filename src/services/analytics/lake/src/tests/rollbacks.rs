//! Tests of what a table keeps to show that it or its topic has returned to an earlier state.

use serde_json::json;
use tailwater_jobs::JobWriter;
use tailwater_source::Fingerprints;

use super::fixture::{FORMATS, Fixture, Format, advance};
use crate::delta::{checkpoint, log};
use crate::location::Location;

async fn location(table: &Fixture) -> Location {
    let url = table.spec.delta.as_ref().unwrap();
    Location::open(url, &Vec::new()).await.unwrap()
}

/// Adds `count` commits of another writer to a Delta table, and a checkpoint.
async fn commit_as_other(table: &Fixture, operation: &str, count: u64) {
    let location = location(table).await;
    let segment = log::LogSegment::list(&location, i64::MAX).await.unwrap();
    let first = segment.commits.end;
    let commit = json!({"commitInfo": {"operation": operation}});
    for version in first..first + count {
        let path = table.directory.path().join(log::commit_name(version));
        std::fs::write(path, commit.to_string()).unwrap();
    }
    let last = first + count - 1;
    checkpoint::write(&location, last, 0).await.unwrap();
}

async fn warning(table: &Fixture, topic: &str) -> String {
    let mut writer = table.open(topic).await.unwrap();
    writer.take_warnings().loss.unwrap_or_default()
}

#[tokio::test]
async fn fingerprints_are_stored_and_removed_apart_from_the_offsets() {
    for format in FORMATS {
        let table = Fixture::new(format).await;
        let fingerprint = |partition, end| (partition, [0, end, 0, 7, -1, i64::MAX].into());
        let versions = [
            Fingerprints::from([fingerprint(0, 1), fingerprint(10, 1)]),
            Fingerprints::from([fingerprint(0, 2)]),
        ];
        for (end, fingerprints) in (1..).zip(versions) {
            let mut writer = table.open("orders").await.unwrap();
            writer.set_fingerprints(fingerprints.clone());
            advance(&mut writer, end).await.unwrap();
            let writer = table.open("orders").await.unwrap();
            assert_eq!(writer.fingerprints(), fingerprints, "{format:?}");
            // The fingerprints are not mistaken for offsets.
            let stored = table.committer("orders").await.unwrap().offsets();
            assert_eq!(stored, [(0, end)].into(), "{format:?}");
        }
    }
}

#[tokio::test]
async fn restore_is_found_behind_the_checkpoints_of_other_writers() {
    let table = Fixture::new(Format::Delta).await;
    table.run([1]).await.unwrap();
    commit_as_other(&table, "WRITE", 200).await;
    assert_eq!(warning(&table, "orders").await, "");
    commit_as_other(&table, "RESTORE", 1).await;
    commit_as_other(&table, "WRITE", 200).await;
    let found = warning(&table, "orders").await;
    assert!(found.starts_with("the table was rolled back"), "{found}");
    table.run([2]).await.unwrap();
    assert_eq!(warning(&table, "orders").await, "");
}

#[tokio::test]
async fn idle_topic_learns_of_a_restore_from_the_commits_of_another() {
    let table = Fixture::new(Format::Delta).await;
    table.run([1]).await.unwrap();
    for (end, operation) in [(1, "WRITE"), (2, "RESTORE")] {
        commit_as_other(&table, operation, 1).await;
        let mut busy = table.open("returns").await.unwrap();
        advance(&mut busy, end).await.unwrap();
        let location = location(&table).await;
        checkpoint::write(&location, 2 * end as u64, 0)
            .await
            .unwrap();
        log::clean_up(&location, i64::MAX).await.unwrap();
        let found = warning(&table, "orders").await;
        assert_eq!(found.is_empty(), operation == "WRITE", "{found}");
    }
}

#[tokio::test]
async fn commits_that_cannot_be_searched_cause_a_warning() {
    for (count, is_cleaned_up) in [(1000, false), (2, true)] {
        let table = Fixture::new(Format::Delta).await;
        table.run([1]).await.unwrap();
        commit_as_other(&table, "WRITE", count).await;
        if is_cleaned_up {
            log::clean_up(&location(&table).await, i64::MAX)
                .await
                .unwrap();
        }
        assert!(
            warning(&table, "orders")
                .await
                .contains("too many or too old")
        );
    }
}
