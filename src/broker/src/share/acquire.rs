//! Reads a partition for a share fetch (KIP-932), and locks the records that the response will
//! have.
//!
//! A member's share session calls [`acquire`] on the leader's shard, for one partition at a time.
//! It reads from the group's first available offset, and [`lock_batches`] then locks the records of
//! that read that are still available.
//!
//! - The group's *window* tracks which offsets of the partition are available, locked or finished.
//!   That *state* is written to the group coordinator.
//! - The leader's *lease* is a short time during which no other leader can deliver records. In a
//!   cluster, each successful write of the state renews it.
//! - A *marker* is how the partition wakes a session. A fetch that must wait for a write returns at
//!   once, and its session is woken later.
//! - A *gap* is a range of offsets that the group has yet to consume, but whose records retention,
//!   DeleteRecords or compaction has removed.
//!
//! The group normally skips a gap. A fetch with a [`GapCheck`] stops at the gap instead, and tells
//! the member. The group moves on once the member has *reported* the gap back in a later request.
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_codec::messages::{ShareFetchRequest, ShareGap};
use tailwater_group::{Acquisition, DeliveryRules, DeliveryWindow, HolderId};
use tailwater_partition::Isolation;
use tailwater_record::{BatchHeader, HEADER_BYTES};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, ReadyMarker, now};
use tailwater_storage::TopicPartition;

use super::partition::SharePartition;
use super::{ShareError, ShareKey};
use crate::broker::BrokerShard;
use crate::coordinator::since_start;
use crate::fetch::{ReadOutcome, read_as_leader};
use crate::metrics::Traffic;
use crate::{BrokerError, Owner, Parts};

/// The most bytes that one read takes from a partition. The next fetch reads again what this fetch
/// does not acquire.
const READ_BYTES_MAX: usize = 1 << 20;
/// The `share_acquire_mode` in which `max_records` is a strict limit.
const STRICT_ACQUIRE_MODE: i8 = 1;

/// Returns the progress of a fetch that has acquired nothing yet. `room` is the number of records
/// that the session may still lock, which applies even within a batch.
pub(super) fn new_acquisition(
    holder: HolderId,
    request: &ShareFetchRequest,
    room: i64,
) -> Acquisition {
    let is_strict = request.share_acquire_mode == STRICT_ACQUIRE_MODE;
    let records_left = room.min(request.max_records.into());
    Acquisition {
        holder,
        records_left,
        excess_records_max: if is_strict { 0 } else { room - records_left },
        waives_limit: request.waive_delivery_limit == Some(true),
        batch_size: if is_strict {
            request.max_records.into()
        } else {
            request.batch_size.into()
        },
        has_records: false,
        acquired: Vec::new(),
    }
}

/// What a fetch asks of one partition. The session has reserved memory for both byte limits, and
/// for the larger buffers that the records are slices of.
#[derive(Clone)]
pub(super) struct AcquireRequest {
    pub(super) key: ShareKey,
    /// The principal to charge if the share partition has to be opened.
    pub(super) requester: Option<Owner>,
    /// Whether the session has just added the partition.
    pub(super) is_added: bool,
    /// The signal with which the partition wakes the session.
    pub(super) marker: ReadyMarker,
    /// A time during the fetch, which the lease must cover.
    pub(super) as_of: Instant,
    /// The fetch's limits, and what it has acquired so far.
    pub(super) fetch: Acquisition,
    pub(super) bytes_max: usize,
    pub(super) first_batch_bytes_max: usize,
    pub(super) gap_check: Option<GapCheck>,
}

/// The check that keeps a fetch from moving its group past deleted records until the member has
/// reported them.
#[derive(Clone, Copy)]
pub(super) struct GapCheck {
    tp: TopicPartition,
    /// The gap that the request reports for this partition.
    reported: Option<ShareGap>,
}

impl GapCheck {
    /// Returns the check for a partition, if the request asks for one.
    pub(super) fn new(request: &ShareFetchRequest, tp: TopicPartition) -> Option<Self> {
        let gaps = request.reported_gaps.as_ref()?;
        let found = gaps.binary_search_by_key(&(tp.topic, tp.partition), |gap| {
            (gap.topic_id, gap.partition)
        });
        Some(Self {
            tp,
            reported: found.ok().map(|index| gaps[index]),
        })
    }

