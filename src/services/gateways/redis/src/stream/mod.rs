//! Redis streams on Kafka topics. A stream is one partition, and its entries are the committed
//! records. `name` maps a key to its topic, and `checkpoint` explains how records get their IDs.
//!
//! A command that reads a stream first takes a [`Snapshot`] of the partition's offsets. Most
//! commands then run as a [`Query`], and `XREAD` in a [`StreamReader`]. `XADD` is in `append`.

mod append;
mod checkpoint;
mod entry;
mod id;
mod keyspace;
mod length;
mod name;
mod range;
mod read;
mod seek;
mod snapshot;
#[cfg(test)]
mod tests;
mod trim;

pub(crate) use append::{Added, NewEntry, append};
pub(crate) use checkpoint::{Checkpoint, StoredEntry};
pub(crate) use entry::{to_fields, to_record};
pub(crate) use id::{EntryId, NewId, id_range};
pub(crate) use keyspace::{count_existing, delete_streams};
pub(crate) use length::{Counter, Spans};
pub(crate) use name::StreamName;
pub(crate) use range::{Entries, EntryLocation, REPLY_BYTES_MAX, RangeQuery};
pub(crate) use read::{ReadStart, StreamReader};
pub(crate) use seek::{Checkpoints, Cursor};
pub(crate) use snapshot::Snapshot;
pub(crate) use trim::{DueTrims, Threshold, Trim};

use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::group::Inspection;
use crate::resp::Reply;

/// A command that works on a snapshot of one stream, without waiting.
pub(crate) enum Query {
    Length,
    Range(RangeQuery),
    Trim(Trim),
    /// `EXISTS` with one key, in a transaction.
    Exists,
    Type,
    /// `TTL` or `PTTL`.
    TimeToLive,
    /// `XINFO` or `XPENDING`.
    Inspect(Inspection),
}

impl Query {
    /// Looks up a stream, and returns the reply to the query. If the stream is deleted meanwhile,
    /// the query counts as having run right after the deletion.
    pub(crate) async fn run(&self, user: &User, name: &StreamName) -> Result<Reply> {
        let mut stream = Box::pin(Snapshot::take(user, name)).await?;
        let outcome = Box::pin(self.execute(name, stream.as_mut())).await;

        if outcome.is_err()
            && let Some(stream) = &stream
            && let Err(RedisError::StreamDeleted) = stream.check_exists().await
        {
            return Box::pin(self.execute(name, None)).await;
        }
        outcome
    }

    /// Returns the reply to the query. `stream` is `None` if the stream does not exist.
    pub(crate) async fn execute(
        &self,
        name: &StreamName,
        stream: Option<&mut Snapshot<'_>>,
    ) -> Result<Reply> {
        match (self, stream) {
            (Self::Length | Self::Trim(_), None) => Ok(Reply::Integer(0)),
            (Self::Length, Some(stream)) => {
                let mut counter = Counter::new(stream).await?;
                let length = counter.count(stream.offsets.clone()).await?;
                Ok(Reply::Integer(length))
            }
            (Self::Range(_), None) => Ok(Reply::Array(Vec::new())),
            (Self::Range(range), Some(stream)) => Box::pin(range.execute(stream)).await,
            (Self::Trim(trim), Some(stream)) => {
                Box::pin(trim.execute(stream)).await.map(Reply::Integer)
            }
            (Self::Exists, stream) => Ok(Reply::Integer(i64::from(stream.is_some()))),
            (Self::Type, None) => Ok(Reply::Status("none")),
            (Self::Type, Some(_)) => Ok(Reply::Status("stream")),
            // These are Redis's codes for a missing key, and for a key that does not expire.
            (Self::TimeToLive, None) => Ok(Reply::Integer(-2)),
            (Self::TimeToLive, Some(_)) => Ok(Reply::Integer(-1)),
            (Self::Inspect(inspection), stream) => {
                Box::pin(inspection.execute(name, stream.as_deref())).await
            }
        }
    }
}
