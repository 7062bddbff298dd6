//! Tests of the fetchers against a scripted leader.

pub(crate) mod harness;

use std::time::Duration;

use tailwater_broker::fetch::window_bytes_of;
use tailwater_metadata::error_code::{NONE, OFFSET_OUT_OF_RANGE, UNKNOWN_LEADER_EPOCH};
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::Matching;
use tailwater_shards::{now, sleep, timeout};
use tailwater_wire::fetch::{DivergingEpoch, FetchPartitionResponse};

use self::harness::{FOLLOWER, Fetch, LEADER, Leader, Node, simulate};
use super::response::tests::records;

const BOTH: &[i32] = &[LEADER, FOLLOWER];
const DISK_DELAY: Duration = Duration::from_millis(50);

/// Returns a partition's response with two-record batches at the given base offsets and epochs.
fn data(index: i32, high_watermark: i64, batches: &[(i64, i32)]) -> FetchPartitionResponse {
    FetchPartitionResponse {
        high_watermark,
        log_start_offset: 0,
        records: [records(batches)].into(),
        ..FetchPartitionResponse::with_error(index, NONE)
    }
}

fn diverging(index: i32, epoch: i32, end_offset: i64) -> FetchPartitionResponse {
    FetchPartitionResponse {
        diverging_epoch: Some(DivergingEpoch { epoch, end_offset }),
        ..data(index, 0, &[])
    }
}

/// Follows partition 0 in epoch 5, and replicates `batches`.
async fn replicate(node: &mut Node, batches: &[(i64, i32)]) -> Leader {
    node.elect(0, 5, BOTH).await;
    let leader = node.accept().await;
    let fetch = leader.fetch().await;
    assert_eq!(fetch.listed(), [(0, 0, -1)]);
    leader.respond(fetch, vec![data(0, 0, batches)]).await;
    leader
}

#[test]
fn acknowledges_records_only_when_they_are_durable() {
    simulate(async |node| {
        let leader = replicate(node, &[]).await;
        let fetch = leader.fetch().await;
        assert!(fetch.listed().is_empty(), "nothing has changed");
        node.faults
            .slow(Matching::default().on("wal"), u64::MAX, DISK_DELAY);
        let sent = now();
        leader.respond(fetch, vec![data(0, 2, &[(0, 5)])]).await;
        assert_eq!(leader.fetch().await.listed(), [(0, 2, 5)]);
        assert!(now() - sent >= DISK_DELAY);
        assert_eq!(node.partition(0).high_watermark().0, 2);
    });
}

#[test]
fn first_fetch_after_leading_waits_for_the_disk() {
    simulate(async |node| {
        node.elect(0, 4, &[FOLLOWER]).await;
        node.faults
            .slow(Matching::default().on("wal"), u64::MAX, DISK_DELAY);
        let batch = records(&[(0, 0)]);
        let appended = now();
        let header = BatchHeader::parse(&batch).unwrap();
        node.partition(0)
            .append_internal(batch, &header, 0)
            .unwrap();
        node.elect(0, 5, BOTH).await;
        assert_eq!(node.accept().await.fetch().await.listed(), [(0, 2, 4)]);
        assert!(now() - appended >= DISK_DELAY);
    });
}

#[test]
fn truncates_repeatedly_until_the_logs_agree() {
    simulate(async |node| {
        let leader = replicate(node, &[(0, 1)]).await;
        for batch in [(2, 1), (4, 3)] {
            let fetch = leader.fetch().await;
            leader.respond(fetch, vec![data(0, 0, &[batch])]).await;
        }

        // A divergence in a stream only ends the stream.
        let fetch = leader.fetch().await;
        leader.respond(fetch, vec![diverging(0, 2, 6)]).await;
        leader.acknowledge(leader.interruption().await).await;

        for (position, (epoch, end_offset)) in [((0, 6, 3), (2, 6)), ((0, 4, 1), (1, 2))] {
            let fetch = leader.fetch().await;
            assert_eq!(fetch.listed(), [position]);
            leader
                .respond(fetch, vec![diverging(0, epoch, end_offset)])
                .await;
        }
        assert_eq!(leader.fetch().await.listed(), [(0, 2, 1)]);
    });
}

