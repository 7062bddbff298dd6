//! The transaction coordinator's implementation of [`CoordinatorShard`], through which the broker's
//! coordinator runtime drives it.
//!
//! When this broker begins to lead a `__transaction_state` partition, the runtime passes each
//! record to `replay`. It then calls `prepare` and `loaded`, which restart the timeouts of open
//! transactions and request the markers that the previous coordinator may not have written. From
//! then on, it calls `handle` for each request and `tick` when a timer is due. `snapshot_after`
//! encodes the state in chunks, so that the next load can skip most of the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::state_log::{STATE_TARGET, truncated};
use tailwater_coordinator::{
    Charges, CoordinatorShard, Owner, Record, RecordError, ReplyTo, StepContext, Timers, Topics,
};

use super::{
    CoordinatorResult, EvictionState, MemoryUsage, ScanPosition, Timer,
    TransactionCoordinatorShard, TxnEntry, concurrent_txn_reply, estimated_bytes,
};
use crate::error::TransactionError;
use crate::metadata::State;
use crate::records;
use crate::request::{Reply, Request, TransactionConfig, TxnMarkerRequest};

impl CoordinatorShard for TransactionCoordinatorShard {
    type Request = Request;
    type Reply = Reply;
    type Work = TxnMarkerRequest;
    type Config = TransactionConfig;
    type Cursor = Arc<str>;

    fn new(config: Arc<TransactionConfig>) -> Self {
        Self {
            config,
            ids: BTreeMap::new(),
            timers: Timers::default(),
            ids_with_deferred: BTreeSet::new(),
            unwritten_markers: Vec::new(),
            expiry_timer: None,
            scan_position: ScanPosition::NotStarted,
            memory: MemoryUsage::default(),
            eviction: EvictionState::default(),
        }
    }

    fn batch_bytes_max(&self) -> u64 {
        self.config.batch_bytes_max
    }

    fn snapshot_bytes_min(&self) -> u64 {
        self.config.snapshot_bytes_min
    }

    fn bytes(&self) -> u64 {
        self.memory.bytes
    }

    fn cached_bytes(&self) -> u64 {
        self.memory.finished_bytes + self.eviction.tombstone_bytes
    }

    fn take_charges(&mut self) -> Charges {
        std::mem::take(&mut self.memory.charges)
    }

    /// Charges added partitions to the ID's owner. Only a request that is known to come from an
    /// administrator may use the reserve, and a partition's leader does not say for whom it acts.
    fn payer(&self, request: &Request, requester: Option<Owner>) -> Option<Owner> {
        match request {
            Request::Add(add) => {
                let mut payer = self.owner(&add.id)?;
                if let Some(requester) = requester {
                    payer.priority = requester.priority;
                }
                Some(payer)
            }
            _ => requester,
        }
    }

    fn may_write(request: &Request) -> bool {
        matches!(
            request,
            Request::Init(_) | Request::Add(_) | Request::End(_)
        )
    }

    fn reply_bytes(reply: &Reply) -> usize {
        /// The estimated memory for one topic in a reply, excluding its name.
        const TOPIC_BYTES: usize = 256;
        /// The estimated memory for one partition in a reply.
        const PARTITION_BYTES: usize = 16;

        let Reply::Described(Ok(described)) = reply else {
            return 0;
        };
        let topics = described.partitions.iter();
        topics
            .map(|(name, partitions)| TOPIC_BYTES + name.len() + PARTITION_BYTES * partitions.len())
            .sum()
    }

    fn is_at_limit(reply: &Reply) -> bool {
        matches!(reply, Reply::Added(Err(TransactionError::LimitReached)))
    }

    fn replay(&mut self, record: &Record, _transaction: Option<i64>) -> Result<(), RecordError> {
        // Skip a record of an unknown type.
        let Some(id) = records::id_of(&record.key)? else {
            return Ok(());
        };
        match &record.value {
            Some(value) => self.insert(&id, TxnEntry::new(records::decode(value)?)),
            None => self.delete(&id),
        }
        Ok(())
    }

    /// Does nothing, because this log has no transactional records.
    fn replay_txn_marker(&mut self, _producer_id: i64, _commits: bool) {}

    fn prepare(&mut self, inputs: &StepContext, _topics: &dyn Topics) -> bool {
        if self.scan_position == ScanPosition::Finished {
            return false;
        }

        // Restart the timeouts of open transactions, and collect the transactions whose markers
        // must be written again.
        let (ids, scan_position) = self.next_scan_slice();
        self.scan_position = scan_position;
        for id in ids {
            let Some(entry) = self.ids.get_mut(&id) else {
                continue;
            };
            if entry.metadata.state == State::Ongoing {
                let metadata = &entry.metadata;
                let timeout_ms = i64::from(metadata.timeout_ms);
                let open_ms = if self.config.restarts_timeouts {
                    0
                } else {
                    // The wall clock may have moved backwards since the transaction started.
                    inputs.wall_ms.saturating_sub(metadata.started_ms).max(0)
                };
                let left_ms = u64::try_from(timeout_ms - open_ms).unwrap_or(0);
                let at = inputs.now + Duration::from_millis(left_ms);
                entry.timeout_timer = Some(self.timers.set(at, Timer::Timeout(id)));
            } else if entry.metadata.state.is_ending() {
                self.unwritten_markers.push(id);
            }
        }
        self.scan_position != ScanPosition::Finished
    }

