//! The fetch state of one partition that mirrors a partition of another cluster (the *source*): its
//! source leader, next fetch position and lag.
//!
//! There is one *fetcher* task for each source broker. The source leader may change while a fetch
//! waits at the old leader, so two fetchers can request the same records. A response is used only
//! if its [`Position`] is still current. Its fetcher then takes a [`Claim`], which gives it
//! exclusive access to the partition until the records are durable.
//!
//! A partition is *verified* once its last batch has been compared with the source leader's.
//! *Marks* are the progress and the warnings that the partition stores in the metadata.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::link::{LinkReport, LogEnd, MirrorPartition};
use tailwater_metadata::link::{MirrorMarks, PartitionStatus, SourceEnd};
use tailwater_partition::Truncation;
use tailwater_shards::{Instant, now, wall_clock_ms};
use uuid::Uuid;

use crate::error::LinkError;
use crate::failure::FetchFailure;
use crate::tombstones::{Progress, TombstoneClock};

/// If the source has not responded for longer than this, the elapsed time is reported as lag.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A lag of zero that the source has not confirmed for this long is an error, even before the fetch
/// times out.
const CAUGHT_UP_AGE_MAX: Duration = Duration::from_secs(10);

/// A partition's leader in the source cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: i32,
    /// The leader epoch, or -1 from brokers before Kafka 2.1.
    pub(crate) epoch: i32,
}

/// The leader, offset and last fetched epoch of a partition's next fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) leader: Leader,
    pub(crate) offset: i64,
    pub(crate) last_epoch: i32,
}

impl Position {
    pub(crate) fn end(self) -> LogEnd {
        LogEnd {
            offset: self.offset,
            epoch: self.last_epoch,
        }
    }
}

/// One partition of a fetch request, with the position that was requested.
#[derive(Clone)]
pub(crate) struct PartitionFetch {
    pub(crate) fetch_state: Rc<MirrorFetchState>,
    pub(crate) position: Position,
}

/// The log start offset, last stable offset and high watermark of a source partition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceOffsets {
    pub(crate) log_start: i64,
    pub(crate) last_stable_offset: i64,
    pub(crate) high_watermark: i64,
}

/// A mirrored partition, and the state of its fetches from the source.
pub(crate) struct MirrorFetchState {
    pub(crate) replica: MirrorPartition,
    /// The topic's name in this cluster.
    pub(crate) topic: Arc<str>,
    /// The topic's name in requests to the source.
    pub(crate) source_topic: Arc<str>,
    state: RefCell<FetchStateInner>,
}

#[derive(Default)]
struct FetchStateInner {
    /// The partition's leader in the source cluster, if it is known.
    leader: Option<Leader>,
    /// Whether a fetcher holds the [`Claim`].
    is_claimed: bool,
    failure: Option<FetchFailure>,
    /// The source's latest offsets, and when the fetch that returned them was sent.
    last_response: Option<(SourceOffsets, Instant)>,
    /// The maximum timestamp of the last mirrored batch.
    newest_ms: Option<i64>,
    /// Tracks whether the source may have removed tombstones that were not mirrored yet.
    tombstone_clock: TombstoneClock,
    /// Whether the source cluster has returned the same offset gap twice. The gap is then accepted
    /// as real: the topic was once compacted, or the source does not report that it is compacted.
    has_gaps: bool,
    /// Whether the comparison of the local log with the source's had to be put off. It is repeated
    /// once the source's high watermark reaches the local log end.
    is_comparison_deferred: bool,
    /// The leader that was confirmed, on the current connection, to continue the local log.
    verified_leader: Option<Leader>,
}

/// The fetch state of a partition between two shards. Without it, a move would be like a change of
/// leader: the status would lose its lag and its error, and a compacted partition that lags would
/// get a warning about tombstones.
pub(crate) struct MovedFetchState(FetchStateInner);

/// A guard that gives one fetcher exclusive access to a partition.
pub(crate) struct Claim<'a>(&'a MirrorFetchState);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.state.borrow_mut().is_claimed = false;
    }
}

impl PartitionFetch {
    /// Returns whether the requested position is still current, so that the response can be used.
    pub(crate) fn is_current(&self) -> bool {
        self.fetch_state.position() == Some(self.position)
    }

    /// Returns whether the requested leader was confirmed to continue the local log.
    pub(crate) fn is_verified(&self) -> bool {
        self.fetch_state.state.borrow().verified_leader == Some(self.position.leader)
    }

    /// Takes exclusive access to the partition, or returns `None` if the response is stale.
    pub(crate) fn claim(&self) -> Option<Claim<'_>> {
        if !self.is_current() {
            return None;
        }
        self.fetch_state.state.borrow_mut().is_claimed = true;
        Some(Claim(&self.fetch_state))
    }
}

impl MirrorFetchState {
    pub(crate) fn new(replica: MirrorPartition) -> Self {
        let topic = Arc::clone(&replica.topic().name);
        Self {
            source_topic: replica.source_name().into(),
            replica,
            topic,
            state: RefCell::default(),
        }
    }

