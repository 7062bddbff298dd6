//! Reporting records that were deleted before a share group had received them, for AMQP queues and
//! MQTT shared subscriptions.
//!
//! A *gap* is a range of such offsets. It is *partial* if only some of its records are gone, as
//! after compaction. Each member of the group has a [`GapDetector`], which collects gaps into a
//! [`GapNotice`]. The gateway *confirms* the notice once a client is sure to be told. A member
//! *passes* a gap when it lets the group continue after the gap.
//!
//! **Invariant:** on Tailwater, a member passes a gap only after the gateway has confirmed a notice
//! that covers it. A failure can therefore repeat a notice, but not lose it.
//!
//! Fetches do not reveal every gap: a member may not be fetching, and Apache Kafka skips gaps
//! without a trace. A periodic check therefore compares the log start offset with the group's known
//! progress, which is its progress at the previous check plus this member's deliveries since. If
//! that is 100 and the log now starts at 120, offsets 100 to 119 are reported. Another member may
//! have received them meanwhile, but the check cannot tell.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tailwater_client::{Client, ShareConsumer, ShareGap, Tokio, Topic, TopicPartition};
use tailwater_service::{Caller, lock};
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::timeout;

use crate::compacted::scan_batches;
use crate::{FeedError, describe};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// A confirmed gap may be forgotten, and reported again, after this many others.
const GENERATION_GAPS_MAX: usize = 16_384;

/// What a confirmed gap is remembered by. A later gap with the same key replaces it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GapKey {
    group: Arc<str>,
    topic_id: u128,
    partition: i32,
    is_partial: bool,
}

impl GapKey {
    fn new(group: &Arc<str>, gap: &ShareGap) -> Self {
        Self {
            group: Arc::clone(group),
            topic_id: gap.topic_id.as_u128(),
            partition: gap.partition,
            is_partial: gap.is_partial,
        }
    }
}

/// A bounded map of gaps. When `newer` is full, it replaces `older`.
#[derive(Default)]
struct Generations {
    newer: BTreeMap<GapKey, ShareGap>,
    older: BTreeMap<GapKey, ShareGap>,
}

/// The gaps that a gateway has confirmed. All members share them, because a notice disconnects its
/// client. The member that later passes the gap is a new one.
#[derive(Clone, Default)]
pub(crate) struct ConfirmedGaps(Arc<Mutex<Generations>>);

impl ConfirmedGaps {
    /// Returns the confirmed gap that includes `gap`, if there is one.
    fn covering(&self, group: &Arc<str>, gap: &ShareGap) -> Option<ShareGap> {
        let key = GapKey::new(group, gap);
        let generations = lock(&self.0);
        let confirmed = generations
            .newer
            .get(&key)
            .or_else(|| generations.older.get(&key))?;
        confirmed.covers(gap).then_some(*confirmed)
    }

    fn insert(&self, group: &Arc<str>, gap: ShareGap) {
        let generations = &mut *lock(&self.0);
        if generations.newer.len() >= GENERATION_GAPS_MAX {
            generations.older = std::mem::take(&mut generations.newer);
        }
        generations.newer.insert(GapKey::new(group, &gap), gap);
    }
}

/// Gaps that have been logged and counted, and that a client must be told of. It displays as their
/// description.
pub struct GapNotice {
    group: Arc<str>,
    topic: Arc<str>,
    gaps: Vec<ShareGap>,
    confirmed: ConfirmedGaps,
}

impl GapNotice {
    /// Records that a client is told, which lets the gateway's members of the group pass these
    /// gaps.
    pub fn confirm(&self) {
        for gap in &self.gaps {
            self.confirmed.insert(&self.group, *gap);
        }
    }

    /// Returns whether this notice, or one that covers it, has been confirmed.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        let mut gaps = self.gaps.iter();
        gaps.all(|gap| self.confirmed.covering(&self.group, gap).is_some())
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
    /// Notified when a poll has found a gap.
    has_found: Notify,
}

#[derive(Default)]
struct DetectorState {
    /// For each partition, the offset before which records are known to be delivered or reported.
    next_offsets: BTreeMap<i32, i64>,
    /// For each partition, the offsets that the group had yet to receive at the first check, and
    /// that have not been examined for compaction since.
    backlogs: BTreeMap<i32, Range<i64>>,
    /// Whether a leader does not stop at gaps, so that the backlogs must be examined.
    may_skip_gaps: bool,
    /// The gaps for the next notice, by partition and whether they are partial.
    found: BTreeMap<(i32, bool), ShareGap>,
}

