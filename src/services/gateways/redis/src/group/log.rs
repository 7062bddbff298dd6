//! The topic that stores a stream's consumer groups, and the gateway's copy of their state.
//!
//! A [`Replica`] has applied the topic's records up to some offset. A query first brings it to the
//! topic's end. An update is appended first, and then applied after the records that precede it.
//! Nothing is read back while only one gateway writes.
//!
//! When the log has outgrown the state, the gateway that notices appends a snapshot, and then
//! deletes the records that the snapshot replaces. A replica that lacks deleted records starts
//! again from a snapshot, so loading costs about the size of the state.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::BoxFuture;
use tailwater_client::{OffsetQuery, Record, Topic};
use tailwater_security::Operation as Permission;
use tailwater_service::{MemoryReservation, ServiceError, lock, now_ms, resize_memory};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, oneshot};

use super::operation::{Change, Operation, Outcome, Rejection, Update};
use super::record::{LogRecord, SnapshotCollector, encode_snapshot, encode_update};
use super::state::State;
use crate::batch::{Job, submit, write_batch};
use crate::cache::LogId;
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::memory::PeakReservation;
use crate::stream::{Snapshot, StoredEntry, StreamName};

/// The configuration of a groups' topic. Only a gateway knows which records can be deleted.
const TOPIC_CONFIGS: &[(&str, &str)] = &[
    ("cleanup.policy", "delete"),
    ("retention.ms", "-1"),
    ("retention.bytes", "-1"),
    ("segment.bytes", "8388608"),
    ("max.message.bytes", "2097152"),
];
const UPDATE_BYTES_MAX: usize = 1 << 20;
/// A snapshot is due when the updates since the last one exceed the state's size by this much.
const SNAPSHOT_SLACK_BYTES: usize = 256 << 10;

/// The result of each operation of an update.
pub(super) type Outcomes = Vec<Result<Outcome, Rejection>>;

/// The state that the records before `next_offset` have built.
#[derive(Default)]
struct Replica {
    state: State,
    next_offset: i64,
    /// The size of the updates since the last snapshot.
    update_bytes: usize,
    /// The principal that has used the replica last, and in whose share of the memory it counts.
    principal: String,
    memory: Option<MemoryReservation>,
}

impl Replica {
    fn apply(&mut self, update: &Update, record: &Record) -> Outcomes {
        self.next_offset += 1;
        self.update_bytes += record.bytes();
        self.state.apply(update)
    }

    /// Reserves the memory for the state and `growth` more bytes.
    fn reserve(&mut self, user: &User, growth: usize) -> Result<()> {
        let principal = user.caller.principal();
        if self.principal != principal {
            self.memory = None;
            self.principal = principal;
        }

        // If the user's share is used up, make room by evicting its other replicas.
        let bytes = self.state.bytes + growth;
        if resize_memory(&self.principal, &mut self.memory, bytes).is_err() {
            let replicas = &user.gateway.replicas;
            replicas.evict_if(|shared| SharedReplica::is_idle_for(shared, &self.principal));
            resize_memory(&self.principal, &mut self.memory, bytes)?;
        }
        Ok(())
    }

    /// Applies the records below `end`, or more.
    async fn catch_up(&mut self, log: &mut Snapshot<'_>, end: i64) -> Result<()> {
        while self.next_offset < end {
            // The state can exceed its reservation by at most one fetch, or one snapshot.
            self.reserve(log.user, 0)?;
            let mut window = self.next_offset..end;
            for entry in log.fetch(&mut window).await? {
                if entry.offset != self.next_offset {
                    break;
                }
                match (decode(log, &entry)?, &entry.record) {
                    (LogRecord::Update(update), Ok(record)) => _ = self.apply(&update, record),
                    _ => {
                        self.next_offset += 1;
                        self.update_bytes = 0;
                    }
                }
            }

            // The log has no gaps, except where a snapshot has replaced its start.
            if self.next_offset < window.start {
                Box::pin(self.load_snapshot(log)).await?;
            }
        }
        Ok(())
    }

