//! Tests of schemas, limits and table maintenance.

use iceberg::spec::{SnapshotReference, SnapshotRetention};
use serde_json::json;
use tailwater_jobs::JobWriter;

use super::fixture::{FORMATS, Fixture, Format, advance, chunk, listen};
use crate::error::Result;
use crate::location::{Location, READ_BYTES_MAX};

#[track_caller]
pub(super) fn assert_fails(result: Result<impl std::fmt::Debug>, says: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(says), "{message}");
}

#[tokio::test]
async fn idle_writer_notices_that_the_catalog_has_lost_its_commit() {
    let table = Fixture::new(Format::Iceberg).await;
    let mut writer = table.open("orders").await.unwrap();
    advance(&mut writer, 1).await.unwrap();
    let before = table.table();
    advance(&mut writer, 2).await.unwrap();
    writer.maintain(&[].into()).await.unwrap();
    table.catalog.lock().unwrap().table = before;
    assert_fails(writer.maintain(&[].into()).await, "another writer");
    table.run([2]).await.unwrap();
    assert_eq!(table.offsets(), [0, 1]);
}

#[tokio::test]
async fn commit_without_rows_stores_offsets_and_fences_other_writers() {
    for format in FORMATS {
        let table = Fixture::new(format).await;
        let mut writer = table.open("orders").await.unwrap();
        writer.commit(&[(0, 0)].into()).await.unwrap();
        advance(&mut writer, 1).await.unwrap();
        let mut stale = table.open("orders").await.unwrap();
        writer.commit(&[(0, 7), (1, 3)].into()).await.unwrap();
        assert_fails(advance(&mut stale, 2).await, "another writer");
        assert_eq!(
            table.open("orders").await.unwrap().committed(),
            [(0, 7), (1, 3)].into()
        );
        assert_eq!(
            (table.offsets(), table.files("/staging/")),
            (vec![0], vec![])
        );
    }
}

#[tokio::test]
async fn topics_that_share_a_table_have_their_own_offsets() {
    for format in FORMATS {
        let table = Fixture::new(format).await;
        let mut orders = table.open("orders").await.unwrap();
        advance(&mut orders, 3).await.unwrap();
        advance(&mut table.open("returns").await.unwrap(), 2)
            .await
            .unwrap();
        advance(&mut orders, 4).await.unwrap();
        assert_eq!(table.offsets(), [0, 0, 1, 1, 2, 3]);
    }
}

#[tokio::test]
async fn table_that_is_deleted_under_a_writer_is_filled_again() {
    for format in FORMATS {
        let table = Fixture::new(format).await;
        let mut writer = table.open("orders").await.unwrap();
        advance(&mut writer, 1).await.unwrap();
        std::fs::remove_dir_all(&table.directory).unwrap();
        table.catalog.lock().unwrap().table = None;
        assert_fails(advance(&mut writer, 2).await, "another writer");
        table.run([2]).await.unwrap();
        assert_eq!(table.offsets(), [0, 1]);
    }
}

#[tokio::test]
async fn partitioning_must_match_the_records_and_the_table() {
    for format in FORMATS {
        let mut table = Fixture::new(format).await;
        for (setting, says) in [
            ("nope", "no such column"),
            ("old", "not a string"),
            ("day(old)", "not a timestamp"),
            ("../x", "expected hour"),
        ] {
            table.spec.partition_by = Some(setting.to_owned());
            assert_fails(table.run([1]).await, says);
        }
        table.spec.partition_by = Some("day".to_owned());
        table.run([1]).await.unwrap();
        table.spec.partition_by = Some("hour".to_owned());
        assert_fails(table.run([2]).await, "matching --partition-by");
    }
}

#[tokio::test]
async fn rejected_records_leave_no_rows() {
    let good = json!({"region": "eu", "a": {"b": 1}});
    let values = [
        good.clone(),
        json!({"region": "x".repeat(201)}),
        good.clone(),
        json!({"a.b": 1}),
        json!({"a": 1}),
        json!({"c": 1}),
    ];
    for (stops, rejected, written) in [
        (true, vec![1], vec![0, 1]),
        // The ambiguous name and the other type go to `_overflow`.
        (false, vec![1], vec![0, 1, 3, 4, 5, 6]),
    ] {
        let mut table = Fixture::new(Format::Iceberg).await;
        table.stops_at_rejection = stops;
        let mut writer = table.open("orders").await.unwrap();
        writer.write(chunk(0, [good.clone()])).await.unwrap();
        let rejections = writer
            .write(chunk(1, values.clone()))
            .await
            .unwrap()
            .rejections;
        writer.commit(&[(0, 7)].into()).await.unwrap();
        assert_eq!(
            Vec::from_iter(rejections.iter().map(|rejection| rejection.index)),
            rejected
        );
        assert_eq!(table.offsets(), written);
    }
}

