//! The log file: four header blocks, then frames of records.
//!
//! ```text
//!   block   0        1        2        3        4 ...
//!           header   header   header   header   frame | frame | frame | torn write
//!           even     odd      even     odd                            ^ end
//! ```
//!
//! The header holds the identity, the vote and the end of the frames. It is updated after the
//! frames are durable and before they are acknowledged. Anything beyond that end is therefore a
//! torn write and is ignored, and any damage before it is corruption.
//!
//! Updates alternate between the even and the odd blocks, so a torn update leaves the previous
//! header intact. Each update writes two copies, so one damaged block does not bring the previous
//! header back.
//!
//! A *frame* is one checksummed write, padded to whole blocks. The log store passes each batch of
//! changes to [`LogFile::append`] as one frame, and calls [`LogFile::rewrite`] to free the space of
//! purged entries.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{BLOCK_BYTES, File, IoClass, OpenOptions, random_uuid, sleep};
use uuid::Uuid;

use super::{LOG, check_version, corrupt, frame};
use crate::MemberId;
use crate::encoding::Encoded;
use crate::types::Vote;

const VERSION: u16 = 1;
const BLOCK: u64 = BLOCK_BYTES as u64;
const HEADER_BLOCKS: u64 = 4;

/// The space allocated beyond the end, which lets the log grow for a while on a full disk.
const RESERVE_BYTES: u64 = 8 << 20;

const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);
const LOCK_ATTEMPTS: u32 = 1000;

/// The contents of a header block.
#[derive(Clone, Copy)]
struct Header {
    /// The number of updates so far.
    sequence: u64,
    id: MemberId,
    vote: Option<Vote>,
    /// The end of the last frame.
    end: u64,
    /// A checksum over all frames. It detects a stale frame, left by an earlier torn write, whose
    /// own checksum is valid.
    frames_checksum: u32,
}

impl Header {
    fn new(id: MemberId, vote: Option<Vote>) -> Self {
        Header {
            sequence: 0,
            id,
            vote,
            end: HEADER_BLOCKS * BLOCK,
            frames_checksum: 0,
        }
    }

    fn add_frame(&mut self, payload: &[u8]) {
        self.end += frame::size(payload);
        self.frames_checksum = frame::checksum(self.frames_checksum, payload);
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u16(VERSION);
        w.u64(self.sequence);
        self.id.encode(&mut w);
        self.vote.encode(&mut w);
        w.u64(self.end);
        w.u32(self.frames_checksum);
        w.into_vec()
    }

    fn decode(payload: &[u8]) -> io::Result<Self> {
        let mut r = Reader::new(payload);
        let version = r.u16().map_err(corrupt)?;
        check_version("the Raft log", VERSION, version)?;
        Self::decode_fields(r).map_err(corrupt)
    }

    fn decode_fields(mut r: Reader<'_>) -> Result<Self, DecodeError> {
        let header = Header {
            sequence: r.u62()?,
            id: MemberId::decode(&mut r)?,
            vote: Option::decode(&mut r)?,
            end: r.u62()?,
            frames_checksum: r.u32()?,
        };
        r.finish()?;
        Ok(header)
    }
}

/// The open log file.
pub(super) struct LogFile {
    dir: PathBuf,
    file: File,
    header: Header,
    /// The length up to which space was last requested.
    reserved: u64,
}

impl LogFile {
    /// Creates the log of a new member.
    pub(super) async fn create(dir: &Path, node_id: i32) -> io::Result<()> {
        let directory = Uuid::from_bytes(random_uuid());
        let header = Header::new(MemberId { node_id, directory }, None);
        let log = Self::write_replacement(dir, header, std::iter::empty()).await?;
        log.close().await;
        frame::install_replacement(dir, LOG).await
    }

    /// Opens the log, and passes each frame's payload to `replay`.
    pub(super) async fn open(
        dir: &Path,
        mut replay: impl FnMut(Bytes) -> io::Result<()>,
    ) -> io::Result<Self> {
        let file = File::open(&dir.join(LOG), OpenOptions::WRITE).await?;
        lock(&file).await?;
        // Sync first, because whatever a killed process wrote must be durable before this process
        // acts on it.
        file.sync(IoClass::Wal).await?;

        // Replay the frames up to the header's end, recomputing their checksum on the way.
        let header = read_header(&file).await?;
        let limit = header.end.min(file.size().await?);
        let mut replayed = Header::new(header.id, None);
        while replayed.end < header.end {
            let payload = frame::read(&file, replayed.end, limit).await?;
            replayed.add_frame(&payload);
            replay(payload)?;
        }
        if replayed.frames_checksum != header.frames_checksum {
            return Err(corrupt("the log's frames do not match its header"));
        }

        let mut log = LogFile {
            dir: dir.to_owned(),
            file,
            header,
            reserved: 0,
        };
        // Write the header again, because the one that was read may have only one intact copy.
        log.write_header().await?;
        log.file.sync(IoClass::Wal).await?;
        log.reserve().await;
        Ok(log)
    }

