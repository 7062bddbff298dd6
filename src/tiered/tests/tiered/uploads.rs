//! Segment uploads, ranged reads and indexes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tailwater_record::batches;
use tailwater_shards::{Counter, now, random_u64, timeout};
use tailwater_storage::AbortedTransaction;
use tailwater_tiered::{CHUNK_BYTES, RemoteConfig, RemoteError};

use crate::harness::*;

#[test]
fn any_range_of_a_batch_larger_than_a_piece_takes_one_round_trip() {
    run_both(async |store, config| {
        let value: Vec<u8> = (0..5 * CHUNK_BYTES).map(|at| (at % 251) as u8).collect();
        let bytes = batch(0, 0, &value);
        set_latency_ms(&store, 50);
        for piece_bytes in [2 * CHUNK_BYTES, CHUNK_BYTES + 1000, bytes.len()] {
            let writer = filled(
                &open(RemoteConfig {
                    piece_bytes,
                    ..config.clone()
                }),
                0,
            )
            .await;
            let segment = upload_bytes(&writer, 0..1, &bytes).await.unwrap();
            let edges = [
                0,
                CHUNK_BYTES - 1,
                CHUNK_BYTES,
                piece_bytes - 1,
                piece_bytes,
                bytes.len() + 9,
            ];
            for (start, end) in edges
                .into_iter()
                .flat_map(|start| edges.map(|end| (start, end)))
                .filter(|(start, end)| start < end)
            {
                // A new handle has to load the key too.
                let bucket = open(config.clone());
                let began = now();
                let read = bucket
                    .read_range(TP, &segment, start as u64..end as u64)
                    .await
                    .unwrap();
                assert!(read == bytes[start..end.min(bytes.len())], "{start}..{end}");
                assert!(
                    began.elapsed() < Duration::from_millis(100),
                    "simulated time"
                );
            }
        }
    });
}

#[test]
fn batches_may_span_slices_have_gaps_or_be_absent() {
    run(async |store| {
        let bucket = open(config(&store));
        let mut writer = filled(&bucket, 0).await;
        let mut expected = Vec::new();
        for slice_bytes in [1, 60, 61, 62, 77, 78, 1000] {
            let base = writer.manifest().end_offset();
            let mut upload = writer.begin_segment(base);
            for bytes in [
                records(base + 1..base + 4),
                Vec::new(),
                batch(base + 7, 0, &[1; 600]).to_vec(),
            ] {
                upload.append(&read_of(&bytes, slice_bytes)).await.unwrap();
                expected.extend(bytes);
            }
            let sparse = upload
                .finish(base + 9, 0, Vec::new(), Bytes::new())
                .await
                .unwrap();
            let empty = upload_bytes(&writer, base + 9..base + 10, &[])
                .await
                .unwrap();
            commit(&mut writer, vec![sparse, empty]).await.unwrap();
        }
        assert_eq!(read_log(&bucket).await.unwrap(), expected);
        assert_eq!(assert_clean(&bucket).await.segments, 14);
    });
}

#[test]
fn rejects_partial_and_out_of_range_batches() {
    run(async |store| {
        let writer = filled(&open(config(&store)), 0).await;
        let good = records(0..2);
        for (offsets, bytes) in [
            (0..2, &good[..30]),
            (0..2, &good[..70]),
            (1..2, &good),
            (0..1, &good),
            (0..0, &[]),
        ] {
            assert!(matches!(
                upload_bytes(&writer, offsets, bytes).await,
                Err(RemoteError::InvalidInput(_))
            ));
        }
    });
}

#[test]
fn cancelled_append_makes_the_upload_unusable() {
    run(async |store| {
        let mut upload = filled(&open(config(&store)), 0).await.begin_segment(0);
        set_latency_ms(&store, 1000);
        let read = read_of(&records(0..50), 1000);
        timeout(Duration::from_millis(500), upload.append(&read))
            .await
            .unwrap_err();
        assert!(matches!(
            upload.finish(50, 0, Vec::new(), Bytes::new()).await,
            Err(RemoteError::InvalidInput(_))
        ));
    });
}

#[test]
fn puts_overlap_up_to_the_limits_of_upload_and_shard() {
    for (uploads, expected_puts) in [(1, 4), (10, 6)] {
        run(async move |store| {
            let writer = filled(
                &open(RemoteConfig {
                    memory_bytes: 1200,
                    ..config(&store)
                }),
                0,
            )
            .await;
            set_latency_ms(&store, 1000);
            let before = store.requests().puts;
            let mut all = try_join_all((0..uploads).map(|_| upload(&writer, 0..20)));
            timeout(Duration::from_millis(500), &mut all)
                .await
                .unwrap_err();

            // The sudden latency causes hedges, which share the memory of their puts.
            let hedges = counter(Counter::RemoteHedgedRequests);
            assert_eq!(store.requests().puts - before - hedges, expected_puts);
            all.await.unwrap();
        });
    }
}

#[test]
fn index_is_bounded_and_finds_offsets_and_unordered_timestamps() {
    run(async |store| {
        let bucket = open(RemoteConfig {
            piece_bytes: 1 << 20,
            ..config(&store)
        });
        let bytes: Vec<u8> = (0..10_000)
            .flat_map(|offset| batch(offset, offset + (random_u64() % 500) as i64, b""))
            .collect();
        let aborted: Vec<_> = (0..10_000)
            .map(|at| AbortedTransaction {
                producer_id: 7,
                first_offset: at,
                last_offset: at + 1,
            })
            .collect();
        let mut upload = filled(&bucket, 0).await.begin_segment(0);
        upload.append(&read_of(&bytes, 4096)).await.unwrap();
        let segment = upload
            .finish(10_000, 0, aborted.clone(), Bytes::new())
            .await
            .unwrap();
        let index = bucket.load_index(TP, &segment).await.unwrap();
        assert!(index.entries.len() <= 8192 && index.aborted == aborted);
        let all: Vec<_> = batches(&bytes).flatten().collect();
        for target in (0..10_000).step_by(97) {
            let by_time = all
                .iter()
                .find(|batch| batch.header.max_timestamp >= target)
                .unwrap();
            let offset_entry = index
                .entries
                .partition_point(|entry| entry.offset <= target)
                - 1;
            let time_entry = index
                .entries
                .partition_point(|entry| entry.max_timestamp_before < target)
                - 1;
            for (entry, batch) in [(offset_entry, &all[target as usize]), (time_entry, by_time)] {
                let position = index.entries[entry].position;
                assert!((position..position + 256).contains(&(batch.range.start as u64)));
            }
        }
    });
}
