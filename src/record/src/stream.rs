//! Streaming access to the records of a batch with any codec.
//!
//! A [`Decompressor`] yields the records section in chunks, and a record may span several chunks.
//! [`RecordStream`] returns whole records, and copies a record only if it spans chunks. Validation
//! needs only a few fields, so it *scans* each record instead: [`scan_record`] checks the
//! structure, and skips keys and values without copying them.

use crate::codec::{Codec, Decompressor, Limits, Origin};
use crate::error::{RecordDefect, RecordError};
use crate::header::{BatchHeader, HEADER_BYTES};
use crate::record::{Body, ParseError, Record, SHORT, parse, varint_bytes};
use crate::varint::{VARINT_BYTES_MAX, take_varint};
use crate::workspace::{Decoding, Workspace};

/// A reader that decompresses a batch incrementally and yields its records in order.
///
/// A record within one decompressed chunk is borrowed from that chunk. A record that spans chunks
/// is assembled in the workspace, which grows only as bytes arrive and up to
/// [`Limits::record_bytes_max`].
#[derive(Debug)]
pub struct RecordStream<'a> {
    bytes: Decompressor<'a>,
    /// The buffer in which a record that spans chunks is assembled.
    scratch: &'a mut Vec<u8>,
    record_bytes_max: usize,
    record_count: u32,
    /// The index of the next record.
    index: u32,
}

impl<'a> RecordStream<'a> {
    /// Creates a reader for `batch`, one whole batch whose header is `header`.
    ///
    /// # Errors
    /// `Truncated` if the batch is shorter than its declared length; `Decompress`.
    pub fn new(
        batch: &'a [u8],
        header: &BatchHeader,
        limits: &Limits,
        workspace: &'a mut Workspace,
    ) -> Result<RecordStream<'a>, RecordError> {
        workspace.trim();
        let Workspace {
            decoding,
            record: scratch,
            ..
        } = workspace;
        RecordStream::over(batch, header, limits, decoding, scratch)
    }

    /// Like `new`, but borrows only the parts of a workspace that it needs.
    pub(crate) fn over(
        batch: &'a [u8],
        header: &BatchHeader,
        limits: &Limits,
        decoding: &'a mut Decoding,
        scratch: &'a mut Vec<u8>,
    ) -> Result<RecordStream<'a>, RecordError> {
        let payload = payload(batch, header)?;
        Ok(RecordStream {
            bytes: Decompressor::over(header.codec(), payload, Origin::Log, limits, decoding)?,
            scratch,
            record_bytes_max: match header.codec() {
                // Uncompressed records are read in place.
                Codec::None => usize::MAX,
                _ => limits.record_bytes_max,
            },
            record_count: u32::try_from(header.record_count).unwrap_or(0),
            index: 0,
        })
    }

    /// Returns the next record, or `None` after the last. The stream must not be used after an
    /// error.
    ///
    /// # Errors
    /// `MalformedRecord`, `BytesAfterRecords`, `RecordTooLarge`, `Decompress`,
    /// `DecompressedTooLarge`.
    #[expect(
        clippy::should_implement_trait,
        reason = "an iterator cannot lend from itself"
    )]
    pub fn next(&mut self) -> Result<Option<Record<'_>>, RecordError> {
        let index = self.index;
        let Some(body) = self.next_body()? else {
            return Ok(None);
        };
        Record::parse(body)
            .map(Some)
            .map_err(|reason| RecordError::MalformedRecord { index, reason })
    }

    /// Returns the next record's bytes without the length prefix.
    pub(crate) fn next_body(&mut self) -> Result<Option<&[u8]>, RecordError> {
        if self.index == self.record_count {
            return expect_end(&mut self.bytes, self.record_count).map(|()| None);
        }

        let index = self.index;
        self.index += 1;
        let len = take_length_within(&mut self.bytes, index, self.record_bytes_max)?;

        // Borrow a record that lies within the current chunk.
        if self.bytes.buffered().len() >= len {
            return Ok(Some(self.bytes.take(len)));
        }

        // Assemble any other record. The length is untrusted, so the buffer grows only as bytes
        // arrive.
        self.scratch.clear();
        while self.scratch.len() < len {
            let chunk = self.bytes.fill()?;
            if chunk.is_empty() {
                return Err(RecordError::MalformedRecord {
                    index,
                    reason: RecordDefect::Truncated,
                });
            }
            let part = chunk.len().min(len - self.scratch.len());
            self.scratch
                .extend_from_slice(chunk.get(..part).expect("the part is within the chunk"));
            self.bytes.consume(part);
        }
        Ok(Some(&*self.scratch))
    }
}