    pub(super) fn id(&self) -> MemberId {
        self.header.id
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.header.vote
    }

    /// Durably appends `records`, which may be empty, and sets the vote. Does no I/O if neither
    /// changes the file.
    pub(super) async fn append(&mut self, records: &[u8], vote: Option<Vote>) -> io::Result<()> {
        let leader_of = |vote: Option<Vote>| vote.map(|vote| vote.leader_id);
        if records.is_empty() && leader_of(vote) == leader_of(self.header.vote) {
            return Ok(());
        }

        // The frame must be durable before the header that includes it.
        if !records.is_empty() {
            frame::write(&self.file, IoClass::Wal, self.header.end, records).await?;
            self.file.sync(IoClass::Wal).await?;
            self.header.add_frame(records);
        }

        self.header.vote = vote;
        self.write_header().await?;
        if records.is_empty() && mutant::is_injected(Mutant::RaftVoteNotSynced) {
            return Ok(());
        }
        self.file.sync(IoClass::Wal).await
    }

    /// Replaces the file with one that holds `frames`. Returns false, and keeps the file, if the
    /// disk is full.
    pub(super) async fn rewrite(
        &mut self,
        frames: impl Iterator<Item = Vec<u8>>,
        vote: Option<Vote>,
    ) -> io::Result<bool> {
        let header = Header::new(self.header.id, vote);
        match Self::write_replacement(&self.dir, header, frames).await {
            Ok(replacement) => {
                frame::install_replacement(&self.dir, LOG).await?;
                std::mem::replace(self, replacement).close().await;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                frame::remove_replacement(&self.dir, LOG).await?;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Allocates space ahead once half of the reserve is used. A failure matters only when a write
    /// fails too.
    pub(super) async fn reserve(&mut self) {
        if self.header.end + RESERVE_BYTES / 2 > self.reserved {
            self.reserved = self.header.end + RESERVE_BYTES;
            if let Err(error) = self.file.preallocate(self.reserved).await {
                tracing::warn!(%error, "cannot reserve disk space for the metadata log");
            }
        }
    }

    pub(super) async fn close(self) {
        self.file.close().await;
    }

    /// Writes and syncs a complete log file under its temporary name.
    async fn write_replacement(
        dir: &Path,
        header: Header,
        frames: impl Iterator<Item = Vec<u8>>,
    ) -> io::Result<Self> {
        let mut log = LogFile {
            dir: dir.to_owned(),
            file: frame::create_replacement(dir, LOG).await?,
            header,
            reserved: 0,
        };
        lock(&log.file).await?;

        for payload in frames {
            frame::write(&log.file, IoClass::Wal, log.header.end, &payload).await?;
            log.header.add_frame(&payload);
        }

        // Write both pairs of header blocks now, so that no later update needs to allocate space.
        log.write_header().await?;
        log.write_header().await?;
        log.file.sync(IoClass::Wal).await?;
        Ok(log)
    }

    /// Writes the next version of the header to the pair of blocks that does not hold the previous
    /// version. Does not sync.
    async fn write_header(&mut self) -> io::Result<()> {
        self.header.sequence += 1;
        let payload = self.header.encode();
        let write = |block| frame::write(&self.file, IoClass::Wal, block * BLOCK, &payload);
        let block = self.header.sequence % 2;
        let (first, second) = join(write(block), write(block + 2)).await;
        first.and(second)
    }
}

/// Takes the file's lock, which a killed process holds until its last write has completed.
async fn lock(file: &File) -> io::Result<()> {
    for _ in 0..LOCK_ATTEMPTS {
        if file.try_lock()? {
            return Ok(());
        }
        sleep(LOCK_RETRY_INTERVAL).await;
    }
    Err(io::Error::other("another process has locked the log"))
}

/// Returns the latest intact header.
async fn read_header(file: &File) -> io::Result<Header> {
    let mut headers = Vec::new();
    for block in 0..HEADER_BLOCKS {
        match frame::read(file, block * BLOCK, (block + 1) * BLOCK).await {
            Ok(payload) => headers.push(Header::decode(&payload)?),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            Err(error) => return Err(error),
        }
    }
    let latest = headers.into_iter().max_by_key(|header| header.sequence);
    latest.ok_or_else(|| corrupt("every copy of the log's header is damaged"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_of_a_newer_format_is_not_corrupt() {
        let newer = Header::decode(&(VERSION + 1).to_le_bytes());
        assert!(newer.is_err_and(|error| {
            error.kind() != io::ErrorKind::InvalidData
                && error.to_string().contains("use a newer version")
        }));
    }
}
