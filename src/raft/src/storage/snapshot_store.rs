//! The latest snapshot of the Raft state machine, on disk and in memory.
//!
//! openraft saves a snapshot after it has built one or received one from the leader. The file has
//! two checksummed *frames*: the first holds the format version and the snapshot's metadata, and
//! the second holds the state. It is only ever replaced as a whole, by writing a new file and
//! renaming it.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{File, IoClass, OpenOptions, dir, sleep};

use super::{SNAPSHOT, check_version, corrupt, frame};
use crate::SNAPSHOT_BYTES_MAX;
use crate::encoding::Encoded;
use crate::types::{LogId, Snapshot, SnapshotMeta};

const VERSION: u16 = 1;
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The latest durable snapshot. It is also kept in memory, where all transfers to other members
/// share it.
pub(crate) struct SnapshotStore {
    dir: PathBuf,
    latest: RefCell<Option<Snapshot>>,
    /// Held while the file is written.
    writing: Semaphore,
    closed: Cell<bool>,
}

impl SnapshotStore {
    pub(super) async fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join(SNAPSHOT);
        let mut latest = None;
        if dir::exists(&path).await? {
            latest = Some(read(&path).await?);
        }
        Ok(SnapshotStore {
            dir: dir.to_owned(),
            latest: RefCell::new(latest),
            writing: Semaphore::new(1),
            closed: Cell::new(false),
        })
    }

    pub(crate) fn latest(&self) -> Option<Snapshot> {
        self.latest.borrow().clone()
    }

    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.latest.borrow().as_ref()?.meta.last_log_id
    }

    /// Makes `snapshot` durable, unless a later one already is. Waits while the disk is full.
    pub(crate) async fn save(&self, snapshot: &Snapshot) -> io::Result<()> {
        let bytes = snapshot.snapshot.len();
        if bytes > SNAPSHOT_BYTES_MAX {
            let message = format!("a snapshot of {bytes} bytes exceeds {SNAPSHOT_BYTES_MAX}");
            return Err(io::Error::other(message));
        }

        loop {
            match self.try_save(snapshot).await {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    tracing::warn!(%error, "cannot write the metadata snapshot; retrying");
                    sleep(DISK_FULL_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Waits for any write in progress, and makes later writes fail.
    pub(crate) async fn close(&self) {
        self.closed.set(true);
        drop(self.writing.acquire(1).await);
    }

    async fn try_save(&self, snapshot: &Snapshot) -> io::Result<()> {
        let _writing = self.writing.acquire(1).await;
        if self.closed.get() {
            return Err(io::Error::other("the member has stopped"));
        }
        if snapshot.meta.last_log_id < self.last_log_id() {
            return Ok(());
        }

        if let Err(error) = write_replacement(&self.dir, snapshot).await {
            frame::remove_replacement(&self.dir, SNAPSHOT).await?;
            return Err(error);
        }
        frame::install_replacement(&self.dir, SNAPSHOT).await?;
        self.latest.replace(Some(snapshot.clone()));
        Ok(())
    }
}

async fn write_replacement(dir: &Path, snapshot: &Snapshot) -> io::Result<()> {
    let mut header = Writer::default();
    header.u16(VERSION);
    snapshot.meta.encode(&mut header);
    let header = header.as_slice();

    let class = IoClass::Maintenance;
    let file = frame::create_replacement(dir, SNAPSHOT).await?;
    frame::write(&file, class, 0, header).await?;
    frame::write(&file, class, frame::size(header), &snapshot.snapshot).await?;
    file.sync(class).await?;
    file.close().await;
    Ok(())
}

async fn read(path: &Path) -> io::Result<Snapshot> {
    let file = File::open(path, OpenOptions::READ).await?;
    let size = file.size().await?;

    let header = frame::read(&file, 0, size).await?;
    let mut r = Reader::new(&header);
    let version = r.u16().map_err(corrupt)?;
    check_version("the Raft snapshot", VERSION, version)?;
    let meta = SnapshotMeta::decode(&mut r).map_err(corrupt)?;
    r.finish().map_err(corrupt)?;

    let snapshot = frame::read(&file, frame::size(&header), size).await?;
    file.close().await;
    Ok(Snapshot { meta, snapshot })
}
