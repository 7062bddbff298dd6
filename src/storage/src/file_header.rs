//! The header block of every storage file except segments. It identifies the file's kind, cluster
//! and generation.
//!
//! A *generation* is one run of the broker. The *root file* holds the data directory's identity,
//! like Kafka's `meta.properties`.
//!
//! The block is 4 KiB: magic, format version, compatible and incompatible feature bits, cluster ID,
//! generation, a kind-specific body, and a checksum in the last four bytes. Unknown compatible bits
//! are ignored. An unknown incompatible bit is rejected with an error that gives the bit number. No
//! bit is defined yet.
//!
//! The root file is read before any other, so its version decides whether a build may open the
//! directory at all. That version encodes the highest level of `tailwater.metadata.version` that
//! the directory may have used. See docs/stability.md.

use std::path::Path;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{NewerFormat, StoredFormat};
use tailwater_record::crc32c;
use tailwater_shards::{BLOCK_BYTES, DmaBuf};
use uuid::Uuid;

use crate::error::StorageError;
use crate::ids::Generation;
use crate::read_retry::ReadRetry;

const VERSION: u16 = 1;
/// The root file's format version minus its feature level, which starts at 1.
const ROOT_VERSION_BASE: u16 = 9;
/// The highest feature level whose files this build can decode, which is the level for tests.
/// Startup also checks
/// [`StorageConfig::feature_level_max`](crate::StorageConfig::feature_level_max).
const FEATURE_LEVEL_MAX: u16 = 3;
/// Byte position of the checksum, which covers everything before it.
const CRC_AT: usize = BLOCK_BYTES - 4;

/// File kinds, identified by their magic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    DataDirMeta,
    WalDir,
    Wal,
    EndMarkerFile,
    Checkpoint,
    Index,
    Snapshot,
    Aborted,
}

impl FileKind {
    fn magic(self) -> &'static [u8; 8] {
        match self {
            FileKind::DataDirMeta => b"TWroot\r\n",
            FileKind::WalDir => b"TWwald\r\n",
            FileKind::Wal => b"TWwal.\r\n",
            FileKind::EndMarkerFile => b"TWends\r\n",
            FileKind::Checkpoint => b"TWckpt\r\n",
            FileKind::Index => b"TWindx\r\n",
            FileKind::Snapshot => b"TWsnap\r\n",
            FileKind::Aborted => b"TWabor\r\n",
        }
    }

    /// Checks that this build can read a file of this kind with format `version`.
    fn check_version(self, version: u16) -> Result<(), VersionError> {
        let mut format = StoredFormat::new("the file", VERSION.into());
        if self == FileKind::DataDirMeta {
            if version <= ROOT_VERSION_BASE {
                return Err(VersionError::Unknown(version));
            }
            let version_max = ROOT_VERSION_BASE + FEATURE_LEVEL_MAX;
            format = StoredFormat::new("the data directory", version_max.into());
        }
        format.check(version.into()).map_err(VersionError::Newer)
    }
}

/// The reason why this build cannot read a file's format version.
#[derive(Debug, thiserror::Error)]
enum VersionError {
    #[error("the data directory has format version {0}, which no release has written")]
    Unknown(u16),
    #[error(transparent)]
    Newer(NewerFormat),
}

/// The decoded first block of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileHeader {
    pub(crate) kind: FileKind,
    pub(crate) cluster_id: Uuid,
    pub(crate) generation: Generation,
    /// Fields specific to the file kind.
    pub(crate) body: Vec<u8>,
}

/// Reason why a file header could not be decoded.
#[derive(Debug)]
pub(crate) enum HeaderProblem {
    /// The block is too short or has a wrong magic or checksum: the file is torn, corrupt or not a
    /// storage file.
    Invalid(&'static str),
    /// The header is valid, but this version does not support the file.
    Unsupported(StorageError),
}

impl FileHeader {
    /// Encodes the header into the first block of `into`, which must be zeroed.
    pub(crate) fn encode_into(&self, into: &mut [u8]) {
        self.encode_version_into(VERSION, into);
    }

    /// Encodes the header of a root file that requires `feature_level`.
    pub(crate) fn encode_root(&self, feature_level: u16) -> DmaBuf {
        let mut buf = DmaBuf::zeroed(BLOCK_BYTES);
        self.encode_version_into(ROOT_VERSION_BASE + feature_level, &mut buf);
        buf
    }

    /// Encodes the header with format `version` into the first block of `into`, which must be
    /// zeroed.
    fn encode_version_into(&self, version: u16, into: &mut [u8]) {
        let mut w = Writer::with_capacity(256);
        w.raw(self.kind.magic());
        w.u16(version);

        // Reserved.
        w.u16(0);
        w.u32(0); // compatible features
        w.u32(0); // incompatible features
        w.uuid(self.cluster_id);
        w.u64(self.generation.0);
        w.bytes(&self.body);
        assert!(w.len() <= CRC_AT, "a file header fits its block");

        // Copy the fields to the start of the block, and put the checksum at its end.
        let (block, _) = into.split_at_mut(BLOCK_BYTES);
        let (head, _) = block.split_at_mut(w.len());
        head.copy_from_slice(w.as_slice());
        let (covered, tail) = block.split_at_mut(CRC_AT);
        tail.copy_from_slice(&crc32c(covered).to_le_bytes());
    }

