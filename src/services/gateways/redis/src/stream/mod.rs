//! Redis streams on Kafka topics. A stream is one partition, and its entries are the committed
//! records.
//!
//! A command that reads a stream first takes a [`Snapshot`] of the partition's offsets. `XLEN`,
//! `XRANGE` and `XREVRANGE` then run as a [`Query`], and `XREAD` in a [`StreamReader`].

mod entry;
mod id;
mod length;
mod name;
mod range;
mod read;
mod snapshot;
#[cfg(test)]
mod tests;

pub(crate) use entry::{to_fields, to_record};
pub(crate) use id::{ReadStart, id_of, offset_range};
pub(crate) use length::LengthCache;
pub(crate) use name::StreamName;
pub(crate) use range::RangeQuery;
pub(crate) use read::{ReadRequest, StreamReader};
pub(crate) use snapshot::Snapshot;

use crate::error::Result;
use crate::resp::Reply;

/// A command that reads one stream without waiting.
pub(crate) enum Query {
    Length,
    Range(RangeQuery),
}

impl Query {
    /// Returns the reply to the query. `stream` is `None` if the stream does not exist.
    pub(crate) async fn execute(&self, stream: Option<&Snapshot<'_>>) -> Result<Reply> {
        match (self, stream) {
            (Self::Length, None) => Ok(Reply::Integer(0)),
            (Self::Length, Some(stream)) => length::count(stream).await.map(Reply::Integer),
            (Self::Range(_), None) => Ok(Reply::Array(Vec::new())),
            (Self::Range(range), Some(stream)) => range.execute(stream).await,
        }
    }
}
