//! Reads of the records that only tiered storage (the *bucket*) has: those between the log start
//! offset and the local log start offset.
//!
//! The shard's [`RemoteReader`] downloads and caches the data. A fetch never waits inside
//! [`Partition::try_read_remote`]; the download wakes the fetch, which then tries again. Timestamp
//! lookups search both the bucket and the local log in [`Partition::list_remote_offset`].
//!
//! A *manifest* is the object that lists a partition's remote segments. A [`Timeline`] counts the
//! log's truncations. Offsets are reused after a truncation, so whatever was read or cached in an
//! earlier timeline is discarded.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::{Rc, Weak};

use tailwater_storage::{Timeline, TimestampHit};
use tailwater_tiered::{
    ReadLimits, RemoteError, RemoteLog, RemoteLogOwner, RemoteLogState, RemoteReader,
};

use crate::{
    BatchTime, Isolation, OffsetFound, OffsetSpec, Partition, PartitionError, ReadRange, Records,
};

/// A partition's [`RemoteLog`], opened by the first remote read.
pub(crate) type RemoteLogSlot = RefCell<Option<OpenRemoteLog>>;

/// A [`RemoteLog`] with the timeline that it is valid for.
pub(crate) struct OpenRemoteLog {
    timeline: Timeline,
    log: Rc<RemoteLog>,
}

impl Partition {
    /// Sets whether a read-only broker, which serves another cluster's bucket, serves this
    /// partition. A new partition starts unreadable. It would appear empty until its manifest is
    /// loaded, and consumers would reset their offsets.
    pub fn set_readable(&self, is_readable: bool) {
        if self.is_readable.replace(is_readable) != is_readable {
            self.wake_all();
        }
    }

    /// Checks that the partition is available and [readable](Self::set_readable).
    #[inline]
    pub(crate) fn check_readable(&self) -> Result<(), PartitionError> {
        self.check_available()?;

        if !self.is_readable.get() {
            return Err(PartitionError::Storage(
                "the partition has not been loaded from the bucket".to_owned(),
            ));
        }
        if self.has_lost_remote_records() {
            return Err(PartitionError::Storage(
                "the bucket has lost records".to_owned(),
            ));
        }
        if self.is_recovering() {
            return Err(PartitionError::WrongRole);
        }
        Ok(())
    }

    /// Returns whether the record at `offset` is only in the bucket.
    #[inline]
    pub fn is_remote(&self, offset: i64) -> bool {
        offset < self.log().local_log_start() && offset >= self.log_start()
    }

    /// Like [`Self::try_read`], for a range that starts at a [remote](Self::is_remote) offset.
    /// Returns `None` if the records must be downloaded first. The partition's watchers are woken
    /// when the download ends.
    pub fn try_read_remote(
        self: &Rc<Self>,
        reader: &Rc<RemoteReader>,
        range: &ReadRange,
        bytes_max: usize,
        first_batch_bytes_max: usize,
    ) -> Option<Result<Records, PartitionError>> {
        let limits = ReadLimits {
            bytes_max,
            first_batch_bytes_max,
            wants_aborted: range.isolation == Isolation::ReadCommitted,
        };
        let offsets = range.from..range.upto.min(self.log().local_log_start());

        match reader.try_read(&self.remote_log(reader), offsets, limits)? {
            Ok(found) => Some(self.finish_read(range, Ok((found.read, found.aborted)))),
            Err(error) => Some(Err(read_error(error))),
        }
    }

    /// Moves `offset` past any range in which the bucket is known to have no records.
    #[inline]
    pub(crate) fn skip_remote_gaps(&self, offset: i64) -> i64 {
        match &*self.remote_log.borrow() {
            Some(open) if open.timeline == self.log().timeline() => open.log.skip_gaps(offset),
            _ => offset,
        }
    }

    /// Returns whether the result of an offset lookup may be a record that is only in the bucket.
    pub fn needs_remote_lookup(&self, spec: OffsetSpec) -> bool {
        let timestamp = match spec {
            OffsetSpec::Timestamp(timestamp) => timestamp,
            // Any remote record with a timestamp may have the largest one.
            OffsetSpec::MaxTimestamp => 0,
            _ => return false,
        };
        self.is_remote(self.log_start()) && self.remote_max_timestamp() >= timestamp
    }