/// Returns the batch's bytes after its header.
pub(crate) fn payload<'a>(batch: &'a [u8], header: &BatchHeader) -> Result<&'a [u8], RecordError> {
    batch
        .get(HEADER_BYTES..header.total_bytes())
        .ok_or(RecordError::Truncated {
            have: batch.len(),
            need: header.total_bytes(),
        })
}

/// Reads a record's length prefix.
pub(crate) fn take_length(bytes: &mut Decompressor<'_>, index: u32) -> Result<usize, RecordError> {
    let malformed = |reason| RecordError::MalformedRecord { index, reason };

    let chunk = bytes.fill()?;
    let mut rest = chunk;
    let len = if let Some(len) = take_varint(&mut rest) {
        let consumed = chunk.len() - rest.len();
        bytes.consume(consumed);
        len
    } else if chunk.len() >= VARINT_BYTES_MAX {
        return Err(malformed(RecordDefect::OverlongLengthPrefix));
    } else {
        // The prefix may continue in the next chunk, so read it byte by byte.
        let prefix = varint_bytes::<VARINT_BYTES_MAX>(|| byte(bytes))
            .map_err(|failure| record_error(failure, index))?;
        take_varint(&mut prefix.as_slice())
            .ok_or_else(|| malformed(RecordDefect::OverlongLengthPrefix))?
    };
    usize::try_from(len).map_err(|_| malformed(RecordDefect::NegativeLength))
}

/// Reads a record's length prefix, and rejects a length above `bytes_max`.
#[inline]
fn take_length_within(
    bytes: &mut Decompressor<'_>,
    index: u32,
    bytes_max: usize,
) -> Result<usize, RecordError> {
    let len = take_length(bytes, index)?;
    if len > bytes_max {
        return Err(RecordError::RecordTooLarge {
            index,
            bytes: len as u64,
            bytes_max: bytes_max as u64,
        });
    }
    Ok(len)
}

/// Checks that no bytes follow the last record.
pub(crate) fn expect_end(
    bytes: &mut Decompressor<'_>,
    record_count: u32,
) -> Result<(), RecordError> {
    if bytes.fill()?.is_empty() {
        Ok(())
    } else {
        Err(RecordError::BytesAfterRecords { record_count })
    }
}

/// Consumes one byte, decompressing the next chunk if necessary.
fn byte(bytes: &mut Decompressor<'_>) -> Result<u8, ParseError> {
    let byte = *bytes
        .fill()
        .map_err(ParseError::Failed)?
        .first()
        .ok_or(ParseError::Malformed(RecordDefect::Truncated))?;
    bytes.consume(1);
    Ok(byte)
}

/// Converts a failure to parse the record at `index` into the batch's error.
fn record_error(failure: ParseError, index: u32) -> RecordError {
    match failure {
        ParseError::Malformed(reason) => RecordError::MalformedRecord { index, reason },
        ParseError::Failed(error) => error,
    }
}

/// The fields of a record that validation needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordSummary {
    pub(crate) timestamp_delta: i64,
    pub(crate) offset_delta: i32,
    pub(crate) has_key: bool,
}

/// Parses the next record without buffering it. Only the current chunk is in memory, however many
/// chunks the record spans. A record whose body exceeds `bytes_max` is an error.
pub(crate) fn scan_record(
    bytes: &mut Decompressor<'_>,
    index: u32,
    bytes_max: usize,
) -> Result<RecordSummary, RecordError> {
    if let Some(record) = scan_within_chunk(bytes, index, bytes_max)? {
        return Ok(record);
    }

    // The record spans chunks.
    let len = take_length_within(bytes, index, bytes_max)?;
    summarize(&mut Streamed { bytes, left: len }).map_err(|failure| record_error(failure, index))
}

