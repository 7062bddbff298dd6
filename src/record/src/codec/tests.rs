use std::io::Write as _;

use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

use super::*;
use crate::builder::{BatchBuilder, NewRecord};
use crate::error::ErrorKind;
use crate::validate::{ValidationRules, validate};

const MIB: usize = 1 << 20;

fn compressed(compression: Compression, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    compress(compression, bytes, &mut out, &mut Workspace::new());
    out
}

fn decompressed_in(
    codec: Codec,
    bytes: &[u8],
    limits: &Limits,
    workspace: &mut Workspace,
) -> Result<Vec<u8>, RecordError> {
    let mut from = Decompressor::new(codec, bytes, Origin::Log, limits, workspace)?;
    let mut out = Vec::new();
    loop {
        let chunk = from.fill()?;
        if chunk.is_empty() {
            return Ok(out);
        }
        out.extend_from_slice(chunk);
        let len = chunk.len();
        from.consume(len);
    }
}

fn decompressed(codec: Codec, bytes: &[u8]) -> Result<Vec<u8>, RecordError> {
    decompressed_in(codec, bytes, &Limits::default(), &mut Workspace::new())
}

/// Returns `len` moderately compressible bytes.
fn sample(len: usize) -> Vec<u8> {
    let mut x = 1u32;
    (0..len)
        .map(|i| {
            x = x.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            if i % 100 < 30 {
                (x >> 24) as u8
            } else {
                b'a' + (i % 13) as u8
            }
        })
        .collect()
}

#[test]
fn every_codec_round_trips_at_every_level() {
    let bytes = sample(200_000);
    let levels = [
        (Codec::Gzip, -1..=9),
        (Codec::Lz4, 1..=17),
        (Codec::Zstd, -5..=22),
        (Codec::Snappy, 0..=0),
    ];
    for (codec, levels) in levels {
        for level in levels.filter(|level| !(codec == Codec::Gzip && *level == 0)) {
            let compression = Compression::with_level(codec, level).unwrap();
            let compressed = compressed(compression, &bytes);
            assert!(compressed.len() < bytes.len(), "{codec} {level}");
            assert_eq!(
                decompressed(codec, &compressed).unwrap(),
                bytes,
                "{codec} {level}"
            );
        }
    }
}

#[test]
fn level_ranges_match_kafka() {
    for (codec, good, bad) in [
        (Codec::Gzip, &[-1, 1, 9][..], &[-2, 0, 10][..]),
        (Codec::Lz4, &[1, 17], &[0, 18, -1]),
        (Codec::Zstd, &[-131_072, 0, 22], &[-131_073, 23]),
    ] {
        assert!(
            good.iter()
                .all(|level| Compression::with_level(codec, *level).is_ok())
        );
        assert!(
            bad.iter()
                .all(|level| Compression::with_level(codec, *level).is_err())
        );
        assert!(Compression::with_level(codec, Compression::of(codec).level()).is_ok());
    }
}

#[test]
fn sizes_near_block_boundaries_round_trip() {
    for len in [
        0, 1, 32_767, 32_768, 32_769, 65_535, 65_536, 65_537, 131_072, 131_073,
    ] {
        let bytes = sample(len);
        for codec in Codec::ALL {
            assert_eq!(
                decompressed(codec, &compressed(Compression::of(codec), &bytes)).unwrap(),
                bytes,
                "{codec} {len}"
            );
        }
    }
}

#[test]
fn chunked_writes_match_single_write() {
    let bytes = sample(300_000);
    for codec in [Codec::Snappy, Codec::Lz4] {
        let mut out = Vec::new();
        let mut workspace = Workspace::new();
        let mut sink = Compressor::new(Compression::of(codec), &mut out, &mut workspace.encoding);
        bytes.chunks(7_001).for_each(|part| sink.write(part));
        sink.finish();
        assert_eq!(out, compressed(Compression::of(codec), &bytes), "{codec}");
    }
}

#[test]
fn incompressible_bytes_are_stored() {
    let mut x = 7u64;
    let bytes: Vec<u8> = (0..100_000)
        .map(|_| {
            x = x
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (x >> 56) as u8
        })
        .collect();
    for codec in Codec::ALL {
        let compressed = compressed(Compression::of(codec), &bytes);
        assert!(
            compressed.len() < bytes.len() + 200,
            "{codec}: {}",
            compressed.len()
        );
        assert_eq!(decompressed(codec, &compressed).unwrap(), bytes);
    }
}