    pub(crate) fn encode(&self) -> DmaBuf {
        let mut buf = DmaBuf::zeroed(BLOCK_BYTES);
        self.encode_into(&mut buf);
        buf
    }

    /// Decodes the header at the start of `bytes`. `path` is used only in error messages.
    pub(crate) fn decode(kind: FileKind, path: &Path, bytes: &[u8]) -> Result<Self, HeaderProblem> {
        use HeaderProblem::{Invalid, Unsupported};

        let block = bytes
            .get(..BLOCK_BYTES)
            .ok_or(Invalid("file is shorter than its header"))?;

        // Check that this is an intact header of the expected kind.
        let (covered, stored) = block.split_at(CRC_AT);
        let mut r = Reader::new(covered);
        if r.take(8) != Ok(kind.magic().as_slice()) {
            return Err(Invalid("file header has the wrong magic number"));
        }
        if stored != crc32c(covered).to_le_bytes() {
            return Err(Invalid("file header checksum mismatch"));
        }

        // Check that this build supports the file's version and features.
        let short = |_| Invalid("file header is too short");
        let version = r.u16().map_err(short)?;
        let _reserved = r.u16().map_err(short)?;
        let _compatible = r.u32().map_err(short)?;
        let incompatible = r.u32().map_err(short)?;
        if let Err(error) = kind.check_version(version) {
            let what = error.to_string();
            let path = path.into();
            return Err(Unsupported(StorageError::Foreign { path, what }));
        }
        if incompatible != 0 {
            let bit = incompatible.trailing_zeros();
            return Err(Unsupported(StorageError::UnknownFeature {
                path: path.into(),
                bit,
                version,
            }));
        }

        let cluster_id = r.uuid().map_err(short)?;
        let generation = Generation(r.u62().map_err(short)?);
        let body = r.bytes().map_err(short)?.to_vec();
        Ok(Self {
            kind,
            cluster_id,
            generation,
            body,
        })
    }

    /// Decodes like [`Self::decode`], but reports an invalid header as corruption.
    pub(crate) fn require(kind: FileKind, path: &Path, bytes: &[u8]) -> Result<Self, StorageError> {
        Self::decode(kind, path, bytes).map_err(|problem| match problem {
            HeaderProblem::Invalid(what) => StorageError::corrupt(path, 0, what),
            HeaderProblem::Unsupported(error) => error,
        })
    }
}

/// Returns the feature level in the header block of a root file that has been decoded.
pub(crate) fn root_feature_level(block: &[u8]) -> u16 {
    let mut r = Reader::new(block);
    let version = r.take(8).and_then(|_magic| r.u16());
    version.expect("the header is valid") - ROOT_VERSION_BASE
}

/// Reads a file's first block. Returns empty bytes if the block is still unreadable after retries.
pub(crate) async fn read_first_block(path: &Path) -> Result<Bytes, StorageError> {
    use tailwater_shards::{File, OpenOptions};
    let file = File::open(path, OpenOptions::READ)
        .await
        .map_err(StorageError::io("cannot open", path))?;
    let mut read_retry = ReadRetry::default();
    let bytes = read_retry.read(&file, path, 0, BLOCK_BYTES).await;
    let bytes = bytes.unwrap_or_default();
    file.close().await;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> FileHeader {
        FileHeader {
            kind: FileKind::Wal,
            cluster_id: Uuid::from_u128(7),
            generation: Generation(3),
            body: vec![1, 2, 3],
        }
    }

    #[test]
    fn header_round_trips() {
        let block = header().encode();
        let read = FileHeader::decode(FileKind::Wal, Path::new("x"), &block).unwrap();
        assert_eq!(read, header());
    }

    #[test]
    fn detects_bit_flips_in_header() {
        for at in [0, 9, 20, 40, 49, 2000, BLOCK_BYTES - 1] {
            let mut block = header().encode();
            block[at] ^= 0x10;
            assert!(
                FileHeader::decode(FileKind::Wal, Path::new("x"), &block).is_err(),
                "byte {at}"
            );
        }
    }

    #[test]
    fn rejects_unknown_incompatible_feature_bit() {
        let mut block = header().encode();
        block[16] = 0b100;
        let sum = crc32c(&block[..CRC_AT]).to_le_bytes();
        block[CRC_AT..].copy_from_slice(&sum);
        let problem = FileHeader::decode(FileKind::Wal, Path::new("x"), &block).unwrap_err();
        assert!(
            matches!(
                problem,
                HeaderProblem::Unsupported(StorageError::UnknownFeature { bit: 2, .. })
            ),
            "{problem:?}"
        );
    }

    #[test]
    fn newer_file_is_unsupported_and_not_corrupt() {
        let mut block = DmaBuf::zeroed(BLOCK_BYTES);
        header().encode_version_into(VERSION + 1, &mut block);
        let error = FileHeader::require(FileKind::Wal, Path::new("x"), &block).unwrap_err();
        assert!(matches!(error, StorageError::Foreign { .. }), "{error}");
        assert!(error.to_string().contains("format version 2"), "{error}");
    }
}
