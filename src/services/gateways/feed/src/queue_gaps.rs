//! Reporting records that were deleted before a share group had received them.
//!
//! **Invariant:** on Tailwater, a member passes a gap only after the gateway has confirmed a [`GapNotice`] that covers it.
//! A failure can therefore repeat a notice, but not lose it.
//!
//! A periodic check serves the members that do not fetch, and brokers that skip gaps without a trace, as Apache Kafka
//! does. It compares the log start offset with the group's progress at the previous check, plus the member's own
//! deliveries since. Records that another member has received since then cannot be told from lost ones, and are reported too.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tailwater_client::{Client, ShareConsumer, ShareGap, Tokio, Topic};
use tailwater_service::{Caller, lock};
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::timeout;

use crate::compacted::scan_batches;
use crate::{FeedError, describe};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// A confirmed gap may be forgotten, and reported again, after this many others.
const GENERATION_GAPS_MAX: usize = 16_384;

/// A group, a topic ID, a partition, and whether the gap is partial.
type GapKey = (Arc<str>, u128, i32, bool);

fn key_of(group: &Arc<str>, gap: &ShareGap) -> GapKey {
    (
        Arc::clone(group),
        gap.topic_id.as_u128(),
        gap.partition,
        gap.is_partial,
    )
}

/// The gaps that a gateway has confirmed, in two generations, newer first. A notice disconnects a member, so only its
/// successor can pass the gap.
#[derive(Clone, Default)]
pub(crate) struct ConfirmedGaps(Arc<Mutex<[BTreeMap<GapKey, ShareGap>; 2]>>);

impl ConfirmedGaps {
    fn covering(&self, group: &Arc<str>, gap: &ShareGap) -> Option<ShareGap> {
        let key = key_of(group, gap);
        let found = lock(&self.0).iter().find_map(|it| it.get(&key).copied());
        found.filter(|it| it.covers(gap))
    }

    fn insert(&self, group: &Arc<str>, gap: ShareGap) {
        let [newer, older] = &mut *lock(&self.0);
        if newer.len() >= GENERATION_GAPS_MAX {
            *older = std::mem::take(newer);
        }
        newer.insert(key_of(group, &gap), gap);
    }
}

/// Gaps that have been logged and counted, and that a client must be told of. It displays as their description.
pub struct GapNotice {
    group: Arc<str>,
    topic: Arc<str>,
    gaps: Vec<ShareGap>,
    confirmed: ConfirmedGaps,
}

impl GapNotice {
    /// Records that a client is told, which lets the gateway's members of the group pass these gaps.
    pub fn confirm(&self) {
        for gap in &self.gaps {
            self.confirmed.insert(&self.group, *gap);
        }
    }

    /// Returns whether this notice, or one that covers it, has been confirmed.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        let mut gaps = self.gaps.iter();
        gaps.all(|it| self.confirmed.covering(&self.group, it).is_some())
    }
}

impl fmt::Display for GapNotice {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges = self.gaps.iter().map(|gap| {
            let extent = if gap.is_partial { "some of " } else { "" };
            let first = gap.first_offset;
            let last = gap.last_offset;
            format!(
                "{extent}offsets {first} to {last} of {}-{}",
                self.topic, gap.partition
            )
        });
        write!(out, "{} were deleted", Vec::from_iter(ranges).join(", "))
    }
}

/// The check for deleted records of one [`QueueMember`](crate::QueueMember).
pub struct GapDetector {
    caller: Caller,
    group: Arc<str>,
    topic: Arc<str>,
    notices: Counter,
    confirmed: ConfirmedGaps,
    client: AsyncMutex<Option<Client<Tokio>>>,
    state: Mutex<DetectorState>,
    has_found: Notify,
}

#[derive(Default)]
struct DetectorState {
    /// For each partition, the offset before which records are known to be delivered or reported.
    next_offsets: BTreeMap<i32, i64>,
    /// For each partition, the part of the backlog at the first check that has not been examined for compaction.
    backlogs: BTreeMap<i32, Range<i64>>,
    /// Whether a leader does not stop at gaps, so that the backlogs must be examined.
    may_skip_gaps: bool,
    /// The gaps for the next notice, by partition and whether they are partial.
    found: BTreeMap<(i32, bool), ShareGap>,
}

impl DetectorState {
    fn add_gap(&mut self, topic: &Topic, partition: i32, offsets: Range<i64>, is_partial: bool) {
        let gap = ShareGap {
            topic_id: topic.id,
            partition,
            first_offset: offsets.start,
            last_offset: offsets.end - 1,
            is_partial,
        };
        self.found.insert((partition, is_partial), gap);
    }
}

impl GapDetector {
    pub(crate) fn new(
        caller: &Caller,
        group: &str,
        topic: &str,
        notices: &Counter,
        confirmed: &ConfirmedGaps,
    ) -> Self {
        Self {
            caller: caller.clone(),
            group: group.into(),
            topic: topic.into(),
            notices: notices.clone(),
            confirmed: confirmed.clone(),
            client: AsyncMutex::default(),
            state: Mutex::default(),
            has_found: Notify::new(),
        }
    }

