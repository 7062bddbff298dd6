//! Iteration over the batch headers of a log read.
//!
//! A read returns its bytes in several slices, and a batch may span them. Uploads use
//! [`BatchHeaders`] to track producer state without copying the records.

use bytes::{Buf, Bytes};
use tailwater_record::{BatchHeader, HEADER_BYTES};
use tailwater_storage::Read;

/// The part of a batch that producer state depends on.
pub(super) struct BatchHead {
    /// The parsed header.
    pub(super) header: BatchHeader,
    /// The whole batch if it is a control batch, and otherwise the header's bytes only.
    pub(super) bytes: smallvec::SmallVec<u8, 128>,
}

/// An iterator over the batch headers in a [`Read`], whose batches have already been validated.
pub(super) struct BatchHeaders<'a> {
    current: &'a [u8],
    rest: std::slice::Iter<'a, Bytes>,
}

impl<'a> BatchHeaders<'a> {
    pub(super) fn new(read: &'a Read) -> Self {
        Self {
            current: &[],
            rest: read.slices.iter(),
        }
    }

    /// Passes the next `len` bytes to `sink`. Returns `None` if there are fewer.
    fn consume(&mut self, mut len: usize, mut sink: impl FnMut(&[u8])) -> Option<()> {
        while len > 0 {
            if self.current.is_empty() {
                self.current = self.rest.next()?;
            }
            let count = len.min(self.current.len());
            sink(&self.current[..count]);
            self.current.advance(count);
            len -= count;
        }
        Some(())
    }
}

impl Iterator for BatchHeaders<'_> {
    type Item = BatchHead;

    fn next(&mut self) -> Option<Self::Item> {
        let mut bytes = smallvec::SmallVec::new();
        self.consume(HEADER_BYTES, |part| bytes.extend_from_slice_copy(part))?;
        let header = BatchHeader::parse(&bytes).ok()?;
        self.consume(header.total_bytes() - HEADER_BYTES, |part| {
            if header.attributes.is_control() {
                bytes.extend_from_slice_copy(part);
            }
        })?;
        Some(BatchHead { header, bytes })
    }
}
