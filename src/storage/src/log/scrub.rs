//! Finds missing, unreadable and corrupt segments.
//!
//! The *scrub* is a slow background read of all segments, which verifies their checksums. Each
//! shard runs it, and the checks described below, in the task [`run`].
//!
//! A failed read, the paced background scrub and the opening of a replica each make a log a
//! *suspect*, through [`Log::request_check`]. Damage counts only if two checks in a row find it.
//! The log then goes offline if another replica can replace it. The last copy stays online, so that
//! its other records can be read, and is checked until it is repaired or replaceable.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, select};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counter, YieldBudget, count, count_many, dir, random_u64, sleep};

use super::Log;
use super::cold::SegmentCheck;
use super::read::ReadSource;
use crate::error::{Corrupt, ReadError};
use crate::ids::TopicPartition;
use crate::segment::SegmentName;
use crate::segment::cache::CHUNK_BYTES;
use crate::storage::StorageShard;

/// The time from startup to the first scrub.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(30);
/// The time from the end of one scrub to the start of the next.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3600);
/// The bytes that opening a file or a directory counts as.
const OPEN_COST_BYTES: u64 = 16 << 10;
/// The pause between two checks of a suspect.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The number of consecutive failed checks that confirm damage.
const FAILED_CHECKS_MIN: u32 = 2;

/// What to check in a log that may be damaged.
#[derive(Debug, Clone)]
pub(super) enum CheckRequest {
    /// Check only that the log's segment files exist.
    FilesExist,
    /// Check that the files exist, and also that the records at these offsets can be read.
    Records(Range<i64>),
}

/// The logs of a shard that may be damaged.
#[derive(Default)]
pub(crate) struct Suspects {
    /// The logs that await a check.
    logs: RefCell<BTreeMap<TopicPartition, CheckRequest>>,
    added: Notify,
    /// The logs whose damage is confirmed, and that stay online because no other replica is in
    /// sync.
    damaged: RefCell<BTreeMap<TopicPartition, Corrupt>>,
}

/// Scrubs the shard's logs and checks its suspects, until it shuts down.
pub(crate) async fn run(shared: Rc<StorageShard>) {
    if !shared.stopping.get() {
        let work = Box::pin(join(check_suspects(&shared), scrub_periodically(&shared)));
        select(pin!(shared.stop.notified()), work).await;
    }
}

