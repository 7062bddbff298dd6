//! Keeps the next WAL file ready by zero-filling new files and rewriting the headers of freed ones
//! in the background, so that switching files delays no write.
//!
//! The shard's write-ahead log (WAL) reuses a fixed set of files, the *ring*. The ring decides
//! which file to create, recycle or remove next, and the task here does the I/O. Zero-filling is
//! paced so that it does not disturb appends; a `WriteDemand` says how fast it must proceed. The
//! WAL is *starved* while appends wait for a file.

use std::rc::Rc;

use tailwater_shards::{Instant, Shutdown, WriteDemand, dir, fatal, now, spawn};

use super::Wal;
use super::file::{Fill, WalFile, WalName};
use super::ring::Prepare;
use crate::error::StorageError;

impl Wal {
    /// Spawns the task that zero-fills the rest of the first file and then keeps one file ready. It
    /// waits for `started`, because this much I/O would slow down startup.
    pub(crate) fn start_preallocator(self: &Rc<Self>, started: Shutdown) {
        let wal = Rc::clone(self);
        let task = async move {
            started.triggered().await;
            wal.fill_first().await;
            wal.preallocate_files().await;
        };
        spawn("wal-preallocator", task).detach();
    }

    /// Zero-fills the rest of the first file, ahead of the WAL's writes.
    async fn fill_first(&self) {
        let first = Rc::clone(self.ring.borrow().current());
        while !self.stopped.get() {
            let position = self.ring.borrow().position_in(&first);
            match first.fill_next(position).await {
                Ok(Some(step)) => {
                    // Appends may be waiting for the range that was just filled.
                    self.signals.flusher_work.notify_one();
                    step.pause().await;
                }
                Ok(None) => {
                    if let Err(error) = first.sync_zeros().await {
                        fatal(&format!("failed to prepare the first WAL file: {error}"));
                    }
                    return;
                }
                Err(error) => fatal(&format!("failed to prepare the next WAL file: {error}")),
            }
        }
    }

    /// Creates, recycles and removes files as the ring requests, until shutdown.
    async fn preallocate_files(&self) {
        while !self.stopping.get() {
            let requested = self.signals.preallocate.notified();
            let next = self.ring.borrow_mut().prepare();
            if matches!(next, Prepare::Nothing) {
                requested.await;
                continue;
            }

            // Only a new file needs disk space, so only its failure can be tolerated.
            let is_new_file = matches!(next, Prepare::Create { .. });
            match self.prepare_file(next).await {
                Ok(()) => {}
                Err(error) if is_new_file && error.is_no_space() => {
                    tracing::warn!(%error, "not enough disk space for another WAL file");
                    self.ring.borrow_mut().on_prepare_failed();
                }
                Err(error) => fatal(&format!("failed to prepare the next WAL file: {error}")),
            }

            // Let the WAL use the new file, and look for the next request.
            self.signals.flusher_work.notify_one();
            self.signals.preallocate.notify_one();
            if self.is_erasure_due() {
                self.signals.needs_segment_flush.notify_one();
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

    /// Returns whether appends have waited for a full WAL since the previous call, or still do.
    pub(crate) fn take_was_full(&self) -> bool {
        let was_full = self.placement_state.was_full.take();
        was_full || (self.is_starved() && self.ring.borrow().is_full())
    }

    /// Returns the demand for zero-filling the next WAL file, with `left` bytes to go. Appends
    /// block if that file is not ready in time. `room_at_start` is the number of bytes that could
    /// still be appended at `began`, when filling started.
    fn fill_demand(&self, left: u64, began: Instant, room_at_start: u64) -> WriteDemand {
        if self.is_starved() || self.stopping.get() {
            return WriteDemand::URGENT;
        }
        // A freed file is being erased, and the appends do not need it next.
        if self.ring.borrow().has_ready_file() {
            return WriteDemand::for_backlog(0, u64::MAX);
        }
        // The first WAL file is small, and many clients may reconnect at once after startup.
        if self.ring.borrow().is_in_first_file() {
            return WriteDemand::AT_STARTUP;
        }

        // Finish before the appends, at their rate so far, use up the current file.
        let room = self.ring.borrow().append_bytes_left_in_current();
        let elapsed_ms = u64::try_from((now() - began).as_millis()).unwrap_or(u64::MAX);
        let appended_per_ms = room_at_start.saturating_sub(room) / elapsed_ms.max(1);
        WriteDemand::for_deadline(left, room, appended_per_ms)
    }

    /// Carries out one of the ring's requests.
    async fn prepare_file(&self, next: Prepare) -> Result<(), StorageError> {
        let began = now();
        let room_at_start = self.ring.borrow().append_bytes_left_in_current();
        let demand = |left| self.fill_demand(left, began, room_at_start);

        let file = match next {
            Prepare::Nothing => return Ok(()),
            Prepare::Recycle {
                file,
                erased,
                start_lsn,
            } => {
                if !erased.is_empty() {
                    file.erase(erased, &demand).await?;
                }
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
                WalFile::create(
                    &self.dir,
                    name,
                    self.cluster_id,
                    bytes,
                    Fill::Whole(&demand),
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
