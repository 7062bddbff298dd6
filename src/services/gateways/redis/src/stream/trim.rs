//! `XTRIM`, and the options `MAXLEN` and `MINID` of `XADD`. Trimming moves the partition's log
//! start offset with DeleteRecords. It may keep more entries than were asked for, but never fewer.

use tailwater_client::OffsetQuery;
use tailwater_security::Operation;
use tailwater_service::now_ms;

use super::{Added, Counter, EntryId, Snapshot, StreamName};
use crate::batch::write_batch;
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::resp::Reply;

/// An approximate `XTRIM` removes a multiple of this number of entries, as Redis does by default.
const TRIM_STEP: i64 = 100;
/// An approximate `XADD` trims only at one in this many offsets. The number is prime, so that a
/// regular pattern of other writers' records cannot take all of those offsets.
const TRIM_INTERVAL: i64 = 101;
/// The most offsets that trimming keeps in order to preserve the IDs of the remaining entries.
const KEPT_OFFSETS_MAX: i64 = 10_000;

/// The entries that a trim keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Threshold {
    Length(i64),
    MinId(EntryId),
}

/// The arguments of a trim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trim {
    pub(crate) threshold: Threshold,
    /// `~`.
    pub(crate) is_approximate: bool,
    /// The most entries to remove.
    pub(crate) limit: i64,
}

impl Trim {
    /// Checks the permissions, so that `XADD` can fail before it writes.
    pub(crate) async fn authorize(user: &User, topic: &str) -> Result<()> {
        user.require(Operation::Read, topic).await?;
        user.require(Operation::Delete, topic).await
    }

    /// Executes `XTRIM`, and returns the number of removed entries.
    pub(super) async fn execute(&self, stream: &mut Snapshot<'_>) -> Result<i64> {
        Self::authorize(stream.user, &stream.topic.name).await?;
        let step = if self.is_approximate { TRIM_STEP } else { 1 };
        self.remove(stream, step).await
    }

    /// Removes a multiple of `step` entries if it can, and returns their number.
    async fn remove(&self, stream: &mut Snapshot<'_>, step: i64) -> Result<i64> {
        // An entry counts even if compaction has removed it since, as after `XDEL` in Redis.
        let mut counter = Counter::ignoring_compaction(stream);
        let start = stream.offsets.start;
        let surplus = match self.threshold {
            Threshold::Length(length) => counter.count(stream.offsets.clone()).await? - length,
            Threshold::MinId(id) => {
                let kept = stream.seek(id.previous().unwrap_or(EntryId::MIN)).await?;
                counter.count(start..kept.offset).await?
            }
        };
        let surplus = surplus.min(self.limit) / step * step;
        if surplus <= 0 {
            return Ok(0);
        }

        let new_start = counter.skip(surplus).await?;
        let new_start = Box::pin(preserve_ids(stream, new_start)).await?;
        let removed = counter.count(start..new_start).await?;
        drop(counter);

        // The offset means nothing in a new stream of the same name. Tailwater rejects the request
        // in that case, and the check before it narrows the gap on other brokers.
        stream.check_exists().await?;
        let topic = &stream.topic;
        let mut client = stream.user.caller.client().await?;
        let trimming = client.trim_unless_replaced(topic, stream.partition, new_start);
        let trimmed = Box::pin(trimming).await;
        let log_start = stream.user.audited("Delete", &topic.name, trimmed)?;
        log_start.ok_or(RedisError::StreamDeleted)?;

        stream.offsets.start = new_start;
        Ok(removed)
    }

    /// Returns whether this trim removes all that an `earlier` one would.
    fn includes(&self, earlier: &Self) -> bool {
        let is_stricter = match (self.threshold, earlier.threshold) {
            (Threshold::Length(length), Threshold::Length(earlier)) => length <= earlier,
            (Threshold::MinId(id), Threshold::MinId(earlier)) => id >= earlier,
            _ => false,
        };
        is_stricter && self.limit == i64::MAX
    }
}