#[tokio::test]
async fn writer_asks_for_a_commit_at_its_limits() {
    let mut table = Fixture::new(Format::Plain).await;
    table.spec.compression = tailwater_analytics_api::SinkCompression::None;
    let mut writer = table.open("orders").await.unwrap();
    writer
        .write(chunk(0, (0..1000).map(|n| json!({"region": n}))))
        .await
        .unwrap();
    assert!(writer.is_full());

    let mut writer = table.open("orders").await.unwrap();
    let mut large = std::sync::Arc::into_inner(chunk(0, vec![json!({"region": 0}); 100])).unwrap();
    for record in &mut large.records {
        record.key = Some(vec![record.offset as u8; 1 << 20].into());
    }
    writer.write(large.into()).await.unwrap();
    assert!(writer.is_full() && !table.files("/staging/").is_empty() && table.offsets().is_empty());
}

#[tokio::test]
async fn iceberg_merges_manifests_and_expires_untagged_snapshots() {
    let table = Fixture::new(Format::Iceberg).await;
    table.run([1]).await.unwrap();
    let first = table.table().unwrap().current_snapshot_id().unwrap();
    let tag = SnapshotReference::new(
        first,
        SnapshotRetention::Tag {
            max_ref_age_ms: None,
        },
    );
    let kept = (
        "history.expire.min-snapshots-to-keep".to_owned(),
        "3".to_owned(),
    );
    table.change_table(|builder| builder.set_ref("audit", tag)?.set_properties([kept].into()));
    table.run(2..=52).await.unwrap();
    let metadata = table.table().unwrap();
    assert!(metadata.snapshot_by_id(first).is_some());
    assert_eq!(
        (
            metadata.snapshots().len(),
            table.files("/snap-").len(),
            table.manifests().len()
        ),
        (4, 4, 3)
    );
    let merged = table.manifests().pop().unwrap();
    assert!(
        merged
            .entries()
            .iter()
            .map(|entry| entry.sequence_number.unwrap())
            .eq((1..=50).rev())
    );
    assert_eq!(table.offsets(), Vec::from_iter(0..52));
}

#[tokio::test]
async fn catalog_token_is_obtained_and_renewed() {
    let mut table = Fixture::new(Format::Iceberg).await;
    table.catalog.lock().unwrap().token = Some("first");
    table.spec.catalog_secret = Some("secret".to_owned());
    let set_secret = |text| std::fs::write(table.directory.path().join("secret"), text).unwrap();
    for (secret, says) in [
        ("token=wrong", "401"),
        ("credential=sink:wrong", "authentication failed"),
        ("first", "KEY=VALUE"),
    ] {
        set_secret(secret);
        assert_fails(table.run([1]).await, says);
    }
    set_secret("token=first");
    table.run([1]).await.unwrap();
    set_secret("credential=sink:right");
    let mut writer = table.open("orders").await.unwrap();
    table.catalog.lock().unwrap().token = Some("second");
    advance(&mut writer, 2).await.unwrap();
}

#[tokio::test]
async fn oversized_metadata_and_names_outside_the_table_are_rejected() {
    let mut table = Fixture::new(Format::Iceberg).await;
    table.spec.iceberg =
        Some(listen(axum::Router::new().fallback(async || vec![0_u8; 33 << 20])).await);
    assert_fails(table.run([1]).await, "the response exceeds");

    let root = table.directory.path();
    let location = Location::open(root.to_str().unwrap(), &Vec::new())
        .await
        .unwrap();
    std::fs::File::create(root.join("large"))
        .unwrap()
        .set_len(READ_BYTES_MAX as u64 + 1)
        .unwrap();
    assert_fails(location.get("large").await.map(drop), "exceeds");
    assert_fails(location.delete("a/../../b").await, "cannot use a file name");
    assert_fails(
        location
            .name_of(&format!("{}2/a", root.display()))
            .map(drop),
        "outside its location",
    );
}

#[tokio::test]
async fn delta_log_cleanup_keeps_the_offsets_and_fences_stale_writers() {
    let table = Fixture::new(Format::Delta).await;
    let mut before_creation = table.open("orders").await.unwrap();
    table.run([1]).await.unwrap();
    let mut stale = table.open("orders").await.unwrap();
    table.run(2..=100).await.unwrap();
    assert_eq!(table.files(".json").len(), 100);
    let location = Location::open(table.spec.delta.as_ref().unwrap(), &Vec::new())
        .await
        .unwrap();
    crate::delta::log::clean_up(&location, i64::MAX)
        .await
        .unwrap();
    assert_eq!(table.files("_delta_log/0").len(), 2);
    assert_fails(advance(&mut stale, 2).await, "another writer");
    assert_fails(advance(&mut before_creation, 2).await, "another writer");
    assert_eq!(
        table.open("orders").await.unwrap().committed(),
        [(0, 100)].into()
    );
}
