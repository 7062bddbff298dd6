//! On-disk format of a checkpoint record: a [`CheckpointHeader`], followed by a
//! [`CheckpointRecord`] as its body, padded with zeros to whole blocks. The header and the body
//! have separate checksums.
//!
//! From feature level 2, the body can end with the producer states of some of its entries:
//!
//! ```text
//!   count | for each state: index of the entry, continuation flag, length | the states' bytes
//! ```
//!
//! A *checkpoint* stores the state of a shard's logs, so that recovery does not need the older part
//! of the write-ahead log (WAL). An *LSN* is a byte position in a shard's WAL.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{DecodeError, MalformedReason};
use tailwater_record::{crc32c, crc32c_append};
use tailwater_shards::YieldBudget;

use crate::config::{BLOCK, blocks};
use crate::ids::{Generation, WalId};
use crate::log::{LogCheckpoint, ProducerPieces};

const CHECKPOINT_MAGIC: u32 = 0x5457_6370;
pub(crate) const CHECKPOINT_HEADER_BYTES: usize = 48;
/// Zero bytes between the header's fields and its checksum.
const CHECKPOINT_RESERVED_BYTES: usize = 12;
/// Lower bound on the encoded size of a [`Seal`].
const SEAL_BYTES_MIN: usize = 22;
/// Lower bound on the encoded size of a [`LogCheckpoint`]: its topic ID and partition index.
const LOG_ENTRY_BYTES_MIN: usize = 20;
/// The encoded size of a producer state's index, flag and length.
const PIECES_HEADER_BYTES: usize = 9;
/// The bytes that are checksummed in one unit of a [`YieldBudget`].
const CHECKSUM_UNIT_BYTES: usize = 4096;

/// The final end LSN of one shard's WAL from a previous generation (broker run). Recovery never
/// replays data beyond this LSN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seal {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    pub(crate) end_lsn: u64,
    /// The [unconfirmed entries](crate::wal::unconfirmed) whose records were torn, by the LSN of
    /// their bodies. The seal confirms all others.
    pub(crate) cancelled: Vec<u64>,
}

impl Seal {
    /// Returns the WAL that this seal ends.
    pub(crate) fn wal(&self) -> WalId {
        WalId::new(self.generation, self.shard)
    }

    fn write(&self, w: &mut Writer) {
        w.u64(self.generation.0);
        w.u16(self.shard);
        w.u64(self.end_lsn);
        w.count(self.cancelled.len());
        for lsn in &self.cancelled {
            w.u64(*lsn);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut seal = Self {
            generation: Generation(r.u62()?),
            shard: r.u16()?,
            end_lsn: read_lsn(r)?,
            cancelled: Vec::new(),
        };
        for _ in 0..r.count(size_of::<u64>())? {
            seal.cancelled.push(r.u62()?);
        }
        Ok(seal)
    }
}

/// One checkpoint in a checkpoint file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CheckpointRecord {
    /// The LSN at which recovery starts to replay this shard's WAL. It is the start of a WAL file.
    pub(crate) replay_lsn: u64,
    /// Every WAL batch that starts below this LSN was durable.
    pub(crate) durable_lsn: u64,
    /// Files of generations (broker runs) below this one are no longer needed.
    pub(crate) retired_below: Generation,
    /// Shard 0 only: the end LSNs of the previous generations' WALs that are still needed.
    pub(crate) seals: Vec<Seal>,
    /// Shard 0 only: the number of metadata entries that the metadata snapshot covers, and the
    /// snapshot.
    pub(crate) metadata: Option<(u64, Bytes)>,
    pub(crate) partitions: Vec<LogCheckpoint>,
    /// Producer states, by index in `partitions`. Each replaces the empty snapshot of its entry.
    pub(crate) producer_pieces: BTreeMap<usize, ProducerPieces>,
}

/// Header of a checkpoint record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CheckpointHeader {
    /// The checkpoint file's counter, which increases each time a file is started afresh, when the
    /// record was written. Stale records from an earlier use of the file have a different counter.
    pub(crate) counter: u64,
    /// The record's index in its file, starting at 0.
    pub(crate) seq: u64,
    pub(crate) body_len: u32,
    pub(crate) body_crc: u32,
}

impl CheckpointHeader {
    /// Decodes the header at the start of `bytes`. Returns `None` if it is incomplete or invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..CHECKPOINT_HEADER_BYTES)?;
        let (covered, stored) = bytes.split_at_checked(CHECKPOINT_HEADER_BYTES - 4)?;
        if stored != crc32c(covered).to_le_bytes() {
            return None;
        }
        Self::read(&mut Reader::new(covered)).ok()
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if r.u32()? != CHECKPOINT_MAGIC {
            return Err(r.error(MalformedReason::Invalid("checkpoint magic")));
        }
        let _flags = r.u32()?;
        Ok(Self {
            counter: r.u62()?,
            seq: r.u62()?,
            body_len: r.u32()?,
            body_crc: r.u32()?,
        })
    }

    fn encode_into(&self, into: &mut [u8]) {
        let mut w = Writer::with_capacity(CHECKPOINT_HEADER_BYTES);
        w.u32(CHECKPOINT_MAGIC);

        // Flags; none is defined.
        w.u32(0);
        w.u64(self.counter);
        w.u64(self.seq);
        w.u32(self.body_len);
        w.u32(self.body_crc);
        w.raw(&[0; CHECKPOINT_RESERVED_BYTES]);
        let sum = crc32c(w.as_slice());
        w.u32(sum);
        into.copy_from_slice(w.as_slice());
    }

    /// Returns the record's size on disk in bytes, including padding.
    pub(crate) fn total(&self) -> usize {
        blocks(CHECKPOINT_HEADER_BYTES + self.body_len as usize)
    }
}