    /// Replaces the state with a snapshot from which the remaining records continue.
    async fn load_snapshot(&mut self, log: &mut Snapshot<'_>) -> Result<()> {
        log.refresh().await?;
        let mut window = log.offsets.clone();
        let mut collector = SnapshotCollector::default();
        let mut memory = PeakReservation::default();
        while self.next_offset < log.offsets.start && !window.is_empty() {
            for entry in log.fetch(&mut window).await? {
                if let LogRecord::Chunk(chunk) = decode(log, &entry)?
                    && let Some(snapshot) = collector.add(&chunk, log.offsets.start)
                    && snapshot.offset <= entry.offset
                {
                    let state = State::decode(&snapshot.json);
                    self.state = state.map_err(|_| damaged(log, entry.offset))?;
                    self.next_offset = snapshot.offset;
                    return Ok(());
                }
            }
            memory.cover(&log.user.caller, collector.bytes)?;
        }

        // A newer snapshot may have replaced the log meanwhile. The caller then tries again.
        if log.look_up(OffsetQuery::Earliest).await? > log.offsets.start {
            return Ok(());
        }
        Err(damaged(log, self.next_offset))
    }
}

fn decode(log: &Snapshot<'_>, entry: &StoredEntry) -> Result<LogRecord> {
    if let Ok(record) = &entry.record {
        LogRecord::check_format(record).map_err(|reason| RedisError::NewerGroups {
            topic: log.topic.name.to_string(),
            reason,
        })?;
    }

    let decoded = entry.record.as_ref().ok().and_then(LogRecord::decode);
    decoded.ok_or_else(|| damaged(log, entry.offset))
}

fn damaged(log: &Snapshot<'_>, offset: i64) -> RedisError {
    RedisError::DamagedGroups {
        topic: log.topic.name.to_string(),
        offset,
    }
}

/// The locks by which the consumers of one group take turns within a gateway. They only avoid
/// wasted work, because the log decides.
#[derive(Default)]
pub(super) struct Turns {
    /// The turn to choose entries.
    pub(super) choosing: AsyncMutex<()>,
    /// The turn to be woken by new entries.
    pub(super) waiting: Arc<AsyncMutex<()>>,
}

/// The replica that all connections of a gateway share.
#[derive(Default)]
pub(crate) struct SharedReplica {
    replica: AsyncMutex<Replica>,
    turns: Mutex<HashMap<Arc<str>, Weak<Turns>>>,
}

impl SharedReplica {
    fn is_idle_for(shared: &Arc<Self>, principal: &str) -> bool {
        let replica = shared.replica.try_lock();
        Arc::strong_count(shared) == 1 && replica.is_ok_and(|held| held.principal == principal)
    }
}

/// A user's access to the groups of one stream.
#[derive(Clone)]
pub(super) struct GroupLog {
    topic: Arc<Topic>,
    shared: Arc<SharedReplica>,
}

impl GroupLog {
    /// Looks up the topic. Returns `None` if no group has ever been created.
    pub(super) async fn find(user: &User, stream: &StreamName) -> Result<Option<Self>> {
        let name = stream.groups_topic();
        user.require(Permission::Read, &stream.topic).await?;
        user.require(Permission::Read, &name).await?;
        let topic = user.find_topic("Read", &name).await?;
        Ok(topic.map(|topic| Self::new(user, topic)))
    }

    /// Looks up the topic, and brings the replica up to date.
    pub(super) async fn open(user: &User, stream: &StreamName) -> Result<Option<Self>> {
        let Some(log) = Self::find(user, stream).await? else {
            return Ok(None);
        };

        let mut snapshot = Snapshot::empty(user, Arc::clone(&log.topic), 0);
        let end = snapshot.look_up(OffsetQuery::Latest).await?;
        let mut replica = log.lock().await;
        Box::pin(replica.catch_up(&mut snapshot, end)).await?;
        if let Err(error) = replica.reserve(user, 0) {
            log.evict(user);
            return Err(error);
        }
        drop(replica);
        Ok(Some(log))
    }

