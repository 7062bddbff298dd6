//! On-disk format of a checkpoint record: a [`CheckpointHeader`], followed by a
//! [`CheckpointRecord`] as its body, padded with zeros to whole blocks. The header and the body
//! have separate checksums.
//!
//! A *checkpoint* stores the state of a shard's logs, so that recovery does not need the older part
//! of the write-ahead log (WAL). An *LSN* is a byte position in a shard's WAL.

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{DecodeError, MalformedReason};
use tailwater_record::crc32c;
use tailwater_shards::DmaBuf;

use crate::config::{BLOCK, blocks};
use crate::ids::{Generation, WalId};
use crate::log::LogCheckpoint;

const CHECKPOINT_MAGIC: u32 = 0x5457_6370;
pub(crate) const CHECKPOINT_HEADER_BYTES: usize = 48;
/// Zero bytes between the header's fields and its checksum.
const CHECKPOINT_RESERVED_BYTES: usize = 12;
/// Lower bound on the encoded size of a [`Seal`].
const SEAL_BYTES_MIN: usize = 22;
/// Lower bound on the encoded size of a [`LogCheckpoint`]: its topic ID and partition index.
const LOG_ENTRY_BYTES_MIN: usize = 20;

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
        w
    }

    /// Encodes the record after `skip` zero bytes, padded to whole blocks. The first record of a
    /// file uses `skip` to leave space for the file header.
    pub(crate) fn encode(&self, counter: u64, seq: u64, skip: usize) -> DmaBuf {
        let body = self.body();
        let mut buf = DmaBuf::zeroed(skip + blocks(CHECKPOINT_HEADER_BYTES + body.len()));
        let header = CheckpointHeader {
            counter,
            seq,
            body_len: u32::try_from(body.len()).expect("a checkpoint is far below 4 GiB"),
            body_crc: crc32c(body.as_slice()),
        };

        header.encode_into(&mut buf[skip..skip + CHECKPOINT_HEADER_BYTES]);
        let begin = skip + CHECKPOINT_HEADER_BYTES;
        buf[begin..begin + body.len()].copy_from_slice(body.as_slice());
        buf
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
        Ok(checkpoint_record)
    }
}