    /// Returns the gap of `offsets`, unless the member's report covers it. A gap `is_partial` if
    /// only some of its records are missing.
    fn unreported(&self, offsets: Range<i64>, is_partial: bool) -> Option<ShareGap> {
        let gap = ShareGap {
            topic_id: self.tp.topic,
            partition: self.tp.partition,
            first_offset: offsets.start,
            last_offset: offsets.end - 1,
            is_partial,
        };
        let is_reported = self.reported.is_some_and(|reported| reported.covers(&gap));
        if is_reported { None } else { Some(gap) }
    }

    /// Returns the gap below the log start offset, unless there is none or the member has reported
    /// it.
    fn find_deleted(&self, share: &SharePartition) -> Option<ShareGap> {
        let log_start = share.log.log_start();
        let first = share.window.borrow().first_available(0..log_start)?;
        let is_partial = false;
        self.unreported(first..log_start, is_partial)
    }
}

/// The result of [`acquire`].
pub(super) struct Acquired {
    /// The fetch's progress, with the locked offset ranges.
    pub(super) fetch: Acquisition,
    /// The number of records that the session now holds in the partition, if it got any.
    pub(super) held: i64,
    /// The batches that have the locked records.
    pub(super) records: Vec<Bytes>,
    /// The memory that `records` keep alive.
    pub(super) retained_bytes: usize,
    /// The size of a first batch that needs a larger reservation, or 0.
    pub(super) oversized_batch_bytes: usize,
    pub(super) readiness: Readiness,
    /// The unreported gap at which the fetch stopped.
    pub(super) gap: Option<ShareGap>,
}

/// When a session should ask a partition again: at once if the partition is `Ready`, and otherwise
/// when its marker is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    /// The partition may have more records.
    Ready,
    /// The partition has no available records.
    AwaitingRecords,
    /// A write of the state must complete first.
    AwaitingWrite,
    /// There are records, and a write has just been requested to renew the lease.
    RenewingLease,
}

impl Acquired {
    fn with_readiness(self, readiness: Readiness) -> Self {
        Self { readiness, ..self }
    }

    fn traffic(&self) -> Traffic {
        let ranges = self.fetch.acquired.iter();
        Traffic {
            bytes_out: self.records.iter().map(|slice| slice.len() as u64).sum(),
            records_out: ranges
                .map(|range| range.last_offset.abs_diff(range.first_offset) + 1)
                .sum(),
            ..Traffic::default()
        }
    }
}