    /// Creates the topic, and opens it.
    pub(super) async fn create(user: &User, stream: &StreamName) -> Result<Self> {
        let name = stream.groups_topic();
        authorize_updates(user, &name).await?;
        user.create_topic(&name, Some(1), TOPIC_CONFIGS).await?;
        let opened = Self::open(user, stream).await?;
        opened.ok_or(RedisError::Contended)
    }

    fn new(user: &User, topic: Arc<Topic>) -> Self {
        let replicas = &user.gateway.replicas;
        let shared = replicas.with(LogId::new(&topic, 0), |shared| Arc::clone(shared));
        Self { topic, shared }
    }

    /// Makes the next command load a new replica.
    fn evict(&self, user: &User) {
        let replicas = &user.gateway.replicas;
        replicas.evict_if(|shared| Arc::ptr_eq(shared, &self.shared));
    }

    async fn lock(&self) -> MutexGuard<'_, Replica> {
        self.shared.replica.lock().await
    }

    /// Calls `inspect` with the state, which is at least as new as when the log was opened.
    pub(super) async fn with_state<R>(&self, inspect: impl FnOnce(&State) -> R) -> R {
        inspect(&self.lock().await.state)
    }

    pub(super) fn turns(&self, group: &Arc<str>) -> Arc<Turns> {
        let mut by_group = lock(&self.shared.turns);
        if let Some(turns) = by_group.get(group).and_then(Weak::upgrade) {
            return turns;
        }

        by_group.retain(|_, turns| turns.strong_count() > 0);
        let turns = Arc::default();
        by_group.insert(Arc::clone(group), Arc::downgrade(&turns));
        turns
    }

    /// Appends operations as one update, and returns their results once it is durable.
    pub(super) async fn update(
        &self,
        user: &Arc<User>,
        stream: &StreamName,
        stream_id: u128,
        operations: Vec<Operation>,
    ) -> Result<Outcomes> {
        authorize_updates(user, &self.topic.name).await?;
        let update = Update {
            stream_id,
            time_ms: now_ms(),
            operations,
        };
        let record = encode_update(&update);
        if record.bytes() > UPDATE_BYTES_MAX {
            return Err(RedisError::Limit(
                UPDATE_BYTES_MAX,
                "bytes of IDs can be changed at once: send fewer",
            ));
        }

        let (sender, receiver) = oneshot::channel();
        let job = UpdateJob {
            user: Arc::clone(user),
            log: self.clone(),
            update,
            record,
            outcomes: sender,
        };
        submit(user, stream, job);
        receiver.await.map_err(|_| ServiceError::Internal)?
    }

    /// Appends one change to a group.
    pub(super) async fn change(
        &self,
        user: &Arc<User>,
        stream: &StreamName,
        stream_id: u128,
        group: &Arc<str>,
        change: Change,
    ) -> Result<Outcome> {
        let operation = Operation {
            group: Arc::clone(group),
            change,
        };
        let outcomes = self.update(user, stream, stream_id, vec![operation]);
        let outcome = Box::pin(outcomes).await?.remove(0);
        outcome.map_err(|rejection| match rejection {
            Rejection::NoGroup => RedisError::no_group(stream, group),
            Rejection::GroupExists => RedisError::BusyGroup,
            Rejection::Full(bytes) => RedisError::GroupsFull(bytes >> 20),
        })
    }

    /// Writes the jobs' updates, and applies them. The replica stays locked meanwhile, so that no
    /// query applies them first.
    async fn commit(&self, user: &User, jobs: &[UpdateJob]) -> Result<Vec<Outcomes>> {
        let mut replica = self.lock().await;
        let records = Vec::from_iter(jobs.iter().map(|job| job.record.clone()));
        let offset = write_batch(user, &self.topic.name, Some(0), records)
            .await?
            .base_offset;

        let mut snapshot = Snapshot::empty(user, Arc::clone(&self.topic), 0);
        let caught_up = Box::pin(replica.catch_up(&mut snapshot, offset)).await;
        caught_up.map_err(RedisError::after_write)?;
        if replica.next_offset != offset {
            // The topic has been recreated, or a snapshot already includes the updates.
            self.evict(user);
            return Err(RedisError::Contended.after_write());
        }

        let mut outcomes = Vec::with_capacity(jobs.len());
        for job in jobs {
            outcomes.push(replica.apply(&job.update, &job.record));
        }
        Ok(outcomes)
    }

    /// Reserves memory for the jobs, and fails those that do not fit. Updates that add nothing
    /// always pass, so that a user without memory can still acknowledge.
    async fn admit(&self, jobs: Vec<UpdateJob>) -> Vec<UpdateJob> {
        let mut replica = self.lock().await;
        let mut admitted = Vec::with_capacity(jobs.len());
        let mut total = 0;
        for job in jobs {
            let growth = replica.state.growth(&job.update);
            if growth > 0
                && let Err(error) = replica.reserve(&job.user, total + growth)
            {
                _ = job.outcomes.send(Err(error));
                continue;
            }
            total += growth;
            admitted.push(job);
        }
        admitted
    }

    /// Replaces the start of the log with a snapshot, if one is due.
    async fn shorten(&self, user: &User) -> Result<()> {
        let mut replica = self.lock().await;
        if replica.reserve(user, 0).is_err() {
            self.evict(user);
        }
        if replica.update_bytes < replica.state.bytes + SNAPSHOT_SLACK_BYTES {
            return Ok(());
        }
        replica.update_bytes = 0;
        let offset = replica.next_offset;
        let chunks = encode_snapshot(&replica.state, offset);
        drop(replica);

        for chunk in chunks {
            write_batch(user, &self.topic.name, Some(0), vec![chunk]).await?;
        }
        let mut client = user.caller.client().await?;
        Box::pin(client.trim_unless_replaced(&self.topic, 0, offset)).await?;
        Ok(())
    }
}

