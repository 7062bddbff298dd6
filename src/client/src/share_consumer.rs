//! A member of a share group (KIP-932).
//!
//! Heartbeats to the group coordinator give the member its partitions. The member then has one
//! share session, on its own connection, with each leader of those partitions. A fetch *acquires*
//! records: the leader locks them for this member until the member acknowledges them or the lock
//! expires. [`ShareConsumer::poll`] fetches from one leader at a time.
//! [`ShareConsumer::acknowledge`] only collects the outcomes, and [`ShareConsumer::commit`] sends
//! each to the session that holds the lock.
//!
//! A *gap* is a range of offsets whose records were deleted before the group had consumed them. As
//! an extension, a Tailwater leader can stop at a gap and report it instead of skipping it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_codec::messages as m;
use tailwater_security::Operation;
use tailwater_wire::Flexible;
use uuid::Uuid;

use crate::client::millis;
use crate::decode::DecodeQueue;
use crate::retry::Attempts;
use crate::share_decoder::{ShareDecoder, SharePollReport};
use crate::{Client, Connection, Error, ErrorCode, Record, Runtime};

/// The version with a strict record limit and lock renewal, from Kafka 4.2.
const VERSION: i16 = 2;
/// The time for which a fetch waits for records if there is only one leader.
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// The total wait of one round of fetches if there are several leaders.
const ROUND_WAIT: Duration = Duration::from_millis(100);
const FETCH_BYTES_MAX: i32 = 4 << 20;
const DECODED_BYTES_MAX: usize = 256 << 20;
/// The acquire mode in which a broker acquires no more than `max_records`.
const ACQUIRE_MODE_RECORD_LIMIT: i8 = 1;

/// What becomes of a delivered record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcknowledgeType {
    /// It was processed, and is not delivered again.
    Accept = 1,
    /// It is delivered again, up to the group's delivery limit.
    Release,
    /// It cannot be processed, and goes to the group's dead-letter topic if there is one.
    Reject,
    /// It is still being processed, and its lock starts again (KIP-1222).
    Renew,
    /// Its processing has failed. It is delivered again after a backoff, or goes to the group's
    /// dead-letter topic at the delivery limit. Only Tailwater accepts this type, and only with
    /// [`ShareConsumer::waives_delivery_limit`].
    Fail,
}

/// A record that a [`ShareConsumer`] holds until it acknowledges it or the lock expires.
#[derive(Debug, Clone)]
pub struct ShareRecord {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// How often the group has been given the record, including now.
    pub delivery_count: i16,
    /// The record.
    pub record: Record,
    /// The ID of the broker that holds the lock.
    leader: i32,
    topic_id: Uuid,
    /// The number of the fetch that acquired the record.
    fetch: u64,
}

/// A partition, as share requests name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PartitionId {
    topic_id: Uuid,
    index: i32,
}

impl PartitionId {
    fn new(topic_id: Uuid, index: i32) -> Self {
        Self { topic_id, index }
    }
}

/// Acknowledgement types by partition and offset.
type Acknowledgements = BTreeMap<PartitionId, BTreeMap<i64, i8>>;

/// A share session, which has its own connection.
struct Session<R: Runtime> {
    connection: Connection<R::Stream>,
    /// The epoch of the session's next request. Epoch 0 opens the session.
    epoch: i32,
    /// The partitions that the broker has in the session.
    partitions: BTreeSet<PartitionId>,
    /// The number of the session's first fetch.
    first_fetch: u64,
    /// For each partition in which an acknowledgement has failed, the number of the last fetch
    /// before that failure.
    failed_after: BTreeMap<PartitionId, u64>,
}

impl<R: Runtime> Session<R> {
    /// Advances the epoch, which wraps around to 1.
    fn advance_epoch(&mut self) {
        self.epoch = self.epoch % i32::MAX + 1;
    }
}

