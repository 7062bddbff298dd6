//! The data directory's root file, comparable to Kafka's `meta.properties`. It holds the cluster
//! ID, node ID, generation, mode, WAL directory ID and wrapped encryption key.
//!
//! The *generation* counts the broker's runs, so every startup rewrites the file. The *mode* says
//! whether the directory belongs to a standalone broker or a cluster node. The write-ahead log
//! (WAL) can be in a separate directory, whose ID file is also handled here.
//!
//! The file is replaced atomically: written under a temporary name, fsynced and renamed, and then
//! the directory is fsynced.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::path::{Path, PathBuf};

use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{DmaBuf, File, IoClass, OpenOptions, dir};
use uuid::Uuid;

use crate::config::StorageConfig;
use crate::error::StorageError;
use crate::file_header::{FileHeader, FileKind, read_first_block, root_feature_level};
use crate::ids::Generation;
use crate::wal::staging::StagingLocation;

const NAME: &str = "root";
const KAFKA_META_NAME: &str = "meta.properties";
const NEW_NAME: &str = "root.new";
/// The file in a data directory that the running broker locks with flock(2).
pub const LOCK_NAME: &str = "lock";
const WAL_DIR_NAME: &str = "wal-dir";
/// The files that are read before the keys are known. They hold no user data.
pub(crate) const UNENCRYPTED_NAMES: [&str; 3] = [NAME, LOCK_NAME, WAL_DIR_NAME];
/// Name of the default staging buffer directory within the data directory.
pub const STAGING_DIR_NAME: &str = "staging";

/// Name of the subdirectory in which the broker keeps keys and certificates. Storage ignores its
/// contents.
pub const SECURE_DIR_NAME: &str = "secure";

/// Name of the subdirectory that holds a cluster node's metadata log and identity. Storage leaves
/// it alone.
pub const CLUSTER_DIR_NAME: &str = "cluster";

/// Bits of the root file's flags.
const HAS_WAL: u16 = 1;
const LOSS_MARK: u16 = 2;
const RESTORED: u16 = 4;
const CLUSTER_NODE: u16 = 8;
const ENCRYPTED: u16 = 16;

/// The kind of broker that a data directory belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Standalone,
    ClusterNode {
        /// Whether the directory may lack records that this node acknowledged.
        has_loss_mark: bool,
    },
}

impl Mode {
    pub(crate) fn is_cluster_node(self) -> bool {
        self != Self::Standalone
    }

    pub(crate) fn has_loss_mark(self) -> bool {
        matches!(self, Self::ClusterNode { has_loss_mark } if has_loss_mark)
    }
}

/// The contents of the root file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DataDirMeta {
    pub(crate) mode: Mode,
    /// The feature level that a build needs to open the directory. It determines the file's format
    /// version.
    pub(crate) feature_level: u16,
    pub(crate) cluster_id: Uuid,
    pub(crate) generation: Generation,
    pub(crate) node_id: i32,
    pub(crate) shards: u16,
    /// ID of the separate WAL directory, or nil if the WAL is inside the data directory.
    pub(crate) wal_dir_id: Uuid,
    /// Whether a WAL file has ever been created. From then on there is always at least one, so an
    /// empty WAL directory means data loss.
    pub(crate) has_wal: bool,
    /// Whether a restore created the directory. Startup then checks that the restore has finished.
    pub(crate) is_restored: bool,
    /// Location of the staging buffers (crash-surviving copies of unwritten WAL batches) of this
    /// broker run, if any. The next startup replays them from this location, even if it is
    /// configured with a different one.
    pub(crate) staging: Option<StagingLocation>,
    /// The directory key, wrapped by the master key. `None` if the directory is not encrypted.
    pub(crate) wrapped_key: Option<Vec<u8>>,
}

pub(crate) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(NAME)
}

/// Checks that the broker supports `level` of `tailwater.metadata.version`.
pub(crate) fn check_feature_level(config: &StorageConfig, level: u16) -> Result<(), StorageError> {
    if level <= config.feature_level_max {
        return Ok(());
    }
    Err(StorageError::Foreign {
        path: config.data_dir.clone(),
        what: format!("unsupported feature level {level}; use a newer version of Tailwater"),
    })
}

