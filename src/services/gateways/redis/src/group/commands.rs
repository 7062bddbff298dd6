//! The Redis commands `XGROUP` and `XACK`, and the lookup of a group that others share.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tailwater_client::OffsetQuery;

use super::ClaimRequest;
use super::log::{GroupLog, Turns};
use super::operation::{Change, Claim, ClaimTerms, Operation, Outcome, Progress};
use super::state::Group;
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::resp::Reply;
use crate::stream::{Cursor, EntryId, Snapshot, StreamName};
use crate::write::Destination;

/// The interval at which a consumer that gets nothing is recorded as seen. Each time is a write.
const SEEN_INTERVAL_MS: u64 = 10_000;

/// A group that existed when it was opened, and a snapshot of its stream.
pub(super) struct OpenGroup<'a> {
    user: &'a Arc<User>,
    stream_name: StreamName,
    name: Arc<str>,
    pub(super) stream: Snapshot<'a>,
    pub(super) log: GroupLog,
}

impl<'a> OpenGroup<'a> {
    pub(super) async fn open(
        user: &'a Arc<User>,
        stream_name: &StreamName,
        name: &Arc<str>,
    ) -> Result<Self> {
        let stream = Box::pin(Snapshot::take(user, stream_name));
        let log = Box::pin(GroupLog::open(user, stream_name));
        let (stream, log) = join(stream, log).await;
        let (Some(stream), Some(log)) = (stream?, log?) else {
            return Err(RedisError::no_group(stream_name, name));
        };

        let group = Self {
            user,
            stream_name: stream_name.clone(),
            name: Arc::clone(name),
            stream,
            log,
        };
        group.inspect(|_| ()).await?;
        Ok(group)
    }

    /// Calls `inspect` with the group's state.
    pub(super) async fn inspect<R>(&self, inspect: impl FnOnce(&Group) -> R) -> Result<R> {
        let stream_id = self.stream.topic_id();
        let log = &self.log;
        let found = log.with_state(|state| state.group(stream_id, &self.name).map(inspect));
        let found = found.await;
        found.ok_or_else(|| RedisError::no_group(&self.stream_name, &self.name))
    }

    pub(super) fn turns(&self) -> Arc<Turns> {
        self.log.turns(&self.name)
    }

    pub(super) async fn change(&self, change: Change) -> Result<Outcome> {
        let stream_id = self.stream.topic_id();
        let log = &self.log;
        log.change(self.user, &self.stream_name, stream_id, &self.name, change)
            .await
    }

    /// Records that a consumer has asked and got nothing, unless that is known well enough.
    pub(super) async fn see(&self, consumer: &Arc<str>) -> Result<()> {
        let seen_ms =
            self.inspect(|group| group.consumers.get(consumer).map(|known| known.seen_ms));
        let now_ms = tailwater_service::now_ms();
        let seen_ms = seen_ms.await?;
        if seen_ms.is_none_or(|seen_ms| seen_ms.abs_diff(now_ms) > SEEN_INTERVAL_MS) {
            let claim = Claim {
                consumer: Arc::clone(consumer),
                entries: Vec::new(),
                deleted: Vec::new(),
                terms: ClaimTerms::default(),
            };
            self.change(Change::Claim(claim)).await?;
        }
        Ok(())
    }
}

/// The place to which `XGROUP` sets a group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartId {
    /// The last delivered ID, or `None` for `$`.
    pub(crate) id: Option<EntryId>,
    pub(crate) entries_read: Option<i64>,
}

impl StartId {
    async fn resolve(self, stream: &Snapshot<'_>) -> Result<Progress> {
        let (cursor, last_id) = match self.id {
            Some(id) => {
                let checkpoint = Cursor::After(id).resolve(stream).await?;
                (checkpoint.map_or(Cursor::After(id), Cursor::At), id)
            }
            None => {
                // The entries that an open transaction hides are not new.
                let last = stream.checkpoint_at(stream.offsets.end).await?;
                let end = stream.look_up(OffsetQuery::HighWatermark).await?;
                if end > last.offset {
                    (Cursor::Offset(end), last.last_id)
                } else {
                    (Cursor::At(last), last.last_id)
                }
            }
        };
        Ok(Progress {
            cursor,
            last_id,
            entries_read: self.entries_read,
        })
    }
}

/// A command that changes one group.
pub(crate) struct GroupCommand {
    pub(crate) stream: StreamName,
    pub(crate) group: Arc<str>,
    pub(crate) action: GroupAction,
}