/// A consumer that shares a topic's records with the other members of its group, like a worker on a
/// queue.
///
/// It sends heartbeats only in [`poll`](Self::poll), and rejoins if it has been removed. Records
/// that it has not acknowledged when it is dropped go to other members.
///
/// ```no_run
/// # async fn work(client: tailwater_client::Client<tailwater_client::Tokio>) -> Result<(), tailwater_client::Error> {
/// use tailwater_client::{AcknowledgeType, ShareConsumer};
///
/// let mut consumer = ShareConsumer::new(client, "workers", &["jobs"]);
/// for job in consumer.poll(10, std::time::Duration::from_secs(1)).await? {
///     consumer.acknowledge(&job, AcknowledgeType::Accept);
/// }
/// consumer.commit().await
/// # }
/// ```
pub struct ShareConsumer<R: Runtime> {
    /// The approximate memory for the records of one poll, 256 MiB by default. Further acquired
    /// records are released.
    pub poll_bytes_max: usize,
    /// Whether to ask the leaders to count only [`AcknowledgeType::Fail`] against the delivery
    /// limit, and to ignore the limit unless the group has a dead-letter topic. A record's delivery
    /// count is then 1 the first time, and afterwards 2 plus the number of its failures.
    /// With this option the consumer gets only committed records, whatever the group's isolation
    /// level. Apache Kafka ignores the option; see [`SharePollReport::is_limit_waived`].
    pub waives_delivery_limit: bool,
    /// Whether to ask the leaders to stop at deleted records until [`Self::pass_gap`] is called.
    /// The caller must use [`Self::poll_once`], and read [`SharePollReport::gaps`]. Apache Kafka
    /// ignores this option.
    pub stops_at_gaps: bool,
    /// The gaps that the caller has passed with [`Self::pass_gap`].
    passed_gaps: BTreeMap<PartitionId, m::ShareGap>,
    decoder: ShareDecoder,
    client: Client<R>,
    /// The next heartbeat, with the member's ID and epoch.
    heartbeat: m::ShareGroupHeartbeatRequest,
    heartbeat_due: Duration,
    /// The leader of the last fetch.
    last_leader: i32,
    /// The number of fetches since the last fetch that acquired records.
    empty_fetches: usize,
    /// The number of fetches so far, which is also the number of the last fetch.
    fetches: u64,
    lock_duration: Duration,
    /// The topic ID that was passed to [`Self::read_whole_topic`].
    whole_topic: Option<Uuid>,
    assigned: Vec<m::TopicIdPartitions>,
    /// The topic names by topic ID.
    names: BTreeMap<Uuid, Arc<str>>,
    /// The share sessions by leader ID. A session is removed while it is in use, so a failed or
    /// cancelled request ends it.
    sessions: BTreeMap<i32, Session<R>>,
    /// The records that have been fetched and not yet returned.
    received: Vec<ShareRecord>,
    /// The acknowledgements for the next commit, by leader ID.
    unsent: BTreeMap<i32, Acknowledgements>,
}

/// Converts acknowledgements to the topics of a request.
fn topics_of(acknowledgements: Acknowledgements) -> Vec<m::AcknowledgeTopic> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (
        PartitionId {
            topic_id: topic,
            index: partition_index,
        },
        types,
    ) in acknowledgements
    {
        // Consecutive offsets with the same type form one batch.
        let types = Vec::from_iter(types);
        let runs = types.chunk_by(|(offset, kind), (next_offset, next_kind)| {
            offset + 1 == *next_offset && kind == next_kind
        });
        let batches = runs.map(|run| {
            let (first_offset, kind) = run[0];
            let (last_offset, _) = run[run.len() - 1];
            m::AcknowledgementBatch {
                first_offset,
                last_offset,
                acknowledge_types: vec![kind],
            }
        });
        topics
            .entry(topic)
            .or_default()
            .push(m::AcknowledgePartition {
                partition_index,
                acknowledgement_batches: batches.collect(),
            });
    }

    topics
        .into_iter()
        .map(|(topic_id, partitions)| m::AcknowledgeTopic {
            topic_id,
            partitions,
        })
        .collect()
}

impl<R: Runtime> ShareConsumer<R> {
    /// Creates a consumer with a random member ID. It joins `group` at its first poll.
    pub fn new(client: Client<R>, group: &str, topics: &[&str]) -> Self {
        Self::with_member_id(
            client,
            group,
            topics,
            &Uuid::from_bytes(tailwater_security::random_bytes()).to_string(),
        )
    }

    /// Like [`new`](Self::new), with a unique member ID of at most 36 bytes.
    pub fn with_member_id(client: Client<R>, group: &str, topics: &[&str], member: &str) -> Self {
        let names = topics.iter().map(|name| Arc::from(*name)).collect();
        Self {
            poll_bytes_max: DECODED_BYTES_MAX,
            waives_delivery_limit: false,
            stops_at_gaps: false,
            passed_gaps: BTreeMap::new(),
            decoder: ShareDecoder::new(),
            client,
            heartbeat: m::ShareGroupHeartbeatRequest {
                group_id: group.into(),
                member_id: member.into(),
                subscribed_topic_names: Some(names),
                ..Default::default()
            },
            heartbeat_due: Duration::ZERO,
            last_leader: -1,
            empty_fetches: 0,
            fetches: 0,
            lock_duration: Duration::ZERO,
            whole_topic: None,
            assigned: Vec::new(),
            names: BTreeMap::new(),
            sessions: BTreeMap::new(),
            received: Vec::new(),
            unsent: BTreeMap::new(),
        }
    }

