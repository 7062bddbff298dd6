//! The Redis command `XREAD`, which returns the new entries of several streams.

use tailwater_client::OffsetQuery;
use tailwater_feed::RETRY_PAUSE;
use tokio::time::sleep;

use super::{Cursor, Entries, EntryId, REPLY_BYTES_MAX, Snapshot, StreamName};
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::reader::wait_for_growth;
use crate::resp::Reply;

/// The place in a stream at which `XREAD` starts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadStart {
    Cursor(Cursor),
    /// `$`: only entries that are added later.
    End,
    /// `+`: the last existing entry.
    LastEntry,
}

impl ReadStart {
    pub(crate) fn parse(id: &[u8]) -> Result<Self> {
        match id {
            b"$" => Ok(Self::End),
            b"+" => Ok(Self::LastEntry),
            b">" => Err(RedisError::Invalid(
                "The > ID can be specified only when calling XREADGROUP",
            )),
            id => Ok(Self::Cursor(Cursor::After(EntryId::parse(id)?))),
        }
    }
}

/// The progress of `XREAD` in one stream.
pub(crate) struct StreamReader {
    pub(crate) name: StreamName,
    pub(crate) start: ReadStart,
    /// The ID of the topic, if it existed at the last read.
    topic_id: Option<u128>,
    /// The stream's end at the last read.
    end: i64,
}

impl StreamReader {
    pub(crate) fn new(name: StreamName, start: ReadStart) -> Self {
        Self {
            name,
            start,
            topic_id: None,
            end: 0,
        }
    }

    /// Returns the key and the next entries of each stream that has any.
    pub(crate) async fn read_all(
        readers: &mut [Self],
        user: &User,
        count: usize,
    ) -> Result<Vec<[Reply; 2]>> {
        let page_bytes = REPLY_BYTES_MAX / readers.len();
        let mut found = Vec::new();
        for reader in readers {
            let entries = match reader.read(user, count, page_bytes).await {
                Err(RedisError::StreamDeleted) => continue,
                entries => entries?,
            };
            if !entries.is_empty() {
                found.push([reader.name.to_reply(), entries.into_reply(user)]);
            }
        }
        Ok(found)
    }

    /// Returns the next entries. If there are none, the next call continues where this one has
    /// ended.
    async fn read(&mut self, user: &User, count: usize, page_bytes: usize) -> Result<Entries> {
        let stream = Snapshot::take(user, &self.name).await?;

        // All entries of a missing or recreated stream are new, unless the client has named an ID.
        let topic_id = stream.as_ref().map(Snapshot::topic_id);
        let is_replaced = self.topic_id.is_some() && self.topic_id != topic_id;
        let has_id = matches!(self.start, ReadStart::Cursor(Cursor::After(_)));
        if (is_replaced || stream.is_none()) && !has_id {
            self.start = ReadStart::Cursor(Cursor::Offset(0));
        }
        self.topic_id = topic_id;

        let Some(stream) = stream else {
            return Ok(Entries::default());
        };
        self.end = stream.offsets.end;

        match self.start {
            ReadStart::End => {
                // Start at the high watermark, not at the snapshot's end. An open transaction can
                // hide entries between the two, and those are not new.
                let offset = stream.look_up(OffsetQuery::HighWatermark).await?;
                self.start = ReadStart::Cursor(Cursor::Offset(offset));
                Ok(Entries::default())
            }
            ReadStart::LastEntry => {
                self.start = ReadStart::Cursor(Cursor::Offset(self.end));
                Entries::last(&stream, stream.offsets.clone(), 1).await
            }
            ReadStart::Cursor(cursor) => {
                let Some(mut start) = cursor.resolve(&stream).await? else {
                    return Ok(Entries::default());
                };
                let entries = Entries::first(&stream, start, self.end, count, Some(page_bytes));
                let entries = entries.await?;

                // Move to the end of the snapshot. That matters only if there were no entries,
                // because any entry ends the command.
                start.offset = start.offset.max(self.end);
                self.start = ReadStart::Cursor(Cursor::At(start));
                Ok(entries)
            }
        }
    }

    /// Waits until another read is due.
    pub(crate) async fn wait(&self, user: &User) {
        match self.topic_id {
            Some(_) => wait_for_growth(user, &self.name, self.end).await,
            None => sleep(RETRY_PAUSE).await,
        }
    }
}
