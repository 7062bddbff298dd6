//! The unacknowledged batches of one partition, and their sequence numbers.
//!
//! A batch is *open* while it accepts records. It is *sealed* when it is first sent: it gets its
//! sequence number and is encoded, and never changes again.
//!
//! ```text
//!   front                                               back
//!   [sealed] [sealed]   [sealed]        [full] [open]
//!   |-- in flight --|   to send again   never sent
//! ```
//!
//! Retransmission is go-back-N: when the oldest batch fails, the responses to the batches behind it
//! are ignored, and all are sent again, unchanged and in order. The broker recognizes the batches
//! that it already has by their sequence numbers.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tailwater_record::{BatchBuilder, NewRecord, Workspace};

use super::ProducerId;
use crate::{Compression, Error, Record};

/// The number of batches per producer and partition that a broker remembers to detect duplicates.
pub(super) const IN_FLIGHT_MAX: usize = 5;

/// A batch that has not been acknowledged. `W` is a *waiter*, the value that the producer keeps for
/// each record to report its outcome.
pub(super) struct Batch<W> {
    /// The batch's position in the order of creation, across all partitions.
    pub(super) number: u64,
    pub(super) created: Duration,
    pub(super) waiters: Vec<W>,
    contents: Contents,
}

enum Contents {
    Open(BatchBuilder),
    /// Encoded for the first attempt. Retries send the same bytes.
    Sealed(Bytes),
}

impl<W> Batch<W> {
    pub(super) fn is_sealed(&self) -> bool {
        matches!(self.contents, Contents::Sealed(_))
    }

    pub(super) fn bytes(&self) -> usize {
        match &self.contents {
            Contents::Open(builder) => builder.uncompressed_bytes(),
            Contents::Sealed(bytes) => bytes.len(),
        }
    }
}

/// The settings with which a batch is sealed.
pub(super) struct Encoder {
    pub(super) compression: Compression,
    pub(super) is_transactional: bool,
    /// The ID for partitions that have no sequence yet.
    pub(super) producer_id: Option<ProducerId>,
    pub(super) workspace: Workspace,
}

/// The sequence numbering of one partition under one producer ID.
#[derive(Clone, Copy)]
pub(super) struct Sequence {
    pub(super) producer: ProducerId,
    /// The sequence number of the next batch to be sealed.
    pub(super) next: i32,
}

/// The batch that a partition would send next.
pub(super) struct NextBatch<'a, W> {
    pub(super) batch: &'a Batch<W>,
    /// Whether the batch can no longer grow.
    pub(super) is_closed: bool,
}

/// The batches of one partition, oldest first. Sealed batches precede open ones.
pub(super) struct PartitionQueue<W> {
    pub(super) batches: VecDeque<Batch<W>>,
    /// The leader, or `None` if it has to be looked up.
    pub(super) leader: Option<i32>,
    /// `None` until a batch is sealed with a producer ID, and after a sealed batch has failed.
    pub(super) sequence: Option<Sequence>,
    pub(super) is_in_transaction: bool,
    /// The reason for the last retry, which is reported if the batch expires.
    pub(super) last_error: Option<Error>,
    /// The number of batches at the front that await a response. All were sent on one connection to
    /// `leader`.
    in_flight: usize,
    /// The number of outstanding responses to ignore. Nothing is sent until they have arrived.
    abandoned: usize,
    /// Whether several batches may be in flight, which is true once the leader has acknowledged a
    /// batch of this sequence. Before that, the leader may accept any sequence number. It could
    /// reject the first batch and then write the second, out of order.
    may_pipeline: bool,
}

impl<W> Default for PartitionQueue<W> {
    fn default() -> Self {
        Self {
            batches: VecDeque::new(),
            leader: None,
            sequence: None,
            is_in_transaction: false,
            last_error: None,
            in_flight: 0,
            abandoned: 0,
            may_pipeline: false,
        }
    }
}

impl<W> PartitionQueue<W> {
    /// Returns the size of the batch that still accepts records.
    pub(super) fn open_bytes(&self) -> Option<usize> {
        let open = self.batches.back().filter(|batch| !batch.is_sealed());
        open.map(Batch::bytes)
    }