/// Checks the permissions for updates. Without Delete, the topic would grow forever.
async fn authorize_updates(user: &User, topic: &str) -> Result<()> {
    user.require(Permission::Write, topic).await?;
    user.require(Permission::Delete, topic).await
}

struct UpdateJob {
    user: Arc<User>,
    log: GroupLog,
    update: Update,
    record: Record,
    outcomes: oneshot::Sender<Result<Outcomes>>,
}

impl Job for UpdateJob {
    fn bytes(&self) -> usize {
        self.record.bytes()
    }

    fn can_join(&self, first: &Self) -> bool {
        Arc::ptr_eq(&self.log.shared, &first.log.shared)
    }

    fn run(_: &StreamName, jobs: Vec<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let user = Arc::clone(&jobs[0].user);
            let log = jobs[0].log.clone();
            let jobs = log.admit(jobs).await;
            if jobs.is_empty() {
                return;
            }

            // A job's client may have left.
            let mut committed = log.commit(&user, &jobs).await.map(Vec::into_iter);
            for job in jobs {
                let outcomes = match &mut committed {
                    Ok(remaining) => Ok(remaining.next().unwrap_or_default()),
                    Err(error) => Err(error.clone()),
                };
                _ = job.outcomes.send(outcomes);
            }

            if committed.is_ok()
                && let Err(error) = log.shorten(&user).await
            {
                let topic = &log.topic.name;
                tracing::warn!(%topic, %error, "cannot write a snapshot of Redis consumer groups");
            }
        })
    }
}
