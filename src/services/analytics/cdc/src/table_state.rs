//! The state of one captured table, and the rules by which it changes. Nothing here does I/O.
//!
//! ```text
//!                  last chunk                    a problem
//!      Snapshot ---------------> Streaming ------------------> Paused
//!       ^    ^                       |                           |
//!       |    +-----------------------+                           |
//!       |      an unlogged change                                |
//!       +--------------------------------------------------------+
//!                   the problem is fixed, or a request
//! ```
//!
//! An *unlogged change* is one whose rows the database does not log, such as a dropped partition.
//! A paused table's logged changes are discarded, so that the database retains no log for it. A
//! *reload* repairs both. That is a snapshot between two [`Marker`]s, after which readers delete
//! the rows without a newer record.
//!
//! A reload is not a TRUNCATE, which would empty every copy until the snapshot ends. Real deletes
//! for the lost rows would need the set of all keys, which retention removes from the topic.

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::Marker;

use crate::format::ColumnHistory;

/// The values of a row's key columns, in a text form that the source chooses.
pub(crate) type Key = Vec<String>;

/// What a capture stores about a table, whatever the kind of its database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TableState {
    /// The table, as `SCHEMA.TABLE`.
    pub(crate) name: String,
    pub(crate) topic: String,
    pub(crate) phase: Phase,
    /// Whether the table's rows have keys. The source keeps this field up to date.
    pub(crate) has_key: bool,
    /// Whether the topic may have rows, which a snapshot must then replace.
    pub(crate) has_records: bool,
    /// The number of snapshot requests that have been acted on.
    pub(crate) requests: u64,
    /// The hash of the job's settings, which shows at the next startup whether they have changed.
    pub(crate) settings_hash: u64,
    /// The reason why the topic differs from the table although the table is not paused.
    pub(crate) divergence: Option<String>,
    /// Whether the table is paused because the job cannot write to its topic.
    pub(crate) lacks_topic: bool,
    pub(crate) columns: ColumnHistory,
}

/// A state in the diagram above.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Phase {
    Snapshot(Snapshot),
    Streaming,
    Paused(Pause),
}

/// An unfinished snapshot.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    /// The reason for reloading the table, or `None` for its first snapshot.
    pub(crate) cause: Option<String>,
    /// Whether the snapshot has started with a marker, and so must end with one.
    pub(crate) is_reload: bool,
    /// The keys that are left, or `None` before the first chunk and for a table without a key.
    pub(crate) remaining: Option<KeyRange>,
    /// The number of rows that have been written.
    pub(crate) rows: u64,
}

/// The keys greater than `after` and at most `last`, in the database's order. Ending at the key
/// that was the greatest at the start lets the snapshot of a growing table finish.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct KeyRange {
    pub(crate) after: Key,
    pub(crate) last: Key,
}

/// The reason why a table is not captured, and the condition for resuming it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pause {
    pub(crate) reason: String,
    pub(crate) until: Remedy,
}

/// The event that resumes a paused table. A requested snapshot also does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Remedy {
    /// The source finds that the table can be captured again, for example that it exists.
    TableFixed,
    /// The row with this key is corrected or deleted, or the job's settings change.
    RowFixed(Key),
    /// The job's settings change.
    SettingsChanged,
}

/// A change of a table's rows that is not in the log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct UnloggedChange {
    /// A clause such as "a partition was dropped".
    pub(crate) cause: String,
    pub(crate) effect: Effect,
}

/// How the rows in a topic differ from their table after an [`UnloggedChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Effect {
    /// The rows lack a column, or have it under its old name.
    AddsColumn,
    /// The rows have other values, or rows are missing.
    ChangesRows,
    /// The table has lost rows, and has not changed otherwise.
    RemovesRows,
    /// Anything may differ, including the keys.
    ReplacesRows,
}

/// The job's settings and the topic's properties that determine the handling of an
/// [`UnloggedChange`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Policy {
    /// Whether a table may be reloaded without a request.
    pub(crate) may_reload: bool,
    /// Whether the user prefers a diverged topic to a paused table.
    pub(crate) allows_divergence: bool,
    /// Whether the topic can hold markers.
    pub(crate) has_markers: bool,
}

