//! The Redis command `XREADGROUP`, which delivers new entries to a consumer, or repeats the
//! consumer's pending entries.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::commands::OpenGroup;
use super::log::{GroupLog, Turns};
use super::operation::{Change, Claim, ClaimTerms, Delivery, Outcome};
use crate::error::Result;
use crate::gateway::User;
use crate::reader::wait_for_growth;
use crate::resp::Reply;
use crate::stream::{Entries, EntryId, REPLY_BYTES_MAX, StreamName};

/// The most entries that one command gets from a stream, because their IDs must fit in one record.
pub(super) const ENTRIES_MAX: usize = 10_000;
/// The interval at which one blocked consumer of each group looks whether the group has been moved
/// or destroyed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of `XREADGROUP` in one stream.
pub(crate) struct GroupReader {
    pub(crate) stream: StreamName,
    pub(crate) group: Arc<str>,
    pub(crate) consumer: Arc<str>,
    /// The ID after which pending entries are repeated, or `None` for `>`.
    pub(crate) pending_after: Option<EntryId>,
    /// `false` with `NOACK`.
    pub(crate) needs_acknowledgement: bool,
    pub(crate) last_read: Option<LastRead>,
}

/// What a read has learned for the wait after it.
pub(crate) struct LastRead {
    log: GroupLog,
    turns: Arc<Turns>,
    stream_id: u128,
    end: i64,
}

impl GroupReader {
    /// Returns the key and the entries of each stream that has a reply.
    pub(crate) async fn read_all(
        readers: &mut [Self],
        user: &Arc<User>,
        count: usize,
    ) -> Result<Vec<[Reply; 2]>> {
        // Deliver nothing unless all groups exist.
        let mut groups = Vec::with_capacity(readers.len());
        for reader in &*readers {
            groups.push(OpenGroup::open(user, &reader.stream, &reader.group).await?);
        }

        let page_bytes = REPLY_BYTES_MAX / readers.len();
        let count = count.min(ENTRIES_MAX);
        let mut found = Vec::new();
        for (reader, group) in readers.iter_mut().zip(groups) {
            let read = match reader.pending_after {
                Some(id) => Box::pin(reader.repeat(&group, id, count, page_bytes)).await,
                None => Box::pin(reader.deliver(&group, count, page_bytes)).await,
            };
            match read {
                Ok(Some(entries)) => found.push([reader.stream.to_reply(), entries]),
                Ok(None) => {}
                Err(error) if found.is_empty() => return Err(error),
                // An error would hide the entries that have been delivered from other streams.
                Err(_) => break,
            }

            reader.last_read = Some(LastRead {
                turns: group.turns(),
                stream_id: group.stream.topic_id(),
                end: group.stream.offsets.end,
                log: group.log,
            });
        }
        Ok(found)
    }

    /// Delivers the next entries of the group, if there are any.
    async fn deliver(
        &self,
        group: &OpenGroup<'_>,
        count: usize,
        page_bytes: usize,
    ) -> Result<Option<Reply>> {
        let stream = &group.stream;
        let turns = group.turns();
        let _turn = turns.choosing.lock().await;

        // Each attempt that loses to another gateway offers more entries, so that it cannot starve.
        let mut offer_count = count;
        loop {
            let from = group.inspect(|state| state.progress.cursor).await?;
            let mut entries = Entries::default();
            if let Some(start) = from.resolve(stream).await? {
                let end = stream.offsets.end;
                entries = Entries::first(stream, start, end, offer_count, Some(page_bytes)).await?;
            }
            if entries.is_empty() {
                group.see(&self.consumer).await?;
                return Ok(None);
            }

            let delivery = Delivery {
                consumer: Arc::clone(&self.consumer),
                from,
                offered: entries.checkpoints(),
                count,
                needs_acknowledgement: self.needs_acknowledgement,
            };
            if let Outcome::Delivered(indexes) = group.change(Change::Deliver(delivery)).await?
                && !indexes.is_empty()
            {
                entries.keep(indexes);
                return Ok(Some(entries.into_reply(stream.user)));
            }
            offer_count = (offer_count * 4).min(ENTRIES_MAX);
        }
    }

    /// Returns the consumer's pending entries after an ID. One that has been deleted has no fields.
    async fn repeat(
        &self,
        group: &OpenGroup<'_>,
        after: EntryId,
        count: usize,
        page_bytes: usize,
    ) -> Result<Option<Reply>> {
        let pending = group.inspect(|state| {
            let later = state.pending(after..=EntryId::MAX, Some(&self.consumer));
            let later = later.filter(|entry| entry.id > after).take(count);
            Vec::from_iter(later.map(|entry| entry.location()))
        });
        let mut pending = pending.await?;
        let stored = Entries::at(&group.stream, &mut pending, Some(page_bytes)).await?;

        let mut existing = pending.clone();
        existing.retain(|entry| stored.contains(entry.offset));
        if existing.is_empty() {
            group.see(&self.consumer).await?;
        } else {
            // An entry that has just been claimed is still returned, as if the claim came second.
            let claim = Claim {
                consumer: Arc::clone(&self.consumer),
                entries: existing,
                deleted: Vec::new(),
                terms: ClaimTerms {
                    is_own_only: true,
                    ..ClaimTerms::default()
                },
            };
            group.change(Change::Claim(claim)).await?;
        }
        Ok(Some(stored.into_selection(group.stream.user, &pending)))
    }

    /// Waits until another read is due, and returns the group's turn. Only the consumer that has
    /// waited longest has the turn, so a new entry does not wake all consumers.
    pub(crate) async fn wait(&self, user: &User) -> Option<OwnedMutexGuard<()>> {
        let last = self.last_read.as_ref()?;
        let turn = Arc::clone(&last.turns.waiting).lock_owned().await;

        // The consumers with earlier turns may have taken entries since this one's last read.
        let taken = last.log.with_state(|state| {
            let group = state.group(last.stream_id, &self.group);
            group.map_or(0, |group| group.progress.cursor.offset())
        });
        let offset = taken.await.max(last.end);
        let growth = wait_for_growth(user, &self.stream, offset);
        _ = timeout(RECHECK_INTERVAL, growth).await;
        Some(turn)
    }
}
