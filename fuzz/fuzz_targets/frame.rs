//! Fuzzes the frame reader. It must yield the same frames however the stream is split, within its
//! documented memory limit. The first two bytes determine the split points.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::memory::bounded;
use tailwater_server::fuzzing::{ReadFrames, frames};
use tailwater_shards::sim::Simulation;
use tailwater_wire::{Request, RequestFrame};

const FRAME_BYTES_MAX: usize = 64 << 10;
/// The frame reader's memory limit, deliberately too small for two maximum-size frames while their
/// buffers grow.
const MEMORY_BYTES: u64 = 96 << 10;

/// Splits the stream into chunks of 1 to 600 bytes.
fn cut(stream: &[u8], mut pattern: u64) -> Vec<Bytes> {
    let mut stream = Bytes::copy_from_slice(stream);
    let mut chunks = Vec::new();
    while !stream.is_empty() {
        pattern = pattern.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let most = [1, 4, 7, 600][(pattern >> 60) as usize % 4];
        let count = 1 + (pattern >> 33) as usize % most;
        chunks.push(stream.split_to(count.min(stream.len())));
    }
    chunks
}

/// Returns the frames in an unsplit stream, and whether the stream ends at a frame boundary.
fn expected(mut stream: &[u8]) -> (Vec<&[u8]>, bool) {
    let mut frames = Vec::new();
    while let Some((length, rest)) = stream.split_first_chunk::<4>() {
        let length = i32::from_be_bytes(*length);
        let fits = usize::try_from(length)
            .ok()
            .filter(|length| (1..=FRAME_BYTES_MAX).contains(length));
        let Some((frame, rest)) = fits.and_then(|length| rest.split_at_checked(length)) else {
            break;
        };
        frames.push(frame);
        stream = rest;
    }
    (frames, stream.is_empty())
}

fuzz_target!(|input: &[u8]| {
    let Some((pattern, stream)) = input.split_first_chunk::<2>() else {
        return;
    };
    let chunks = cut(stream, u64::from(u16::from_le_bytes(*pattern)));
    // The allocation limit covers the shard's and the connection's read buffers, a growing frame
    // and its reallocation, and the frames that the test collects.
    let bytes_max = ((5 * 64) << 10) + 4 * stream.len() + 64 * chunks.len();
    let mut simulation = Simulation::new(1);
    let ReadFrames {
        frames: found,
        error: refused,
    } = bounded("the frame reader", bytes_max + (64 << 10), || {
        simulation.run(frames(chunks, FRAME_BYTES_MAX, MEMORY_BYTES))
    });
    let (expected, ends_between) = expected(stream);
    assert!(
        found.iter().eq(&expected),
        "frames must not depend on the splits"
    );
    assert_eq!(refused.is_none(), ends_between, "{refused:?}");
    for frame in found {
        if let Ok(read) = RequestFrame::decode(&frame) {
            let _ = Request::decode(&read.header, frame.slice(read.body_offset..));
        }
    }
});
