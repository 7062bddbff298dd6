//! The gzip codec (RFC 1952). Memory use is independent of the input: a 16 KiB output chunk plus
//! deflate's 32 KiB window and tables.
//!
//! Gzip data is a series of *members*, each with a header, a deflate stream, and a trailer with the
//! checksum and size. This module parses the members itself and uses the library only for deflate,
//! because clients disagree about the framing: librdkafka reads only the first member, Java ignores
//! trailing bytes, and Go rejects them. A producer must therefore send exactly one member and
//! nothing else. Batches already in a log may contain several members.

use std::io::Write as _;

use flate2::write::GzEncoder;
use flate2::{Decompress, FlushDecompress, Status};

use super::{Codec, Origin, chunk_buffer};
use crate::crc::crc32_ieee_append;
use crate::error::RecordError;
use crate::workspace::Decoding;

/// The size of an output chunk. Callers can yield only between chunks, and this is the slowest
/// codec.
const CHUNK_BYTES: usize = 16 << 10;

const MAGIC: [u8; 2] = [0x1f, 0x8b];
const DEFLATE: u8 = 8;

// The bits of a member header's flags byte (RFC 1952, section 2.3.1).
const HEADER_CHECKSUM: u8 = 1 << 1;
const EXTRA_FIELD: u8 = 1 << 2;
const NAME: u8 = 1 << 3;
const COMMENT: u8 = 1 << 4;
const RESERVED: u8 = 0xe0;

/// A decoder for a sequence of gzip members.
pub(super) struct GzipSource<'a> {
    rest: &'a [u8],
    origin: Origin,
    /// The deflate state of the current member; `None` between members.
    inflate: Option<Decompress>,
    /// The CRC-32 of the current member's output so far.
    checksum: u32,
    /// Whether at least one member has been read completely.
    member_ended: bool,
    chunk: &'a mut [u8],
}

impl<'a> GzipSource<'a> {
    pub(super) fn new(
        payload: &'a [u8],
        origin: Origin,
        decoding: &'a mut Decoding,
    ) -> GzipSource<'a> {
        GzipSource {
            rest: payload,
            origin,
            inflate: None,
            checksum: 0,
            member_ended: false,
            chunk: chunk_buffer(&mut decoding.chunk, CHUNK_BYTES),
        }
    }

    /// Decompresses the next chunk and returns its length, or 0 at the end of the input.
    pub(super) fn advance(&mut self) -> Result<usize, RecordError> {
        loop {
            // Between members, either finish or read the next member's header.
            let Some(inflate) = &mut self.inflate else {
                if self.rest.is_empty() && self.member_ended {
                    return Ok(0);
                }
                self.begin_member()?;
                continue;
            };

            // Inflate into the chunk. The library reports only running totals.
            let read_before = inflate.total_in();
            let written_before = inflate.total_out();
            let status = inflate
                .decompress(self.rest, self.chunk, FlushDecompress::None)
                .map_err(|error| Codec::Gzip.error(error.to_string()))?;
            let read = (inflate.total_in() - read_before) as usize;
            let written = (inflate.total_out() - written_before) as usize;
            let total = inflate.total_out();

            self.rest = self
                .rest
                .get(read..)
                .expect("inflate reads no more than its input");
            let output = self
                .chunk
                .get(..written)
                .expect("inflate writes no more than the chunk size");
            self.checksum = crc32_ieee_append(self.checksum, output);

            if status == Status::StreamEnd {
                self.end_member(total)?;
            } else if read == 0 && written == 0 {
                // The member is incomplete, and the remaining input allows no progress.
                return Err(truncated());
            }
            if written > 0 {
                return Ok(written);
            }
        }
    }

    fn begin_member(&mut self) -> Result<(), RecordError> {
        if self.member_ended && self.origin == Origin::Producer {
            return Err(
                Codec::Gzip.error("data after the first member is not supported by all clients")
            );
        }
        skip_header(&mut self.rest)?;
        self.checksum = 0;

        // `false` selects a raw deflate stream, without a zlib header.
        self.inflate = Some(Decompress::new(false));
        Ok(())
    }

    /// Verifies the trailer of a member that decompressed to `bytes` bytes.
    fn end_member(&mut self, bytes: u64) -> Result<(), RecordError> {
        let checksum = u32::from_le_bytes(take(&mut self.rest)?);
        let size = u32::from_le_bytes(take(&mut self.rest)?);
        if checksum != self.checksum {
            return Err(Codec::Gzip.error("content checksum mismatch"));
        }
        // The size is stored modulo 2^32.
        if size != bytes as u32 {
            return Err(Codec::Gzip.error("content length does not match the trailer"));
        }

        self.inflate = None;
        self.member_ended = true;
        Ok(())
    }

    pub(super) fn chunk(&self) -> &[u8] {
        self.chunk
    }
}

/// Validates and skips a member header.
fn skip_header(rest: &mut &[u8]) -> Result<(), RecordError> {
    let header = *rest;
    let [magic0, magic1, method, flags, ..] = take::<10>(rest)?;
    if [magic0, magic1] != MAGIC || method != DEFLATE {
        return Err(Codec::Gzip.error("invalid magic bytes or compression method"));
    }
    if flags & RESERVED != 0 {
        return Err(Codec::Gzip.error("reserved flags are set"));
    }

    // Skip the optional fields. The extra field has a length; the name and the comment end with a
    // zero byte.
    if flags & EXTRA_FIELD != 0 {
        let len = usize::from(u16::from_le_bytes(take(rest)?));
        *rest = rest.get(len..).ok_or_else(truncated)?;
    }
    for text in [NAME, COMMENT] {
        if flags & text != 0 {
            let end = rest.iter().position(|byte| *byte == 0);
            let after = end.and_then(|end| rest.get(end + 1..));
            *rest = after.ok_or_else(truncated)?;
        }
    }

    // The header checksum is the low 16 bits of the CRC-32 of the bytes before it.
    if flags & HEADER_CHECKSUM != 0 {
        let checked = header
            .get(..header.len() - rest.len())
            .expect("rest is the end of the header");
        if u16::from_le_bytes(take(rest)?) != crc32_ieee_append(0, checked) as u16 {
            return Err(Codec::Gzip.error("header checksum mismatch"));
        }
    }
    Ok(())
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], RecordError> {
    let (field, after) = rest.split_first_chunk().ok_or_else(truncated)?;
    *rest = after;
    Ok(*field)
}

fn truncated() -> RecordError {
    Codec::Gzip.error("truncated member")
}

/// An encoder that writes one gzip member.
pub(crate) struct GzipSink<'a>(GzEncoder<&'a mut Vec<u8>>);

impl<'a> GzipSink<'a> {
    pub(super) fn new(level: i32, out: &'a mut Vec<u8>) -> GzipSink<'a> {
        // Kafka's level -1 selects the library's default.
        let level = u32::try_from(level)
            .map_or_else(|_| flate2::Compression::default(), flate2::Compression::new);
        GzipSink(GzEncoder::new(out, level))
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.0
            .write_all(bytes)
            .expect("writing to a Vec does not fail");
    }

    pub(super) fn out_len(&self) -> usize {
        self.0.get_ref().len()
    }

    pub(super) fn finish(self) {
        self.0.finish().expect("writing to a Vec does not fail");
    }
}