    /// Takes the state of a partition that leaves this shard. What remains has no source leader, so
    /// it is never fetched again.
    pub(crate) fn release(&self) -> MovedFetchState {
        MovedFetchState(self.state.take())
    }

    /// Continues with the state that another shard has released. This shard's fetcher has another
    /// connection, so it must verify the partition again.
    pub(crate) fn adopt(replica: MirrorPartition, moved: MovedFetchState) -> Self {
        let adopted = Self::new(replica);
        adopted.state.replace(FetchStateInner {
            is_claimed: false,
            verified_leader: None,
            ..moved.0
        });
        adopted
    }

    pub(crate) fn index(&self) -> i32 {
        self.replica.tp().partition
    }

    /// Returns the topic ID in the source cluster, which is nil before Kafka 2.8.
    pub(crate) fn source_id(&self) -> Uuid {
        self.replica
            .topic()
            .origin
            .as_ref()
            .map_or(Uuid::nil(), |origin| origin.topic_id)
    }

    /// Ends all fetches if the replica is no longer a mirror, and returns whether it did. The
    /// replica gets a new state if it becomes a mirror again, so the old state must never fetch
    /// again.
    pub(crate) fn retire_if_obsolete(&self) -> bool {
        let is_obsolete = !self.replica.follows() && !self.state.borrow().is_claimed;
        if is_obsolete {
            self.set_source_leader(None);
        }
        is_obsolete
    }

    /// Sets the source leader. A leader change cancels any backoff.
    pub(crate) fn set_source_leader(&self, leader: Option<Leader>) {
        let mut state = self.state.borrow_mut();
        if leader.is_none() {
            state.verified_leader = None;
        }
        if std::mem::replace(&mut state.leader, leader) != leader
            && let Some(failure) = &mut state.failure
        {
            failure.cancel_backoff(now());
        }
    }

    /// Returns the next fetch position, or `None` while the partition must not be fetched.
    pub(crate) fn position(&self) -> Option<Position> {
        let state = self.state.borrow();
        let is_backing_off = state
            .failure
            .as_ref()
            .is_some_and(|failure| now() < failure.until);

        // A held topic has stopped mirroring until an operator decides, as after the source lost
        // records.
        let is_held = self
            .replica
            .topic()
            .followed()
            .is_some_and(|origin| origin.held.is_some());
        let may_append = self.replica.follows()
            && !is_held
            && !self.replica.is_below_min_isr()
            && !self.replica.is_moving();
        if is_backing_off || state.is_claimed || !may_append {
            return None;
        }

        let mut leader = state.leader?;
        if leader.epoch >= 0 {
            // The source's metadata may be stale, so send the highest known leader epoch. A deposed
            // leader rejects a newer epoch, and therefore cannot cause a truncation.
            leader.epoch = leader.epoch.max(self.replica.source_epoch());
        }
        Some(Position {
            leader,
            offset: self.replica.log_end(),
            last_epoch: self.replica.end().epoch,
        })
    }

    /// Returns whether the source's offsets may have gaps, as they do after compaction.
    pub(crate) fn may_have_gaps(&self) -> bool {
        self.state.borrow().has_gaps || self.replica.topic().config.compact
    }

    /// Returns the truncation needed to match the source cluster, in which leader epoch `epoch`
    /// ends at offset `end`. A partition with offset gaps is treated as compacted, because the
    /// source's topic configuration may not be readable.
    pub(crate) fn truncation_for(&self, epoch: i32, end: i64) -> Truncation {
        self.replica
            .truncation_for(epoch, end, self.may_have_gaps())
    }

    pub(crate) fn set_verified(&self, leader: Option<Leader>) {
        self.state.borrow_mut().verified_leader = leader;
    }

    pub(crate) fn defer_comparison(&self) {
        self.state.borrow_mut().is_comparison_deferred = true;
    }

    /// Makes the partition unverified if its comparison was deferred. Returns whether it was.
    pub(crate) fn resume_comparison(&self) -> bool {
        let mut state = self.state.borrow_mut();
        let was_deferred = std::mem::take(&mut state.is_comparison_deferred);
        if was_deferred {
            state.verified_leader = None;
        }
        was_deferred
    }

    /// Durably records a warning. The closure `set` fills in the warning's field. Call this before
    /// the log changes, so that no crash can lose the warning.
    pub(crate) async fn warn(&self, set: impl FnOnce(&mut MirrorMarks)) -> Result<(), LinkError> {
        let mut marks = MirrorMarks::default();
        let stored = self.replica.marks();
        set(&mut marks);
        if marks.or(stored) == stored {
            return Ok(());
        }

        self.replica.add_marks(marks).await?;
        tracing::warn!(
            topic = %self.topic,
            warning = %self.describe(marks),
            "link: the mirror may lack changes of the source"
        );
        Ok(())
    }

    fn describe(&self, marks: MirrorMarks) -> String {
        Vec::from_iter(MirrorMarks::warnings(&[(self.index(), marks)].into())).join("; ")
    }

