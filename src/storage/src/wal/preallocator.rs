//! Keeps the next WAL file ready by zero-filling new files and rewriting the headers of freed ones in the background,
//! so that switching files delays no write.

use std::rc::Rc;

use tailwater_shards::{Instant, Shutdown, WriteDemand, dir, fatal, now, spawn};

use super::Wal;
use super::file::{Fill, WalFile, WalName};
use super::ring::Prepare;
use crate::error::StorageError;

impl Wal {
    /// Spawns the task that zero-fills the rest of the first file and then keeps one file ready. It waits for
    /// `started`, because this much I/O would slow down startup.
    pub(crate) fn start_preallocator(self: &Rc<Self>, started: Shutdown) {
        let wal = Rc::clone(self);
        let keeping = async move {
            started.triggered().await;
            wal.fill_first().await;
            wal.preallocate_files().await;
        };
        spawn("wal-preallocator", keeping).detach();
    }

    async fn fill_first(&self) {
        let first = Rc::clone(self.ring.borrow().current());
        while !self.stopped.get() {
            let position = self.ring.borrow().position_in(&first);
            match first.fill_next(position).await {
                Ok(Some(step)) => {
                    self.signals.work.notify_one();
                    step.pause().await;
                }
                Ok(None) => return,
                Err(error) => fatal(&format!("failed to prepare the next WAL file: {error}")),
            }
        }
    }

    async fn preallocate_files(&self) {
        while !self.stopping.get() {
            let requested = self.signals.preallocate.notified();
            let next = self.ring.borrow_mut().prepare();
            match next {
                Prepare::Nothing => requested.await,
                other => {
                    let grows = matches!(other, Prepare::Create { .. });
                    match self.prepare_file(other).await {
                        Ok(()) => {}
                        Err(error) if grows && error.is_no_space() => {
                            tracing::warn!(%error, "not enough disk space for another WAL file");
                            self.ring.borrow_mut().on_prepare_failed();
                        }
                        Err(error) => {
                            fatal(&format!("failed to prepare the next WAL file: {error}"))
                        }
                    }
                    self.signals.work.notify_one();
                    self.signals.preallocate.notify_one();
                }
            }
        }
    }

    /// Returns the bytes that can be appended before a WAL file must be freed.
    pub(crate) fn left_for_appends(&self) -> u64 {
        self.ring.borrow().left_for_appends()
    }

    /// Returns whether appends are waiting for a free WAL file.
    pub(crate) fn is_starved(&self) -> bool {
        self.placement_state.starved.get()
    }

    /// Returns the demand for zero-filling the next WAL file, with `left` bytes to go. Appends block if that file is
    /// not ready in time. `had` is the number of bytes that could still be appended at `began`, when filling started.
    fn fill_demand(&self, left: u64, began: Instant, had: u64) -> WriteDemand {
        if self.is_starved() || self.stopping.get() {
            return WriteDemand::URGENT;
        }
        // The first WAL file is small, and many clients may reconnect at once after startup.
        if self.ring.borrow().is_first() {
            return WriteDemand::AT_STARTUP;
        }
        let ahead = self.ring.borrow().left_without_next();
        let took = u64::try_from((now() - began).as_millis()).unwrap_or(u64::MAX);
        WriteDemand::for_deadline(left, ahead, had.saturating_sub(ahead) / took.max(1))
    }

    async fn prepare_file(&self, next: Prepare) -> Result<(), StorageError> {
        let file = match next {
            Prepare::Nothing => return Ok(()),
            Prepare::Recycle { file, start_lsn } => {
                file.write_header(self.cluster_id, start_lsn).await?;
                file
            }
            Prepare::Create {
                seq,
                bytes,
                start_lsn,
            } => {
                let name = WalName {
                    generation: self.generation,
                    shard: self.shard,
                    seq,
                };
                let began = now();
                let had = self.ring.borrow().left_without_next();
                let step = |left| self.fill_demand(left, began, had);
                WalFile::create(
                    &self.dir,
                    name,
                    self.cluster_id,
                    (bytes, Fill::Whole(&step)),
                    start_lsn,
                )
                .await?
            }
            Prepare::Remove(file) => {
                file.close().await;
                dir::remove_file(&file.path)
                    .await
                    .map_err(StorageError::io("cannot remove", &file.path))?;
                return dir::sync(&self.dir)
                    .await
                    .map_err(StorageError::io("cannot sync", &self.dir));
            }
        };
        self.ring.borrow_mut().prepared(file);
        Ok(())
    }
}