    /// Commits, and returns up to `records_max` records, or none after about `wait`.
    ///
    /// The consumer fetches from one leader at a time. Concurrent fetches could acquire more
    /// records than the poll may return, and each surplus record would use up one of its
    /// deliveries. A leader that hangs therefore delays the poll by up to the client's timeout.
    ///
    /// # Errors
    /// Like [`commit`](Self::commit), or access is denied, or no retry succeeded within the
    /// client's timeout.
    pub async fn poll(
        &mut self,
        records_max: usize,
        wait: Duration,
    ) -> Result<Vec<ShareRecord>, Error> {
        let deadline = self.client.runtime.now() + wait;
        let mut attempts = Attempts::new(&self.client);
        loop {
            self.decoder.report.clear();
            Box::pin(self.commit()).await?;

            match Box::pin(self.fetch(records_max, FETCH_WAIT)).await {
                Err(error) if self.received.is_empty() => {
                    attempts.wait(&mut self.client, error).await?
                }
                // Nothing has arrived yet. The fetch succeeded, so the time limit for retries
                // starts again.
                Ok(_) if self.received.is_empty() && self.client.runtime.now() < deadline => {
                    attempts = Attempts::new(&self.client)
                }
                // The wait is over, or there are records. Records are returned even if another
                // partition has failed.
                _ => {
                    return Ok(std::mem::take(&mut self.received));
                }
            }
        }
    }

    /// Asks each leader at most once, for at most `wait` or half a second, and returns the first
    /// records. Unlike [`poll`](Self::poll), it neither commits nor retries. If `records_max` is 0,
    /// it only sends a heartbeat that is due.
    ///
    /// # Errors
    /// A request has failed. The consumer remains usable, and continues with the next leader.
    pub async fn poll_once(
        &mut self,
        records_max: usize,
        wait: Duration,
    ) -> Result<Vec<ShareRecord>, Error> {
        self.decoder.report.clear();

        // Each fetch asks the next leader, and returns how many leaders there are.
        for asked in 1_usize.. {
            let leaders = if records_max == 0 {
                Box::pin(self.send_due_heartbeat()).await.map(|()| 0)
            } else {
                Box::pin(self.fetch(records_max, wait)).await
            };
            let leaders = leaders.inspect_err(|error| self.client.invalidate(error));

            // Return any records even if the fetch has also failed.
            if !self.received.is_empty() || asked >= leaders? {
                break;
            }
        }
        Ok(std::mem::take(&mut self.received))
    }

    /// Makes a consumer of one topic fetch all its partitions, not only the assigned ones, so that
    /// a member that stops fetching delays no records. Polls fail with `UnknownTopicId` if the
    /// topic is recreated.
    pub fn read_whole_topic(&mut self, topic_id: Uuid) {
        self.whole_topic = Some(topic_id);
    }

    /// Protects a process that serves several users from hostile batches, as [`DecodeQueue`]
    /// describes. Undecodable records are then rejected. The caller must use
    /// [`poll_once`](Self::poll_once), and read its [`report`](Self::report).
    pub fn limit_decoding(&mut self, queue: Arc<dyn DecodeQueue>) {
        self.decoder.batches.queue = Some(queue);
    }

    /// Lets later fetches move the group past a gap.
    pub fn pass_gap(&mut self, gap: m::ShareGap) {
        self.passed_gaps
            .insert(PartitionId::new(gap.topic_id, gap.partition), gap);
    }

    /// Frees the decompression buffers and the permit for the last poll's records.
    pub fn release_buffers(&mut self) {
        self.decoder.batches.release();
    }

    /// Returns what the last [`poll_once`](Self::poll_once) found besides its records, also if it
    /// failed.
    pub fn report(&self) -> &SharePollReport {
        &self.decoder.report
    }

    /// Returns the duration of the locks that the last fetch reported, or zero before the first.
    pub fn lock_duration(&self) -> Duration {
        self.lock_duration
    }