impl DataDirMeta {
    /// Reads the root file of a directory that must have one.
    pub(crate) async fn require(data_dir: &Path) -> Result<Self, StorageError> {
        Self::load(data_dir)
            .await?
            .ok_or_else(|| StorageError::Foreign {
                path: path(data_dir),
                what: "not a Tailwater data directory: it has no root file".to_owned(),
            })
    }

    /// Reads the root file. Returns `None` if it does not exist.
    pub(crate) async fn load(data_dir: &Path) -> Result<Option<Self>, StorageError> {
        let path = path(data_dir);
        let exists = dir::exists(&path).await;
        if !exists.map_err(StorageError::io("cannot check the existence of", &path))? {
            return Ok(None);
        }

        let block = read_first_block(&path).await?;
        let header = FileHeader::require(FileKind::DataDirMeta, &path, &block)?;

        let mut r = Reader::new(&header.body);
        let mut read_fixed_fields =
            || Ok::<_, DecodeError>((r.i32()?, r.u16()?, r.uuid()?, r.u16()?));
        let fields = read_fixed_fields();
        let Ok((node_id, shards, wal_dir_id, flags)) = fields else {
            return Err(StorageError::corrupt(path, 0, "the root file is too short"));
        };

        let is_encrypted = flags & ENCRYPTED != 0;
        let wrapped_key = is_encrypted.then(|| r.bytes().unwrap_or_default().to_vec());
        let staging = StagingLocation::decode(data_dir, &mut r);
        let FileHeader {
            cluster_id,
            generation,
            ..
        } = header;

        let mode = if flags & CLUSTER_NODE != 0 {
            Mode::ClusterNode {
                has_loss_mark: flags & LOSS_MARK != 0,
            }
        } else {
            Mode::Standalone
        };

        Ok(Some(Self {
            mode,
            feature_level: root_feature_level(&block),
            cluster_id,
            generation,
            node_id,
            shards,
            wal_dir_id,
            has_wal: flags & HAS_WAL != 0,
            is_restored: flags & RESTORED != 0,
            staging,
            wrapped_key,
        }))
    }

    fn to_header(&self, data_dir: &Path) -> FileHeader {
        let mut flags = 0;
        for (flag, is_set) in [
            (HAS_WAL, self.has_wal),
            (LOSS_MARK, self.mode.has_loss_mark()),
            (RESTORED, self.is_restored),
            (CLUSTER_NODE, self.mode.is_cluster_node()),
            (ENCRYPTED, self.wrapped_key.is_some()),
        ] {
            if is_set {
                flags |= flag;
            }
        }

        let mut body = Writer::default();
        body.i32(self.node_id);
        body.u16(self.shards);
        body.uuid(self.wal_dir_id);
        body.u16(flags);
        if let Some(wrapped_key) = &self.wrapped_key {
            body.bytes(wrapped_key);
        }
        if let Some(staging) = &self.staging {
            staging.encode(data_dir, &mut body);
        }

        FileHeader {
            kind: FileKind::DataDirMeta,
            cluster_id: self.cluster_id,
            generation: self.generation,
            body: body.into_vec(),
        }
    }

    /// Replaces the root file atomically and durably.
    pub(crate) async fn store(&self, data_dir: &Path) -> Result<(), StorageError> {
        let new = data_dir.join(NEW_NAME);
        let block = self.to_header(data_dir).encode_root(self.feature_level);
        write_new(&new, block).await?;

        let path = path(data_dir);
        dir::rename(&new, &path)
            .await
            .map_err(StorageError::io("cannot rename", &new))?;

        // The rename is durable only once the directory is fsynced.
        if mutant::is_injected(Mutant::GenerationNotDurable) {
            return Ok(());
        }
        dir::sync(data_dir)
            .await
            .map_err(StorageError::io("cannot sync", data_dir))
    }
}

/// Durably writes a file of one block, replacing any existing file. Does not fsync the directory.
async fn write_new(path: &Path, block: DmaBuf) -> Result<(), StorageError> {
    // Remove any file left by an interrupted startup.
    match dir::remove_file(path).await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(StorageError::io("cannot remove", path)(error));
        }
        _ => {}
    }

    let file = File::open(path, OpenOptions::CREATE)
        .await
        .map_err(StorageError::io("cannot create", path))?;
    let block = block.freeze();
    file.write_durable(IoClass::Maintenance, 0, &block)
        .await
        .map_err(StorageError::io("cannot write", path))?;
    file.close().await;
    Ok(())
}