#[test]
fn drops_its_own_empty_epoch_only_for_an_older_batch() {
    simulate(async |node| {
        let leader = replicate(node, &[(0, 5)]).await;
        leader.fetch().await;
        node.elect(0, 6, &[FOLLOWER, LEADER]).await;
        leader.closed().await;
        node.elect(0, 7, BOTH).await;
        let leader = node.accept().await;
        let fetch = leader.fetch().await;
        assert_eq!(fetch.listed(), [(0, 2, 5)]);
        leader.respond(fetch, vec![data(0, 0, &[(2, 5)])]).await;
        assert_eq!(leader.fetch().await.listed(), [(0, 4, 5)]);
    });
}

#[test]
fn ignores_a_response_that_was_requested_in_an_older_epoch() {
    simulate(async |node| {
        let leader = replicate(node, &[(0, 5)]).await;
        let fetch = leader.fetch().await;
        node.elect(0, 6, BOTH).await;
        leader
            .respond_when_interrupted(fetch, vec![data(0, 4, &[(2, 5)])])
            .await;
        let fetch = leader.fetch().await;
        assert_eq!(fetch.listed(), [(0, 2, 5)]);
        assert_eq!(
            fetch.request.topics[0].partitions[0].current_leader_epoch,
            6
        );
        assert_eq!(node.partition(0).high_watermark().0, 0);
    });
}

#[test]
#[should_panic(expected = "task main (process 1, shard 0) panicked")]
fn mutant_that_applies_a_stale_response_is_caught() {
    mutant::set(Some(Mutant::StaleFetchResponseApplied));
    ignores_a_response_that_was_requested_in_an_older_epoch();
}

#[test]
fn new_partition_and_its_retry_do_not_wait_for_a_parked_fetch() {
    simulate(async |node| {
        let leader = replicate(node, &[]).await;
        let fetch = leader.fetch().await;
        let start = now();
        node.elect(1, 1, BOTH).await;
        leader.respond_when_interrupted(fetch, vec![]).await;
        let fetch = leader.fetch().await;
        assert_eq!(fetch.listed(), [(1, 0, -1)]);
        let unknown = FetchPartitionResponse::with_error(1, UNKNOWN_LEADER_EPOCH);
        leader.respond(fetch, vec![unknown]).await;
        let fetch = leader.fetch().await;
        assert_eq!(fetch.request.forgotten[0].partitions, [1]);
        leader.respond_when_interrupted(fetch, vec![]).await;
        assert_eq!(leader.fetch().await.listed(), [(1, 0, -1)]);
        assert!(now() - start < Duration::from_millis(50));
    });
}

#[test]
fn restarts_at_the_leaders_log_start_even_inside_a_batch() {
    simulate(async |node| {
        let leader = replicate(node, &[(0, 5)]).await;
        let from_eleven = |response| FetchPartitionResponse {
            log_start_offset: 11,
            ..response
        };
        let out_of_range = FetchPartitionResponse::with_error(0, OFFSET_OUT_OF_RANGE);
        let response = vec![from_eleven(out_of_range)];
        leader.respond(leader.fetch().await, response.clone()).await;
        let fetch = leader.fetch_after_stream().await;
        leader.respond(fetch, response).await;
        let fetch = leader.fetch().await;
        assert_eq!(fetch.listed(), [(0, 11, -1)]);
        leader
            .respond(fetch, vec![from_eleven(data(0, 12, &[(10, 5)]))])
            .await;
        let fetch = leader.fetch().await;
        assert_eq!(fetch.listed(), [(0, 12, 5)]);
        assert_eq!(fetch.request.topics[0].partitions[0].log_start_offset, 11);
    });
}

#[test]
fn fetches_a_corrupt_batch_again_and_reconnects_after_an_invalid_response() {
    simulate(async |node| {
        let leader = replicate(node, &[]).await;
        let mut corrupt = records(&[(0, 5), (2, 5)]).to_vec();
        *corrupt.last_mut().unwrap() ^= 1;
        let response = FetchPartitionResponse {
            records: [corrupt.into()].into(),
            ..data(0, 0, &[])
        };
        leader.respond(leader.fetch().await, vec![response]).await;
        let fetch = leader.fetch_after_stream().await;
        assert_eq!(fetch.listed(), [(0, 2, 5)]);
        leader.respond(fetch, vec![data(1, 0, &[(0, 0)])]).await;
        leader.closed().await;
        let fetch = node.accept().await.fetch().await;
        assert_eq!(
            (fetch.request.session_epoch, fetch.listed()),
            (0, vec![(0, 2, 5)])
        );
    });
}