    /// Returns whether a record's session has ended, or an acknowledgement in its partition has
    /// failed since it was fetched.
    ///
    /// Acknowledging such a record can fail the commit of its whole partition. Right after a
    /// commit, `false` means that the record's acknowledgement has succeeded.
    pub fn is_lock_lost(&self, record: &ShareRecord) -> bool {
        let Some(session) = self.sessions.get(&record.leader) else {
            return true;
        };
        let is_from_earlier_session = record.fetch < session.first_fetch;
        let failed_after = session
            .failed_after
            .get(&PartitionId::new(record.topic_id, record.partition));
        is_from_earlier_session || failed_after.is_some_and(|fetch| record.fetch <= *fetch)
    }

    /// Returns whether the group has given this member any partition.
    pub fn has_assignment(&self) -> bool {
        !self.assigned.is_empty()
    }

    /// Adds an acknowledgement to the next commit.
    pub fn acknowledge(&mut self, record: &ShareRecord, outcome: AcknowledgeType) {
        let partitions = self.unsent.entry(record.leader).or_default();
        partitions
            .entry(PartitionId::new(record.topic_id, record.partition))
            .or_default()
            .insert(record.record.offset, outcome as i8);
    }

    /// Sends the acknowledgements, and waits until they are durable.
    ///
    /// # Errors
    /// A lock has expired, or was lost with its connection or leader. Some of the records may then
    /// be delivered again. The consumer remains usable.
    pub async fn commit(&mut self) -> Result<(), Error> {
        // Send to every leader, and return the first error.
        let mut result = Ok(());
        while let Some((node, acknowledgements)) = self.unsent.pop_first() {
            result = result.and(self.send_acknowledgements(node, acknowledgements).await);
        }
        result
    }

    /// Commits, releases all other records, and leaves the group.
    ///
    /// # Errors
    /// Like [`commit`](Self::commit).
    pub async fn close(mut self) -> Result<(), Error> {
        let committed = Box::pin(self.commit()).await;

        // Closing the sessions' connections releases the remaining records.
        self.sessions.clear();

        // An epoch of -1 leaves the group. If the heartbeat fails, the membership expires instead.
        self.heartbeat.member_epoch = -1;
        _ = Box::pin(self.send_heartbeat()).await;
        committed
    }

    /// Converts an error code to a result that names the group, and the missing permission if
    /// access is denied.
    fn check(&self, code: i16, message: &Option<Arc<str>>) -> Result<(), Error> {
        Error::check(code, message.as_deref(), || {
            format!("share group {}", self.heartbeat.group_id)
        })
        .map_err(|error| {
            let topics = self.heartbeat.subscribed_topic_names.as_deref();
            error
                .on_group(Operation::Read, &self.heartbeat.group_id)
                .on_topic(Operation::Read, &topics.unwrap_or_default().join(", "))
        })
    }

    async fn send_due_heartbeat(&mut self) -> Result<(), Error> {
        if self.client.runtime.now() >= self.heartbeat_due {
            self.send_heartbeat().await?;
        }
        Ok(())
    }

    /// Sends a heartbeat, and applies the new epoch and assignment.
    async fn send_heartbeat(&mut self) -> Result<(), Error> {
        let request = &self.heartbeat;
        let response = self
            .client
            .request_coordinator(&request.group_id, 1, |_| Flexible(request.clone()))
            .await?
            .0;

        // A member that the group has removed rejoins with its next heartbeat, so that is not an
        // error.
        let is_removed = request.member_epoch > 0
            && matches!(
                ErrorCode::try_from_code(response.error_code),
                Some(
                    ErrorCode::UnknownMemberId
                        | ErrorCode::FencedMemberEpoch
                        | ErrorCode::GroupIdNotFound
                )
            );
        if !is_removed {
            self.check(response.error_code, &response.error_message)?;
        }

        if self.whole_topic.is_some() {
            // Refresh the metadata, because an added partition need not change this member's
            // assignment.
            self.client.clear_cache();
        }

        self.heartbeat.member_epoch = response.member_epoch.max(0);
        self.heartbeat_due = self.client.runtime.now()
            + Duration::from_millis(response.heartbeat_interval_ms.max(0) as u64);
        if let Some(assignment) = response.assignment
            && assignment.topic_partitions != self.assigned
        {
            // Look up the leaders of the new assignment at the next fetch.
            self.assigned = assignment.topic_partitions;
            self.client.clear_cache();
        }
        Ok(())
    }