    /// Adds an empty batch at the back.
    pub(super) fn open_batch(&mut self, number: u64, created: Duration) {
        self.batches.push_back(Batch {
            number,
            created,
            waiters: Vec::new(),
            contents: Contents::Open(BatchBuilder::new()),
        });
    }

    /// Appends a record to the open batch, which must exist.
    pub(super) fn push(&mut self, record: &Record, waiter: W) {
        let Some(Batch {
            contents: Contents::Open(builder),
            waiters,
            ..
        }) = self.batches.back_mut()
        else {
            unreachable!("the caller opens a batch");
        };

        let headers = record.headers.iter();
        let headers = headers.map(|header| tailwater_record::Header {
            key: &header.key,
            value: header.value.as_deref(),
        });
        builder.push(NewRecord {
            timestamp: record.timestamp,
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers: &headers.collect::<Vec<_>>(),
        });
        waiters.push(waiter);
    }

    /// Returns the next batch to send, if the window has room for it.
    pub(super) fn next(&self) -> Option<NextBatch<'_, W>> {
        let window = if self.may_pipeline { IN_FLIGHT_MAX } else { 1 };
        if self.abandoned > 0 || self.in_flight >= window {
            return None;
        }

        let batch = self.batches.get(self.in_flight)?;
        let is_last = self.in_flight + 1 == self.batches.len();
        Some(NextBatch {
            batch,
            is_closed: batch.is_sealed() || !is_last,
        })
    }

    /// Marks the batch from [`PartitionQueue::next`] as in flight and returns its encoding.
    pub(super) fn send_next(&mut self, encoder: &mut Encoder) -> Bytes {
        let batch = &mut self.batches[self.in_flight];
        self.in_flight += 1;
        let mut builder = match &mut batch.contents {
            Contents::Sealed(bytes) => return bytes.clone(),
            Contents::Open(builder) => std::mem::take(builder),
        };

        // This is the batch's first attempt. Give it the next sequence number, starting a sequence
        // if there is none.
        if self.sequence.is_none() {
            self.sequence = encoder
                .producer_id
                .map(|producer| Sequence { producer, next: 0 });
        }
        if let Some(Sequence { producer, next }) = &mut self.sequence {
            builder = builder.producer(producer.id, producer.epoch, *next);
            // Sequence numbers wrap from `i32::MAX` to 0.
            *next = next.wrapping_add_unsigned(builder.record_count()) & i32::MAX;
        }

        let bytes = builder
            .compression(encoder.compression)
            .transactional(encoder.is_transactional)
            .build_with(&mut encoder.workspace);
        batch.contents = Contents::Sealed(bytes.clone());
        bytes
    }

    pub(super) fn awaits_response(&self) -> bool {
        self.in_flight + self.abandoned > 0
    }

    /// Accounts for a response. Returns whether it is for the oldest batch, rather than one to
    /// ignore.
    pub(super) fn accept_response(&mut self) -> bool {
        if self.abandoned > 0 {
            self.abandoned -= 1;
            return false;
        }
        self.in_flight -= 1;
        true
    }

    /// Removes the oldest batch, which has been acknowledged.
    pub(super) fn acknowledge(&mut self) -> Batch<W> {
        // Without idempotence there is no sequence, and only one batch at a time keeps the order.
        self.may_pipeline = self.sequence.is_some();
        self.last_error = None;
        self.batches.pop_front().expect("a batch was in flight")
    }

    /// Makes the oldest batch the next to send, once the outstanding responses have arrived. Also
    /// forgets the leader, which may have changed.
    pub(super) fn rewind(&mut self) {
        self.abandoned += std::mem::take(&mut self.in_flight);
        self.may_pipeline = false;
        self.leader = None;
    }

    /// Like [`PartitionQueue::rewind`], when no outstanding response will arrive.
    pub(super) fn reset(&mut self) {
        self.rewind();
        self.abandoned = 0;
    }
}