    /// Notes the last poll's deliveries and gaps, and passes the confirmed gaps. Returns whether there are others.
    pub(crate) fn handle_poll(&self, consumer: &mut ShareConsumer<Tokio>) -> bool {
        let (mut state, report) = (lock(&self.state), consumer.report());
        state.may_skip_gaps = report.may_skip_gaps;
        for (partition, range) in &report.acquired {
            if let Some(next) = state.next_offsets.get_mut(partition)
                && (range.first_offset..=range.last_offset).contains(next)
            {
                *next = range.last_offset.saturating_add(1);
            }
        }
        let gaps = report.gaps.clone();
        let mut is_blocked = false;
        for gap in gaps {
            if !gap.is_partial
                && let Some(next) = state.next_offsets.get_mut(&gap.partition)
            {
                *next = gap.last_offset.saturating_add(1).max(*next);
            }
            if let Some(confirmed) = self.confirmed.covering(&self.group, &gap) {
                consumer.pass_gap(confirmed);
            } else {
                state.found.insert((gap.partition, gap.is_partial), gap);
                self.has_found.notify_one();
                is_blocked = true;
            }
        }
        is_blocked
    }

    /// Compares the group with the log, and returns the new gaps. A failed check is only logged.
    ///
    /// The first call must precede the member's first fetch, and one must follow its last.
    pub async fn check(&self) -> Option<GapNotice> {
        let error = match timeout(CHECK_TIMEOUT, Box::pin(self.find_gaps())).await {
            Ok(Ok(())) => return self.take_notice(),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(
            group = &*self.group,
            error,
            "cannot check a share group for deleted records"
        );
        self.take_notice()
    }

    /// Waits until a poll or a periodic [`Self::check`] finds a gap.
    pub async fn next_gap(&self) -> GapNotice {
        loop {
            let notice = match timeout(CHECK_INTERVAL, self.has_found.notified()).await {
                Ok(()) => self.take_notice(),
                Err(_) => self.check().await,
            };
            if let Some(notice) = notice {
                return notice;
            }
        }
    }

    fn take_notice(&self) -> Option<GapNotice> {
        let found = std::mem::take(&mut lock(&self.state).found).into_values();
        let is_new = |gap: &ShareGap| self.confirmed.covering(&self.group, gap).is_none();
        let notice = GapNotice {
            group: Arc::clone(&self.group),
            topic: Arc::clone(&self.topic),
            gaps: found.filter(is_new).collect(),
            confirmed: self.confirmed.clone(),
        };
        if notice.gaps.is_empty() {
            return None;
        }
        self.notices.inc();
        tracing::warn!(
            group = &*self.group,
            records = notice.to_string(),
            "records were deleted that a share group may not have received"
        );
        Some(notice)
    }

    async fn find_gaps(&self) -> Result<(), FeedError> {
        // Not a pooled client: a leader that hangs would delay the caller's other requests.
        let mut client = self.client.lock().await;
        let mut connected = match client.take() {
            Some(connected) => connected,
            None => self.caller.connect().await?,
        };
        let topic = describe(&mut connected, &self.topic).await?;
        // In this order, the bounds include every deletion that has moved the group's offsets.
        let offsets = connected.share_offsets(&self.group).await?;
        let bounds = connected.bounds(&topic).await?;
        let mut passed = Vec::new();
        for ((name, partition), progress) in offsets {
            if name != self.topic || progress.start_offset < 0 {
                continue;
            }
            let delivered = (progress.status.as_ref())
                .map_or(0, |it| it.finished + it.in_flight + it.pending_dead_letters);
            let reached = progress.start_offset + delivered;
            let state = &mut *lock(&self.state);
            let next = *state.next_offsets.entry(partition).or_insert(reached);
            let Some(&(log_start, log_end)) = bounds.get(&partition) else {
                continue;
            };
            if next < log_start {
                state.add_gap(
                    &topic,
                    partition,
                    progress.start_offset.min(next)..log_start,
                    false,
                );
            }
            let next = reached.max(log_start).max(next);
            state.next_offsets.insert(partition, next);
            let backlog = state
                .backlogs
                .entry(partition)
                .or_insert(progress.start_offset..log_end);
            if state.may_skip_gaps {
                passed.push((
                    partition,
                    backlog.start.max(log_start)..backlog.end.min(next),
                ));
            }
        }
        for (partition, offsets) in passed {
            self.scan_backlog(&mut connected, &topic, partition, offsets)
                .await;
        }
        *client = Some(connected);
        Ok(())
    }

    /// Examines the first `offsets` of a backlog for compaction. If a fetch fails, the next check continues there.
    async fn scan_backlog(
        &self,
        client: &mut Client<Tokio>,
        topic: &Topic,
        partition: i32,
        mut offsets: Range<i64>,
    ) {
        while !offsets.is_empty()
            && let Some(compacted) = scan_batches(client, topic, partition, &mut offsets).await
        {
            let mut state = lock(&self.state);
            let end = state.backlogs[&partition].end;
            if let Some(first) = compacted.first() {
                state.add_gap(topic, partition, first.start..end, true);
                offsets.start = end;
            }
            state.backlogs.insert(partition, offsets.start..end);
        }
    }
}