    /// Returns the assigned partitions by their leaders.
    async fn leaders(&mut self) -> Result<BTreeMap<i32, BTreeSet<PartitionId>>, Error> {
        let mut leaders = BTreeMap::<_, BTreeSet<_>>::new();
        for name in self.heartbeat.subscribed_topic_names.iter().flatten() {
            let topic = self.client.topic(name).await?;
            self.names.insert(topic.id, name.clone());

            // A different ID means that the topic has been recreated.
            if self.whole_topic.is_some_and(|id| id != topic.id) {
                self.check(ErrorCode::UnknownTopicId.code(), &None)?;
            }

            let indexes: Vec<&i32> = if self.whole_topic.is_some() {
                topic
                    .partitions
                    .iter()
                    .map(|partition| &partition.index)
                    .collect()
            } else {
                let assigned = self
                    .assigned
                    .iter()
                    .filter(|assigned| assigned.topic_id == topic.id);
                assigned.flat_map(|assigned| &assigned.partitions).collect()
            };
            for index in indexes {
                if let Some(leader) = topic
                    .partition(*index)
                    .and_then(|partition| partition.leader)
                {
                    leaders
                        .entry(leader)
                        .or_default()
                        .insert(PartitionId::new(topic.id, *index));
                } else {
                    // Skip the partition, and look for its leader again at the next fetch.
                    self.client.clear_cache();
                }
            }
        }
        Ok(leaders)
    }

    /// Fetches from the next leader, and returns the number of leaders.
    async fn fetch(&mut self, records_max: usize, wait_max: Duration) -> Result<usize, Error> {
        self.send_due_heartbeat().await?;
        let leaders = self.leaders().await?;

        // Take the leaders in turn, in the order of their IDs.
        let next_leader = leaders.iter().find(|(id, _)| **id > self.last_leader);
        let Some((&node, partitions)) = next_leader.or(leaders.first_key_value()) else {
            self.client.runtime.sleep(FETCH_WAIT).await;
            return Ok(0);
        };
        self.fetches += 1;
        self.last_leader = node;
        self.empty_fetches += 1;

        // Waiting at one leader delays the records of the others. With several leaders, wait only
        // after a whole round has found nothing, and then only briefly.
        let wait = match leaders.len() {
            1 => FETCH_WAIT,
            count if self.empty_fetches <= count => Duration::ZERO,
            count => ROUND_WAIT / count as u32,
        };

        let session = self
            .send_fetch(node, partitions.clone(), records_max, wait.min(wait_max))
            .await?;
        self.receive(node, session).await?;
        Ok(leaders.len())
    }

    /// Sends a ShareFetch request to `node`, opening a session if there is none. Returns the
    /// session, which the caller passes to [`Self::receive`].
    async fn send_fetch(
        &mut self,
        node: i32,
        partitions: BTreeSet<PartitionId>,
        records_max: usize,
        wait: Duration,
    ) -> Result<Session<R>, Error> {
        let mut session = match self.sessions.remove(&node) {
            Some(session) => session,
            None => Session {
                connection: self.client.take_connection(node).await?,
                epoch: 0,
                partitions: BTreeSet::new(),
                first_fetch: self.fetches,
                failed_after: BTreeMap::new(),
            },
        };

        let version = session
            .connection
            .version::<Flexible<m::ShareFetchRequest>>(VERSION)?;
        if version < VERSION {
            return Err(Error::Usage(
                "share groups need Kafka 4.2 or later".to_owned(),
            ));
        }
        self.client
            .runtime
            .reauthenticate(&mut session.connection)
            .await?;

        // The request lists only the partitions that are added to the session or removed from it.
        let added = partitions
            .difference(&session.partitions)
            .map(|partition| (*partition, BTreeMap::new()));
        let forgotten =
            session
                .partitions
                .difference(&partitions)
                .map(|&PartitionId { topic_id, index }| m::TopicIdPartitions {
                    topic_id,
                    partitions: vec![index],
                });
        let max_records = records_max.clamp(1, self.decoder.records_max) as i32;
        let request = m::ShareFetchRequest {
            group_id: Some(self.heartbeat.group_id.clone()),
            member_id: Some(self.heartbeat.member_id.clone()),
            share_session_epoch: session.epoch,
            max_wait_ms: millis(wait),
            min_bytes: 1,
            max_bytes: FETCH_BYTES_MAX,
            max_records,
            batch_size: max_records,
            share_acquire_mode: ACQUIRE_MODE_RECORD_LIMIT,
            is_renew_ack: false,
            waive_delivery_limit: self.waives_delivery_limit.then_some(true),
            reported_gaps: self
                .stops_at_gaps
                .then(|| self.passed_gaps.values().copied().collect()),
            topics: topics_of(added.collect()),
            forgotten_topics_data: forgotten.collect(),
        };
        session
            .connection
            .send(VERSION, &Flexible(request), FETCH_WAIT)
            .await?;

        session.partitions = partitions;
        session.advance_epoch();
        Ok(session)
    }

