//! The five compression codecs, behind one memory-limited reader and one writer.
//!
//! A [`Decompressor`] works like `BufRead`: `fill` decompresses the next *chunk* into a reused
//! buffer, and `consume` advances within it. It yields at most [`Limits::decompressed_bytes_max`]
//! bytes in total. Allocation sizes never rely on lengths declared in the input; each codec's
//! module documents its memory limit. A codec's decoder is called its *source*, and its encoder its
//! *sink*.
//!
//! An async caller *pauses* now and then to let other tasks run. A *step* is the work between two
//! pauses.

mod gzip;
mod lz4;
mod snappy;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod variants;
mod zstd;

use std::fmt;

use crate::error::RecordError;
use crate::workspace::{Decoding, Encoding, Workspace};

/// The compression codec of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash, PartialOrd, Ord)]
pub enum Codec {
    /// No compression.
    #[default]
    None,
    /// gzip (RFC 1952).
    Gzip,
    /// Snappy blocks in the framing of Java's `SnappyOutputStream`.
    Snappy,
    /// The LZ4 frame format.
    Lz4,
    /// Zstandard (RFC 8878).
    Zstd,
}

impl Codec {
    /// All codecs, ordered by ID.
    pub const ALL: [Codec; 5] = [
        Codec::None,
        Codec::Gzip,
        Codec::Snappy,
        Codec::Lz4,
        Codec::Zstd,
    ];

    /// Returns the codec with this ID in the batch attributes.
    pub fn from_id(id: u8) -> Option<Codec> {
        Codec::ALL.into_iter().find(|codec| codec.id() == id)
    }

    /// Returns the codec's ID in the batch attributes.
    pub fn id(self) -> u8 {
        match self {
            Codec::None => 0,
            Codec::Gzip => 1,
            Codec::Snappy => 2,
            Codec::Lz4 => 3,
            Codec::Zstd => 4,
        }
    }

    /// Returns Kafka's name for the codec: `none`, `gzip`, `snappy`, `lz4` or `zstd`.
    pub fn name(self) -> &'static str {
        match self {
            Codec::None => "none",
            Codec::Gzip => "gzip",
            Codec::Snappy => "snappy",
            Codec::Lz4 => "lz4",
            Codec::Zstd => "zstd",
        }
    }

    fn error(self, reason: impl Into<Box<str>>) -> RecordError {
        RecordError::Decompress {
            codec: self,
            reason: reason.into(),
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A codec and a compression level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Compression {
    codec: Codec,
    level: i32,
}

/// The error for a compression level that the codec does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{codec} compression level {level} is out of range; use {min} to {max}")]
pub struct LevelOutOfRange {
    /// The codec.
    pub codec: Codec,
    /// The requested level.
    pub level: i32,
    /// The lowest supported level.
    pub min: i32,
    /// The highest supported level.
    pub max: i32,
}

impl Compression {
    /// Returns `codec` at Kafka's default level.
    pub fn of(codec: Codec) -> Compression {
        let level = match codec {
            Codec::None | Codec::Snappy => 0,
            Codec::Gzip => -1,
            Codec::Lz4 => 9,
            Codec::Zstd => 3,
        };
        Compression { codec, level }
    }

    /// Returns `codec` at a level as defined by `compression.gzip.level` (1 to 9, or -1 for the
    /// default), `compression.lz4.level` (1 to 17) or `compression.zstd.level` (-131072 to 22). The
    /// level is ignored for none and snappy. lz4 accepts Kafka's levels but compresses the same at
    /// all of them.
    ///
    /// # Errors
    /// The level is outside the codec's range.
    pub fn with_level(codec: Codec, level: i32) -> Result<Compression, LevelOutOfRange> {
        let (min, max) = match codec {
            Codec::None | Codec::Snappy => return Ok(Compression::of(codec)),
            Codec::Gzip if level == -1 => return Ok(Compression { codec, level }),
            Codec::Gzip => (1, 9),
            Codec::Lz4 => (1, 17),
            Codec::Zstd => (-131_072, 22),
        };
        if (min..=max).contains(&level) {
            Ok(Compression { codec, level })
        } else {
            Err(LevelOutOfRange {
                codec,
                level,
                min,
                max,
            })
        }
    }

    /// Returns the codec.
    pub fn codec(self) -> Codec {
        self.codec
    }

    /// Returns the level, which is meaningless for none and snappy.
    pub fn level(self) -> i32 {
        self.level
    }
}

/// Resource limits for decompressing a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum decompressed size of all records in a batch. Limits CPU time, and memory for
    /// snappy and zstd.
    pub decompressed_bytes_max: u64,
    /// The largest record that [`crate::RecordStream`] assembles in memory from a compressed batch.
    /// Validation does not buffer records, so this limit does not apply to validation.
    pub record_bytes_max: usize,
    /// The base-2 logarithm of the largest allowed zstd window. Window memory is only touched as
    /// output fills it.
    pub zstd_window_log_max: u32,
}

impl Default for Limits {
    /// Returns limits of 128 MiB per batch and per record, so that every batch that passed
    /// validation can be read, and a 128 MiB window, which zstd level 22 needs.
    fn default() -> Limits {
        Limits {
            decompressed_bytes_max: 128 << 20,
            record_bytes_max: 128 << 20,
            zstd_window_log_max: 27,
        }
    }
}

/// Where a compressed batch came from (a producer or a log), which determines the format variants
/// that are accepted.
///
/// The compression formats allow more than Kafka clients can decode: Java fails on linked lz4
/// blocks, and librdkafka on a second gzip member. `testdata/codec-variants.txt` lists which client
/// reads which variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The batch comes from a produce request. Only format variants that every client can read are
    /// accepted.
    Producer,
    /// The batch comes from a log. Every valid format variant is accepted, because the batch has
    /// already been acknowledged.
    Log,
}

