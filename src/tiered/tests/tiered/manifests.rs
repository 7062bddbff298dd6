//! Manifest edits, pages, retention and sweeps with one writer at a time.

use tailwater_shards::{Counter, random_u64};
use tailwater_tiered::{
    ManifestEdit, ManifestKind, ManifestWriter, RemoteConfig, RemoteError, RemoteSegment,
};

use crate::harness::*;

#[test]
fn random_edits_match_a_list_and_leave_no_orphans() {
    run(async |store| {
        let bucket = open(config(&store));
        let mut writer = filled(&bucket, 0).await;
        let mut model = Vec::<RemoteSegment>::new();
        for _ in 0..150 {
            let start = writer.manifest().log_start;
            let end = writer.manifest().end_offset();
            let sometimes = || {
                random_u64()
                    .is_multiple_of(4)
                    .then(|| start + (random_u64() % (end - start + 3) as u64) as i64)
            };
            let mut edit = ManifestEdit {
                cut_from: sometimes(),
                ..start_at(sometimes().unwrap_or(start))
            };
            model.retain(|segment| {
                segment.end_offset > edit.log_start
                    && edit.cut_from.is_none_or(|cut| segment.end_offset <= cut)
            });
            for _ in 0..random_u64() % 6 {
                let base = model.last().map_or(edit.log_start, |last| last.end_offset);
                model.push(upload(&writer, base..base + 2).await.unwrap());
                edit.append.extend(model.last());
            }
            writer.commit(edit).await.unwrap();
            let manifest = bucket.load_manifest(TP).await.unwrap().unwrap();
            assert_eq!(&manifest, writer.manifest());
            assert_eq!(all_segments(&bucket, &manifest).await.unwrap(), model);
            let report = assert_clean(&bucket).await;
            assert_eq!(
                (manifest.segment_count(), manifest.bytes()),
                (report.segments, report.bytes)
            );
        }
    });
}

#[test]
fn requests_and_manifest_stay_small_with_100_000_segments() {
    run(async |store| {
        let bucket = open(RemoteConfig {
            page_segments: 256,
            ..config(&store)
        });
        let mut writer = filled(&bucket, 0).await;
        let template = upload(&writer, 0..1).await.unwrap();
        let entry = |at| RemoteSegment {
            base_offset: at,
            end_offset: at + 1,
            newest_ms: at,
            ..template
        };
        commit(&mut writer, (0..100_000).map(entry).collect())
            .await
            .unwrap();

        let before = store.requests();
        let bytes_before = counter(Counter::RemoteBytesWritten);
        commit(&mut writer, vec![entry(100_000)]).await.unwrap();
        let after = store.requests();
        assert_eq!(
            (
                after.puts - before.puts,
                after.lists - before.lists,
                after.gets - before.gets
            ),
            (1, 1, 0)
        );
        assert!(counter(Counter::RemoteBytesWritten) - bytes_before < 44_000);

        let manifest = writer.manifest();
        assert_eq!(
            bucket.find_segment(TP, manifest, 54_321).await,
            Ok(Some(entry(54_321)))
        );
        assert_eq!(
            bucket.retention_start(TP, manifest, Some(70_000), 0).await,
            Ok(70_000)
        );
        assert_eq!(
            bucket
                .retention_start(TP, manifest, Some(5), template.bytes * 80_001 - 1)
                .await,
            Ok(80_000)
        );
        assert_eq!(
            bucket.retention_start(TP, manifest, None, u64::MAX).await,
            Ok(100_001)
        );
        assert_eq!(bucket.retention_start(TP, manifest, None, 0).await, Ok(0));
        assert_eq!(store.requests().gets - after.gets, 3);
    });
}

