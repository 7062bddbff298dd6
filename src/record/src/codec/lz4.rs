//! The LZ4 frame format, version 1, as written by the Java, librdkafka and Go clients. The encoder
//! matches Java's: one frame of independent 64 KiB blocks without checksums.
//!
//! - A *frame* is a magic number, a *descriptor* with its options, length-prefixed blocks, and an
//!   end mark.
//! - The *history* is the previous 64 KiB of output.
//! - *Linked* blocks may refer to the history, and *independent* blocks may not.
//! - A *skippable* frame holds data that decoders ignore.
//!
//! The Java client reads only one frame of independent blocks and stops at the first empty block,
//! so producers may send nothing else. For batches already in a log, linked blocks, additional
//! frames and skippable frames are also accepted.
//!
//! This module parses frames itself and uses the library only for blocks, because the library's
//! frame decoder always allocates the maximum block size (4 MiB for a 100-byte batch) and ignores
//! truncation. Memory use is one block's output, limited to 255 times its input and to the frame's
//! block size (at most 4 MiB), plus 64 KiB of history for linked blocks.

use std::hash::Hasher as _;

use lz4_flex::block::CompressTable;
use lz4_flex::block::{
    compress_into_with_table, decompress_into, decompress_into_with_dict, get_maximum_output_size,
};
use twox_hash::xxhash32;

use super::{Codec, Origin};
use crate::error::RecordError;
use crate::workspace::{Decoding, Encoding};

const MAGIC: [u8; 4] = 0x184d_2204_u32.to_le_bytes();
/// Magic numbers `184d2a50` to `184d2a5f` start a skippable frame.
const SKIPPABLE_MAGIC: u32 = 0x184d_2a50;
const HISTORY_BYTES: usize = 64 << 10;
const BLOCK_BYTES: usize = 64 << 10;
/// The maximum number of output bytes per LZ4 input byte.
const EXPANSION_MAX: usize = 255;
/// The bit of a block's length field that marks the block as uncompressed.
const STORED: u32 = 1 << 31;
/// The block length field that ends a frame.
const END_MARK: u32 = 0;

// The bits of a frame descriptor's flags byte. The two highest bits are the version.
const FLAG_DICTIONARY: u8 = 0x01;
const FLAG_RESERVED: u8 = 0x02;
const FLAG_CONTENT_CHECKSUM: u8 = 0x04;
const FLAG_CONTENT_SIZE: u8 = 0x08;
const FLAG_BLOCK_CHECKSUMS: u8 = 0x10;
const FLAG_INDEPENDENT_BLOCKS: u8 = 0x20;
/// The reserved bits of a frame descriptor's block size byte.
const BLOCK_SIZE_RESERVED: u8 = 0x8f;

/// A parsed frame descriptor and the decoding progress of its frame.
#[derive(Clone)]
struct Frame {
    /// Whether a block may refer to the output of earlier blocks.
    linked: bool,
    block_checksums: bool,
    block_bytes_max: usize,
    /// The declared size of the frame's output, if the descriptor has one.
    content_bytes: Option<u64>,
    /// The hash of the output so far, if the frame ends with a content checksum.
    content_hash: Option<xxhash32::Hasher>,
    produced: u64,
}

/// The location of the current output chunk.
enum Chunk<'a> {
    /// A block of this length in the output buffer.
    Decompressed(usize),
    /// An uncompressed block, borrowed from the input.
    Stored(&'a [u8]),
}

/// A decoder for a sequence of LZ4 frames, one block at a time.
pub(super) struct Lz4Source<'a> {
    rest: &'a [u8],
    origin: Origin,
    /// Whether at least one frame has been read completely.
    frame_ended: bool,
    frame: Option<Frame>,
    chunk: Chunk<'a>,
    out: &'a mut Vec<u8>,
    history: &'a mut Vec<u8>,
}