#[test]
fn replica_outside_the_isr_has_its_own_connection_and_a_silent_leader_times_out() {
    simulate(async |node| {
        let in_sync = replicate(node, &[]).await;
        in_sync.fetch().await;
        node.elect(1, 1, &[LEADER]).await;
        assert_eq!(node.accept().await.fetch().await.listed(), [(1, 0, -1)]);
        let start = now();
        in_sync.closed().await;
        assert!(now() - start < Duration::from_secs(6));
    });
}

#[test]
fn rejects_a_response_above_the_batch_limit_by_its_length() {
    simulate(async |node| {
        let leader = replicate(node, &[]).await;
        leader.fetch().await;
        leader.announce(200 << 20).await;
        timeout(Duration::from_secs(1), leader.closed())
            .await
            .unwrap();
    });
}

#[test]
fn replicates_huge_batches_while_a_catch_up_response_stalls() {
    simulate(async |node| {
        let in_sync = replicate(node, &[]).await;
        let mut fetch = in_sync.fetch().await;
        node.elect(1, 1, &[LEADER]).await;
        let stalled = node.accept().await;
        stalled.fetch().await;
        stalled.announce(100 << 20).await;
        sleep(DISK_DELAY).await;
        let value = vec![0; 2 << 20];
        let start = now();
        for offset in 0..3 {
            let record = NewRecord {
                value: Some(&value),
                ..NewRecord::default()
            };
            let batch = BatchBuilder::new().base_offset(offset).leader_epoch(5);
            let huge = FetchPartitionResponse {
                records: [batch.record(record).build()].into(),
                ..data(0, 0, &[])
            };
            in_sync.respond(fetch, vec![huge]).await;

            // The second fetcher has halved this one's memory, which ends its first stream.
            fetch = if offset == 0 {
                in_sync.fetch_after_stream().await
            } else {
                in_sync.fetch().await
            };
            assert_eq!(fetch.listed(), [(0, offset + 1, 5)]);
        }
        assert!(now() - start < Duration::from_secs(5));
    });
}

/// Opens a stream to a follower with a slow disk, and returns its first fetch.
async fn start_stream(node: &mut Node) -> (Leader, Fetch) {
    let leader = replicate(node, &[]).await;
    let fetch = leader.fetch().await;
    node.faults
        .slow(Matching::default().on("wal"), u64::MAX, DISK_DELAY);
    (leader, fetch)
}

#[test]
fn stream_acknowledges_only_stored_records_and_once_for_each_fsync() {
    simulate(async |node| {
        let (leader, fetch) = start_stream(node).await;
        let first_window_end = fetch.request.window_end.unwrap();
        let start = now();
        for offset in (0..40).step_by(2) {
            let response = vec![data(0, 0, &[(offset, 5)])];
            leader.respond(fetch.clone(), response).await;
        }

        // Two WAL writes may be in flight, and all later responses share the third.
        let mut acknowledgements = 0;
        let last = loop {
            let fetch = leader.fetch().await;
            let (_, offset, _) = fetch.listed()[0];
            assert!(now() - start >= DISK_DELAY && node.partition(0).stored_end() >= offset);
            acknowledgements += 1;
            if offset == 40 {
                break fetch;
            }
        };
        assert!(acknowledgements <= 3);

        let streamed_bytes = 20 * window_bytes_of(records(&[(0, 5)]).len());
        assert_eq!(
            last.request.window_end,
            Some(first_window_end + streamed_bytes)
        );
    });
}

#[test]
fn responses_beyond_the_window_stay_in_the_socket() {
    simulate(async |node| {
        let (leader, fetch) = start_stream(node).await;
        node.faults.stall_until_released();
        let response_bytes = window_bytes_of(records(&[(0, 5)]).len());
        let responses_max = fetch.request.window_end.unwrap() / response_bytes + 1;
        for index in 0..2 * responses_max {
            let response = vec![data(0, 0, &[(2 * index, 5)])];
            leader.respond(fetch.clone(), response).await;
        }

        sleep(DISK_DELAY).await;
        assert_eq!(node.partition(0).log_end(), 2 * responses_max);
        node.faults.release();
        while leader.fetch().await.listed() != [(0, 4 * responses_max, 5)] {}
    });
}

#[test]
fn streamed_response_after_a_gap_is_fetched_again() {
    simulate(async |node| {
        let (leader, fetch) = start_stream(node).await;

        // An ordinary fetch would take the gap below the high watermark for compaction.
        for offset in [0, 4, 6] {
            let response = vec![data(0, 10, &[(offset, 5)])];
            leader.respond(fetch.clone(), response).await;
        }
        assert_eq!(leader.fetch_after_stream().await.listed(), [(0, 2, 5)]);
    });
}
