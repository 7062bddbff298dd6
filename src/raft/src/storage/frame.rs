//! *Frames*, the unit in which the Raft log and snapshot files are written, and the atomic
//! replacement of those files.
//!
//! A frame is a `u32` length, a CRC-32C of the length and the payload, the payload, and zeros up to
//! the end of a disk block. A *replacement* is a complete new version of a file, which is written
//! as `NAME.new` and then renamed.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use tailwater_codec::disk::Reader;
use tailwater_shards::{BLOCK_BYTES, DmaBuf, File, IoClass, OpenOptions, dir};

use super::corrupt;

const HEADER_BYTES: usize = 8;

/// The size limit of one read or write.
const IO_BYTES_MAX: usize = 1 << 20;

const READ_ATTEMPTS: u32 = 3;
const EIO: i32 = 5;

/// Returns the space that a frame takes in a file.
pub(super) fn size(payload: &[u8]) -> u64 {
    (HEADER_BYTES + payload.len()).next_multiple_of(BLOCK_BYTES) as u64
}

/// Returns the CRC-32C of `prefix` and `payload`.
pub(super) fn checksum(prefix: u32, payload: &[u8]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(&prefix.to_le_bytes());
    digest.update(payload);
    digest.finalize() as u32
}

/// Writes a frame at `position`, without syncing it.
pub(super) async fn write(
    file: &File,
    class: IoClass,
    mut position: u64,
    payload: &[u8],
) -> io::Result<()> {
    let len = u32::try_from(payload.len()).map_err(io::Error::other)?;
    let header = [len, checksum(len, payload)].map(u32::to_le_bytes);
    let mut header = header.as_flattened();
    let mut rest = payload;

    // Write in pieces of bounded size. Only the first piece has the header, and only the last needs
    // padding.
    while !header.is_empty() || !rest.is_empty() {
        let (piece, after) = rest.split_at(rest.len().min(IO_BYTES_MAX - header.len()));
        let padded = (header.len() + piece.len()).next_multiple_of(BLOCK_BYTES);
        let buffer = DmaBuf::gathered(padded, 0, [header, piece]).freeze();
        file.write(class, position, &buffer).await?;
        position += padded as u64;
        header = &[];
        rest = after;
    }
    Ok(())
}

/// Reads blocks. Blocks that keep failing with EIO count as damaged, since a bad sector or a torn
/// write can cause that.
async fn read_blocks(file: &File, position: u64, len: usize) -> io::Result<Bytes> {
    for _ in 0..READ_ATTEMPTS {
        match file.read(IoClass::Maintenance, position, len).await {
            Err(error) if error.raw_os_error() == Some(EIO) => {}
            result => return result,
        }
    }
    Err(corrupt(format!(
        "the block at byte {position} is unreadable"
    )))
}

/// Reads the payload of the frame at `position`, which must end at or before `limit`.
pub(super) async fn read(file: &File, position: u64, limit: u64) -> io::Result<Bytes> {
    let damaged = || corrupt(format!("the frame at byte {position} is damaged"));

    // The first block has the header, which gives the size of the whole frame.
    let first = read_blocks(file, position, BLOCK_BYTES).await?;
    let mut header = Reader::new(&first);
    let len = header.u32().map_err(|_| damaged())?;
    let expected_checksum = header.u32().map_err(|_| damaged())?;
    let frame_bytes = HEADER_BYTES + len as usize;
    let padded = frame_bytes.next_multiple_of(BLOCK_BYTES);
    if position + padded as u64 > limit || first.len() < BLOCK_BYTES {
        return Err(damaged());
    }

    let mut frame = Vec::with_capacity(padded);
    frame.extend_from_slice(&first);
    while frame.len() < padded {
        let wanted = (padded - frame.len()).min(IO_BYTES_MAX);
        let at = position + frame.len() as u64;
        let piece = read_blocks(file, at, wanted).await?;
        if piece.len() < wanted {
            return Err(damaged());
        }
        frame.extend_from_slice(&piece);
    }

    let payload = Bytes::from(frame).slice(HEADER_BYTES..frame_bytes);
    if checksum(len, &payload) != expected_checksum {
        return Err(damaged());
    }
    Ok(payload)
}

fn replacement_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).with_extension("new")
}

/// Creates an empty file that [`install_replacement`] will rename to `name`.
pub(super) async fn create_replacement(dir: &Path, name: &str) -> io::Result<File> {
    remove_replacement(dir, name).await?;
    File::open(&replacement_path(dir, name), OpenOptions::CREATE).await
}

/// Removes an unfinished replacement of `name`, if there is one.
pub(super) async fn remove_replacement(dir: &Path, name: &str) -> io::Result<()> {
    match dir::remove_file(&replacement_path(dir, name)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Durably renames the replacement, which must be synced, to `name`.
pub(super) async fn install_replacement(dir: &Path, name: &str) -> io::Result<()> {
    dir::rename(&replacement_path(dir, name), &dir.join(name)).await?;
    dir::sync(dir).await
}
