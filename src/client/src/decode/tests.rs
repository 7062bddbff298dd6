use std::sync::atomic::{AtomicUsize, Ordering};

use tailwater_record::{BatchBuilder, Codec, Compression, NewRecord};

use super::*;
use crate::{Runtime, Thread, block_on};

#[derive(Default)]
struct CountingQueue(AtomicUsize);

impl DecodeQueue for CountingQueue {
    fn admit(&self) -> BoxFuture<'_, DecodePermits> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(std::future::ready(DecodePermits {
            thread: Box::new(()),
            records: Box::new(()),
        }))
    }
}

/// Returns a batch with values of these sizes.
fn batch(codec: Codec, base_offset: i64, sizes: &[usize]) -> Bytes {
    let mut builder = BatchBuilder::new()
        .base_offset(base_offset)
        .compression(Compression::of(codec));
    for size in sizes {
        builder.push(NewRecord {
            value: Some(&vec![0; *size]),
            ..NewRecord::default()
        });
    }
    builder.build()
}

/// Returns one poll's decoded offsets, undecodable offsets, and number of queued batches.
fn poll(batches: &Bytes, offsets: Range<i64>) -> (Vec<i64>, Vec<i64>, usize) {
    let queue = Arc::new(CountingQueue::default());
    let mut decoder = Decoder {
        queue: Some(queue.clone()),
        ..Decoder::default()
    };
    decoder.begin_poll(1 << 20);
    let reader = PartitionReader::new(0, batches.clone(), offsets, Vec::new());
    let reader = block_on(decoder.decode::<<Thread as Runtime>::Stream>("t", reader));
    let reader = reader.expect("the batches are intact");
    (
        reader.records.iter().map(|it| it.offset).collect(),
        reader.undecodable.iter().map(|it| it.offset).collect(),
        queue.0.load(Ordering::Relaxed),
    )
}

#[test]
fn only_expensive_batches_are_queued() {
    for codec in Codec::ALL {
        assert_eq!(
            poll(&batch(codec, 0, &[900_000, 1]), 0..9),
            (vec![0, 1], vec![], 0)
        );
        assert_eq!(
            poll(&batch(codec, 0, &[1, 3 << 20, 1]), 0..9),
            (vec![0, 1, 2], vec![], 1)
        );
    }
}

#[test]
fn records_before_the_range_count_and_those_after_it_are_not_read() {
    let tiny = batch(Codec::Zstd, 0, &vec![0; 100_000]);
    assert_eq!(poll(&tiny, 0..1), (vec![0], vec![], 0));
    assert_eq!(poll(&tiny, 99_000..99_001), (vec![99_000], vec![], 1));
}

#[test]
fn poll_reads_one_bomb_with_its_neighbours() {
    let bombs = [0, 3].map(|base| batch(Codec::Zstd, base, &[1, 17 << 20, 1]));
    assert_eq!(poll(&bombs.concat().into(), 0..9), (vec![0, 2], vec![1], 1));
}

#[test]
fn large_record_without_compression_is_decoded() {
    assert_eq!(
        poll(&batch(Codec::None, 0, &[17 << 20]), 0..9),
        (vec![0], vec![], 1)
    );
}

#[test]
fn records_beyond_the_decompression_limit_are_reported() {
    let bomb = batch(Codec::Zstd, 0, &[1, 129 << 20, 1]);
    assert_eq!(poll(&bomb, 0..9), (vec![0], vec![1, 2], 1));
}
