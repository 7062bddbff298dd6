//! Entry points for fuzz targets. They are not part of the broker binary.
//!
//! [`frames`] feeds arbitrary chunks of bytes to the reader that splits a connection's stream into
//! length-prefixed requests (*frames*). After each frame, it checks that the reader has reserved
//! (*charged*) the right amount of request memory.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;

use crate::constants::READ_STEP_BYTES;
use crate::memory::request_memory::RequestMemory;
use crate::net::connection::{ByteSource, ConnectionControl, FrameReader, Resources, scratch};

pub use crate::net::tls::TlsRecords;

/// A source that returns one chunk per read, then end of stream.
struct Chunks(RefCell<VecDeque<Bytes>>);

impl ByteSource for Chunks {
    fn poll_read(&self, _: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut chunks = self.0.borrow_mut();
        let Some(chunk) = chunks.front_mut() else {
            return Poll::Ready(Ok(0));
        };

        let count = chunk.len().min(into.len());
        let (to, _) = into.split_at_mut(count);
        to.copy_from_slice(&chunk.split_to(count));
        if chunk.is_empty() {
            chunks.pop_front();
        }
        Poll::Ready(Ok(count))
    }

    fn poll_append(
        &self,
        cx: &mut Context<'_>,
        into: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        let mut piece = vec![0; bytes_max];
        self.poll_read(cx, &mut piece).map_ok(|count| {
            into.extend(piece.iter().take(count));
            count
        })
    }
}

/// The result of reading a stream to its end.
#[derive(Debug)]
pub struct ReadFrames {
    /// The complete frames, in order.
    pub frames: Vec<Bytes>,
    /// The message of the error that ended the stream, if any.
    pub error: Option<String>,
}

/// Reads frames from non-empty `chunks`, and returns them with the error that ended the stream, if
/// any. Asserts that all memory is released at the end.
pub async fn frames(chunks: Vec<Bytes>, frame_bytes_max: usize, memory_bytes: u64) -> ReadFrames {
    let source = Chunks(RefCell::new(chunks.into()));
    let memory = RequestMemory::new(memory_bytes);
    let control = Rc::new(ConnectionControl::new(None));
    let resources = Resources {
        request_memory: memory.clone(),
        scratch: scratch(),
        request_bytes_max: frame_bytes_max,
    };
    let mut reader = FrameReader::new(source, resources, control);

    let mut frames = Vec::new();
    let ended = loop {
        match reader.next().await {
            Ok(Some(frame)) => {
                let held = memory_bytes - memory.available();
                let bytes = frame.bytes.len() as u64;
                // Read-ahead bytes of the next frame may be charged too.
                let held_max = bytes + READ_STEP_BYTES as u64;
                assert!((bytes..=held_max).contains(&held), "{held} for {bytes}");
                frames.push(frame.bytes);
            }
            Ok(None) => break None,
            Err(error) => break Some(error.to_string()),
        }
    };

    assert_eq!(memory.available(), memory_bytes, "all memory is released");
    ReadFrames {
        frames,
        error: ended,
    }
}