/// The minimum output between two pauses. Pausing after every chunk would let tiny chunks cause
/// millions of pauses.
const STEP_BYTES_MIN: u64 = 16 << 10;

/// Returns the first `len` bytes of `buffer`, growing it if needed. Another codec may have left the
/// buffer larger.
fn chunk_buffer(buffer: &mut Vec<u8>, len: usize) -> &mut [u8] {
    if buffer.len() < len {
        buffer.resize(len, 0);
    }
    buffer.get_mut(..len).expect("the buffer was just resized")
}

/// A codec-specific decoder. `advance` decompresses the next chunk and returns its length, or 0 at
/// the end; `chunk` borrows that chunk.
enum Source<'a> {
    Plain(&'a [u8]),
    Gzip(Box<gzip::GzipSource<'a>>),
    Snappy(snappy::SnappySource<'a>),
    Lz4(lz4::Lz4Source<'a>),
    Zstd(zstd::ZstdSource<'a>),
}

/// A streaming decompressor for the records section of a batch.
pub struct Decompressor<'a> {
    source: Source<'a>,
    /// The position of the first unconsumed byte in the current chunk.
    at: usize,
    /// The length of the current chunk.
    len: usize,
    /// The total size of all chunks so far, in bytes.
    produced: u64,
    /// The value of `produced` when the current step began.
    step_began: u64,
    bytes_max: u64,
}

impl<'a> Decompressor<'a> {
    /// Creates a decompressor for `payload`, the bytes after the batch header.
    ///
    /// # Errors
    /// `Decompress` if the first bytes are invalid for the codec.
    pub fn new(
        codec: Codec,
        payload: &'a [u8],
        origin: Origin,
        limits: &Limits,
        workspace: &'a mut Workspace,
    ) -> Result<Decompressor<'a>, RecordError> {
        workspace.trim();
        Decompressor::over(codec, payload, origin, limits, &mut workspace.decoding)
    }

    /// Like [`Decompressor::new`], but borrows only the decoding part of a workspace.
    pub(crate) fn over(
        codec: Codec,
        payload: &'a [u8],
        origin: Origin,
        limits: &Limits,
        decoding: &'a mut Decoding,
    ) -> Result<Decompressor<'a>, RecordError> {
        let source = match codec {
            Codec::None => Source::Plain(payload),
            Codec::Gzip => Source::Gzip(Box::new(gzip::GzipSource::new(payload, origin, decoding))),
            Codec::Snappy => Source::Snappy(snappy::SnappySource::new(payload, origin, decoding)?),
            Codec::Lz4 => Source::Lz4(lz4::Lz4Source::new(payload, origin, decoding)),
            Codec::Zstd => Source::Zstd(zstd::ZstdSource::new(payload, limits, decoding)?),
        };

        // An uncompressed payload is a single chunk, whose size is limited by the frame it arrived
        // in.
        let len = if codec == Codec::None {
            payload.len()
        } else {
            0
        };
        Ok(Decompressor {
            source,
            at: 0,
            len,
            produced: 0,
            step_began: 0,
            bytes_max: limits.decompressed_bytes_max,
        })
    }

    /// Returns the decompressed bytes not yet consumed, decompressing the next chunk if there are
    /// none. The result is empty only at the end of the input.
    ///
    /// # Errors
    /// `Decompress` for invalid input; `DecompressedTooLarge` if the output exceeds the limit.
    #[inline]
    pub fn fill(&mut self) -> Result<&[u8], RecordError> {
        if self.at == self.len && !matches!(self.source, Source::Plain(_)) {
            self.next_chunk()?;
        }
        Ok(self.buffered())
    }

    /// Decompresses the next chunk. Never inlined, because every call site would get a copy of all
    /// four codecs.
    #[inline(never)]
    fn next_chunk(&mut self) -> Result<(), RecordError> {
        let left = self.bytes_max - self.produced;

        // Discard the old chunk first, so that nothing is readable after an error.
        self.at = 0;
        self.len = 0;
        let len = match &mut self.source {
            Source::Plain(_) => unreachable!("an uncompressed payload is a single chunk"),
            Source::Gzip(source) => source.advance()?,
            Source::Snappy(source) => source.advance(left)?,
            Source::Lz4(source) => source.advance()?,
            Source::Zstd(source) => source.advance()?,
        };

        if len as u64 > left {
            return Err(RecordError::DecompressedTooLarge {
                bytes_max: self.bytes_max,
            });
        }
        self.produced += len as u64;
        self.len = len;
        Ok(())
    }

    /// Returns the bytes that [`Decompressor::fill`] has decompressed and that are not yet
    /// consumed.
    pub(crate) fn buffered(&self) -> &[u8] {
        let chunk = match &self.source {
            Source::Plain(payload) => payload,
            Source::Gzip(source) => source.chunk(),
            Source::Snappy(source) => source.chunk(),
            Source::Lz4(source) => source.chunk(),
            Source::Zstd(source) => source.chunk(),
        };
        chunk
            .get(self.at..self.len)
            .expect("the chunk has the length that the decoder reported")
    }

    /// Returns whether the caller should pause: the current chunk is used up, and at least
    /// [`STEP_BYTES_MIN`] bytes were produced in this step. If so, starts the next step.
    pub(crate) fn has_finished_step(&mut self) -> bool {
        let has_finished = self.at == self.len && self.produced >= self.step_began + STEP_BYTES_MIN;
        if has_finished {
            self.step_began = self.produced;
        }
        has_finished
    }

    /// Marks the first `bytes` bytes returned by [`Decompressor::fill`] as consumed.
    ///
    /// # Panics
    /// If `bytes` is more than `fill` returned.
    pub fn consume(&mut self, bytes: usize) {
        assert!(
            bytes <= self.len - self.at,
            "cannot consume more bytes than `fill` returned"
        );
        self.at += bytes;
    }

    /// Like [`Decompressor::consume`], but also returns the consumed bytes.
    pub(crate) fn take(&mut self, bytes: usize) -> &[u8] {
        self.consume(bytes);
        let at = self.at - bytes;
        let end = self.at;
        let chunk = match &self.source {
            Source::Plain(payload) => payload,
            Source::Gzip(source) => source.chunk(),
            Source::Snappy(source) => source.chunk(),
            Source::Lz4(source) => source.chunk(),
            Source::Zstd(source) => source.chunk(),
        };
        chunk
            .get(at..end)
            .expect("the chunk has the length that the decoder reported")
    }
}

impl fmt::Debug for Decompressor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decompressor")
            .field("produced", &self.produced)
            .field("bytes_max", &self.bytes_max)
            .finish()
    }
}