impl UnloggedChange {
    pub(crate) fn new(cause: impl Into<String>, effect: Effect) -> Self {
        Self {
            cause: cause.into(),
            effect,
        }
    }

    /// Returns one change whose repair also repairs `other`. The more serious cause is kept.
    pub(crate) fn combine(self, other: Self) -> Self {
        let (lesser, mut greater) = if other.effect > self.effect {
            (self, other)
        } else {
            (other, self)
        };
        if greater.effect == Effect::RemovesRows && lesser.effect != Effect::RemovesRows {
            greater.effect = Effect::ReplacesRows;
        }
        greater
    }
}

impl TableState {
    /// Returns the state of a table that waits for its first snapshot.
    pub(crate) fn new(name: String, topic: String) -> Self {
        Self {
            name,
            topic,
            phase: Phase::Snapshot(Snapshot::default()),
            has_key: true,
            has_records: false,
            requests: 0,
            settings_hash: 0,
            divergence: None,
            lacks_topic: false,
            columns: ColumnHistory::default(),
        }
    }

    pub(crate) fn snapshot(&self) -> Option<&Snapshot> {
        match &self.phase {
            Phase::Snapshot(snapshot) => Some(snapshot),
            _ => None,
        }
    }

    pub(crate) fn pause(&self) -> Option<&Pause> {
        match &self.phase {
            Phase::Paused(pause) => Some(pause),
            _ => None,
        }
    }

    /// Returns whether the table's logged changes are written. Changes before the first chunk of
    /// the first snapshot are discarded, because the snapshot has their results.
    pub(crate) fn takes_changes(&self) -> bool {
        match &self.phase {
            Phase::Snapshot(_) => self.has_records,
            Phase::Streaming => true,
            Phase::Paused(_) => false,
        }
    }

    /// Applies `policy` to an unlogged change. Returns the marker to write before any more records.
    pub(crate) fn handle_unlogged(
        &mut self,
        change: UnloggedChange,
        policy: Policy,
    ) -> Option<Marker> {
        // A paused table is reloaded anyway when it resumes.
        if self.pause().is_some() {
            return None;
        }

        let is_first_snapshot = self.snapshot().is_some() && !self.has_records;
        if policy.may_reload || is_first_snapshot {
            return self.reload(change, policy);
        }

        if policy.allows_divergence || change.effect == Effect::AddsColumn {
            self.divergence = Some(change.cause);
        } else {
            self.phase = Phase::Paused(Pause {
                reason: format!("{}, and --auto-snapshot is off", change.cause),
                until: Remedy::SettingsChanged,
            });
        }
        None
    }

    /// Starts a snapshot from the first key, whatever the phase. Returns the marker to write before
    /// any more records.
    pub(crate) fn reload(&mut self, change: UnloggedChange, policy: Policy) -> Option<Marker> {
        if !self.has_records {
            self.divergence = None;
            self.phase = Phase::Snapshot(Snapshot::default());
            return None;
        }

        if policy.has_markers {
            self.divergence = None;
        } else if change.effect >= Effect::RemovesRows || !self.has_key {
            // Only a marker can remove the old rows, or keep rows without a key from repeating.
            self.divergence = Some(change.cause.clone());
            if change.effect == Effect::RemovesRows {
                return None;
            }
        }

        self.phase = Phase::Snapshot(Snapshot {
            cause: Some(change.cause),
            is_reload: policy.has_markers,
            ..Snapshot::default()
        });
        policy.has_markers.then_some(Marker::ReloadStart)
    }

    /// Starts the snapshot by which a paused table catches up. Returns the marker to write.
    pub(crate) fn resume(&mut self, policy: Policy) -> Option<Marker> {
        self.pause()?;
        let change = UnloggedChange::new("it was paused", Effect::ReplacesRows);
        self.reload(change, policy)
    }

