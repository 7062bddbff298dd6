//! The long-poll loop of a fetch: reserve memory, read, and decide whether to respond.
//!
//! A fetch registers its watches, reads, and only then waits, so any append after the read signals the ready set. There
//! is no polling: a waiting fetch wakes when enough bytes were signalled, on an urgent signal (an error or a deletion),
//! at its deadline, or at shutdown.
//!
//! Invariant: between rounds, a fetch holds neither records nor response memory.

use super::interest::{Interest, Places};
use super::look::{Takes, look};
use super::looked::Looked;
use super::memory::{FETCH_BYTES_FREE, HeldReply, ReplyMemory, SLACK_BYTES};
use super::read::ReadOutcome;
use super::{FetchRequest, FetchedPartition};
use crate::Parts;
use crate::broker::Inner;
use crate::offsets::Isolation;
use crate::reach::Reach;
use bytes::Bytes;
use futures_util::future::select;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tailwater_shards::{Instant, now, timeout};

/// The parameters of a fetch, apart from its partitions.
pub(super) struct Terms {
    pub(super) reach: Reach,
    pub(super) isolation: Isolation,
    bytes_max: usize,
    bytes_min: u64,
    deadline: Instant,
    /// Whether the watches belong to a fetch session and outlive the response.
    pub(super) standing: bool,
    /// The time spent waiting for other shards so far.
    pub(super) away: Cell<Duration>,
}

/// The read mode, byte limit and memory reservation of one round.
struct Plan {
    takes: Takes,
    bytes_max: usize,
    /// `None` for [`Takes::Little`].
    held: Option<HeldReply>,
}

/// The next action after a read round.
enum Verdict {
    /// Respond: there is enough data, or no reason to wait for more.
    Answer,
    /// The first batch did not fit: reserve this much response memory and read again.
    Reserve(u64),
    /// Wait for this many more bytes.
    Wait(u64),
}

/// Reads and waits until the fetch can complete. Returns the latest result of every partition that was read, and the
/// memory reserved for the records. `lags` reports whether the client has yet to read earlier responses.
pub(super) async fn find(
    broker: &Rc<Inner>,
    interest: &RefCell<Interest>,
    terms: &Terms,
    lags: &dyn Fn() -> bool,
) -> (Looked, Option<HeldReply>) {
    let memory = broker.fetches.memory();
    // Without a session, the first round registers no watches, because most fetches find enough data immediately.
    let mut watch = terms.standing;
    let mut needs = None;
    let mut looked = Looked::default();
    loop {
        let plan = Plan::new(&memory, terms, needs.take(), lags()).await;
        let verdict = match look(broker, interest, terms, plan.bytes_max, watch, plan.takes).await {
            // The first batch is too large to read without a reservation, or is on disk.
            None => Verdict::Reserve(memory.reservation(terms.bytes_max)),
            Some(found) => {
                looked.update(found);
                let may_wait = interest.borrow().len() > 0 && !broker.is_stopping();
                judge(&looked, terms, plan.record_bytes_max(&memory), may_wait)
            }
        };
        match verdict {
            Verdict::Answer => {
                let held = plan.keep(&mut looked);
                return (looked, held);
            }
            Verdict::Reserve(bytes) => needs = Some(bytes),
            Verdict::Wait(_) if !watch => watch = true,
            Verdict::Wait(bytes) => {
                settle(interest, &looked);
                // Release the records and the reservation before waiting.
                looked.forget_records();
                drop(plan);
                park(broker, interest, terms, bytes).await;
            }
        }
        looked.forget_records();
    }
}

impl Plan {
    /// Reserves the bytes that the previous round `needs`, or else the default amount. If the default amount is not
    /// available and the client keeps up, plans a small read without a reservation instead of waiting.
    async fn new(memory: &ReplyMemory, terms: &Terms, needs: Option<u64>, lags: bool) -> Self {
        let wanted = needs.unwrap_or_else(|| memory.reservation(terms.bytes_max));
        let held = match needs.is_some() || lags {
            true => Some(memory.reserve(wanted, lags).await),
            false => memory.try_reserve(wanted, lags),
        };
        let (takes, record_bytes_max) = match &held {
            Some(held) => (Takes::All, held.record_bytes()),
            None => (Takes::Little, FETCH_BYTES_FREE),
        };
        Self {
            takes,
            bytes_max: terms.bytes_max.min(record_bytes_max),
            held,
        }
    }

    /// Returns the record bytes above which a larger reservation is needed. Only a first batch can exceed them.
    fn record_bytes_max(&self, memory: &ReplyMemory) -> usize {
        let part = self.held.as_ref().filter(|held| !memory.is_all(held));
        part.map_or(usize::MAX, HeldReply::record_bytes)
    }

