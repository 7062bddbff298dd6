//! Disk space for data that does not fit in memory, and that its owner can rebuild from a log.
//!
//! A shard has at most one *scratch file*, which is divided into slots of [`SCRATCH_PAGE_BYTES`].
//! [`ScratchSpace::write`] stores a page in a free slot, and dropping the [`ScratchPage`] frees the
//! slot. The file is unlinked as soon as it is open and is never synced, so it ends with the
//! process and has no format version. It is closed when its last page is dropped.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use tailwater_record::crc32c;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{DmaBuf, File, IoClass, dir, shard};

use crate::config::blocks;
use crate::error::StorageError;
use crate::storage::Storage;

/// The maximum size of a [`ScratchPage`].
pub const SCRATCH_PAGE_BYTES: usize = 64 << 10;

/// The allocator of a shard's scratch pages. A shard must have only one.
pub struct ScratchSpace {
    storage: Storage,
    file: RefCell<Weak<ScratchFile>>,
    /// Held while the file is created.
    creating: Semaphore,
}

struct ScratchFile {
    file: File,
    path: PathBuf,
    /// The number of slots, including the free ones.
    slots: Cell<u64>,
    free_slots: RefCell<Vec<u64>>,
}

/// Immutable bytes in the scratch file.
pub struct ScratchPage {
    file: Rc<ScratchFile>,
    slot: u64,
    len: usize,
    crc: u32,
}

impl ScratchSpace {
    /// Creates the allocator. The file is created with the first page.
    #[must_use]
    pub fn new(storage: Storage) -> Self {
        Self {
            storage,
            file: RefCell::default(),
            creating: Semaphore::new(1),
        }
    }

    /// Stores between 1 and [`SCRATCH_PAGE_BYTES`] bytes. Must not be cancelled, because the write
    /// could then overwrite the slot's next page.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file must grow and the disk is nearly full.
    pub async fn write(&self, data: &[u8]) -> Result<ScratchPage, StorageError> {
        assert!((1..=SCRATCH_PAGE_BYTES).contains(&data.len()));
        let file = self.open().await?;

        let free_slot = file.free_slots.borrow_mut().pop();
        let slot = match free_slot {
            Some(slot) => slot,
            None => {
                let disk_budget = &self.storage.shared().disk_budget;
                if !disk_budget.try_take_optional(SCRATCH_PAGE_BYTES as u64) {
                    return Err(StorageError::DiskFull);
                }
                file.slots.replace(file.slots.get() + 1)
            }
        };
        let page = ScratchPage {
            file,
            slot,
            len: data.len(),
            crc: crc32c(data),
        };

        let mut buffer = DmaBuf::zeroed(blocks(data.len()));
        buffer[..data.len()].copy_from_slice(data);
        let ScratchFile { file, path, .. } = &*page.file;
        file.write(IoClass::Maintenance, page.position(), &buffer.freeze())
            .await
            .map_err(StorageError::io("cannot write", path))?;
        Ok(page)
    }

    /// Returns the scratch file, and creates it if no page exists.
    async fn open(&self) -> Result<Rc<ScratchFile>, StorageError> {
        let _creating = self.creating.acquire(1).await;
        if let Some(file) = self.file.borrow().upgrade() {
            return Ok(file);
        }

        // The file exists if an earlier process ended between these two steps. It is empty then.
        let data_dir = &self.storage.shared().config.data_dir;
        let path = data_dir.join(format!("scratch-{}", shard().0));
        let file = File::open_or_create(&path)
            .await
            .map_err(StorageError::io("cannot create", &path))?;
        dir::remove_file(&path)
            .await
            .map_err(StorageError::io("cannot remove", &path))?;

        let file = Rc::new(ScratchFile {
            file,
            path,
            slots: Cell::new(0),
            free_slots: RefCell::default(),
        });
        self.file.replace(Rc::downgrade(&file));
        Ok(file)
    }
}

impl ScratchPage {
    /// Reads the page.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the bytes differ from those that were written.
    pub async fn read(&self, class: IoClass) -> Result<Bytes, StorageError> {
        let ScratchFile { file, path, .. } = &*self.file;
        let mut data = file
            .read(class, self.position(), blocks(self.len))
            .await
            .map_err(StorageError::io("cannot read", path))?;

        data.truncate(self.len);
        if data.len() != self.len || crc32c(&data) != self.crc {
            let what = "scratch page checksum mismatch";
            return Err(StorageError::corrupt(path, self.position(), what));
        }
        Ok(data)
    }

    fn position(&self) -> u64 {
        self.slot * SCRATCH_PAGE_BYTES as u64
    }
}

impl Drop for ScratchPage {
    fn drop(&mut self) {
        self.file.free_slots.borrow_mut().push(self.slot);
    }
}