/// Reads one partition and locks its available records for a session. Never waits for new records
/// or for a write of the state; the result's [`Readiness`] tells the session what to wait for.
pub(super) async fn acquire(
    broker: &Rc<BrokerShard>,
    request: AcquireRequest,
) -> Result<Acquired, ShareError> {
    let share = SharePartition::open(broker, &request.key, request.requester.as_ref())?;
    let holder = request.fetch.holder;
    let mut result = Acquired {
        fetch: request.fetch,
        held: 0,
        records: Vec::new(),
        retained_bytes: 0,
        oversized_batch_bytes: 0,
        readiness: Readiness::AwaitingRecords,
        gap: None,
    };

    // A session that is new to this partition must wait for a write of the state. That write proves
    // that the group's offsets have not been reset.
    if !share.attach(broker, holder, request.marker, request.is_added)? {
        return Ok(result.with_readiness(Readiness::AwaitingWrite));
    }
    if mutant::is_injected(Mutant::ShareLockIgnored) {
        share.change(broker, |window, rules| window.release(rules, |_| true));
    }

    // Move past deleted records, unless the member must report them first.
    let settings = share.settings(broker);
    result.gap = request
        .gap_check
        .and_then(|check| check.find_deleted(&share));
    if result.gap.is_some() {
        return Ok(result.with_readiness(Readiness::Ready));
    }
    share.skip_deleted(broker);

    // Read from the first available offset. There is none while the group is at its limit of locks.
    let Some(from) = share.window.borrow().next_available(&settings.rules) else {
        return Ok(result);
    };

    // Each acquisition can add a range to the window. Without memory for that, hand out records
    // only while none are locked.
    if !share.memory.may_grow() && share.window.borrow().next_deadline().is_some() {
        let reason = "Share groups are low on memory. Acknowledge the acquired records first.";
        return Err(BrokerError::MemoryFull(reason.to_owned()).into());
    }

    // Only the gateways for other protocols waive the limit on delivery attempts. Their users
    // cannot set the group's isolation level, and must not see aborted records.
    let isolation = if result.fetch.waives_limit {
        Isolation::ReadCommitted
    } else {
        settings.isolation
    };
    let tp = request.key.tp;
    let bytes_max = request.bytes_max.min(READ_BYTES_MAX);
    let read = read_as_leader(
        broker,
        tp,
        from,
        isolation,
        bytes_max,
        request.first_batch_bytes_max,
    )
    .await;

    // Start over if the records were deleted or the share partition changed during the read.
    if from < share.log.log_start() || !share.is_ready_for(holder) {
        return Ok(result.with_readiness(Readiness::Ready));
    }
    if let Some(error) = read.error {
        return Err(error.into());
    }
    if read.bytes > 0 && !share.check_lease(broker, holder, request.as_of) {
        return Ok(result.with_readiness(Readiness::RenewingLease));
    }

    result.oversized_batch_bytes = read.oversized_batch_bytes;
    // `starved` means that there is a batch, but it did not fit. Any other empty read is at the end
    // of the log, or waits for tiered storage.
    if read.bytes == 0 && !read.starved {
        return Ok(result);
    }

    // Lock the records.
    let compacted = share.change(broker, |window, rules| {
        lock_batches(window, rules, from, &read, request.gap_check, &mut result)
    });
    if let Some(offsets) = compacted {
        share.report_gap(broker, offsets, "compaction");
    }

    if !result.records.is_empty() {
        result.held = share.window.borrow().held_by(holder);
        result.retained_bytes = read.retained_bytes.max(read.bytes);
        broker.count_traffic(tp, result.traffic());
    }
    Ok(result.with_readiness(Readiness::Ready))
}