/// Checks the suspects in rounds, and acts on damage that is confirmed.
async fn check_suspects(shared: &StorageShard) {
    let suspects = &shared.suspects;
    let mut failed_checks = BTreeMap::new();
    loop {
        while suspects.logs.borrow().is_empty() {
            suspects.added.notified().await;
        }

        // A log keeps its count of failures only if it fails again in this round.
        let mut earlier_failures = std::mem::take(&mut failed_checks);
        let mut damaged = BTreeMap::new();
        for (tp, request) in suspects.logs.take() {
            let Some(log) = shared.logs.borrow().get(&tp).cloned() else {
                continue;
            };
            let Some(damage) = log.find_damage(shared, request.clone()).await else {
                continue;
            };

            let failures = earlier_failures
                .remove(&tp)
                .unwrap_or(0u32)
                .saturating_add(1);
            if failures >= FAILED_CHECKS_MIN && log.is_replaceable() {
                log.take_offline(damage);
                continue;
            }

            // Log the damage of a last copy once, and keep checking the log.
            if failures == FAILED_CHECKS_MIN {
                count(Counter::CorruptPartitions);
                tracing::error!(
                    partition = %tp,
                    %damage,
                    "log is damaged and has no other in-sync replica; restore the file, or delete \
                     the records up to its end"
                );
            }
            if failures >= FAILED_CHECKS_MIN {
                damaged.insert(tp, damage);
            }
            failed_checks.insert(tp, failures);
            log.request_check(request);
        }

        suspects.damaged.replace(damaged);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Reads all segments of the shard again and again, at the configured rate.
async fn scrub_periodically(shared: &StorageShard) {
    let mut pacer = Pacer {
        bytes_per_s: shared.config.scrub_bytes_per_s,
        unpaid_bytes: 0,
        work: YieldBudget::default(),
    };
    if pacer.bytes_per_s == 0 {
        return;
    }

    sleep(FIRST_SCRUB_DELAY).await;
    loop {
        let mut tps: Vec<_> = shared.logs.borrow().keys().copied().collect();
        // Start at a random log, because a scrub can take longer than a process runs.
        let first = random_u64() as usize % tps.len().max(1);
        tps.rotate_left(first);
        for tp in tps {
            let log = shared.logs.borrow().get(&tp).cloned();
            if let Some(log) = log {
                log.scrub(&mut pacer).await;
            }

            // Yield now and then, even if no log has anything to read.
            pacer.spend(0).await;
        }
        sleep(SCRUB_INTERVAL).await;
    }
}

/// The rate limit of the scrub.
struct Pacer {
    bytes_per_s: u64,
    /// Bytes that were read, and for which the pacer has not slept yet.
    unpaid_bytes: u64,
    work: YieldBudget,
}

impl Pacer {
    /// Accounts for a read of `bytes`, and sleeps to keep the rate. Sleeps for a second at most,
    /// because compaction may be waiting for the segment.
    async fn spend(&mut self, bytes: u64) {
        self.work.spend(1).await;
        self.unpaid_bytes += bytes;
        if self.unpaid_bytes >= CHUNK_BYTES {
            let paid = self.unpaid_bytes.min(self.bytes_per_s);
            self.unpaid_bytes -= paid;
            sleep(Duration::from_secs_f64(
                paid as f64 / self.bytes_per_s as f64,
            ))
            .await;
        }
    }
}

impl Log {
    /// Makes the log a suspect. A log has one waiting request. Every check covers the existence of
    /// the files, so only a request that names records replaces an earlier one.
    pub(super) fn request_check(&self, request: CheckRequest) {
        if let Ok(shared) = self.shared()
            && self.is_available()
        {
            let mut logs = shared.suspects.logs.borrow_mut();
            let waiting = logs
                .entry(self.inner.tp)
                .or_insert(CheckRequest::FilesExist);
            if matches!(&request, CheckRequest::Records(offsets) if !offsets.is_empty()) {
                *waiting = request;
            }
            shared.suspects.added.notify_one();
        }
    }

    /// Returns the damage that makes some records of this log unreadable, although it is online.
    #[must_use]
    pub fn damage(&self) -> Option<Corrupt> {
        let shared = self.shared().ok()?;
        let damaged = shared.suspects.damaged.borrow();
        damaged.get(&self.inner.tp).cloned()
    }

    /// Returns whether the log is online, and another replica could replace it.
    pub(crate) fn is_replaceable(&self) -> bool {
        let observer = self.inner.observer.get();
        self.is_available() && observer.is_some_and(|observer| observer.has_other_in_sync_replica())
    }

    /// Returns the segments whose files hold records of the log, each with its end offset.
    fn needed_files(&self) -> BTreeMap<SegmentName, i64> {
        let segments = self.inner.segments.borrow();
        let all = segments.with_ends(self.inner.offsets.end());
        let needed = all.filter(|bounded| {
            bounded.segment.durable_len > 0 && bounded.end > self.local_log_start()
        });
        needed
            .map(|bounded| (bounded.segment.name(), bounded.end))
            .collect()
    }

    /// Carries out a check, and returns the damage that it finds. Transient errors are not damage.
    async fn find_damage(&self, shared: &StorageShard, request: CheckRequest) -> Option<Corrupt> {
        let timeline = self.timeline();
        let check = async {
            self.check_files_exist(shared).await?;
            match request {
                CheckRequest::FilesExist => Ok(()),
                CheckRequest::Records(offsets) => {
                    let start = offsets.start.max(self.local_log_start());
                    self.check_readable(start..offsets.end).await
                }
            }
        };
        let error = Box::pin(check).await.err()?;

        // A concurrent drop or truncation explains any error.
        if !self.is_available() || self.is_truncating() || self.timeline() != timeline {
            return None;
        }
        match error {
            ReadError::Corrupt(corruption) => Some(corruption),
            ReadError::Io {
                path,
                what,
                is_damage: true,
            } => Some(Corrupt {
                file: path,
                position: 0,
                what,
            }),
            _ => None,
        }
    }

    async fn check_files_exist(&self, shared: &StorageShard) -> Result<(), ReadError> {
        let needed = self.needed_files();
        if needed.is_empty() {
            return Ok(());
        }

        let directory = self.inner.tp.directory(&shared.config.data_dir);
        let entries = match dir::list(&directory).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(|error| ReadError::io(&directory, &error))?,
        };
        let existing: BTreeSet<_> = entries.into_iter().map(|entry| entry.name).collect();

        // Require only the files that were needed both before and after the listing, because
        // segments may have been created or deleted meanwhile.
        let names = self
            .needed_files()
            .into_keys()
            .filter(|name| needed.contains_key(name));
        let mut files = names.map(|name| format!("{}.log", name.stem()));
        match files.find(|file| !existing.contains(file)) {
            Some(file) => Err(ReadError::Corrupt(Corrupt {
                file: directory.join(file),
                position: 0,
                what: "segment file is missing".to_owned(),
            })),
            None => Ok(()),
        }
    }

    /// Reads the first batch of `offsets`, and the aborted transactions of the whole range.
    async fn check_readable(&self, offsets: Range<i64>) -> Result<(), ReadError> {
        if offsets.is_empty() {
            return Ok(());
        }
        match self.source(offsets.start) {
            ReadSource::Segment(source) => {
                SegmentCheck::start(self, &source, offsets.start)
                    .await?
                    .next()
                    .await?;
            }
            ReadSource::Wal(extent) => drop(self.read_extent(&extent).await?),
            ReadSource::Memory(..) | ReadSource::Gap(_) | ReadSource::Nowhere => {}
        }
        self.aborted(offsets.start, offsets.end).await.map(drop)
    }

    /// Reads all of the log's segments and transaction indexes, and requests a check of whatever
    /// fails.
    async fn scrub(&self, pacer: &mut Pacer) {
        // Reading does not detect a missing file, because an open file can still be read after its
        // deletion.
        self.request_check(CheckRequest::FilesExist);

        for (name, end) in self.needed_files() {
            pacer.spend(OPEN_COST_BYTES).await;
            if let Err(offset) = Box::pin(self.scrub_segment(name, pacer)).await {
                self.request_check(CheckRequest::Records(offset..end));
            }
            // Ignore the result: a failure of this read requests a check by itself.
            drop(self.aborted(name.base, end).await);
        }
    }

    /// Reads a segment. The error is the offset of the first batch that is not valid.
    async fn scrub_segment(&self, name: SegmentName, pacer: &mut Pacer) -> Result<(), i64> {
        let ReadSource::Segment(source) = self.source(name.base) else {
            return Ok(());
        };
        let mut check = SegmentCheck::start(self, &source, name.base)
            .await
            .map_err(|_| name.base)?;
        while self.is_available()
            && self.has_segment(source.name)
            && let Some(bytes) = check.next().await.map_err(|_| check.offset())?
        {
            count_many(Counter::ScrubbedBytes, bytes as u64);
            pacer.spend(bytes as u64).await;
        }
        Ok(())
    }
}