    /// Completes a lookup that [needs the bucket](Self::needs_remote_lookup). `local` looks up
    /// `spec` in the local log. The caller limits the time that this takes.
    ///
    /// # Errors
    /// Fails if `local` or a download does, or if the log is truncated meanwhile.
    pub async fn list_remote_offset(
        self: &Rc<Self>,
        reader: &RemoteReader,
        spec: OffsetSpec,
        isolation: Isolation,
        local: impl AsyncFn() -> Result<OffsetFound, PartitionError>,
    ) -> Result<OffsetFound, PartitionError> {
        let if_visible = |found: OffsetFound| {
            if found.offset < self.visible_end(isolation) {
                found
            } else {
                OffsetFound::from(None::<TimestampHit>)
            }
        };

        // Repeat the lookup until no segment deletion has interfered with it.
        loop {
            let timeline = self.log().timeline();
            let remote_range = self.remote_offsets();

            // Search the local log first.
            let mut local_result = local().await;
            if spec == OffsetSpec::MaxTimestamp
                && matches!(&local_result, Ok(found) if found.offset < 0)
            {
                // The local search found nothing visible, but an open transaction may hide the
                // local record with the largest timestamp. That record must still be compared with
                // the remote ones.
                let hidden = self.log().max_timestamp(self.high_watermark().0).await;
                local_result = hidden.map(OffsetFound::from).map_err(PartitionError::from);
            }
            if remote_range != self.remote_offsets() {
                // Segments were deleted during the search, which may have missed their records.
                continue;
            }

            // Search the bucket for a record that takes precedence over the local result.
            let local_timestamp = match &local_result {
                Ok(found) => found.timestamp,
                // A new leader cannot tell yet whether it has a matching local record, but any
                // remote match would come first.
                Err(PartitionError::OffsetNotAvailable) if spec != OffsetSpec::MaxTimestamp => -1,
                Err(_) => return local_result,
            };
            let hit = self
                .search_remote(reader, spec, remote_range.clone(), local_timestamp)
                .await;
            self.log().check_timeline(timeline)?;

            match hit {
                Ok(None) => return local_result.map(if_visible),
                Ok(Some(hit)) if hit.offset >= self.log_start() => {
                    return Ok(if_visible(Some(hit).into()));
                }
                Err(error) if remote_range.start == self.log_start() => {
                    return Err(read_error(error));
                }
                // Retention deleted the searched records meanwhile, so search again.
                Ok(Some(_)) | Err(_) => {}
            }
        }
    }

    /// Searches the remote `offsets` for a record that takes precedence over the local result,
    /// whose timestamp is `local_timestamp`. In a search by timestamp any remote match does,
    /// because its offset is lower.
    async fn search_remote(
        self: &Rc<Self>,
        reader: &RemoteReader,
        spec: OffsetSpec,
        offsets: Range<i64>,
        local_timestamp: i64,
    ) -> Result<Option<TimestampHit>, RemoteError> {
        let log = self.remote_log(reader);
        // No remote record has a larger timestamp than this bound.
        let bound = self.remote_max_timestamp();
        match spec {
            OffsetSpec::Timestamp(timestamp) => {
                reader.offset_for_timestamp(&log, offsets, timestamp).await
            }
            // The remaining arms look for the largest timestamp. On a tie, the remote record wins
            // because its offset is lower.
            _ if bound < local_timestamp => Ok(None),
            _ if bound == local_timestamp => {
                reader.offset_for_timestamp(&log, offsets, bound).await
            }
            _ => {
                let hit = reader.max_timestamp(&log, offsets, bound).await?;
                Ok(hit.filter(|hit| hit.timestamp >= local_timestamp))
            }
        }
    }

    /// Like [`Self::first_batch_time`], for a [remote](Self::is_remote) offset `from`.
    ///
    /// # Errors
    /// Also fails if a download does.
    pub async fn first_remote_batch_time(
        self: &Rc<Self>,
        reader: &RemoteReader,
        from: i64,
        upto: i64,
    ) -> Result<Option<BatchTime>, PartitionError> {
        let log = self.remote_log(reader);
        let local_start = self.log().local_log_start();
        let found = reader
            .first_data_batch(&log, from..upto.min(local_start))
            .await;
        match found.map_err(read_error)? {
            Some(header) => Ok(Some(BatchTime {
                last_offset: header.last_offset(),
                timestamp_ms: header.max_timestamp,
            })),
            None => self.first_batch_time(local_start, upto).await,
        }
    }

    fn remote_offsets(&self) -> Range<i64> {
        self.log_start()..self.log().local_log_start()
    }

    fn remote_max_timestamp(&self) -> i64 {
        self.log()
            .remote()
            .map_or(-1, |remote| remote.max_timestamp)
    }

    /// Returns the partition's [`RemoteLog`], and opens a new one on first use or after a
    /// truncation.
    fn remote_log(self: &Rc<Self>, reader: &RemoteReader) -> Rc<RemoteLog> {
        let mut slot = self.remote_log.borrow_mut();
        let timeline = self.log().timeline();
        slot.take_if(|open| open.timeline != timeline);

        let open = slot.get_or_insert_with(|| {
            let owner = Box::new(Owner(Rc::downgrade(self)));
            OpenRemoteLog {
                timeline,
                log: reader.open(self.tp(), owner),
            }
        });
        Rc::clone(&open.log)
    }
}

/// Maps a failed download to an error that clients retry. The partition stays online.
fn read_error(error: RemoteError) -> PartitionError {
    PartitionError::Storage(error.to_string())
}

/// The callbacks of downloads into their partition, which they may outlive.
struct Owner(Weak<Partition>);

impl RemoteLogOwner for Owner {
    fn name(&self) -> String {
        let partition = self.0.upgrade();
        partition.map_or_else(|| "closed".to_owned(), |partition| partition.name())
    }

    fn state(&self) -> RemoteLogState {
        let state = self.0.upgrade().and_then(|partition| {
            let remote = partition.log().remote()?;
            Some(RemoteLogState {
                manifest: remote.manifest,
                is_latest: partition.is_leader(),
                end_offset: remote.end_offset,
            })
        });
        state.unwrap_or_default()
    }

    fn epoch_at(&self, offset: i64) -> Option<i32> {
        self.0.upgrade()?.log().epoch_at(offset)
    }

    fn wake_fetches(&self) {
        if let Some(partition) = self.0.upgrade() {
            partition.wake_consumers();
        }
    }
}
