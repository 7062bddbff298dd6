//! Scratch memory that is reused across batches for validation, reading and rewriting.
//!
//! A caller keeps one [`Workspace`] and lends it to each call, so that buffers and zstd contexts
//! are not allocated for every batch. Each call starts with `trim`, which frees what an unusually
//! large batch has left behind.

use zstd::zstd_safe::{CCtx, DCtx};

/// Reusable buffers and codec contexts. One per thread is enough, because no function needs its
/// contents after returning.
///
/// Nothing is allocated until the first compressed batch. Buffers of up to about 4 MiB are kept for
/// reuse; larger ones are freed when the next batch starts.
#[derive(Default)]
pub struct Workspace {
    pub(crate) decoding: Decoding,
    pub(crate) encoding: Encoding,
    /// The buffer for assembling a record that spans decompressed chunks.
    pub(crate) record: Vec<u8>,
}

/// Scratch memory for decompression.
#[derive(Default)]
pub(crate) struct Decoding {
    /// The current decompressed chunk.
    pub(crate) chunk: Vec<u8>,
    /// The 64 KiB of output before the current chunk, for linked lz4 blocks.
    pub(crate) history: Vec<u8>,
    pub(crate) zstd: Option<DCtx<'static>>,
}

/// Scratch memory for compression.
#[derive(Default)]
pub(crate) struct Encoding {
    /// Input that does not fill a block yet.
    pub(crate) pending: Vec<u8>,
    pub(crate) zstd: Option<CCtx<'static>>,
}

/// The largest buffer that is kept for the next batch. It fits the largest lz4 block.
const KEPT_BUFFER_BYTES_MAX: usize = 4 << 20;
/// The largest codec context that is kept for the next batch. This is twice the size of an 8 MiB
/// zstd window, to leave space for the context's overhead.
const KEPT_CONTEXT_BYTES_MAX: usize = 16 << 20;

impl Workspace {
    /// Creates an empty workspace without allocating.
    pub fn new() -> Workspace {
        Workspace::default()
    }

    /// Frees buffers and contexts that have grown beyond the size kept for reuse.
    pub(crate) fn trim(&mut self) {
        for buffer in [
            &mut self.decoding.chunk,
            &mut self.decoding.history,
            &mut self.encoding.pending,
            &mut self.record,
        ] {
            if buffer.capacity() > KEPT_BUFFER_BYTES_MAX {
                *buffer = Vec::new();
            }
        }

        if let Some(context) = &self.decoding.zstd
            && context.sizeof() > KEPT_CONTEXT_BYTES_MAX
        {
            self.decoding.zstd = None;
        }
        if let Some(context) = &self.encoding.zstd
            && context.sizeof() > KEPT_CONTEXT_BYTES_MAX
        {
            self.encoding.zstd = None;
        }
    }

    /// Returns the bytes held between batches, for the owner's memory accounting.
    pub fn held_bytes(&self) -> usize {
        self.decoding.chunk.capacity()
            + self.decoding.history.capacity()
            + self.encoding.pending.capacity()
            + self.record.capacity()
            + self.decoding.zstd.as_ref().map_or(0, DCtx::sizeof)
            + self.encoding.zstd.as_ref().map_or(0, CCtx::sizeof)
    }
}

impl std::fmt::Debug for Workspace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Workspace")
            .field("held_bytes", &self.held_bytes())
            .finish()
    }
}
