//! Reading a partition for a share fetch, and locking the records that the response will have.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::messages::{ShareFetchRequest, ShareGap};
use tailwater_group::{Acquisition, DeliveryRules, DeliveryWindow};
use tailwater_partition::Isolation;
use tailwater_record::{BatchHeader, HEADER_BYTES};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, ReadyMarker, now};
use tailwater_storage::TopicPartition;

use super::partition::SharePartition;
use super::{ShareError, ShareKey};
use crate::Parts;
use crate::broker::BrokerShard;
use crate::coordinator::since_start;
use crate::fetch::{ReadOutcome, read_as_leader};
use crate::metrics::Traffic;

/// The most that one read takes from a partition. What the fetch does not acquire is read again by the next.
const READ_BYTES_MAX: usize = 1 << 20;

/// What a fetch asks of one partition. Its session has reserved memory for both limits and the slack of one read.
pub(super) struct AcquireRequest {
    pub(super) key: ShareKey,
    pub(super) principal: Arc<str>,
    /// Whether the session has just added the partition.
    pub(super) is_added: bool,
    pub(super) marker: ReadyMarker,
    /// A time during the fetch, which the lease must cover.
    pub(super) as_of: Instant,
    pub(super) fetch: Acquisition,
    pub(super) bytes_max: usize,
    pub(super) first_batch_bytes_max: usize,
    pub(super) gap_check: Option<GapCheck>,
}

/// The check that keeps a fetch from moving its group past deleted records until the member has reported them.
#[derive(Clone, Copy)]
pub(super) struct GapCheck {
    tp: TopicPartition,
    reported: Option<ShareGap>,
}

impl GapCheck {
    /// Returns the check for a partition, if the request asks for one.
    pub(super) fn new(request: &ShareFetchRequest, tp: TopicPartition) -> Option<Self> {
        let all = request.reported_gaps.as_ref()?;
        let index =
            all.binary_search_by_key(&(tp.topic, tp.partition), |it| (it.topic_id, it.partition));
        Some(Self {
            tp,
            reported: index.ok().map(|it| all[it]),
        })
    }

    fn unreported(&self, offsets: Range<i64>, is_partial: bool) -> Option<ShareGap> {
        let gap = ShareGap {
            topic_id: self.tp.topic,
            partition: self.tp.partition,
            first_offset: offsets.start,
            last_offset: offsets.end - 1,
            is_partial,
        };
        self.reported
            .is_none_or(|it| !it.covers(&gap))
            .then_some(gap)
    }

    /// Returns the gap below the log start, unless it is reported.
    fn find_deleted(&self, share: &SharePartition) -> Option<ShareGap> {
        let log_start = share.log.log_start();
        let first = share.window.borrow().first_available(0..log_start)?;
        self.unreported(first..log_start, false)
    }
}

pub(super) struct Acquired {
    pub(super) fetch: Acquisition,
    pub(super) records: Vec<Bytes>,
    pub(super) retained_bytes: usize,
    /// The size of a first batch that needs a larger reservation, or 0.
    pub(super) oversized_batch_bytes: usize,
    pub(super) readiness: Readiness,
    /// The unreported gap at which the fetch stopped.
    pub(super) gap: Option<ShareGap>,
}

/// When a session should ask a partition again: at once if it is `Ready`, and otherwise when the marker is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    AwaitingRecords,
    /// A write of the state must complete first.
    AwaitingWrite,
    /// There are records, and a write has just been requested to renew the lease.
    RenewingLease,
}

impl Acquired {
    fn with(self, readiness: Readiness) -> Self {
        Self { readiness, ..self }
    }

    fn traffic(&self) -> Traffic {
        let ranges = self.fetch.acquired.iter();
        Traffic {
            bytes_out: self.records.iter().map(|it| it.len() as u64).sum(),
            records_out: ranges
                .map(|it| it.last_offset.abs_diff(it.first_offset) + 1)
                .sum(),
            ..Traffic::default()
        }
    }
}

pub(super) async fn acquire(
    broker: &Rc<BrokerShard>,
    request: AcquireRequest,
) -> Result<Acquired, ShareError> {
    let share = SharePartition::open(broker, &request.key, &request.principal)?;
    let holder = request.fetch.holder;
    let mut result = Acquired {
        fetch: request.fetch,
        records: Vec::new(),
        retained_bytes: 0,
        oversized_batch_bytes: 0,
        readiness: Readiness::AwaitingRecords,
        gap: None,
    };
    if !share.attach(broker, holder, request.marker, request.is_added)? {
        return Ok(result.with(Readiness::AwaitingWrite));
    }
    if mutant::is(Mutant::ShareLockIgnored) {
        share.change(broker, |window, rules| window.release(rules, |_, _| true));
    }
    let settings = share.settings(broker);
    result.gap = request.gap_check.and_then(|it| it.find_deleted(&share));
    if result.gap.is_some() {
        return Ok(result.with(Readiness::Ready));
    }
    share.skip_deleted(broker);
    let Some(from) = share.window.borrow().next_available(&settings.rules) else {
        return Ok(result);
    };
    let limits = (
        request.bytes_max.min(READ_BYTES_MAX),
        request.first_batch_bytes_max,
    );
    // The waiver marks a gateway's fetch. Its users may not configure the group, and must not see aborted records.
    let isolation = if result.fetch.waives_limit {
        Isolation::ReadCommitted
    } else {
        settings.isolation
    };
    let read = read_as_leader(broker, request.key.1, from, isolation, limits).await;
    if from < share.log.log_start() || !share.is_ready_for(holder) {
        return Ok(result.with(Readiness::Ready));
    }
    if let Some(error) = read.error {
        return Err(error.into());
    }
    if read.bytes > 0 && !share.check_lease(broker, holder, request.as_of) {
        return Ok(result.with(Readiness::RenewingLease));
    }
    result.oversized_batch_bytes = read.oversized_batch_bytes;
    // Without `starved`, an empty read is at the end of the log, or waits for tiered storage.
    if read.bytes == 0 && !read.starved {
        return Ok(result);
    }
    let compacted = share.change(broker, |window, rules| {
        lock_batches(window, rules, from, &read, request.gap_check, &mut result)
    });
    if let Some(offsets) = compacted {
        share.report_gap(broker, offsets, "compaction");
    }
    if !result.records.is_empty() {
        result.retained_bytes = read.retained_bytes.max(read.bytes);
        broker.count_traffic(request.key.1, result.traffic());
    }
    Ok(result.with(Readiness::Ready))
}