/// Acquires the records that are still available in a read that began at `from`, and sets the
/// batches and the gap of `result`. Offsets without a record to deliver (transaction markers, and
/// aborted and compacted records) are skipped. Returns the range of the compacted offsets that were
/// skipped.
fn lock_batches(
    window: &mut DeliveryWindow,
    rules: &DeliveryRules,
    mut from: i64,
    read: &ReadOutcome,
    gap_check: Option<GapCheck>,
    result: &mut Acquired,
) -> Option<Range<i64>> {
    let fetch = &mut result.fetch;

    // Checks offsets from which compaction has removed records. Returns the gap if the member must
    // report it first, and otherwise adds the offsets to `compacted`.
    let mut compacted = None::<Range<i64>>;
    let mut find_gap = |window: &DeliveryWindow, sparse: Range<i64>| {
        let first = window.first_available(sparse.clone())?;
        // Compaction leaves many gaps, so one report covers the rest of the log.
        let is_partial = true;
        let gap =
            gap_check.and_then(|check| check.unreported(first..read.high_watermark, is_partial));
        if gap.is_none() {
            compacted.get_or_insert(first..first).end = sparse.end;
        }
        gap
    };

    // The offsets below `checked_end` have been checked for gaps, and the offsets below `from` have
    // been offered to the window.
    let mut checked_end = from;
    let mut gap = None;
    let mut cursor = BatchCursor::new(&read.records);
    let locked_at = since_start(now());
    let mut kept_bytes = Vec::<Range<usize>>::new();
    let mut may_continue = true;
    while may_continue && let Some((header, bytes)) = cursor.next() {
        let is_aborted = header.attributes.is_transactional()
            && read.aborted.iter().any(|transaction| {
                transaction.producer_id == header.producer_id
                    && (transaction.first_offset..=transaction.last_offset)
                        .contains(&header.base_offset)
            });

        // Find the offsets that compaction may have emptied: those before this batch, and the
        // batch's own if it has fewer records than offsets. For example, a batch for offsets 10 to
        // 19 with 7 records extends the range to 20. The offsets of aborted and control batches do
        // not count, because they are never delivered.
        let is_intact = header.base_offset + i64::from(header.record_count) == header.next_offset();
        let sparse_end = if is_intact || is_aborted || header.attributes.is_control() {
            header.base_offset
        } else {
            header.next_offset()
        };
        gap = find_gap(window, checked_end..sparse_end);
        if gap.is_some() {
            break;
        }
        checked_end = header.next_offset();

        if is_aborted || header.attributes.is_control() || header.record_count == 0 {
            continue;
        }

        // Skip the offsets since the previous data batch, and lock this batch's records.
        window.skip(from..header.base_offset);
        from = header.next_offset();
        let records_left_before = fetch.records_left;
        may_continue = window.acquire(header.base_offset..from, fetch, locked_at, rules);

        // Return the batch if any of its records was locked. Adjacent batches share one range.
        if fetch.records_left != records_left_before {
            match kept_bytes.last_mut() {
                Some(last) if last.end == bytes.start => last.end = bytes.end,
                _ => kept_bytes.push(bytes),
            }
        }
    }

    // After the read's last batch, also skip the offsets up to the end of the read.
    if may_continue && cursor.is_at_end() {
        gap = gap.or_else(|| find_gap(window, checked_end..read.next_offset));
        if gap.is_none() {
            window.skip(from..read.next_offset);
        }
    }
    if gap.is_some() {
        // The fetch stops at a gap. Skip the offsets before it now. They may include an earlier gap
        // that this request has reported, and the member's next request reports only the new gap.
        window.skip(from..checked_end);
    }

    let batches = kept_bytes
        .into_iter()
        .flat_map(|range| slices_in(&read.records, range));
    result.records = batches.collect();
    result.gap = gap;
    compacted
}

/// Returns the bytes at `range` of the concatenation of `slices`, without copying them.
fn slices_in(slices: &[Bytes], mut range: Range<usize>) -> impl Iterator<Item = Bytes> {
    slices.iter().filter_map(move |slice| {
        // Take this slice's part of the range, then make the range relative to the next slice.
        let part = range.start.min(slice.len())..range.end.min(slice.len());
        range = range.start.saturating_sub(slice.len())..range.end.saturating_sub(slice.len());
        (!part.is_empty()).then(|| slice.slice(part))
    })
}

/// An iterator over the headers and positions of batches, in slices that need not end at batch
/// boundaries.
struct BatchCursor<'a> {
    rest: VecDeque<&'a [u8]>,
    position: usize,
}

impl<'a> BatchCursor<'a> {
    fn new(slices: &'a Parts<Bytes>) -> Self {
        Self {
            rest: slices.iter().map(|slice| &slice[..]).collect(),
            position: 0,
        }
    }

    fn is_at_end(&self) -> bool {
        self.rest.iter().all(|slice| slice.is_empty())
    }
}

impl Iterator for BatchCursor<'_> {
    type Item = (BatchHeader, Range<usize>);

    fn next(&mut self) -> Option<Self::Item> {
        // Copy the header if it spans several slices.
        let first = self.rest.front()?;
        let header = if first.len() >= HEADER_BYTES {
            BatchHeader::parse(first)
        } else {
            let bytes = self.rest.iter().copied().flatten().copied();
            BatchHeader::parse(&Vec::from_iter(bytes.take(HEADER_BYTES)))
        };
        let header = header.ok()?;

        // Move past the batch, which may also span several slices.
        let start = self.position;
        let end = start + header.total_bytes();
        while self.position < end {
            let left = end - self.position;
            let slice = self.rest.pop_front()?;
            self.position += left.min(slice.len());
            if left < slice.len() {
                self.rest.push_front(&slice[left..]);
            }
        }
        Some((header, start..self.position))
    }
}