/// Checks that a data directory without a root file is empty, apart from the entries that the first
/// startup creates before it writes the root file.
pub(crate) async fn require_empty(data_dir: &Path) -> Result<(), StorageError> {
    let exists = dir::exists(data_dir).await;
    if !exists.map_err(StorageError::io("cannot check the existence of", data_dir))? {
        return Ok(());
    }

    let entries = dir::list(data_dir)
        .await
        .map_err(StorageError::io("cannot list", data_dir))?;
    if entries.iter().any(|entry| entry.name == KAFKA_META_NAME) {
        return Err(StorageError::Foreign {
            path: data_dir.into(),
            what: format!(
                "this is the data directory of a Kafka broker (found {KAFKA_META_NAME}), which \
                 Tailwater cannot read; use an empty directory and copy the topics with a tool \
                 such as MirrorMaker"
            ),
        });
    }

    for entry in entries {
        // These directories are created before the root file is written, but stay empty until then.
        let harmless = match entry.name.as_str() {
            NEW_NAME | LOCK_NAME | SECURE_DIR_NAME | "protection" | "lost+found" => true,
            "wal" | "checkpoint" | STAGING_DIR_NAME | CLUSTER_DIR_NAME if entry.is_dir => {
                let subdirectory = data_dir.join(&entry.name);
                let children = dir::list(&subdirectory).await;
                children
                    .map_err(StorageError::io("cannot list", &subdirectory))?
                    .is_empty()
            }
            _ => false,
        };
        if !harmless {
            return Err(StorageError::Foreign {
                path: data_dir.into(),
                what: format!(
                    "not a Tailwater data directory: it has no root file and is not empty (found \
                     {}); use an empty directory",
                    entry.name
                ),
            });
        }
    }
    Ok(())
}

/// Reads the ID of a separate WAL directory. Returns `None` if it has none yet.
pub(crate) async fn load_wal_dir_id(wal_dir: &Path) -> Result<Option<Uuid>, StorageError> {
    let path = wal_dir.join(WAL_DIR_NAME);
    let exists = dir::exists(&path).await;
    if !exists.map_err(StorageError::io("cannot check the existence of", &path))? {
        return Ok(None);
    }

    let block = read_first_block(&path).await?;
    let header = FileHeader::require(FileKind::WalDir, &path, &block)?;
    let id = Reader::new(&header.body).uuid();
    id.map(Some)
        .map_err(|_| StorageError::corrupt(path, 0, "the WAL directory ID file is too short"))
}

/// Durably writes the ID of a separate WAL directory.
pub(crate) async fn store_wal_dir_id(
    wal_dir: &Path,
    cluster_id: Uuid,
    id: Uuid,
) -> Result<(), StorageError> {
    let mut body = Writer::default();
    body.uuid(id);
    let header = FileHeader {
        kind: FileKind::WalDir,
        cluster_id,
        // The ID is written once and belongs to no particular run.
        generation: Generation(0),
        body: body.into_vec(),
    };

    let path = wal_dir.join(WAL_DIR_NAME);
    write_new(&path, header.encode()).await?;
    dir::sync(wal_dir)
        .await
        .map_err(StorageError::io("cannot sync", wal_dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::assert_golden;

    #[test]
    fn root_file_format_is_stable() {
        let meta = DataDirMeta {
            mode: Mode::Standalone,
            feature_level: 1,
            cluster_id: Uuid::from_u128(1),
            generation: Generation(2),
            node_id: 3,
            shards: 4,
            wal_dir_id: Uuid::from_u128(5),
            has_wal: true,
            is_restored: false,
            wrapped_key: None,
            staging: Some(StagingLocation {
                dir: "/data/staging".into(),
                id: Uuid::from_u128(6),
                owner: 7,
            }),
        };
        let header = meta.to_header(Path::new("/data"));
        assert_golden("root", &header.encode_root(meta.feature_level));
    }
}