/// Acquires what is still available of a read that began at `from`, and sets the batches and the gap of `result`.
/// Returns the range of the compacted offsets that it has passed.
fn lock_batches(
    window: &mut DeliveryWindow,
    rules: &DeliveryRules,
    mut from: i64,
    read: &ReadOutcome,
    gap_check: Option<GapCheck>,
    result: &mut Acquired,
) -> Option<Range<i64>> {
    let fetch = &mut result.fetch;
    let mut compacted = None::<Range<i64>>;
    let mut find_gap = |window: &DeliveryWindow, sparse: Range<i64>| {
        let first = window.first_available(sparse.clone())?;
        // Compaction leaves many gaps, so one report covers the rest of the log.
        let gap = gap_check.and_then(|it| it.unreported(first..read.high_watermark, true));
        if gap.is_none() {
            compacted.get_or_insert(first..first).end = sparse.end;
        }
        gap
    };
    let mut checked_end = from;
    let mut gap = None;
    let mut cursor = BatchCursor::new(&read.records);
    let at = since_start(now());
    let mut kept = Vec::<Range<usize>>::new();
    let mut is_complete = true;
    while is_complete && let Some((header, bytes)) = cursor.next() {
        let is_aborted = header.attributes.is_transactional()
            && read.aborted.iter().any(|it| {
                it.producer_id == header.producer_id
                    && (it.first_offset..=it.last_offset).contains(&header.base_offset)
            });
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
        window.skip(from..header.base_offset);
        from = header.next_offset();
        let wanted = fetch.records_left;
        is_complete = window.acquire(header.base_offset..from, fetch, at, rules);
        match kept.last_mut() {
            _ if fetch.records_left == wanted => {}
            Some(last) if last.end == bytes.start => last.end = bytes.end,
            _ => kept.push(bytes),
        }
    }
    if is_complete && cursor.is_at_end() {
        gap = gap.or_else(|| find_gap(window, checked_end..read.next_offset));
        if gap.is_none() {
            window.skip(from..read.next_offset);
        }
    }
    if gap.is_some() {
        // The member's next report replaces the one that covered these.
        window.skip(from..checked_end);
    }
    let batches = kept
        .into_iter()
        .flat_map(|range| slices_in(&read.records, range));
    result.records = batches.collect();
    result.gap = gap;
    compacted
}

/// Returns a range of the bytes in consecutive slices.
fn slices_in(slices: &[Bytes], mut range: Range<usize>) -> impl Iterator<Item = Bytes> {
    slices.iter().filter_map(move |slice| {
        let part = range.start.min(slice.len())..range.end.min(slice.len());
        range = range.start.saturating_sub(slice.len())..range.end.saturating_sub(slice.len());
        (!part.is_empty()).then(|| slice.slice(part))
    })
}

/// An iterator over the headers and positions of batches, in slices that need not end at batch boundaries.
struct BatchCursor<'a> {
    rest: VecDeque<&'a [u8]>,
    position: usize,
}

impl<'a> BatchCursor<'a> {
    fn new(slices: &'a Parts<Bytes>) -> Self {
        Self {
            rest: slices.iter().map(|it| &it[..]).collect(),
            position: 0,
        }
    }

    fn is_at_end(&self) -> bool {
        self.rest.iter().all(|it| it.is_empty())
    }
}

impl Iterator for BatchCursor<'_> {
    type Item = (BatchHeader, Range<usize>);

    fn next(&mut self) -> Option<Self::Item> {
        let header = match self.rest.front()? {
            whole if whole.len() >= HEADER_BYTES => BatchHeader::parse(whole),
            _ => BatchHeader::parse(&Vec::from_iter(
                self.rest
                    .iter()
                    .copied()
                    .flatten()
                    .copied()
                    .take(HEADER_BYTES),
            )),
        };
        let header = header.ok()?;
        let start = self.position;
        while let left @ 1.. = start + header.total_bytes() - self.position {
            let slice = self.rest.pop_front()?;
            self.position += left.min(slice.len());
            if left < slice.len() {
                self.rest.push_front(&slice[left..]);
            }
        }
        Some((header, start..self.position))
    }
}
