//! The snappy codec. Decodes both the framing of Java's `SnappyOutputStream` (a 16-byte header,
//! then length-prefixed blocks) and the unframed blocks that librdkafka writes. Encodes with Java's
//! framing.
//!
//! librdkafka cannot read a second header between blocks, and aiokafka cannot read other header
//! versions, so both are rejected from producers but accepted in batches already in a log.
//!
//! Memory use is one block's output. A block's declared output length is trusted only up to
//! snappy's maximum expansion: 64 bytes from a 3-byte element.

use super::{Codec, Origin};
use crate::error::RecordError;
use crate::workspace::{Decoding, Encoding};

/// "\x82SNAPPY\0", version 1, compatible with version 1.
const HEADER: [u8; 16] = [
    0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0, 0, 0, 0, 1, 0, 0, 0, 1,
];
const MAGIC_BYTES: usize = 8;
/// Java's block size.
const BLOCK_BYTES: usize = 32 << 10;
/// The maximum expansion ratio: 64 bytes from 3, rounded up.
const EXPANSION_MAX: usize = 22;

/// A decoder that decompresses one block at a time.
pub(super) struct SnappySource<'a> {
    rest: &'a [u8],
    origin: Origin,
    /// Whether the payload has Java's framing. Otherwise it is a single block.
    framed: bool,
    decoder: snap::raw::Decoder,
    chunk: &'a mut Vec<u8>,
}

impl<'a> SnappySource<'a> {
    pub(super) fn new(
        payload: &'a [u8],
        origin: Origin,
        decoding: &'a mut Decoding,
    ) -> Result<SnappySource<'a>, RecordError> {
        let framed = payload.first_chunk::<MAGIC_BYTES>() == HEADER.first_chunk();
        let rest = if framed {
            let (header, rest) = payload
                .split_first_chunk()
                .ok_or_else(|| Codec::Snappy.error("truncated header"))?;
            // The Java client has only ever written this version, although it reads any.
            if origin == Origin::Producer && *header != HEADER {
                return Err(Codec::Snappy.error(
                    "some Kafka clients cannot read this version of the Snappy stream header",
                ));
            }
            rest
        } else {
            payload
        };

        Ok(SnappySource {
            rest,
            origin,
            framed,
            decoder: snap::raw::Decoder::new(),
            chunk: &mut decoding.chunk,
        })
    }

    /// Decompresses the next block and returns its length, or 0 at the end of the input.
    /// `bytes_max` is the remaining output limit. If a block declares more than that, this returns
    /// the declared length without decompressing, and the caller reports the error.
    pub(super) fn advance(&mut self, bytes_max: u64) -> Result<usize, RecordError> {
        while !self.rest.is_empty() {
            let block = self.take_block()?;

            // Check the declared output length before allocating for it.
            let len = snap::raw::decompress_len(block).map_err(error)?;
            if len as u64 > bytes_max {
                // The caller rejects the oversized length and reports the limit.
                return Ok(len);
            }
            if len > block.len().saturating_mul(EXPANSION_MAX) {
                return Err(Codec::Snappy
                    .error("declared block length exceeds the maximum expansion ratio"));
            }

            if self.chunk.len() < len {
                self.chunk.resize(len, 0);
            }
            let produced = self.decoder.decompress(block, self.chunk).map_err(error)?;
            if produced > 0 {
                return Ok(produced);
            }
        }
        Ok(0)
    }

    /// Consumes the next compressed block from the input.
    fn take_block(&mut self) -> Result<&'a [u8], RecordError> {
        if !self.framed {
            return Ok(std::mem::take(&mut self.rest));
        }
        // Concatenated streams contain a second header, which would otherwise parse as a negative
        // block length.
        if self.origin == Origin::Log
            && let Some((header, rest)) = self.rest.split_first_chunk::<16>()
            && header.first_chunk::<MAGIC_BYTES>() == HEADER.first_chunk()
        {
            self.rest = rest;
            return Ok(EMPTY_BLOCK);
        }

        let truncated = || Codec::Snappy.error("truncated block");
        let (len, rest) = self.rest.split_first_chunk().ok_or_else(truncated)?;
        let len = usize::try_from(i32::from_be_bytes(*len))
            .map_err(|_| Codec::Snappy.error("negative block length"))?;
        let (block, rest) = rest.split_at_checked(len).ok_or_else(truncated)?;
        self.rest = rest;
        Ok(block)
    }

    pub(super) fn chunk(&self) -> &[u8] {
        self.chunk
    }
}

/// A block that decompresses to zero bytes.
const EMPTY_BLOCK: &[u8] = &[0];

fn error(error: snap::Error) -> RecordError {
    Codec::Snappy.error(error.to_string())
}

/// An encoder that writes the Java client's framing.
pub(crate) struct SnappySink<'a> {
    encoder: snap::raw::Encoder,
    out: &'a mut Vec<u8>,
    pending: &'a mut Vec<u8>,
}

impl<'a> SnappySink<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>, encoding: &'a mut Encoding) -> SnappySink<'a> {
        out.extend_from_slice(&HEADER);
        encoding.pending.clear();
        SnappySink {
            encoder: snap::raw::Encoder::new(),
            out,
            pending: &mut encoding.pending,
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        super::in_blocks::<BLOCK_BYTES>(self.pending, bytes, |block| {
            put_block(&mut self.encoder, block, self.out)
        });
    }

    pub(super) fn out_len(&self) -> usize {
        self.out.len()
    }

    pub(super) fn finish(mut self) {
        if !self.pending.is_empty() {
            put_block(&mut self.encoder, self.pending, self.out);
        }
    }
}

/// Appends one compressed block, preceded by its four-byte length.
fn put_block(encoder: &mut snap::raw::Encoder, block: &[u8], out: &mut Vec<u8>) {
    // Compress into space for the worst case, then truncate to the actual size.
    let at = out.len();
    out.resize(at + 4 + snap::raw::max_compress_len(block.len()), 0);
    let (prefix, body) = out
        .get_mut(at..)
        .and_then(|slot| slot.split_first_chunk_mut::<4>())
        .expect("the buffer was just resized");
    let len = encoder
        .compress(block, body)
        .expect("the buffer fits the worst-case output");
    *prefix = (len as u32).to_be_bytes();
    out.truncate(at + 4 + len);
}