impl<'a> Lz4Source<'a> {
    pub(super) fn new(
        payload: &'a [u8],
        origin: Origin,
        decoding: &'a mut Decoding,
    ) -> Lz4Source<'a> {
        let Decoding {
            chunk: out,
            history,
            ..
        } = decoding;
        Lz4Source {
            rest: payload,
            origin,
            frame_ended: false,
            frame: None,
            chunk: Chunk::Stored(&[]),
            out,
            history,
        }
    }

    /// Decodes the next non-empty block and returns its length, or 0 at the end of the input.
    pub(super) fn advance(&mut self) -> Result<usize, RecordError> {
        loop {
            // Between frames, either finish or read the next descriptor.
            let Some(frame) = &mut self.frame else {
                if self.rest.is_empty() {
                    return Ok(0);
                }
                self.frame = self.begin_frame()?;
                self.history.clear();
                continue;
            };

            let length_field = take_u32(&mut self.rest)?;
            if length_field == END_MARK {
                frame.end(&mut self.rest)?;
                self.frame = None;
                self.frame_ended = true;
                continue;
            }

            self.chunk = read_block(frame, length_field, &mut self.rest, self.out, self.history)?;
            let len = self.chunk().len();
            if len > 0 {
                return Ok(len);
            }
            if self.origin == Origin::Producer {
                return Err(Codec::Lz4.error("empty blocks are not supported by the Java client"));
            }
        }
    }

    /// Reads the next frame descriptor. Returns `None` for a skippable frame.
    fn begin_frame(&mut self) -> Result<Option<Frame>, RecordError> {
        if self.origin == Origin::Log {
            return read_descriptor(&mut self.rest);
        }

        // A producer may send only one frame, of independent blocks.
        if self.frame_ended {
            return Err(
                Codec::Lz4.error("data after the first frame is not supported by all clients")
            );
        }
        match read_descriptor(&mut self.rest)? {
            None => Err(Codec::Lz4.error("skippable frames are not supported by the Java client")),
            Some(frame) if frame.linked => {
                Err(Codec::Lz4.error("linked blocks are not supported by the Java client"))
            }
            independent => Ok(independent),
        }
    }

    pub(super) fn chunk(&self) -> &[u8] {
        match self.chunk {
            Chunk::Decompressed(len) => self
                .out
                .get(..len)
                .expect("the buffer holds the decompressed block"),
            Chunk::Stored(bytes) => bytes,
        }
    }
}

/// Reads a frame descriptor. Consumes a skippable frame and returns `None` for it.
fn read_descriptor(rest: &mut &[u8]) -> Result<Option<Frame>, RecordError> {
    let magic = take::<4>(rest)?;
    if magic != MAGIC {
        if u32::from_le_bytes(magic) & !0xf != SKIPPABLE_MAGIC {
            return Err(Codec::Lz4.error("invalid frame magic number"));
        }
        let len = take_u32(rest)? as usize;
        *rest = rest.get(len..).ok_or_else(truncated)?;
        return Ok(None);
    }

    let descriptor = *rest;
    let [flags, block_size] = take::<2>(rest)?;
    if flags >> 6 != 1 || flags & FLAG_RESERVED != 0 || block_size & BLOCK_SIZE_RESERVED != 0 {
        return Err(Codec::Lz4.error("unknown version or reserved bits in the frame's descriptor"));
    }
    if flags & FLAG_DICTIONARY != 0 {
        return Err(Codec::Lz4.error("frames that need a dictionary are not supported"));
    }

    let block_bytes_max = match block_size >> 4 {
        4 => 64 << 10,
        5 => 256 << 10,
        6 => 1 << 20,
        7 => 4 << 20,
        _ => return Err(Codec::Lz4.error("unknown block size")),
    };
    let content_bytes = if flags & FLAG_CONTENT_SIZE == 0 {
        None
    } else {
        Some(u64::from_le_bytes(take(rest)?))
    };

    // The descriptor ends with the second-lowest byte of its own hash.
    let described = descriptor
        .get(..descriptor.len() - rest.len())
        .expect("rest is the end of the descriptor");
    let [check] = take::<1>(rest)?;
    if check != (xxhash32::Hasher::oneshot(0, described) >> 8) as u8 {
        return Err(Codec::Lz4.error("frame descriptor checksum mismatch"));
    }

    Ok(Some(Frame {
        linked: flags & FLAG_INDEPENDENT_BLOCKS == 0,
        block_checksums: flags & FLAG_BLOCK_CHECKSUMS != 0,
        block_bytes_max,
        content_bytes,
        content_hash: (flags & FLAG_CONTENT_CHECKSUM != 0).then(|| xxhash32::Hasher::with_seed(0)),
        produced: 0,
    }))
}

impl Frame {
    /// Verifies the content checksum and the content size after the frame's last block.
    fn end(&self, rest: &mut &[u8]) -> Result<(), RecordError> {
        if let Some(hash) = &self.content_hash
            && take_u32(rest)? != hash.finish_32()
        {
            return Err(Codec::Lz4.error("content checksum mismatch"));
        }
        if self
            .content_bytes
            .is_some_and(|bytes| bytes != self.produced)
        {
            return Err(Codec::Lz4.error("content length does not match the frame descriptor"));
        }
        Ok(())
    }
}