/// A subcommand of `XGROUP`, or a claim.
pub(crate) enum GroupAction {
    Create { start: StartId, may_create: bool },
    SetId(StartId),
    Destroy,
    CreateConsumer(Arc<str>),
    DeleteConsumer(Arc<str>),
    Claim(ClaimRequest),
}

impl GroupCommand {
    pub(crate) async fn execute(self, user: &Arc<User>) -> Result<Reply> {
        if let GroupAction::Create { start, may_create } = self.action {
            return Box::pin(self.create(user, start, may_create)).await;
        }

        let opened = OpenGroup::open(user, &self.stream, &self.group).await;
        let is_missing = matches!(opened, Err(RedisError::NoGroup { .. }));
        if is_missing && !matches!(self.action, GroupAction::Claim(_)) {
            if user.find_topic("Read", &self.stream.topic).await?.is_none() {
                return Err(RedisError::NoStreamForGroup);
            }
            if matches!(self.action, GroupAction::Destroy) {
                return Ok(Reply::Integer(0));
            }
        }

        let group = opened?;
        let change = match self.action {
            GroupAction::Create { .. } => unreachable!("a creation has returned above"),
            GroupAction::Claim(request) => return Box::pin(request.execute(&group)).await,
            GroupAction::SetId(start) => {
                let progress = start.resolve(&group.stream).await?;
                group.change(Change::SetProgress(progress)).await?;
                return Ok(Reply::OK);
            }
            GroupAction::Destroy => Change::Destroy,
            GroupAction::CreateConsumer(consumer) => Change::CreateConsumer(consumer),
            GroupAction::DeleteConsumer(consumer) => Change::DeleteConsumer(consumer),
        };
        Ok(count_reply(Some(&group.change(change).await?)))
    }

    async fn create(&self, user: &Arc<User>, start: StartId, may_create: bool) -> Result<Reply> {
        // Read the state before the stream's ID, so that only an older stream's groups are dropped.
        let log = GroupLog::open(user, &self.stream).await?;
        let mut seen_stream_id = 0;
        if let Some(log) = &log {
            seen_stream_id = log.with_state(|state| state.stream_id).await;
        }

        let destination = Destination::Stream(self.stream.clone());
        destination
            .resolve(user, may_create, Duration::ZERO)
            .await?;
        let stream = Snapshot::take(user, &self.stream).await?;
        let stream = stream.ok_or(RedisError::NoStreamForGroup)?;
        let log = match log {
            Some(log) => log,
            None => GroupLog::create(user, &self.stream).await?,
        };

        let change = Change::Create {
            owner: user.caller.principal(),
            progress: start.resolve(&stream).await?,
            seen_stream_id,
        };
        log.change(user, &self.stream, stream.topic_id(), &self.group, change)
            .await?;
        Ok(Reply::OK)
    }
}

fn count_reply(outcome: Option<&Outcome>) -> Reply {
    match outcome {
        Some(Outcome::Count(count)) => Reply::Integer(*count as i64),
        _ => Reply::Integer(0),
    }
}

/// Consecutive `XACK` commands for one stream, which are written as one update.
pub(crate) struct Acknowledgements {
    pub(crate) stream: StreamName,
    operations: Vec<Operation>,
}

impl Acknowledgements {
    pub(crate) fn new(stream: StreamName, group: Arc<str>, ids: Vec<EntryId>) -> Self {
        let change = Change::Acknowledge(ids);
        Self {
            stream,
            operations: vec![Operation { group, change }],
        }
    }

    /// Adds later commands for the same stream.
    pub(crate) fn extend(&mut self, later: Self) {
        self.operations.extend(later.operations);
    }

    /// Returns the reply to each command. As in Redis, nothing is pending in a missing group.
    pub(crate) async fn execute(self, user: &Arc<User>) -> Vec<Reply> {
        let commands = self.operations.len();
        let outcomes = Box::pin(self.write(user)).await;
        let reply = |index: usize| match &outcomes {
            Ok(outcomes) => count_reply(outcomes.get(index).and_then(Option::as_ref)),
            Err(error) => Reply::Error(error.clone()),
        };
        (0..commands).map(reply).collect()
    }

    async fn write(self, user: &Arc<User>) -> Result<Vec<Option<Outcome>>> {
        let log = Box::pin(GroupLog::find(user, &self.stream));
        let topic = Box::pin(user.find_topic("Read", &self.stream.topic));
        let (log, topic) = join(log, topic).await;
        let (Some(log), Some(topic)) = (log?, topic?) else {
            return Ok(Vec::new());
        };
        self.stream.check(topic.partitions.len())?;

        let outcomes = log.update(user, &self.stream, topic.id.as_u128(), self.operations);
        Ok(outcomes.await?.into_iter().map(Result::ok).collect())
    }
}