#[test]
fn rejects_gaps_overlaps_and_segments_that_a_sweep_may_have_deleted() {
    run(async |store| {
        let bucket = open(config(&store));
        let of_earlier_session = upload(&filled(&bucket, 1).await, 2..4).await.unwrap();
        for case in 0..4 {
            let mut writer = filled(&bucket, 0).await;
            let swept = upload(&writer, 2..4).await.unwrap();
            writer.sweep().await.unwrap();
            let gap = upload(&writer, 3..4).await.unwrap();
            let overlap = upload(&writer, 1..4).await.unwrap();
            let segment = [of_earlier_session, swept, gap, overlap][case];
            assert!(matches!(
                commit(&mut writer, vec![segment]).await,
                Err(RemoteError::InvalidInput(_))
            ));
            assert!(!writer.is_usable() && writer.sweep().await.is_err());
        }
        assert_eq!(read_log(&bucket).await.unwrap(), records(0..2));
    });
}

#[test]
fn log_start_decreases_only_if_all_segments_are_replaced() {
    run(async |store| {
        let bucket = open(config(&store));
        let mut writer = filled(&bucket, 8).await;
        writer.commit(start_at(3)).await.unwrap();
        writer.commit(start_at(2)).await.unwrap();
        assert_eq!(writer.manifest().log_start, 3);
        let append = vec![upload(&writer, 0..5).await.unwrap()];
        writer
            .commit(ManifestEdit {
                cut_from: Some(0),
                append,
                ..start_at(0)
            })
            .await
            .unwrap();
        assert_eq!(read_log(&bucket).await.unwrap(), records(0..5));
        assert_clean(&bucket).await;
    });
}

#[test]
fn writer_of_another_kind_starts_empty() {
    run(async |store| {
        let bucket = open(config(&store));
        let latest = filled(&bucket, 4).await.manifest().clone();
        let mut writer =
            ManifestWriter::fence(&bucket, TP, Some(latest), 0, ManifestKind::Snapshot)
                .await
                .unwrap();
        assert_eq!(writer.sweep().await, Ok(17));
        assert_eq!(counter(Counter::RemoteOrphansDeleted), 17);
        assert_eq!(assert_clean(&bucket).await.segments, 0);
    });
}

#[test]
fn fenced_writer_cannot_commit_or_fence_again() {
    // After three more commits, the old writer's next number is free again.
    for later_commits in 0..5 {
        run(async move |store| {
            let bucket = open(config(&store));
            let mut old = filled(&bucket, 1).await;
            let mut new = fence(&bucket, 1).await.unwrap();
            for _ in 0..later_commits {
                extend(&mut new).await.unwrap();
            }
            assert!(matches!(
                old.commit(start_at(2)).await,
                Err(RemoteError::Conflict { .. })
            ));
            assert!(matches!(
                fence(&bucket, 0).await,
                Err(RemoteError::Conflict { .. })
            ));
            assert_eq!(counter(Counter::RemoteErrorsConflict), 2);
            assert_eq!(assert_clean(&bucket).await.segments, 1 + later_commits);
        });
    }
}

#[test]
fn sweep_spares_unknown_names_and_stops_at_an_unreadable_page() {
    run(async |store| {
        let mut writer = filled(&open(config(&store)), 4).await;
        let page = name_with(&store, "/pages/");
        store.insert(&page.replace("/pages/", "/other/"), "unknown");
        assert_eq!(writer.sweep().await, Ok(0));
        store.remove(&page);
        let version = store.version();
        assert_eq!(
            writer.sweep().await,
            Err(RemoteError::Missing { object: page })
        );
        assert_eq!(store.version(), version);
    });
}

#[test]
fn transactions_aborted_after_upload_last_as_long_as_their_records() {
    run(async |store| {
        let bucket = open(config(&store));
        let aborted = [tailwater_storage::AbortedTransaction {
            producer_id: 7,
            first_offset: 1,
            last_offset: 3,
        }];
        filled(&bucket, 2)
            .await
            .add_aborted(&aborted)
            .await
            .unwrap();
        let mut writer = filled(&bucket, 1).await;
        writer.commit(start_at(3)).await.unwrap();
        assert_eq!(writer.manifest().aborted, aborted);
        writer.commit(start_at(4)).await.unwrap();
        assert_eq!(writer.manifest().aborted, []);
    });
}