#[test]
fn truncated_input_fails_or_yields_short_output() {
    let bytes = sample(70_000);
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let compressed = compressed(Compression::of(codec), &bytes);
        let ends = (1..100).chain(compressed.len() - 100..compressed.len());
        for end in ends {
            // Snappy has no end marker, so truncation between blocks is only detected by the record
            // count.
            let Ok(short) = decompressed(codec, &compressed[..end]) else {
                continue;
            };
            assert_eq!(codec, Codec::Snappy, "cut at {end}");
            assert!(short.len() < bytes.len());
        }
    }
}

#[test]
fn workspace_is_reusable_across_codecs_and_after_errors() {
    let bytes = sample(100_000);
    let mut workspace = Workspace::new();
    for _ in 0..3 {
        for codec in Codec::ALL {
            let compressed = compressed(Compression::of(codec), &bytes);
            if codec != Codec::None {
                let truncated = &compressed[..compressed.len() / 2];
                let _ = decompressed_in(codec, truncated, &Limits::default(), &mut workspace);
            }
            assert_eq!(
                decompressed_in(codec, &compressed, &Limits::default(), &mut workspace).unwrap(),
                bytes
            );
        }
    }
}

fn lz4_frame(info: FrameInfo, bytes: &[u8]) -> Vec<u8> {
    let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
    for part in bytes.chunks(50_000) {
        encoder.write_all(part).unwrap();
    }
    encoder.finish().unwrap()
}

#[test]
fn lz4_decodes_all_frame_flags_and_block_sizes() {
    let bytes = sample(9 * MIB);
    for block_size in [
        BlockSize::Max64KB,
        BlockSize::Max256KB,
        BlockSize::Max1MB,
        BlockSize::Max4MB,
    ] {
        for block_mode in [BlockMode::Independent, BlockMode::Linked] {
            for checksums in [false, true] {
                let info = FrameInfo::new()
                    .block_size(block_size)
                    .block_mode(block_mode)
                    .block_checksums(checksums)
                    .content_checksum(checksums)
                    .content_size(checksums.then_some(bytes.len() as u64));
                let frame = lz4_frame(info, &bytes);
                assert!(decompressed(Codec::Lz4, &frame).unwrap() == bytes);
                if checksums {
                    let mut flipped = frame.clone();
                    let at = flipped.len() - 2;
                    flipped[at] ^= 1;
                    assert!(
                        decompressed(Codec::Lz4, &flipped).is_err(),
                        "the content's checksum"
                    );
                    let mut flipped = frame;
                    flipped[20] ^= 1;
                    assert!(
                        decompressed(Codec::Lz4, &flipped).is_err(),
                        "a block's checksum"
                    );
                }
            }
        }
    }
}

#[test]
fn lz4_linked_blocks_refer_across_many_small_blocks() {
    // Flushing creates blocks that are much smaller than the history they refer to.
    let bytes = sample(200_000);
    let info = FrameInfo::new().block_mode(BlockMode::Linked);
    let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
    for part in bytes.chunks(999) {
        encoder.write_all(part).unwrap();
        encoder.flush().unwrap();
    }
    assert_eq!(
        decompressed(Codec::Lz4, &encoder.finish().unwrap()).unwrap(),
        bytes
    );
}

#[test]
fn decodes_concatenated_and_skippable_frames() {
    let bytes = sample(10_000);
    let twice = bytes.repeat(2);
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let one = compressed(Compression::of(codec), &bytes);
        assert_eq!(
            decompressed(codec, &one.repeat(2)).unwrap(),
            twice,
            "{codec}"
        );
        if matches!(codec, Codec::Lz4 | Codec::Zstd) {
            let skipped = [
                &0x184d_2a53_u32.to_le_bytes()[..],
                &5u32.to_le_bytes(),
                b"12345",
                &one,
            ]
            .concat();
            assert_eq!(decompressed(codec, &skipped).unwrap(), bytes, "{codec}");
        }
    }
}

#[test]
fn snappy_without_framing_is_read() {
    let bytes = sample(100_000);
    let block = snap::raw::Encoder::new().compress_vec(&bytes).unwrap();
    assert_eq!(decompressed(Codec::Snappy, &block).unwrap(), bytes);
}

#[test]
fn snappy_rejects_oversized_declared_length_without_allocating() {
    // The block declares 100 MB, then 4 GB, of output but has only a few bytes.
    for declared_length in [
        &[0x80, 0xc2, 0xd7, 0x2f][..],
        &[0xff, 0xff, 0xff, 0xff, 0x0f],
    ] {
        let mut workspace = Workspace::new();
        let block = [declared_length, &[0, b'x']].concat();
        assert!(
            decompressed_in(Codec::Snappy, &block, &Limits::default(), &mut workspace).is_err()
        );
        assert_eq!(
            workspace.held_bytes(),
            0,
            "the declared length should not be allocated"
        );
    }
}

