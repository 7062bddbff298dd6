//! The Redis commands `XINFO` and `XPENDING`, which describe a stream and its groups.

use std::ops::RangeInclusive;
use std::sync::Arc;

use tailwater_service::now_ms;

use super::log::GroupLog;
use super::operation::Progress;
use super::state::{Consumer, Group};
use crate::error::{RedisError, Result};
use crate::memory::PeakReservation;
use crate::resp::Reply;
use crate::stream::{Counter, Entries, EntryId, Snapshot, StreamName};

/// The fields of a reply, in order.
type Fields = Vec<(&'static str, Reply)>;

/// A command that describes a stream or its groups.
pub(crate) enum Inspection {
    Stream,
    /// `XINFO STREAM FULL`, with the most items in each list.
    FullStream(usize),
    Groups,
    Consumers(Arc<str>),
    PendingSummary(Arc<str>),
    Pending(Arc<str>, PendingQuery),
}

/// The arguments of `XPENDING` that select entries.
pub(crate) struct PendingQuery {
    pub(crate) ids: RangeInclusive<EntryId>,
    pub(crate) count: usize,
    pub(crate) min_idle_ms: u64,
    pub(crate) consumer: Option<Arc<str>>,
}

impl Inspection {
    pub(crate) async fn execute(
        &self,
        name: &StreamName,
        stream: Option<&Snapshot<'_>>,
    ) -> Result<Reply> {
        let Some(stream) = stream else {
            return Err(match self {
                Self::PendingSummary(group) | Self::Pending(group, _) => {
                    RedisError::no_group(name, group)
                }
                _ => RedisError::Invalid("no such key"),
            });
        };
        let groups = Groups {
            log: GroupLog::open(stream.user, name).await?,
            stream,
            name,
        };

        match self {
            Self::Stream => groups.describe_stream().await,
            Self::FullStream(count) => groups.describe_full_stream(*count).await,
            Self::Groups => groups.describe_all(summarize_group).await,
            Self::Consumers(group) => groups.describe(group, list_consumers).await,
            Self::PendingSummary(group) => groups.describe(group, summarize_pending).await,
            Self::Pending(group, query) => groups.describe(group, |state| query.list(state)).await,
        }
    }
}

/// A group's fields, apart from those that depend on the stream.
struct GroupFields {
    before_lag: Fields,
    after_lag: Fields,
}

/// The groups of a stream that exists.
struct Groups<'a> {
    log: Option<GroupLog>,
    stream: &'a Snapshot<'a>,
    name: &'a StreamName,
}

impl Groups<'_> {
    async fn describe(&self, name: &str, describe: impl FnOnce(&Group) -> Reply) -> Result<Reply> {
        let missing = || RedisError::no_group(self.name, name);
        let log = self.log.as_ref().ok_or_else(missing)?;
        let stream_id = self.stream.topic_id();
        let found = log.with_state(|state| state.group(stream_id, name).map(describe));
        found.await.ok_or_else(missing)
    }

    /// Returns the result of `describe` for each group.
    async fn map<R>(&self, describe: impl Fn(&str, &Group) -> R) -> Vec<R> {
        let Some(log) = &self.log else {
            return Vec::new();
        };
        let stream_id = self.stream.topic_id();
        let described = log.with_state(move |state| {
            let groups = state.groups(stream_id);
            groups.map(|(name, group)| describe(name, group)).collect()
        });
        described.await
    }

    /// Lists the groups with their lag, which is the number of entries that they have yet to get.
    async fn describe_all(&self, describe: impl Fn(&Group) -> GroupFields) -> Result<Reply> {
        let groups = self.map(move |name, group| (text(name), group.progress, describe(group)));
        let groups = groups.await;

        // The lists can be long, and are held while the lags are counted.
        let lists = groups.iter().flat_map(|(_, _, fields)| &fields.after_lag);
        let bytes: usize = lists.map(|(_, list)| list.unreserved_bytes()).sum();
        let mut memory = PeakReservation::default();
        memory.cover(&self.stream.user.caller, bytes + size_of_val(&groups[..]))?;

        let mut counter = Counter::new(self.stream).await?;
        let mut replies = Vec::with_capacity(groups.len());
        for (name, progress, described) in groups {
            let Progress {
                cursor,
                last_id,
                entries_read,
            } = progress;
            let lag = match cursor.resolve(self.stream).await? {
                Some(next) => counter.count(next.offset..self.stream.offsets.end).await?,
                None => 0,
            };

            let mut fields = vec![("name", name)];
            fields.extend(described.before_lag);
            fields.extend([
                ("last-delivered-id", last_id.into()),
                (
                    "entries-read",
                    entries_read.map_or(Reply::NullBulk, Reply::Integer),
                ),
                ("lag", Reply::Integer(lag)),
            ]);
            fields.extend(described.after_lag);
            replies.push(Reply::fields(fields));
        }
        Ok(Reply::Array(replies))
    }

    /// Returns the fields with which both forms of `XINFO STREAM` begin.
    async fn stream_fields(&self, first: &Entries) -> Result<Fields> {
        let offsets = &self.stream.offsets;
        let mut counter = Counter::new(self.stream).await?;
        let length = counter.count(offsets.clone()).await?;
        let last_id = self.stream.checkpoint_at(offsets.end).await?.last_id;
        let first_id = first.checkpoints().first().map(|after| after.last_id);

        // Clients expect the sizes of Redis's radix tree, which a log does not have.
        Ok(vec![
            ("length", Reply::Integer(length)),
            ("radix-tree-keys", Reply::Integer(0)),
            ("radix-tree-nodes", Reply::Integer(0)),
            ("last-generated-id", last_id.into()),
            ("max-deleted-entry-id", EntryId::MIN.into()),
            ("entries-added", Reply::Integer(offsets.end)),
            (
                "recorded-first-entry-id",
                first_id.unwrap_or_default().into(),
            ),
        ])
    }

    async fn first_entries(&self, count: usize) -> Result<Entries> {
        let offsets = &self.stream.offsets;
        let start = self.stream.checkpoint_at(offsets.start).await?;
        Entries::first(self.stream, start, offsets.end, count, None).await
    }

    async fn describe_stream(&self) -> Result<Reply> {
        let first = self.first_entries(1).await?;
        let last = Entries::last(self.stream, self.stream.offsets.clone(), 1).await?;
        let groups = self.map(|_, _| ()).await.len();

        let mut fields = self.stream_fields(&first).await?;
        fields.extend([
            ("groups", integer(groups)),
            ("first-entry", first.into_single()),
            ("last-entry", last.into_single()),
        ]);
        Ok(Reply::fields(fields))
    }

    async fn describe_full_stream(&self, count: usize) -> Result<Reply> {
        let entries = self.first_entries(count).await?;
        let mut fields = self.stream_fields(&entries).await?;
        let groups = self.describe_all(move |group| detail_group(group, count));
        let groups = groups.await?;

        fields.extend([
            ("entries", entries.into_reply(self.stream.user)),
            ("groups", groups),
        ]);
        Ok(Reply::fields(fields))
    }
}