/// Reads an LSN, rejecting values that are not block-aligned.
fn read_lsn(r: &mut Reader<'_>) -> Result<u64, DecodeError> {
    match r.u62()? {
        lsn if lsn.is_multiple_of(BLOCK) => Ok(lsn),
        _ => Err(r.error(MalformedReason::Invalid("LSN"))),
    }
}

impl CheckpointRecord {
    /// Encodes the body, up to the bytes of the producer states.
    fn body(&self) -> Writer {
        let mut w = Writer::default();
        w.u64(self.replay_lsn);
        w.u64(self.durable_lsn);
        w.u64(self.retired_below.0);

        w.count(self.seals.len());
        for seal in &self.seals {
            seal.write(&mut w);
        }

        match &self.metadata {
            None => w.u8(0),
            Some((upto, bytes)) => {
                w.u8(1);
                w.u64(*upto);
                w.bytes(bytes);
            }
        }

        w.count(self.partitions.len());
        for record in &self.partitions {
            record.encode(&mut w);
        }

        if !self.producer_pieces.is_empty() {
            w.count(self.producer_pieces.len());
        }
        for (index, state) in &self.producer_pieces {
            w.count(*index);
            w.u8(state.is_continuation.into());
            w.count(state.pieces.iter().map(Bytes::len).sum());
        }
        w
    }

    /// Encodes the record without its padding, as slices to be written in order. The producer
    /// states are not copied.
    pub(crate) async fn encode(&self, counter: u64, seq: u64) -> Vec<Bytes> {
        // The first slice is for the header, which has the checksum of the others.
        let mut slices = vec![Bytes::new(), self.body().into_vec().into()];
        let mut work = YieldBudget::default();
        for state in self.producer_pieces.values() {
            for piece in &state.pieces {
                slices.push(piece.clone());
                work.spend(1).await;
            }
        }

        let mut body_len = 0;
        let mut body_crc = crc32c(&[]);
        for slice in &slices {
            for chunk in slice.chunks(CHECKSUM_UNIT_BYTES) {
                body_len += chunk.len();
                body_crc = crc32c_append(body_crc, chunk);
                work.spend(1).await;
            }
        }

        let header = CheckpointHeader {
            counter,
            seq,
            body_len: u32::try_from(body_len).expect("a checkpoint is far below 4 GiB"),
            body_crc,
        };
        let mut encoded = vec![0; CHECKPOINT_HEADER_BYTES];
        header.encode_into(&mut encoded);
        slices[0] = encoded.into();
        slices
    }

    /// Decodes the record whose header is at the start of `bytes`.
    pub(crate) fn decode(header: &CheckpointHeader, bytes: &[u8]) -> Option<Self> {
        let body = bytes
            .get(CHECKPOINT_HEADER_BYTES..)?
            .get(..header.body_len as usize)?;
        if crc32c(body) != header.body_crc {
            return None;
        }
        Self::read(&mut Reader::new(body)).ok()
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut checkpoint_record = Self {
            replay_lsn: read_lsn(r)?,
            durable_lsn: read_lsn(r)?,
            retired_below: Generation(r.u62()?),
            ..Self::default()
        };

        for _ in 0..r.count(SEAL_BYTES_MIN)? {
            checkpoint_record.seals.push(Seal::read(r)?);
        }

        if r.u8()? != 0 {
            checkpoint_record.metadata = Some((r.u62()?, Bytes::copy_from_slice(r.bytes()?)));
        }

        for _ in 0..r.count(LOG_ENTRY_BYTES_MIN)? {
            checkpoint_record.partitions.push(LogCheckpoint::decode(r)?);
        }

        if !r.is_at_end() {
            checkpoint_record.read_producer_pieces(r)?;
        }
        Ok(checkpoint_record)
    }

    fn read_producer_pieces(&mut self, r: &mut Reader<'_>) -> Result<(), DecodeError> {
        let count = r.count(PIECES_HEADER_BYTES)?;
        let mut headers = Reader::new(r.take(count * PIECES_HEADER_BYTES)?);
        for _ in 0..count {
            let index = headers.u32()? as usize;
            if index >= self.partitions.len() {
                return Err(r.error(MalformedReason::Invalid("index of a producer state")));
            }

            let is_continuation = headers.u8()? != 0;
            let bytes = r.take(headers.u32()? as usize)?;
            let state = ProducerPieces {
                pieces: vec![Bytes::copy_from_slice(bytes)],
                is_continuation,
            };
            self.producer_pieces.insert(index, state);
        }
        Ok(())
    }
}