    /// Shrinks the reservation to fit the response's records and returns it. Without a reservation, copies the records.
    fn keep(self, looked: &mut Looked) -> Option<HeldReply> {
        let Some(mut held) = self.held else {
            let records = looked.values_mut().flat_map(|outcome| &mut outcome.records);
            records.for_each(|slice| *slice = Bytes::copy_from_slice(slice));
            return None;
        };
        let bytes = looked.bytes();
        held.shrink_to((bytes + SLACK_BYTES) as u64);
        (bytes > 0).then_some(held)
    }
}

fn judge(looked: &Looked, terms: &Terms, record_bytes_max: usize, may_wait: bool) -> Verdict {
    let bytes = looked.bytes();
    if bytes > record_bytes_max {
        return Verdict::Reserve((bytes + SLACK_BYTES) as u64);
    }
    let missing = terms.bytes_min.saturating_sub(bytes as u64);
    // Respond at once if more data is available than fit, so that the client fetches the rest.
    let cannot_wait = |outcome: &ReadOutcome| {
        outcome.error.is_some() || outcome.diverging_epoch.is_some() || (outcome.more && bytes > 0)
    };
    match missing > 0 && may_wait && !looked.values().any(cannot_wait) && now() < terms.deadline {
        true => Verdict::Wait(missing),
        false => Verdict::Answer,
    }
}

/// Marks partitions with nothing to read as idle, so that they are skipped until their owner signals them.
fn settle(interest: &RefCell<Interest>, looked: &Looked) {
    let mut interest = interest.borrow_mut();
    for (place, outcome) in looked.iter() {
        if let (Some(bulletin), Some(slot)) = (&outcome.bulletin, interest.slot_mut(*place)) {
            slot.bulletin = Some(bulletin.clone());
        }
        if outcome.bytes == 0 && outcome.error.is_none() && has_no_more(&interest, *place, outcome)
        {
            interest.make_idle(*place);
        }
    }
}

fn has_no_more(interest: &Interest, place: usize, outcome: &ReadOutcome) -> bool {
    interest
        .slot(place)
        .is_none_or(|slot| slot.wanted.fetch_offset >= outcome.high_watermark)
}

/// Waits for `needed` bytes, an urgent signal, the deadline or shutdown.
async fn park(broker: &Rc<Inner>, interest: &RefCell<Interest>, terms: &Terms, needed: u64) {
    let set = interest.borrow_mut().set();
    set.set_needed(needed);
    let marked = set.wait();
    let stopped = broker.stopping.notified();
    futures_util::pin_mut!(marked, stopped);
    let left = terms.deadline - now();
    // The next round reads again, whether signalled or timed out.
    let _ = timeout(left, select(marked, stopped)).await;
}

/// Builds the response and records the offsets that it reports. An incremental response includes only partitions with
/// records, an error, or a changed high watermark or log start offset.
pub(super) fn answer(
    interest: &RefCell<Interest>,
    looked: Looked,
    changes_only: bool,
) -> Parts<FetchedPartition> {
    settle(interest, &looked);
    let mut interest = interest.borrow_mut();
    let mut partitions = Parts::with_capacity(looked.len());
    let mut served = Places::new();
    for (place, outcome) in looked {
        let Some(slot) = interest.slot_mut(place) else {
            continue;
        };
        let news = outcome.high_watermark != slot.told_high_watermark
            || outcome.log_start_offset != slot.told_log_start;
        let special = outcome.error.is_some() || outcome.diverging_epoch.is_some();
        // An error is repeated in every response until it clears.
        slot.told_high_watermark = if special { -1 } else { outcome.high_watermark };
        slot.told_log_start = outcome.log_start_offset;
        if outcome.bytes > 0 {
            served.push(place);
        }
        if !changes_only || news || special || outcome.bytes > 0 {
            partitions.push(FetchedPartition {
                topic: slot.wanted.topic.clone(),
                partition: slot.wanted.partition,
                error: outcome.error,
                high_watermark: outcome.high_watermark,
                last_stable_offset: outcome.last_stable_offset,
                log_start_offset: outcome.log_start_offset,
                diverging_epoch: outcome.diverging_epoch,
                leader_epoch: outcome.leader_epoch,
                records: outcome.records,
                aborted: outcome.aborted,
            });
        }
    }
    interest.serve_last(&served);
    partitions
}

impl Terms {
    pub(super) fn of(
        broker: &Rc<Inner>,
        reach: Reach,
        request: &FetchRequest,
        standing: bool,
    ) -> Self {
        let limit = broker.image().settings().fetch_bytes_max;
        Self {
            reach,
            isolation: request.isolation,
            bytes_max: usize::try_from(request.max_bytes).unwrap_or(0).min(limit),
            bytes_min: u64::try_from(request.min_bytes).unwrap_or(0),
            deadline: now() + request.max_wait,
            standing,
            away: Cell::default(),
        }
    }

    /// Awaits read results, and counts the wait as cross-shard time if any read is remote.
    pub(super) async fn asked<T>(&self, is_away: bool, answers: impl Future<Output = T>) -> T {
        if !is_away {
            return answers.await;
        }
        let sent = now();
        let answers = answers.await;
        self.away.set(self.away.get() + (now() - sent));
        answers
    }
}
