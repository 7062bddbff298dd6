//! Applies a topic's configuration to a produced batch: LogAppendTime timestamps and recompression.
//!
//! The broker calls [`rewrite`] between validation and the append. Validation has already decided
//! whether the batch stays as it is, gets a new header, or is recompressed with the topic's codec.
//!
//! Neither change affects the uncompressed bytes of the records. Recompression therefore streams
//! from one codec into the other, and with LogAppendTime the base timestamp remains the producer's,
//! as in Kafka.

use std::future::ready;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::codec::{Compressor, Decompressor, Origin};
use crate::crc::computed_crc;
use crate::error::RecordError;
use crate::header::{BatchHeader, HEADER_BYTES, LENGTH_PREFIX_BYTES, TimestampType};
use crate::stream::payload;
use crate::validate::{Rewrite, Validated, ValidationRules};
use crate::workspace::Workspace;

/// A batch that is ready to append, except for its base offset and leader epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewritten {
    /// The parsed header of `batch`.
    pub header: BatchHeader,
    /// The whole batch. Shares the input buffer if nothing had to change.
    pub batch: Bytes,
}

/// Applies `validated.rewrite` to `batch`. `rules` must be the rules that it was validated with.
///
/// The batch is copied if it changes. The copy uses at most `rules.batch_bytes_max` plus one codec
/// block of memory.
///
/// # Errors
/// `TooLarge` if the topic's codec makes the batch exceed `max.message.bytes`, as in Kafka. If the
/// records were not validated (`record.validation=header`), also `Decompress` and
/// `DecompressedTooLarge`.
///
/// # Panics
/// If `batch` is not the batch that was validated.
pub fn rewrite(
    batch: &Bytes,
    validated: &Validated,
    rules: &ValidationRules,
    workspace: &mut Workspace,
) -> Result<Rewritten, RecordError> {
    // The pause is always ready, so a single poll runs the future to completion.
    let steps = pin!(rewrite_in_steps(batch, validated, rules, workspace, || {
        ready(())
    }));
    match steps.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(rewritten) => rewritten,
        Poll::Pending => unreachable!("no pause waits"),
    }
}

/// Like [`rewrite`], but awaits `pause` after every few kilobytes that it recompresses.
///
/// # Errors
/// As [`rewrite`].
///
/// # Panics
/// As [`rewrite`].
pub async fn rewrite_in_steps<F: Future<Output = ()>>(
    batch: &Bytes,
    validated: &Validated,
    rules: &ValidationRules,
    workspace: &mut Workspace,
    pause: impl Fn() -> F,
) -> Result<Rewritten, RecordError> {
    assert_eq!(
        batch.len(),
        validated.header.total_bytes(),
        "the batch must be the one that was validated"
    );

    let mut header = validated.header;
    header.max_timestamp = validated.max_timestamp;
    if rules.timestamp_type == TimestampType::LogAppendTime {
        header.attributes = header
            .attributes
            .with_timestamp_type(TimestampType::LogAppendTime);
    }

    let mut out = match validated.rewrite {
        Rewrite::None => {
            return Ok(Rewritten {
                header,
                batch: batch.clone(),
            });
        }
        Rewrite::Header => batch.to_vec(),
        Rewrite::Recompress => recompress(batch, &mut header, rules, workspace, pause).await?,
    };

    finish(&mut out, &mut header);
    Ok(Rewritten {
        header,
        batch: out.into(),
    })
}

/// Returns a buffer with space for the header, followed by the records compressed with the topic's
/// codec.
async fn recompress<F: Future<Output = ()>>(
    batch: &[u8],
    header: &mut BatchHeader,
    rules: &ValidationRules,
    workspace: &mut Workspace,
    pause: impl Fn() -> F,
) -> Result<Vec<u8>, RecordError> {
    let compression = rules
        .compression
        .expect("recompression requires a topic-level codec");
    let bytes_max = rules.batch_bytes_max;

    // Free any oversized buffers that an earlier batch has left in the workspace.
    workspace.trim();

    // Connect a decompressor to a compressor that writes after the space for the header.
    // `Origin::Log` also accepts compressed data that some clients cannot read, such as linked lz4
    // blocks. That is harmless here, because clients get only the recompressed output.
    let mut out = Vec::with_capacity(batch.len());
    out.resize(HEADER_BYTES, 0);
    let mut decompressor = Decompressor::over(
        header.codec(),
        payload(batch, header)?,
        Origin::Log,
        &rules.limits,
        &mut workspace.decoding,
    )?;
    let mut compressor = Compressor::new(compression, &mut out, &mut workspace.encoding);

    loop {
        let chunk = decompressor.fill()?;
        if chunk.is_empty() {
            break;
        }

        // An uncompressed batch arrives as a single chunk. Compress it in parts so that exceeding
        // the size limit is detected early.
        let part = chunk.len().min(PART_BYTES);
        compressor.write(chunk.get(..part).expect("the part is within the chunk"));
        decompressor.consume(part);
        pause().await;
        if compressor.out_len() > bytes_max {
            return Err(RecordError::TooLarge {
                bytes: compressor.out_len(),
                bytes_max,
            });
        }
    }

    // Finishing flushes the codec's buffer, so check the size once more.
    compressor.finish();
    if out.len() > bytes_max {
        return Err(RecordError::TooLarge {
            bytes: out.len(),
            bytes_max,
        });
    }

    header.attributes = header.attributes.with_codec(compression.codec());
    Ok(out)
}

/// The number of bytes to recompress between two pauses. Gzip takes about 100 µs for this many.
const PART_BYTES: usize = 4 << 10;

/// Computes the batch's length and checksum and writes the header.
pub(crate) fn finish(batch: &mut [u8], header: &mut BatchHeader) {
    header.batch_length = i32::try_from(batch.len() - LENGTH_PREFIX_BYTES)
        .map(i32::cast_unsigned)
        .expect("batch size limits are far below i32::MAX");

    // The checksum covers part of the header, so write the header before and after computing it.
    put_header(batch, header);
    header.crc = computed_crc(batch).expect("a batch is no shorter than its header");
    put_header(batch, header);
}

fn put_header(batch: &mut [u8], header: &BatchHeader) {
    *batch
        .first_chunk_mut()
        .expect("a batch is no shorter than its header") = header.encode();
}