    fn loaded(&mut self, inputs: &StepContext, topics: &dyn Topics) -> CoordinatorResult {
        while self.prepare(inputs, topics) {}

        let mut outcome = CoordinatorResult::default();
        for id in std::mem::take(&mut self.unwritten_markers) {
            outcome.work.extend(self.pending_markers(inputs, &id));
        }
        self.set_expiry(inputs, self.config.expiration_check_ms.max(1));
        outcome
    }

    fn handle(
        &mut self,
        inputs: &StepContext,
        _topics: &dyn Topics,
        to: ReplyTo,
        request: Request,
    ) -> CoordinatorResult {
        let mut outcome = CoordinatorResult::default();
        self.handle_request(&mut outcome, inputs, to, request);
        outcome
    }

    fn cancel(&mut self, to: ReplyTo) {
        for id in &self.ids_with_deferred {
            if let Some(entry) = self.ids.get_mut(id) {
                entry.deferred.retain(|(deferred, _)| *deferred != to);
            }
        }
    }

    fn tick(&mut self, inputs: &StepContext, _topics: &dyn Topics) -> CoordinatorResult {
        let mut outcome = CoordinatorResult::default();

        // Fire only the timers that exist now. Timers that are set below wait for the next tick.
        let newest = self.timers.newest();
        while let Some((timer_id, timer)) = self.timers.pop_due(inputs.now, newest) {
            match timer {
                Timer::Timeout(id) => {
                    let entry = self.ids.get_mut(&id);
                    if let Some(entry) = entry.filter(|entry| entry.timeout_timer == Some(timer_id))
                    {
                        entry.timeout_timer = None;
                        tracing::info!(
                            target: STATE_TARGET,
                            transactional_id = truncated(&id),
                            timeout_ms = entry.metadata.timeout_ms,
                            reason = "timed out",
                            "aborting transaction"
                        );
                        let version = crate::metadata::COORDINATOR_TXN_VERSION;

                        // Abort (`false`), and keep the producer ID (-1).
                        self.decide(&mut outcome, inputs, &id, false, version, -1);
                    }
                }
                Timer::DeferTimeout(id) => {
                    self.ids_with_deferred.remove(&id);
                    let entry = self.ids.get_mut(&id);
                    if let Some(entry) = entry.filter(|entry| entry.defer_timer == Some(timer_id)) {
                        entry.defer_timer = None;
                        for (to, request) in std::mem::take(&mut entry.deferred) {
                            outcome.replies.push((to, concurrent_txn_reply(&request)));
                        }
                    }
                }
                Timer::Expiry => self.expire(&mut outcome, inputs),
            }
        }
        outcome
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.timers.next()
    }

    fn topics_deleted(&mut self, _inputs: &StepContext, _topics: &dyn Topics) -> CoordinatorResult {
        // Nothing to do: the marker writer skips deleted topics.
        CoordinatorResult::default()
    }

    fn snapshot_after(
        &self,
        after: Option<&Arc<str>>,
        bytes: usize,
    ) -> (Vec<Record>, Option<Arc<str>>) {
        let from = after.map_or(Bound::Unbounded, |after| Bound::Excluded(&**after));
        let mut chunk_bytes = 0;
        let mut records = Vec::new();
        for (id, entry) in self.ids.range::<str, _>((from, Bound::Unbounded)) {
            let record = records::record(id, &entry.metadata);
            chunk_bytes += record.bytes();
            records.push(record);
            if chunk_bytes >= bytes {
                return (records, Some(id.clone()));
            }
        }
        (records, None)
    }

    fn check_invariants(&self) {
        let mut bytes = 0;
        let mut finished_bytes = 0;
        let mut timers = usize::from(self.expiry_timer.is_some());
        for (id, entry) in &self.ids {
            if entry.metadata.state.is_finished() {
                finished_bytes += estimated_bytes(id, &entry.metadata);
            } else {
                bytes += estimated_bytes(id, &entry.metadata);
            }
            timers += usize::from(entry.timeout_timer.is_some())
                + usize::from(entry.defer_timer.is_some());

            let state = entry.metadata.state;
            assert!(
                entry.deferred.is_empty() || state.is_ending(),
                "{id}: requests are deferred although the transaction is not completing"
            );
            assert!(
                entry.deferred.is_empty() || self.ids_with_deferred.contains(id),
                "{id}: deferred requests are missing from the cancellation index"
            );
            assert!(
                entry.timeout_timer.is_none() || state == State::Ongoing,
                "{id}: timeout is set without an open transaction"
            );
            assert!(
                !entry.is_copied || state.is_finished(),
                "{id}: an unfinished transaction is being evicted"
            );
            assert!(
                !state.is_finished() || entry.metadata.partitions.is_empty(),
                "{id}: empty or completed transaction still has partitions"
            );
        }

        assert_eq!(
            (bytes, finished_bytes),
            (self.memory.bytes, self.memory.finished_bytes),
            "memory accounting of transactional IDs is wrong"
        );
        assert_eq!(
            timers,
            self.timers.len(),
            "timer queue contains orphaned timers"
        );
    }
}
