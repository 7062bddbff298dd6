//! The checks that a row keeps its key, and each key its partition.
//!
//! If a key moved, an older row could arrive after the key's delete, and a table has no place for
//! the time of a delete.

use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use tailwater_jobs::{Admission, JobContext, JobError, Partitioners};
use tailwater_service::lock;
use tailwater_source::{Offsets, Record, SourceError, TopicReader};
use tailwater_table::Change;

use super::Merger;
use crate::committer::KEY_STATE_PROPERTY;
use crate::error::{OrFatal, Result, with_locked};

/// The names of a primary key's columns, if they are known.
pub(super) type KeyColumns = Option<String>;

/// The value of [`KEY_STATE_PROPERTY`].
#[derive(Default, Serialize, Deserialize)]
pub(super) struct KeyState {
    /// `None` if keys may move between partitions, which are then ordered by timestamp.
    pub partitioners: Option<Partitioners>,
    /// The primary key's columns in the change events since the last TRUNCATE.
    columns: KeyColumns,
}

impl KeyState {
    /// Accepts any primary key next, because the table's rows are being replaced.
    pub(super) fn forget_columns(&mut self) {
        self.columns = None;
    }

    /// Fails if a change has another primary key than the table's rows, which it would never
    /// replace.
    pub(super) fn check_columns(&mut self, change: &Change, columns: Option<&str>) -> Result<()> {
        if *change == Change::Truncate {
            self.forget_columns();
        }
        let Some(new) = columns else {
            return Ok(());
        };

        let old = self.columns.get_or_insert_with(|| new.to_owned());
        if old == new {
            return Ok(());
        }
        Err(JobError::Fatal(format!(
            "the primary key has changed from ({old:.200}) to ({new:.200}) without a reload or a \
             TRUNCATE, so old rows would remain; create a sink with a new table and --start \
             latest, and then take a new snapshot"
        )))
    }
}

/// Returns the error for a moved key. No error policy applies, because skipping would lose most
/// later changes too.
pub(super) fn moved(subject: &str) -> JobError {
    JobError::Fatal(format!(
        "cannot merge {subject}: {}. If each key's timestamps ascend, set --order-by-timestamp; \
         otherwise write the rows to a new topic and table",
        Partitioners::REASON
    ))
}

/// Fails if the record's key may have moved, unless the merge orders by timestamp. Blocks.
pub(super) fn admit(merger: &mut Merger, partition: i32, record: &Record) -> Result<()> {
    let Some(partitioners) = &mut merger.keys.partitioners else {
        return Ok(());
    };
    let Some(key) = &record.key else {
        return Ok(());
    };

    let framing = merger.decoder.key_framing(record)?;
    if partitioners.admit(partition, key, &framing) == Admission::Rejected {
        let topic = &merger.options.topic;
        let offset = record.offset;
        return Err(moved(&format!("{topic}-{partition} at offset {offset}")));
    }
    Ok(())
}

/// Continues with the state that is `stored` in a table. If a merge by timestamp has written the
/// table, it has no partitioners, and the retained records before `committed` are read again.
pub(crate) async fn restore_key_state(
    merger: &Arc<Mutex<Merger>>,
    stored: &str,
    committed: &Offsets,
    context: &JobContext,
    may_move: bool,
) -> Result<()> {
    let partitions = &context.topic.partitions;
    let mut state = if committed.is_empty() || stored.is_empty() {
        KeyState::default()
    } else {
        serde_json::from_str(stored)
            .or_fatal(&format!("read table property {KEY_STATE_PROPERTY}"))?
    };

    let mut must_read = false;
    if may_move {
        state.partitioners = None;
    } else if state.partitioners.is_none() {
        let has_rows = !committed.is_empty();
        if has_rows && partitions.len() == 1 {
            state.partitioners = Some(Partitioners::single());
        } else {
            state.partitioners = Some(Partitioners::new(partitions.len()));
            must_read = has_rows;
        }
    }
    lock(merger).keys = state;

    if must_read {
        admit_retained(merger, committed, context).await?;
    }
    Ok(())
}

/// Checks the keys of the retained records before `committed`.
async fn admit_retained(
    merger: &Arc<Mutex<Merger>>,
    committed: &Offsets,
    context: &JobContext,
) -> Result<()> {
    let mut reader = TopicReader::new(context.connect().await?, &context.topic);
    for (partition, retained) in &context.topic.partitions {
        let end = committed.get(partition).copied().unwrap_or(0);
        reader.assign(*partition, retained.start..end.min(retained.end));
    }

    // If retention overtakes the reader, the next attempt starts further on.
    let retriable = |error: SourceError| JobError::Unavailable(error.to_string());
    while let Some(chunk) = reader.next().await.map_err(retriable)? {
        with_locked(merger, move |merger| {
            for record in &chunk.records {
                admit(merger, chunk.partition, record)?;
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