/// The state of a group and of the log in one partition, as a check has found it.
struct Observation {
    /// The group's start offset.
    group_start: i64,
    /// The start offset plus the number of records that the group has received beyond it.
    reached: i64,
    /// The offsets in the log, unless the partition has no leader.
    log: Option<Range<i64>>,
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

    /// Advances a partition's next offset over records that the member has acquired. An acquisition
    /// further on proves nothing about the records before it.
    fn handle_acquired(&mut self, partition: i32, offsets: &RangeInclusive<i64>) {
        if let Some(next) = self.next_offsets.get_mut(&partition)
            && offsets.contains(next)
        {
            *next = offsets.end().saturating_add(1);
        }
    }

    /// Adds a gap if the log now starts after a partition's next offset. Returns the offsets that
    /// must be examined for compaction, if any.
    fn handle_observation(
        &mut self,
        topic: &Topic,
        partition: i32,
        observed: Observation,
    ) -> Option<Range<i64>> {
        let Observation {
            group_start,
            reached,
            log,
        } = observed;
        let next = *self.next_offsets.entry(partition).or_insert(reached);
        let log = log?;
        if next < log.start {
            self.add_gap(topic, partition, group_start.min(next)..log.start, false);
        }
        let next = next.max(reached).max(log.start);
        self.next_offsets.insert(partition, next);

        // The backlog is what the group had yet to receive at the first check. Examine the part
        // that the group has consumed since, as far as it is still in the log.
        let backlog = self
            .backlogs
            .entry(partition)
            .or_insert(group_start..log.end);
        let consumed = backlog.start.max(log.start)..backlog.end.min(next);
        self.may_skip_gaps.then_some(consumed)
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

    /// Notes the last poll's deliveries and gaps, and passes the confirmed gaps. Returns whether an
    /// unconfirmed gap blocks a partition.
    pub(crate) fn handle_poll(&self, consumer: &mut ShareConsumer<Tokio>) -> bool {
        let mut state = lock(&self.state);
        let report = consumer.report();
        state.may_skip_gaps = report.may_skip_gaps;
        for (partition, range) in &report.acquired {
            state.handle_acquired(*partition, &(range.first_offset..=range.last_offset));
        }

        let gaps = report.gaps.clone();
        let mut is_blocked = false;
        for gap in gaps {
            // Keep the periodic check from reporting the same gap.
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
    /// Call this once before the member's first fetch, and once after its last fetch.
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

    /// Takes the gaps that have been found and are not confirmed yet, and logs and counts them.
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

    /// Makes one periodic check, and adds the gaps that it finds to the state.
    async fn find_gaps(&self) -> Result<(), FeedError> {
        // Use a client of its own. With a pooled client, a leader that hangs would delay the
        // caller's other requests. The client is put back only after a complete check.
        let mut client = self.client.lock().await;
        let mut connected = match client.take() {
            Some(connected) => connected,
            None => self.caller.connect().await?,
        };
        let topic = describe(&mut connected, &self.topic).await?;

        // Read the group first. The bounds then include every deletion that has moved the group's
        // offsets.
        let offsets = connected.share_offsets(&self.group).await?;
        let bounds = connected.bounds(&topic).await?;

        let mut unexamined = Vec::new();
        for (
            TopicPartition {
                topic: name,
                partition,
            },
            progress,
        ) in offsets
        {
            if name != self.topic || progress.start_offset < 0 {
                continue;
            }
            let delivered = match &progress.status {
                Some(status) => status.finished + status.in_flight + status.pending_dead_letters,
                None => 0,
            };
            let observed = Observation {
                group_start: progress.start_offset,
                reached: progress.start_offset + delivered,
                log: bounds.get(&partition).cloned(),
            };
            if let Some(consumed) =
                lock(&self.state).handle_observation(&topic, partition, observed)
            {
                unexamined.push((partition, consumed));
            }
        }

        for (partition, offsets) in unexamined {
            self.scan_backlog(&mut connected, &topic, partition, offsets)
                .await;
        }
        *client = Some(connected);
        Ok(())
    }

    /// Examines `offsets`, the leading part of a backlog, for compaction. If a fetch fails, the
    /// next check continues there.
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

            // Report the rest of the backlog as one partial gap, and examine it no further.
            if let Some(first) = compacted.first() {
                state.add_gap(topic, partition, first.start..end, true);
                offsets.start = end;
            }
            state.backlogs.insert(partition, offsets.start..end);
        }
    }
}

#[cfg(test)]
mod tests;