#[test]
fn lz4_does_not_allocate_declared_block_size() {
    let mut workspace = Workspace::new();
    let frame = lz4_frame(FrameInfo::new().block_size(BlockSize::Max4MB), &[b'x'; 300]);
    decompressed_in(Codec::Lz4, &frame, &Limits::default(), &mut workspace).unwrap();
    assert!(
        workspace.held_bytes() <= frame.len() * 255,
        "{}",
        workspace.held_bytes()
    );
}

#[test]
fn zstd_rejects_window_over_limit() {
    let compressed = compressed(
        Compression::with_level(Codec::Zstd, 22).unwrap(),
        &sample(1000),
    );
    let limits = |zstd_window_log_max| Limits {
        zstd_window_log_max,
        ..Limits::default()
    };
    assert!(decompressed_in(Codec::Zstd, &compressed, &limits(27), &mut Workspace::new()).is_ok());
    let error =
        decompressed_in(Codec::Zstd, &compressed, &limits(23), &mut Workspace::new()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidRecord);
}

#[test]
fn zstd_rejects_legacy_frames() {
    // Format 0.7: the magic number, a frame header, a raw block of one byte, and the end block.
    let legacy = b"\x27\xb5\x2f\xfd\x00\x00\x40\x00\x01a\xc0\x00\x00";
    let current = compressed(Compression::with_level(Codec::Zstd, 3).unwrap(), b"a");
    for payload in [legacy.to_vec(), [&current[..], legacy].concat()] {
        let result = decompressed_in(
            Codec::Zstd,
            &payload,
            &Limits::default(),
            &mut Workspace::new(),
        );
        assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidRecord);
    }
}

/// Returns the memory limit for decompressing 100 MB of zeros.
fn held_bytes_max(codec: Codec) -> usize {
    match codec {
        Codec::None => 0,
        Codec::Gzip | Codec::Snappy => 64 << 10,
        Codec::Lz4 => 128 << 10,
        // The limit covers the zstd context, the level 3 window and one output chunk.
        Codec::Zstd => 3 * MIB,
    }
}

#[test]
fn decompression_bomb_stops_at_limit_with_bounded_memory() {
    let zeros = vec![0; 100_000_000];
    let limits = Limits {
        decompressed_bytes_max: 16 * MIB as u64,
        ..Limits::default()
    };
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let bomb = compressed(Compression::of(codec), &zeros);
        let mut workspace = Workspace::new();
        let error = decompressed_in(codec, &bomb, &limits, &mut workspace).unwrap_err();
        assert_eq!(
            error,
            RecordError::DecompressedTooLarge {
                bytes_max: limits.decompressed_bytes_max
            }
        );
        let held = workspace.held_bytes();
        assert!(held <= held_bytes_max(codec), "{codec}: {held}");
    }
    let mut workspace = Workspace::new();
    let block = snap::raw::Encoder::new().compress_vec(&zeros).unwrap();
    assert!(decompressed_in(Codec::Snappy, &block, &limits, &mut workspace).is_err());
    assert_eq!(
        workspace.held_bytes(),
        0,
        "an oversized unframed block should be rejected without allocating"
    );
}

#[test]
fn validates_huge_record_with_bounded_memory() {
    let zeros = vec![0; 100_000_000];
    let record = NewRecord {
        timestamp: 0,
        key: Some(&zeros[..70_000]),
        value: Some(&zeros),
        headers: &[],
    };
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let bomb = BatchBuilder::new()
            .compression(Compression::of(codec))
            .record(record)
            .build();
        let rules = ValidationRules {
            batch_bytes_max: bomb.len(),
            key_required: true,
            ..Default::default()
        };
        let mut workspace = Workspace::new();
        validate(&bomb, &rules, 0, &mut workspace).unwrap();
        let held = workspace.held_bytes();
        assert!(held <= held_bytes_max(codec), "{codec}: {held}");
    }
}

#[test]
fn trim_frees_oversized_buffers() {
    let mut workspace = Workspace::new();
    let bytes = sample(20 * MIB);
    let block = snap::raw::Encoder::new().compress_vec(&bytes).unwrap();
    decompressed_in(Codec::Snappy, &block, &Limits::default(), &mut workspace).unwrap();
    let ultra = compressed(Compression::with_level(Codec::Zstd, 22).unwrap(), &bytes);
    decompressed_in(Codec::Zstd, &ultra, &Limits::default(), &mut workspace).unwrap();
    assert!(workspace.held_bytes() > 100 * MIB);
    workspace.trim();
    assert!(
        workspace.held_bytes() <= 5 * MIB,
        "{}",
        workspace.held_bytes()
    );
}
