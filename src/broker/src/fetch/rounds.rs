//! The loop of a fetch: plan, read, judge.
//!
//! A fetch registers its watches first, then reads, then parks: whatever comes after the read marks the ready
//! set. Nothing polls: a parked fetch goes on when enough bytes were marked, at an urgent mark (an error, a
//! deletion), when its wait is over, or when the broker stops.
//!
//! Invariant: between two rounds a fetch holds neither records nor reply memory.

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

/// What a fetch was asked, but for its partitions.
pub(super) struct Terms {
    pub(super) reach: Reach,
    pub(super) isolation: Isolation,
    bytes_max: usize,
    bytes_min: u64,
    deadline: Instant,
    /// The watches stay after the answer.
    pub(super) standing: bool,
    /// For how long other shards were waited for so far.
    pub(super) away: Cell<Duration>,
}

/// What one round may read.
struct Plan {
    takes: Takes,
    bytes_max: usize,
    /// None for [`Takes::Little`].
    held: Option<HeldReply>,
}

/// What follows a round.
enum Verdict {
    /// There is enough, or no reason to wait for more.
    Answer,
    /// The first batch did not fit: wait for so much reply memory, and read again.
    Reserve(u64),
    /// So many bytes are missing.
    Wait(u64),
}

/// Reads until there is an answer: every partition that was read, as it was found last, and the reply memory
/// that the records hold. `lags` says whether the reader has yet to take what was sent to it before.
pub(super) async fn find(
    broker: &Rc<Inner>,
    interest: &RefCell<Interest>,
    terms: &Terms,
    lags: &dyn Fn() -> bool,
) -> (Looked, Option<HeldReply>) {
    let memory = broker.fetches.memory();
    // Without a session nothing is watched in the first round: most fetches find enough at once.
    let mut watch = terms.standing;
    let mut needs = None;
    let mut looked = Looked::default();
    loop {
        let plan = Plan::new(&memory, terms, needs.take(), lags()).await;
        let verdict = match look(broker, interest, terms, plan.bytes_max, watch, plan.takes).await {
            // Even the first batch is too large to do without memory, or lies on the disk.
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
                // Before it parks, not after.
                looked.forget_records();
                drop(plan);
                park(broker, interest, terms, bytes).await;
            }
        }
        looked.forget_records();
    }
}

impl Plan {
    /// Reserves what the last round `needs`, or what a fetch usually does. Rather than wait for the usual, a
    /// reader that keeps up tries with so little that it takes no memory.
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

    /// The bytes of records beyond which more has to be reserved. Only a first batch can pass them.
    fn record_bytes_max(&self, memory: &ReplyMemory) -> usize {
        let part = self.held.as_ref().filter(|held| !memory.is_all(held));
        part.map_or(usize::MAX, HeldReply::record_bytes)
    }

    /// The memory that an answer's records hold. Without any they are copied.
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
    // What did not fit beside others is enough to come back for.
    let cannot_wait = |outcome: &ReadOutcome| {
        outcome.error.is_some() || outcome.diverging_epoch.is_some() || (outcome.more && bytes > 0)
    };
    match missing > 0 && may_wait && !looked.values().any(cannot_wait) && now() < terms.deadline {
        true => Verdict::Wait(missing),
        false => Verdict::Answer,
    }
}

/// Partitions with nothing to read are not looked at again before they are marked.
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

/// Waits for that many bytes, an urgent mark, the deadline or the broker's end.
async fn park(broker: &Rc<Inner>, interest: &RefCell<Interest>, terms: &Terms, needed: u64) {
    let set = interest.borrow_mut().set();
    set.set_needed(needed);
    let marked = set.wait();
    let stopped = broker.stopping.notified();
    futures_util::pin_mut!(marked, stopped);
    let left = terms.deadline - now();
    // Marked or timed out, the next round reads again.
    let _ = timeout(left, select(marked, stopped)).await;
}

/// Makes the answer, and takes note of what it tells. An incremental one has only partitions with
/// records, an error, or news of high watermark or log start.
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
        // An error is told again until it is gone.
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

    /// Awaits what owners were asked; if one of them is another shard, counts for how long.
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