/// Like [`scan_record`], but awaits `pause` whenever the decompressor has produced enough output
/// since the last pause, so that other tasks can run. A record that spans chunks is assembled in
/// memory.
pub(crate) async fn scan_record_in_steps<F: Future<Output = ()>>(
    bytes: &mut Decompressor<'_>,
    index: u32,
    bytes_max: usize,
    pause: impl Fn() -> F,
) -> Result<RecordSummary, RecordError> {
    if bytes.has_finished_step() {
        pause().await;
    }
    if let Some(record) = scan_within_chunk(bytes, index, bytes_max)? {
        return Ok(record);
    }

    // The record spans chunks. The parser cannot pause, so collect the whole body first.
    let len = take_length_within(bytes, index, bytes_max)?;
    let mut body = Vec::new();
    while body.len() < len {
        if bytes.has_finished_step() {
            pause().await;
        }
        match bytes.fill()?.len().min(len - body.len()) {
            0 => {
                return Err(record_error(
                    ParseError::Malformed(RecordDefect::Truncated),
                    index,
                ));
            }
            part => body.extend_from_slice(bytes.take(part)),
        }
    }

    summarize(&mut body.as_slice()).map_err(|failure| record_error(failure, index))
}

/// Parses the next record if it lies within the current chunk and within `bytes_max`. Otherwise
/// returns `None` and consumes nothing.
#[inline]
fn scan_within_chunk(
    bytes: &mut Decompressor<'_>,
    index: u32,
    bytes_max: usize,
) -> Result<Option<RecordSummary>, RecordError> {
    let chunk = bytes.fill()?;
    let mut rest = chunk;
    let Some((mut body, rest)) = take_varint(&mut rest)
        .map(|len| len as usize)
        .filter(|len| *len <= bytes_max)
        .and_then(|len| rest.split_at_checked(len))
    else {
        return Ok(None);
    };

    let found = summarize(&mut body);
    let consumed = chunk.len() - rest.len();
    bytes.consume(consumed);
    found
        .map(Some)
        .map_err(|failure| record_error(failure, index))
}

#[inline]
fn summarize<B: Body>(body: &mut B) -> Result<RecordSummary, ParseError> {
    parse(body).map(|parts| RecordSummary {
        timestamp_delta: parts.timestamp_delta,
        offset_delta: parts.offset_delta,
        has_key: parts.key.is_some(),
    })
}

/// A record body that is read from the decompressor chunk by chunk.
struct Streamed<'s, 'a> {
    bytes: &'s mut Decompressor<'a>,
    left: usize,
}

impl Body for Streamed<'_, '_> {
    type Bytes = ();

    fn left(&self) -> usize {
        self.left
    }

    fn byte(&mut self) -> Result<u8, ParseError> {
        self.left = self.left.checked_sub(1).ok_or(SHORT)?;
        byte(self.bytes)
    }

    fn bytes(&mut self, len: usize) -> Result<(), ParseError> {
        self.left = self.left.checked_sub(len).ok_or(SHORT)?;
        let mut len = len;
        while len > 0 {
            let chunk = self.bytes.fill().map_err(ParseError::Failed)?.len();
            if chunk == 0 {
                return Err(ParseError::Malformed(RecordDefect::Truncated));
            }
            let part = chunk.min(len);
            self.bytes.consume(part);
            len -= part;
        }
        Ok(())
    }

    fn rest(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::{BatchBuilder, NewRecord};
    use crate::codec::{Codec, Compression};

    #[test]
    fn rejects_oversized_record_before_buffering() {
        let value = vec![7; 1 << 20];
        let record = NewRecord {
            value: Some(&value),
            ..NewRecord::default()
        };
        for codec in Codec::ALL {
            let batch = BatchBuilder::new()
                .compression(Compression::of(codec))
                .record(record)
                .build();
            let header = BatchHeader::parse(&batch).unwrap();
            let mut workspace = Workspace::new();
            let mut read = |record_bytes_max| {
                let limits = Limits {
                    record_bytes_max,
                    ..Limits::default()
                };
                let mut stream = RecordStream::new(&batch, &header, &limits, &mut workspace)?;
                stream
                    .next()
                    .map(|record| record.and_then(|record| record.value.map(<[u8]>::len)))
            };
            let is_rejected = matches!(
                read(1 << 20),
                Err(RecordError::RecordTooLarge { index: 0, .. })
            );
            assert_eq!(is_rejected, codec != Codec::None, "{codec}");
            assert_eq!(read((1 << 20) + 100), Ok(Some(1 << 20)), "{codec}");
        }
    }

    #[test]
    fn rejects_batch_shorter_than_declared_length() {
        let batch = BatchBuilder::new().record(NewRecord::default()).build();
        let header = BatchHeader::parse(&batch).unwrap();
        let short = &batch[..batch.len() - 1];
        let mut workspace = Workspace::new();
        let error =
            RecordStream::new(short, &header, &Limits::default(), &mut workspace).unwrap_err();
        assert_eq!(
            error,
            RecordError::Truncated {
                have: short.len(),
                need: batch.len()
            }
        );
    }
}
