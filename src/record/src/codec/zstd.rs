//! The zstd codec. Memory use is a 64 KiB output chunk, a context of about 160 KiB and the frame's
//! window. Windows larger than [`Limits::zstd_window_log_max`] are rejected, and window pages are
//! only touched as output fills them.

use zstd::zstd_safe::{
    self, CCtx, CParameter, DCtx, DParameter, InBuffer, OutBuffer, ResetDirective, get_error_name,
};
use zstd_safe::zstd_sys::ZSTD_EndDirective;

use super::{Codec, Limits, chunk_buffer};
use crate::error::RecordError;
use crate::workspace::{Decoding, Encoding};

/// The size of an output chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// A decoder for a sequence of zstd frames.
pub(super) struct ZstdSource<'a> {
    context: &'a mut DCtx<'static>,
    input: InBuffer<'a>,
    input_len: usize,
    chunk: &'a mut [u8],
    /// Whether the input consumed so far ends at a frame boundary.
    frame_ended: bool,
}

impl<'a> ZstdSource<'a> {
    pub(super) fn new(
        payload: &'a [u8],
        limits: &Limits,
        decoding: &'a mut Decoding,
    ) -> Result<ZstdSource<'a>, RecordError> {
        let context = decoding.zstd.get_or_insert_with(DCtx::create);
        context
            .reset(ResetDirective::SessionAndParameters)
            .map_err(error)?;
        context
            .set_parameter(DParameter::WindowLogMax(limits.zstd_window_log_max))
            .map_err(error)?;
        Ok(ZstdSource {
            context,
            input: InBuffer::around(payload),
            input_len: payload.len(),
            chunk: chunk_buffer(&mut decoding.chunk, CHUNK_BYTES),
            frame_ended: true,
        })
    }

    /// Decompresses the next chunk and returns its length, or 0 at the end of the input.
    pub(super) fn advance(&mut self) -> Result<usize, RecordError> {
        loop {
            if self.frame_ended && self.input.pos() == self.input_len {
                return Ok(0);
            }
            let at = self.input.pos();
            if self.frame_ended && self.input.src.get(at..).is_some_and(is_legacy_frame) {
                return Err(Codec::Zstd.error("frame in a format from before zstd 0.8"));
            }

            // The library returns a hint of 0 once a frame is completely decoded and flushed.
            let mut output = OutBuffer::around(&mut *self.chunk);
            let hint = self
                .context
                .decompress_stream(&mut output, &mut self.input)
                .map_err(error)?;
            self.frame_ended = hint == 0;

            let produced = output.pos();
            if produced > 0 {
                return Ok(produced);
            }

            // Neither output nor progress in the input means that the frame is incomplete.
            if self.input.pos() == at {
                return Err(Codec::Zstd.error("truncated frame"));
            }
        }
    }

    pub(super) fn chunk(&self) -> &[u8] {
        self.chunk
    }
}

/// Returns whether `frame` has the magic number of zstd 0.1 to 0.7. The decoders for those formats
/// ignore the window limit. They cannot be relied on to be absent, because any crate in the build
/// can enable them through a Cargo feature.
fn is_legacy_frame(frame: &[u8]) -> bool {
    matches!(
        frame,
        [0xfd, 0x2f, 0xb5, 0x1e, ..] | [0x22..=0x27, 0xb5, 0x2f, 0xfd, ..]
    )
}

fn error(code: zstd_safe::ErrorCode) -> RecordError {
    Codec::Zstd.error(get_error_name(code))
}

/// An encoder that writes one frame.
pub(crate) struct ZstdSink<'a> {
    context: &'a mut CCtx<'static>,
    out: &'a mut Vec<u8>,
}

impl<'a> ZstdSink<'a> {
    pub(super) fn new(
        level: i32,
        out: &'a mut Vec<u8>,
        encoding: &'a mut Encoding,
    ) -> ZstdSink<'a> {
        let context = encoding.zstd.get_or_insert_with(CCtx::create);
        context
            .reset(ResetDirective::SessionAndParameters)
            .expect("a context can always be reset");
        context
            .set_parameter(CParameter::CompressionLevel(level))
            .expect("levels are checked when configured");
        ZstdSink { context, out }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.run(bytes, ZSTD_EndDirective::ZSTD_e_continue);
    }

    pub(super) fn out_len(&self) -> usize {
        self.out.len()
    }

    pub(super) fn finish(mut self) {
        self.run(&[], ZSTD_EndDirective::ZSTD_e_end);
    }

    /// Feeds `bytes` to the encoder, growing the output as needed. With `ZSTD_e_end`, also flushes
    /// the frame.
    fn run(&mut self, bytes: &[u8], directive: ZSTD_EndDirective) {
        let mut input = InBuffer::around(bytes);
        loop {
            self.out.reserve(CHUNK_BYTES);
            let at = self.out.len();
            let mut output = OutBuffer::around_pos(&mut *self.out, at);
            let unflushed_bytes = self
                .context
                .compress_stream2(&mut output, &mut input, directive)
                .expect("compressing into memory does not fail");

            let done = match directive {
                ZSTD_EndDirective::ZSTD_e_continue => input.pos() == bytes.len(),
                _ => unflushed_bytes == 0,
            };
            if done {
                return;
            }
        }
    }
}