    /// Returns the progress to store in the metadata, and whether it is time to store it. Returns
    /// `None` unless the partition is compacted, because the progress is only used to detect missed
    /// tombstones.
    pub(crate) fn pending_progress(&self) -> Option<Progress> {
        let is_compacted = self.may_have_gaps();
        let state = self.state.borrow();
        let progress = state.tombstone_clock.progress(&self.replica)?;
        is_compacted.then_some(progress)
    }

    pub(crate) fn has_failed_with(&self, problem: &LinkError) -> bool {
        self.state
            .borrow()
            .failure
            .as_ref()
            .is_some_and(|failure| failure.problem == *problem)
    }

    /// Records a response to the fetch sent at `requested_at`. `offsets` is `None` if the source's
    /// offsets are unchanged.
    pub(crate) fn record_response(&self, offsets: Option<SourceOffsets>, requested_at: Instant) {
        let mut state = self.state.borrow_mut();
        let offsets = offsets.or(state.last_response.map(|(offsets, _)| offsets));
        state.last_response = offsets.map(|offsets| (offsets, requested_at));
        if let Some(offsets) = offsets {
            let offset = offsets.high_watermark;
            let at_ms = wall_clock_ms() - requested_at.elapsed().as_millis() as i64;
            state
                .tombstone_clock
                .observe(&self.replica, SourceEnd { offset, at_ms });
        }
    }

    /// Follows the source's last known log start offset. A diskless mirror may have stopped short
    /// of that offset, because its records below it were not committed yet.
    pub(crate) fn catch_up_log_start(&self) {
        let last_response = self.state.borrow().last_response;
        if let Some((source, _)) = last_response
            && self.replica.is_diskless()
        {
            // Ignore a failure, because the next response leads here again.
            _ = self.replica.follow_log_start(source.log_start);
        }
    }

    pub(crate) fn tombstone_clock(&self) -> RefMut<'_, TombstoneClock> {
        RefMut::map(self.state.borrow_mut(), |state| &mut state.tombstone_clock)
    }

    pub(crate) fn set_newest_timestamp(&self, timestamp: i64) {
        self.state.borrow_mut().newest_ms = Some(timestamp).filter(|ms| *ms >= 0);
    }

    pub(crate) fn succeed(&self) {
        self.state.borrow_mut().failure = None;
    }

    /// Records an error and excludes the partition from fetches for a backoff period.
    pub(crate) fn fail(&self, problem: LinkError) {
        let mut state = self.state.borrow_mut();
        let before = state.failure.take();

        // A gap that the source returns twice is real, so accept gaps from now on.
        let is_repeated = before.as_ref().is_some_and(|had| had.problem == problem);
        state.has_gaps |= is_repeated && matches!(problem, LinkError::Gap { .. });

        let failure = state
            .failure
            .insert(FetchFailure::after(before, problem, now()));
        if failure.should_log && self.replica.follows() {
            let problem = &failure.problem;
            tracing::warn!(
                topic = %self.topic,
                partition = self.index(),
                error = %problem,
                "link: cannot mirror partition"
            );
        }
    }

    /// Adds the lag to `status`, and any error or warning to `report`.
    pub(crate) fn report(&self, status: &mut PartitionStatus, report: &mut LinkReport) {
        let state = self.state.borrow();
        let index = self.index();
        if state.leader.is_none() {
            report.add_problem(&self.topic, index, LinkError::NoLeader);
        } else if let Some(failure) = &state.failure {
            report.add_problem(&self.topic, index, &failure.problem);
        }

        let Some((source, requested_at)) = state.last_response else {
            return;
        };
        let silence = requested_at.elapsed();
        let silent_ms = silence.as_millis() as u64;

        // While records are missing, the lag is the age of the newest mirrored record. Its
        // timestamp may be in the future, so the time since the mirror fell behind counts too.
        let mut age_ms = 0;
        if source.high_watermark > status.end {
            let times = [state.newest_ms, state.tombstone_clock.behind_since_ms()];
            if let Some(since_ms) = times.into_iter().flatten().min() {
                age_ms = (wall_clock_ms() - since_ms).max(0) as u64;
            }
        }
        status.source_end = Some(source.high_watermark.max(status.end));
        status.silent_ms = status.silent_ms.max(silent_ms);
        status.lag_ms = age_ms.max(if silence > SILENCE_MAX { silent_ms } else { 0 });

        // Do not trust a lag of zero that the source has not confirmed recently.
        if silence > CAUGHT_UP_AGE_MAX && source.high_watermark <= status.end {
            report.add_problem(&self.topic, index, LinkError::Silent(silence.as_secs()));
        }

        // All records are mirrored, yet a transaction that has ended on the source is still open
        // here. Its commit or abort marker must have been compacted away before it was fetched.
        let stable_end = self.replica.last_stable_offset().0;
        if status.end == source.high_watermark
            && stable_end < source.last_stable_offset
            && !state.is_claimed
        {
            report.add_problem(&self.topic, index, LinkError::MarkerMissed(stable_end));
        }
    }
}