/// Compresses `payload` and appends the result to `out`.
pub fn compress(
    compression: Compression,
    payload: &[u8],
    out: &mut Vec<u8>,
    workspace: &mut Workspace,
) {
    workspace.trim();
    let mut compressor = Compressor::new(compression, out, &mut workspace.encoding);
    compressor.write(payload);
    compressor.finish();
}

/// A streaming compressor that appends to a buffer.
pub(crate) enum Compressor<'a> {
    Plain(&'a mut Vec<u8>),
    Gzip(gzip::GzipSink<'a>),
    Snappy(Box<snappy::SnappySink<'a>>),
    Lz4(lz4::Lz4Sink<'a>),
    Zstd(zstd::ZstdSink<'a>),
}

impl<'a> Compressor<'a> {
    pub(crate) fn new(
        compression: Compression,
        out: &'a mut Vec<u8>,
        encoding: &'a mut Encoding,
    ) -> Compressor<'a> {
        match compression.codec {
            Codec::None => Compressor::Plain(out),
            Codec::Gzip => Compressor::Gzip(gzip::GzipSink::new(compression.level, out)),
            Codec::Snappy => Compressor::Snappy(Box::new(snappy::SnappySink::new(out, encoding))),
            Codec::Lz4 => Compressor::Lz4(lz4::Lz4Sink::new(out, encoding)),
            Codec::Zstd => Compressor::Zstd(zstd::ZstdSink::new(compression.level, out, encoding)),
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        match self {
            Compressor::Plain(out) => out.extend_from_slice(bytes),
            Compressor::Gzip(sink) => sink.write(bytes),
            Compressor::Snappy(sink) => sink.write(bytes),
            Compressor::Lz4(sink) => sink.write(bytes),
            Compressor::Zstd(sink) => sink.write(bytes),
        }
    }

    /// Returns the current length of the output buffer, excluding bytes still buffered inside the
    /// codec.
    pub(crate) fn out_len(&self) -> usize {
        match self {
            Compressor::Plain(out) => out.len(),
            Compressor::Gzip(sink) => sink.out_len(),
            Compressor::Snappy(sink) => sink.out_len(),
            Compressor::Lz4(sink) => sink.out_len(),
            Compressor::Zstd(sink) => sink.out_len(),
        }
    }

    pub(crate) fn finish(self) {
        match self {
            Compressor::Plain(_) => {}
            Compressor::Gzip(sink) => sink.finish(),
            Compressor::Snappy(sink) => sink.finish(),
            Compressor::Lz4(sink) => sink.finish(),
            Compressor::Zstd(sink) => sink.finish(),
        }
    }
}

/// Calls `block` for each complete block of `N` bytes and keeps the remainder in `pending` for the
/// next call.
fn in_blocks<const N: usize>(
    pending: &mut Vec<u8>,
    mut bytes: &[u8],
    mut block: impl FnMut(&[u8]),
) {
    // Complete the partial block from the previous call.
    if !pending.is_empty() {
        let (head, rest) = bytes.split_at(bytes.len().min(N - pending.len()));
        pending.extend_from_slice(head);
        bytes = rest;
        if pending.len() < N {
            return;
        }
        block(pending);
        pending.clear();
    }

    // Pass whole blocks straight from the input, without copying them.
    let (whole_blocks, rest) = bytes.as_chunks::<N>();
    for whole_block in whole_blocks {
        block(whole_block);
    }
    pending.extend_from_slice(rest);
}