/// Returns a log start offset near `new_start` that changes no ID. It is lower if the next entry
/// has its time from an earlier record.
async fn preserve_ids(stream: &Snapshot<'_>, new_start: i64) -> Result<i64> {
    let time_ms = stream.checkpoint_at(new_start).await?.time_ms;

    let mut next_entry = None;
    let mut next = new_start;
    let mut width: i64 = 2;
    while next_entry.is_none() && next < stream.offsets.end {
        let mut window = next..next.saturating_add(width).min(stream.offsets.end);
        next_entry = stream.fetch(&mut window).await?.into_iter().next();
        next = window.start;
        width = width.saturating_mul(8);
    }
    let Some(next_entry) = next_entry else {
        return preserve_last_id(stream).await;
    };
    if next_entry.time_ms >= time_ms {
        return Ok(new_start);
    }

    let source = stream.first_at(time_ms).await?;
    let is_near = (new_start - KEPT_OFFSETS_MAX..new_start).contains(&source);
    Ok(if is_near { source } else { new_start })
}

/// Prepares the removal of all entries, and returns the new log start offset. Writes a placeholder
/// unless the clock, or a record beyond the snapshot, keeps later IDs from going back.
async fn preserve_last_id(stream: &Snapshot<'_>) -> Result<i64> {
    let end = stream.offsets.end;
    let last = stream.checkpoint_at(end).await?;
    let is_needed = last.follows_explicit_id() || last.time_ms > now_ms();
    if is_needed && stream.look_up(OffsetQuery::HighWatermark).await? == end {
        let records = vec![last.to_placeholder(stream.topic_id())];
        write_batch(
            stream.user,
            &stream.topic.name,
            Some(stream.partition),
            records,
        )
        .await?;
    }
    Ok(end)
}

struct DueTrim {
    trim: Trim,
    /// The stream's end after the `XADD`.
    end: i64,
}

/// The trims that consecutive `XADD` commands have asked for in one stream.
#[derive(Default)]
pub(crate) struct DueTrims {
    trims: Vec<DueTrim>,
}

impl DueTrims {
    /// Returns the reply to an `XADD`, and notes its trim if the entry has been written.
    pub(crate) fn acknowledge(
        &mut self,
        user: &User,
        outcome: Result<Added>,
        trim: Option<Trim>,
    ) -> Reply {
        let added = match outcome {
            Ok(added) => added,
            Err(error) => return Reply::Error(error),
        };
        user.client.count_in(1);
        if let Some(trim) = trim {
            self.push(trim, added);
        }
        added.id.into()
    }

    fn push(&mut self, trim: Trim, added: Added) {
        let end = added.offset + 1;
        if trim.is_approximate && end % TRIM_INTERVAL != 0 {
            return;
        }
        while self.trims.pop_if(|due| trim.includes(&due.trim)).is_some() {}
        self.trims.push(DueTrim { trim, end });
    }

    /// Performs the trims, and returns an offset below which the stream has no entries. A failure
    /// is only logged, because the entries have been written and the next trim makes up for it.
    pub(crate) async fn run(&mut self, user: &User, name: &StreamName) -> i64 {
        let trims = std::mem::take(&mut self.trims);
        if trims.is_empty() {
            return 0;
        }

        let log_start = Box::pin(run_all(user, name, trims)).await;
        log_start.unwrap_or_else(|error| {
            // Log ever more rarely, because a client can cause a failure with each command.
            let failures = user.gateway.metrics.trim_failures.inc() + 1;
            if failures.is_power_of_two() {
                tracing::warn!(topic = %name.topic, %error, failures, "cannot trim a Redis stream");
            }
            0
        })
    }
}

/// Performs trims in order, and returns the new log start offset.
async fn run_all(user: &User, name: &StreamName, trims: Vec<DueTrim>) -> Result<i64> {
    let Some(mut stream) = Snapshot::take(user, name).await? else {
        return Ok(0);
    };

    let stable_end = stream.offsets.end;
    for DueTrim { trim, end } in trims {
        stream.offsets.end = end.min(stable_end);
        if !stream.offsets.is_empty() {
            trim.remove(&mut stream, 1).await?;
        }
    }
    Ok(stream.offsets.start)
}
