//! Tests of where buffer memory is freed. I/O from buffers is covered by the file tests.

use std::rc::{Rc, Weak};
use std::thread;

use glommio::io::DmaBuffer;

use super::{Allocation, Arena, BufferPool, DmaBuf, SharedBuf, allocation_of};
use super::{BLOCK_BYTES, COPY_STEP_BYTES};
use crate::engine::current_free_list;
use crate::{RunConfig, run, usable_cpus};

/// Runs `test` on a shard.
fn on_a_shard(test: fn()) {
    let cpus = usable_cpus().unwrap();
    let running = run(RunConfig::new(cpus[..1].to_vec()), move |_| async move {
        test();
    });
    running.unwrap().join().unwrap();
}

fn watch(buf: &SharedBuf) -> Weak<DmaBuffer> {
    Rc::downgrade(buf.inner.buffer.as_ref().unwrap())
}

#[test]
fn buffer_dropped_remotely_is_freed_by_its_owner() {
    on_a_shard(|| {
        let buf = DmaBuf::zeroed(8192).freeze();
        let watched = watch(&buf);
        let bytes = buf.bytes().slice(5..10);
        drop(buf);
        thread::spawn(move || drop(bytes)).join().unwrap();
        assert_eq!(watched.strong_count(), 1);
        current_free_list().unwrap().free();
        assert_eq!(watched.strong_count(), 0);
    });
}

#[test]
fn gathered_buffer_is_zero_padded() {
    on_a_shard(|| {
        for _ in 0..3 {
            let mut used = DmaBuf::zeroed(8192);
            used.fill(7);
            drop(used);
            let buf = DmaBuf::gathered(8192, 100, [&[1; 50][..], &[], &[2; 60]]);
            let parts = [(0, 100), (1, 50), (2, 60), (0, 8192 - 210)];
            let wanted = parts.map(|(byte, count)| vec![byte; count]).concat();
            assert_eq!(buf[..], wanted);
        }
    });
}

#[test]
fn buffer_dropped_on_owner_is_freed_immediately() {
    on_a_shard(|| {
        let buf = DmaBuf::zeroed(8192).freeze();
        let watched = watch(&buf);
        drop(buf);
        assert_eq!(watched.strong_count(), 0);
    });
}

#[test]
fn buffer_dropped_after_shard_exit_is_leaked() {
    on_a_shard(|| {
        let buf = DmaBuf::zeroed(8192).freeze();
        let watched = watch(&buf);
        current_free_list().unwrap().close();
        thread::spawn(move || drop(buf)).join().unwrap();
        assert_eq!(watched.strong_count(), 1);
    });
}

#[test]
fn unowned_buffer_is_freed_anywhere_and_cannot_be_written() {
    let buf = DmaBuf::zeroed(4096).freeze();
    let other = buf.clone();
    let rejected = thread::spawn(move || {
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| other.write_source())).is_err()
    });
    assert!(rejected.join().unwrap());
    thread::spawn(move || drop(buf)).join().unwrap();
}

#[test]
fn allocation_of_finds_buffer_while_a_slice_lives() {
    on_a_shard(|| {
        let first = DmaBuf::zeroed(8192).freeze();
        let second = DmaBuf::zeroed(4096).freeze();
        let of = |buf: &SharedBuf| {
            Some(Allocation {
                address: buf.as_ptr().addr(),
                bytes: buf.len(),
            })
        };
        let slice = first.bytes().slice(8000..8100);
        assert_eq!(allocation_of(&slice), of(&first));
        assert_eq!(allocation_of(&second), of(&second));
        assert_eq!(allocation_of(&[1, 2, 3]), None);
        let address = first.as_ptr();
        let kept = slice;
        drop(first);
        assert!(allocation_of(&kept).is_some(), "a slice is left");
        thread::spawn(move || drop(kept)).join().unwrap();
        current_free_list().unwrap().free();
        // Look it up by address, because the memory has been freed.
        assert!(!current_free_list().unwrap().is_registered(address.addr()));
    });
}

#[test]
fn arena_slices_map_to_their_chunk_until_dropped() {
    on_a_shard(|| {
        let mut pack = Arena::new(1000);
        let mut parts = Vec::new();
        let mut firsts = 0;
        for number in 0..100u8 {
            let source = vec![number; 1 + usize::from(number) % 250];
            let packed = pack.put(&source);
            firsts += usize::from(packed.is_first);
            assert_eq!(
                packed.is_first,
                number == 0 || packed.bytes.len() > 1000 - used(&parts)
            );
            if packed.is_first {
                parts.push(Vec::new());
            }
            parts.last_mut().unwrap().push((source, packed.bytes));
        }
        assert_eq!(firsts, parts.len());
        for chunk in &parts {
            let of = allocation_of(&chunk[0].1).unwrap();
            assert_eq!(
                of,
                Allocation {
                    address: chunk[0].1.as_ptr().addr(),
                    bytes: 1000
                }
            );
            for (source, bytes) in chunk {
                assert_eq!((&bytes[..], allocation_of(bytes)), (&source[..], Some(of)));
            }
        }
        // The arena references its last chunk until it starts another.
        drop(pack);
        let addresses: Vec<_> = parts
            .iter()
            .map(|chunk| chunk[0].1.as_ptr().addr())
            .collect();
        let owner = current_free_list().unwrap();
        thread::spawn(move || drop(parts)).join().unwrap();
        assert!(
            addresses
                .iter()
                .all(|address| !owner.is_registered(*address))
        );
    });
}

/// Returns the bytes used in the most recent chunk.
fn used(chunks: &[Vec<(Vec<u8>, bytes::Bytes)>]) -> usize {
    let last = chunks.last().into_iter().flatten();
    last.map(|(_, bytes)| bytes.len()).sum()
}

#[test]
fn pool_reuses_only_unreferenced_buffers_and_clears_them() {
    on_a_shard(|| {
        let mut spares = BufferPool::default();
        let mut fill = |piece: &[u8]| {
            let (buf, ()) = spares.gathered(4096, 8, [piece].into_iter(), |bytes| bytes[0] += 1);
            let fresh = DmaBuf::gathered(4096, 8, [piece]);
            assert_eq!((buf[0], &buf[1..]), (1, &fresh[1..]));
            buf
        };
        let address = fill(&[1; 3000]).as_ptr();
        let read = fill(&[2; 100]).bytes();
        assert_eq!(read.as_ptr(), address);
        let written = fill(&[3; 100]).write_source();
        fill(&[4; 4000]);
        assert_eq!((read[8], written.as_bytes()[8]), (2, 3));
    });
}

#[test]
fn large_copy_yields_after_each_step() {
    crate::sim::Simulation::new(1).run(async {
        let large = vec![7; 3 * COPY_STEP_BYTES];
        let len = large.len() + BLOCK_BYTES;
        let pieces = [&[1, 2][..], &large];
        let mut copy = std::pin::pin!(DmaBuf::gathered_in_steps(len, pieces));
        let mut polls = 0;
        let counted = std::future::poll_fn(|cx| {
            polls += 1;
            copy.as_mut().poll(cx)
        });
        assert!(*counted.await == *DmaBuf::gathered(len, 0, pieces));
        assert_eq!(polls, 3);
    });
}