    /// Receives a session's fetch response and decodes its records. Keeps the session unless the
    /// whole response is an error.
    async fn receive(&mut self, node: i32, mut session: Session<R>) -> Result<(), Error> {
        let response = session
            .connection
            .receive::<Flexible<m::ShareFetchRequest>>()
            .await?
            .0;
        self.check(response.error_code, &response.error_message)?;
        self.sessions.insert(node, session);

        self.lock_duration =
            Duration::from_millis(response.acquisition_lock_timeout_ms.max(0) as u64);
        let report = &mut self.decoder.report;
        report.is_limit_waived = response.is_delivery_limit_waived;
        report.may_skip_gaps |= response.gaps.is_none();
        report.gaps.extend(response.gaps.into_iter().flatten());

        // Decode every partition even after an error, because the others' records are already
        // acquired.
        self.decoder.batches.begin_poll(self.poll_bytes_max);
        let mut result = Ok(());
        for topic in response.responses {
            for partition in topic.partitions {
                result = result.and(self.decode(node, topic.topic_id, partition).await);
            }
        }
        self.decoder.end_fetch(self.received.len());

        // After an error, look up the leaders again.
        result.inspect_err(|_| self.client.clear_cache())
    }

    /// Adds one partition's acquired records to `received`, and queues acknowledgements for the
    /// offsets without a record.
    async fn decode(
        &mut self,
        leader: i32,
        topic_id: Uuid,
        found: m::ShareFetchedPartition,
    ) -> Result<(), Error> {
        self.check(found.error_code, &found.error_message)?;
        if found.acquired_records.is_empty() {
            return Ok(());
        }
        self.empty_fetches = 0;

        let topic = self.names.get(&topic_id).cloned().unwrap_or_default();
        let partition = found.partition_index;
        let decoded = self.decoder.decode::<R::Stream>(&topic, found).await?;
        for (record, delivery_count) in decoded.records {
            self.received.push(ShareRecord {
                topic: topic.clone(),
                partition,
                delivery_count,
                record,
                leader,
                topic_id,
                fetch: self.fetches,
            });
        }

        if !decoded.outcomes.is_empty() {
            let partitions = self.unsent.entry(leader).or_default();
            partitions
                .entry(PartitionId::new(topic_id, partition))
                .or_default()
                .extend(decoded.outcomes);
        }
        Ok(())
    }

    /// Sends a ShareAcknowledge request to `node`. Fails if the session that acquired the records
    /// has ended.
    async fn send_acknowledgements(
        &mut self,
        node: i32,
        acknowledgements: Acknowledgements,
    ) -> Result<(), Error> {
        let Some(mut session) = self.sessions.remove(&node) else {
            return self.check(ErrorCode::ShareSessionNotFound.code(), &None);
        };

        let request = m::ShareAcknowledgeRequest {
            group_id: Some(self.heartbeat.group_id.clone()),
            member_id: Some(self.heartbeat.member_id.clone()),
            share_session_epoch: session.epoch,
            is_renew_ack: acknowledgements
                .values()
                .flat_map(BTreeMap::values)
                .any(|kind| *kind == AcknowledgeType::Renew as i8),
            topics: topics_of(acknowledgements),
        };
        self.client
            .runtime
            .reauthenticate(&mut session.connection)
            .await?;
        let response = session.connection.call(VERSION, &Flexible(request)).await?;
        self.check(response.error_code, &response.error_message)?;
        session.advance_epoch();

        // Remember the partitions that have failed, for `is_lock_lost`.
        for topic in &response.responses {
            for failed in topic
                .partitions
                .iter()
                .filter(|partition| partition.error_code != 0)
            {
                let partition = PartitionId::new(topic.topic_id, failed.partition_index);
                session.failed_after.insert(partition, self.fetches);
            }
        }
        self.sessions.insert(node, session);

        for partition in response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions)
        {
            self.check(partition.error_code, &partition.error_message)?;
        }
        Ok(())
    }
}