/// Reads the block whose length field is `length_field`. A compressed block is decompressed into
/// `out`.
fn read_block<'a>(
    frame: &mut Frame,
    length_field: u32,
    rest: &mut &'a [u8],
    out: &mut Vec<u8>,
    history: &mut Vec<u8>,
) -> Result<Chunk<'a>, RecordError> {
    // Take the block from the input, and verify its checksum.
    let len = (length_field & !STORED) as usize;
    if len > frame.block_bytes_max {
        return Err(Codec::Lz4.error("block exceeds the frame's maximum block size"));
    }
    let (block, after) = rest.split_at_checked(len).ok_or_else(truncated)?;
    *rest = after;
    if frame.block_checksums && take_u32(rest)? != xxhash32::Hasher::oneshot(0, block) {
        return Err(Codec::Lz4.error("block checksum mismatch"));
    }

    let chunk = if length_field & STORED != 0 {
        Chunk::Stored(block)
    } else {
        // Size the buffer by what this block can expand to, so that a tiny block cannot cause a
        // large allocation.
        let output_bytes_max = frame
            .block_bytes_max
            .min(block.len().saturating_mul(EXPANSION_MAX));
        if out.len() < output_bytes_max {
            out.resize(output_bytes_max, 0);
        }
        let out = out
            .get_mut(..output_bytes_max)
            .expect("the buffer was just resized");
        let len = if frame.linked {
            decompress_into_with_dict(block, out, history)
        } else {
            decompress_into(block, out)
        };
        Chunk::Decompressed(len.map_err(|error| Codec::Lz4.error(error.to_string()))?)
    };

    // Record the output for the checks at the end of the frame, and for the next linked block.
    let produced = match chunk {
        Chunk::Decompressed(len) => out.get(..len).expect("just decompressed"),
        Chunk::Stored(block) => block,
    };
    frame.produced += produced.len() as u64;
    if let Some(hash) = &mut frame.content_hash {
        hash.write(produced);
    }
    if frame.linked {
        update_history(history, produced);
    }
    Ok(chunk)
}

/// Updates `history` to hold the last 64 KiB of output.
fn update_history(history: &mut Vec<u8>, produced: &[u8]) {
    // Drop the oldest bytes to make room, then append the new output.
    let history_bytes = HISTORY_BYTES.saturating_sub(produced.len());
    history.drain(..history.len().saturating_sub(history_bytes));
    let from = produced.len().saturating_sub(HISTORY_BYTES);
    history.extend_from_slice(
        produced
            .get(from..)
            .expect("the start index is within the output"),
    );
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], RecordError> {
    let (field, after) = rest.split_first_chunk().ok_or_else(truncated)?;
    *rest = after;
    Ok(*field)
}

fn take_u32(rest: &mut &[u8]) -> Result<u32, RecordError> {
    take(rest).map(u32::from_le_bytes)
}

fn truncated() -> RecordError {
    Codec::Lz4.error("truncated frame")
}

/// An encoder that writes one frame in the same format as the Java client.
pub(crate) struct Lz4Sink<'a> {
    table: CompressTable,
    out: &'a mut Vec<u8>,
    pending: &'a mut Vec<u8>,
}

impl<'a> Lz4Sink<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>, encoding: &'a mut Encoding) -> Lz4Sink<'a> {
        // Version 1, independent blocks; blocks of 64 KiB.
        let descriptor = [0x60, 0x40];
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&descriptor);
        out.push((xxhash32::Hasher::oneshot(0, &descriptor) >> 8) as u8);
        encoding.pending.clear();
        Lz4Sink {
            table: CompressTable::large(),
            out,
            pending: &mut encoding.pending,
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        super::in_blocks::<BLOCK_BYTES>(self.pending, bytes, |block| {
            put_block(&mut self.table, block, self.out)
        });
    }

    pub(super) fn out_len(&self) -> usize {
        self.out.len()
    }

    pub(super) fn finish(mut self) {
        if !self.pending.is_empty() {
            put_block(&mut self.table, self.pending, self.out);
        }
        self.out.extend_from_slice(&END_MARK.to_le_bytes());
    }
}

/// Appends one block, preceded by its four-byte length field.
fn put_block(table: &mut CompressTable, block: &[u8], out: &mut Vec<u8>) {
    let at = out.len();
    out.resize(at + 4 + get_maximum_output_size(block.len()), 0);
    let (length_field, body) = out
        .get_mut(at..)
        .and_then(|slot| slot.split_first_chunk_mut::<4>())
        .expect("the buffer was just resized");
    let len = compress_into_with_table(block, body, table)
        .expect("the buffer fits the worst-case output");

    // Store the block uncompressed if compression did not shrink it.
    if len < block.len() {
        *length_field = (len as u32).to_le_bytes();
        out.truncate(at + 4 + len);
    } else {
        *length_field = (block.len() as u32 | STORED).to_le_bytes();
        out.truncate(at + 4);
        out.extend_from_slice(block);
    }
}