fn text(name: &str) -> Reply {
    Reply::bulk(name.to_owned())
}

fn integer(number: impl TryInto<i64>) -> Reply {
    Reply::Integer(number.try_into().unwrap_or(i64::MAX))
}

fn summarize_group(group: &Group) -> GroupFields {
    GroupFields {
        before_lag: vec![
            ("consumers", integer(group.consumers.len())),
            ("pending", integer(group.holders.len())),
        ],
        after_lag: Vec::new(),
    }
}

fn detail_group(group: &Group, count: usize) -> GroupFields {
    let pending = group.pending(EntryId::MIN..=EntryId::MAX, None).take(count);
    let pending = pending.map(|entry| {
        Reply::Array(vec![
            entry.id.into(),
            text(entry.consumer),
            integer(entry.pending.delivered_ms),
            integer(entry.pending.deliveries),
        ])
    });
    let consumers = group.consumers.iter();
    let consumers = consumers.map(|(name, consumer)| detail_consumer(name, consumer, count));

    GroupFields {
        before_lag: Vec::new(),
        after_lag: vec![
            ("pel-count", integer(group.holders.len())),
            ("pending", Reply::Array(pending.collect())),
            ("consumers", Reply::Array(consumers.collect())),
        ],
    }
}

fn detail_consumer(name: &str, consumer: &Consumer, count: usize) -> Reply {
    let pending = consumer.pending.iter().take(count).map(|(id, pending)| {
        Reply::Array(vec![
            (*id).into(),
            integer(pending.delivered_ms),
            integer(pending.deliveries),
        ])
    });
    let active_time = consumer.active_ms.map_or(Reply::Integer(-1), integer);
    Reply::fields(vec![
        ("name", text(name)),
        ("seen-time", integer(consumer.seen_ms)),
        ("active-time", active_time),
        ("pel-count", integer(consumer.pending.len())),
        ("pending", Reply::Array(pending.collect())),
    ])
}

fn list_consumers(group: &Group) -> Reply {
    let now_ms = now_ms();
    let since = |time_ms| integer(now_ms.saturating_sub(time_ms));
    let consumers = group.consumers.iter().map(|(name, consumer)| {
        let inactive = consumer.active_ms.map_or(Reply::Integer(-1), since);
        Reply::fields(vec![
            ("name", text(name)),
            ("pending", integer(consumer.pending.len())),
            ("idle", since(consumer.seen_ms)),
            ("inactive", inactive),
        ])
    });
    Reply::Array(consumers.collect())
}

/// Returns the number of pending entries, their least and greatest ID, and each consumer's number.
fn summarize_pending(group: &Group) -> Reply {
    let to_reply = |id: Option<&EntryId>| id.map_or(Reply::NullBulk, |id| (*id).into());
    let mut holders = Vec::new();
    for (name, consumer) in &group.consumers {
        if !consumer.pending.is_empty() {
            let count = Reply::bulk(consumer.pending.len().to_string());
            holders.push(Reply::Array(vec![text(name), count]));
        }
    }

    Reply::Array(vec![
        integer(group.holders.len()),
        to_reply(group.holders.keys().next()),
        to_reply(group.holders.keys().next_back()),
        if holders.is_empty() {
            Reply::NullArray
        } else {
            Reply::Array(holders)
        },
    ])
}

impl PendingQuery {
    fn list(&self, group: &Group) -> Reply {
        let now_ms = now_ms();
        let pending = group.pending(self.ids.clone(), self.consumer.as_deref());
        let idle = pending.filter(|entry| entry.pending.idle_ms(now_ms) >= self.min_idle_ms);
        let entries = idle.take(self.count).map(|entry| {
            Reply::Array(vec![
                entry.id.into(),
                text(entry.consumer),
                integer(entry.pending.idle_ms(now_ms)),
                integer(entry.pending.deliveries),
            ])
        });
        Reply::Array(entries.collect())
    }
}