    /// Records that `rows` more rows of the snapshot have been written.
    pub(crate) fn advance_snapshot(&mut self, rows: u64, remaining: Option<KeyRange>) {
        if let Phase::Snapshot(snapshot) = &mut self.phase {
            snapshot.rows += rows;
            snapshot.remaining = remaining;
            self.has_records = true;
        }
    }

    /// Ends the snapshot. Returns the marker to write after its last row.
    pub(crate) fn finish_snapshot(&mut self) -> Option<Marker> {
        let is_reload = self.snapshot()?.is_reload;
        self.phase = Phase::Streaming;
        self.has_records = true;
        is_reload.then_some(Marker::ReloadEnd)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: Policy = Policy {
        may_reload: true,
        allows_divergence: false,
        has_markers: true,
    };
    const WITHOUT_MARKERS: Policy = Policy {
        has_markers: false,
        ..DEFAULT
    };
    const MANUAL: Policy = Policy {
        may_reload: false,
        ..DEFAULT
    };

    fn new_table() -> TableState {
        TableState::new("public.orders".to_owned(), "shop.public.orders".to_owned())
    }

    fn streaming_table() -> TableState {
        let mut table = new_table();
        assert_eq!(table.finish_snapshot(), None);
        table
    }

    fn change(effect: Effect) -> UnloggedChange {
        UnloggedChange::new("it was altered", effect)
    }

    #[test]
    fn first_snapshot_covers_the_changes_before_its_first_chunk() {
        let mut table = new_table();
        assert!(!table.takes_changes());

        let marker = table.handle_unlogged(change(Effect::ReplacesRows), MANUAL);
        assert_eq!(marker, None);
        assert_eq!(table, new_table());

        table.advance_snapshot(10, None);
        assert!(table.takes_changes());
    }

    #[test]
    fn unlogged_change_reloads_between_markers() {
        let mut table = streaming_table();

        let marker = table.handle_unlogged(change(Effect::RemovesRows), DEFAULT);
        assert_eq!(marker, Some(Marker::ReloadStart));
        assert!(table.takes_changes());

        assert_eq!(table.finish_snapshot(), Some(Marker::ReloadEnd));
        assert_eq!(table, streaming_table());
    }

    #[test]
    fn unlogged_change_restarts_a_snapshot() {
        let mut table = new_table();
        let remaining = KeyRange {
            after: vec!["10".to_owned()],
            last: vec!["99".to_owned()],
        };
        table.advance_snapshot(10, Some(remaining));

        let marker = table.handle_unlogged(change(Effect::ChangesRows), DEFAULT);

        assert_eq!(marker, Some(Marker::ReloadStart));
        assert_eq!(table.snapshot().unwrap().remaining, None);
    }

    #[test]
    fn topic_without_markers_reports_the_rows_that_it_cannot_remove() {
        for (effect, is_read, is_diverged) in [
            (Effect::AddsColumn, true, false),
            (Effect::ChangesRows, true, false),
            (Effect::RemovesRows, false, true),
            (Effect::ReplacesRows, true, true),
        ] {
            let mut table = streaming_table();

            assert_eq!(table.handle_unlogged(change(effect), WITHOUT_MARKERS), None);
            assert_eq!(table.snapshot().is_some(), is_read, "{effect:?}");
            assert_eq!(table.finish_snapshot(), None);
            assert_eq!(table.divergence.is_some(), is_diverged, "{effect:?}");
        }
    }

    #[test]
    fn without_automatic_snapshots_the_table_pauses_and_later_reloads() {
        let mut table = streaming_table();
        table.handle_unlogged(change(Effect::AddsColumn), MANUAL);
        assert!(table.takes_changes());
        assert!(table.divergence.is_some());

        table.handle_unlogged(change(Effect::ChangesRows), MANUAL);
        assert!(!table.takes_changes());

        assert_eq!(table.resume(MANUAL), Some(Marker::ReloadStart));
        assert_eq!(table.divergence, None);
    }

    #[test]
    fn removed_and_changed_rows_combine_to_replaced_rows() {
        let combined = change(Effect::RemovesRows).combine(change(Effect::AddsColumn));
        assert_eq!(combined.effect, Effect::ReplacesRows);
    }
}
