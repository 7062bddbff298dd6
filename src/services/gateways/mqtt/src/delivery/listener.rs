//! A connection's registration with the *hub* of a Kafka topic, the gateway's single reader of that
//! topic. Through its [`Listener`], a connection changes its filters and takes offsets from its
//! *backlog*, the queue of offsets that may have messages for it.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use tailwater_service::lock;

use super::absence::{Absence, AbsenceStep};
use super::backlog::PartitionRange;
use super::filter_tree::{path_filter, path_of};
use super::hub::{Hub, HubState};
use super::matcher::{Matcher, Suspended};
use crate::error::Result;
use crate::mailbox::Mailbox;
use crate::session::{Filter, Location, Offsets};

/// The queue that a session had in a topic when it resumed.
pub(crate) struct ResumedQueue<'a> {
    pub(crate) cursor: &'a Offsets,
    /// The filters whose messages are queued.
    pub(crate) filters: Vec<&'a Filter>,
}

/// How far a record has come on its way to a connection.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Progress {
    /// The hub has not read the record.
    Unread,
    /// The connection has yet to come to the record.
    Queued,
    /// The connection has sent or skipped the record, or its partition has no leader.
    Passed,
}

/// A connection's filters and backlog in a hub, which are removed when it is dropped.
pub(crate) struct Listener {
    pub(crate) hub: Arc<Hub>,
    /// The hub's offsets when the listener was registered.
    attached_at: Offsets,
    id: u64,
    filters: HashSet<Filter>,
    /// The sum of [`Filter::bytes`].
    bytes: usize,
    /// The paths under which the queue index has the messages from before `attached_at`.
    queued_paths: Vec<Filter>,
    absence: Mutex<Absence>,
}

impl Listener {
    /// Registers a connection. Its backlog has all records from the queue's cursor on, or is empty
    /// without a queue.
    pub(crate) fn new(
        hub: Arc<Hub>,
        mailbox: &Arc<Mailbox>,
        filters: Vec<Filter>,
        queue: Option<ResumedQueue<'_>>,
    ) -> Result<Self> {
        let mut state = lock(&hub.state);
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }

        let HubState { matcher, ends, .. } = &mut *state;
        let cursor = queue.as_ref().map(|queue| queue.cursor);
        let id = matcher.register(mailbox, &filters, cursor, ends);
        let attached_at = state.ends.clone();
        drop(state);

        let queued_filters = queue.into_iter().flat_map(|queue| queue.filters);
        Ok(Self {
            hub,
            id,
            attached_at,
            bytes: filters.iter().map(Filter::bytes).sum(),
            filters: filters.into_iter().collect(),
            queued_paths: queued_filters.map(path_filter).collect(),
            absence: Mutex::default(),
        })
    }

    /// Returns the offset before which a partition's records may be older than the connection.
    pub(crate) fn attached_at(&self, partition: usize) -> i64 {
        let late_start = lock(&self.hub.state).late_starts.get(&partition).copied();
        self.attached_at.of(partition).max(late_start.unwrap_or(0))
    }

    /// Adds a filter, and returns the offsets from which it applies.
    pub(crate) fn add(&mut self, filter: &Filter) -> Offsets {
        if self.filters.insert(filter.clone()) {
            self.bytes += filter.bytes();
        }
        let mut state = lock(&self.hub.state);
        state.matcher.add_filter(self.id, filter);
        state.ends.clone()
    }

    pub(crate) fn remove(&mut self, filter: &Filter) {
        if !self.filters.remove(filter) {
            return;
        }
        self.bytes -= filter.bytes();

        // Filters with the same path share one entry in the tree, which a remaining filter keeps.
        // Only a path that ends in `#` can belong to several filters.
        let path = path_of(filter);
        let mut same_path = None;
        if path.last() == Some(&"#") {
            same_path = self.filters.iter().find(|other| path_of(other) == path);
        }
        self.with_matcher(|matcher, _| matcher.remove_filter(self.id, filter, same_path));
    }

    pub(crate) fn has_filters(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Returns the approximate memory of the filters.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn with_matcher<T>(&self, access: impl FnOnce(&mut Matcher, &Offsets) -> T) -> T {
        let state = &mut *lock(&self.hub.state);
        access(&mut state.matcher, &state.ends)
    }

    /// Returns the oldest offsets that may have unsent messages, cut off at `limit`. Skips the
    /// `postponed` partitions, and those without a leader.
    ///
    /// Fails with [`Suspended`] if the backlog has no such offsets, and the hub has stopped
    /// matching for this listener because it was slow. The caller must then call [`Self::resume`].
    pub(crate) fn first(
        &self,
        limit: Option<&Offsets>,
        mut postponed: Vec<usize>,
    ) -> Result<Option<PartitionRange>, Suspended> {
        let state = &mut *lock(&self.hub.state);
        postponed.extend(&state.leaderless);
        state.matcher.queue(self.id).first(limit, &postponed)
    }

    /// Returns the step at the beginning of `offsets`, which are before [`Self::attached_at`].
    pub(crate) fn absence_step(&self, partition: usize, offsets: &Range<i64>) -> AbsenceStep {
        if self.queued_paths.is_empty() {
            return AbsenceStep::SkipTo(offsets.end);
        }
        lock(&self.absence).next(partition, offsets)
    }

    /// Returns the number of filters that [`Self::look_up`] looks up.
    pub(crate) fn queued_filter_count(&self) -> usize {
        self.queued_paths.len()
    }

    /// Performs [`AbsenceStep::LookUp`]. Returns `false` if the caller must wait for the index.
    pub(crate) fn look_up(&self, partition: usize, offsets: Range<i64>) -> bool {
        let hub = &self.hub;
        let paths = &self.queued_paths;
        let Some(candidates) = hub
            .index
            .candidates(hub.topic_id, paths, partition, offsets)
        else {
            return false;
        };
        lock(&self.absence).insert(partition, candidates);
        true
    }

    pub(crate) fn progress_of(&self, location: Location) -> Progress {
        let state = &mut *lock(&self.hub.state);
        if state.leaderless.contains(&location.partition) {
            return Progress::Passed;
        }
        if !location.is_before(&state.ends) {
            return Progress::Unread;
        }

        let cursor = state.matcher.queue(self.id).cursor(&state.ends);
        if location.is_before(&cursor) {
            Progress::Passed
        } else {
            Progress::Queued
        }
    }

    /// Ends this listener's suspension, and adds all records since the suspension began to its
    /// backlog. See [`Matcher::resume`].
    pub(crate) fn resume(&self) {
        self.with_matcher(|matcher, ends| matcher.resume(self.id, ends));
    }

    /// Removes the offsets before `offset` from the result of [`Self::first`].
    pub(crate) fn advance(&self, partition: usize, offset: i64) {
        self.with_matcher(|matcher, _| matcher.queue(self.id).backlog.advance(partition, offset));
    }

    /// Returns the offsets before which nothing is left to send.
    pub(crate) fn cursor(&self) -> Offsets {
        self.with_matcher(|matcher, ends| matcher.queue(self.id).cursor(ends))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.with_matcher(|matcher, _| matcher.unregister(self.id, &self.filters));
    }
}
