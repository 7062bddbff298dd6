//! A member of a share group (KIP-932).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_codec::messages as m;
use tailwater_security::Operation;
use tailwater_wire::Flexible;
use uuid::Uuid;

use crate::client::millis;
use crate::decode::DecodeQueue;
use crate::retry::Backoff;
use crate::share_decoder::{ShareDecoder, SharePollReport};
use crate::{Client, Connection, Error, ErrorCode, Record, Runtime};

/// The version with a strict record limit and lock renewal, from Kafka 4.2.
const VERSION: i16 = 2;
/// The wait for records at a single leader, and for one turn of several leaders.
const FETCH_WAIT: Duration = Duration::from_millis(500);
const TURN_WAIT: Duration = Duration::from_millis(100);
const FETCH_BYTES_MAX: i32 = 4 << 20;
const DECODED_BYTES_MAX: usize = 256 << 20;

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
    /// The broker that holds the lock, and the topic's ID.
    source: (i32, Uuid),
    /// The number of the fetch that acquired it.
    fetch: u64,
}

type PartitionId = (Uuid, i32);
/// Acknowledgement types by partition and offset.
type Acknowledgements = BTreeMap<PartitionId, BTreeMap<i64, i8>>;

/// A share session, which has its own connection.
struct Session<R: Runtime> {
    connection: Connection<R::Stream>,
    epoch: i32,
    partitions: BTreeSet<PartitionId>,
    /// The number of its first fetch, and of the last fetch before a failed acknowledgement in each partition.
    first_fetch: u64,
    failed_after: BTreeMap<PartitionId, u64>,
}

/// A consumer that shares a topic's records with the other members of its group, like a worker on a queue.
///
/// It sends heartbeats only in [`poll`](Self::poll), and rejoins if it has been removed. Records that it has not acknowledged
/// when it is dropped go to other members.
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
    /// The approximate memory for the records of one poll, 256 MiB by default. Further acquired records are released.
    pub poll_bytes_max: usize,
    /// Asks that this consumer's records are not archived at the delivery limit, unless the group has a dead-letter
    /// topic. It then gets only committed records, whatever the group's isolation level.
    /// Apache Kafka ignores this, as [`SharePollReport::is_limit_waived`] shows.
    pub waives_delivery_limit: bool,
    /// Asks the leaders not to skip deleted records before [`Self::pass_gap`]. The caller must use [`Self::poll_once`],
    /// and read [`SharePollReport::gaps`]. Apache Kafka ignores this.
    pub stops_at_gaps: bool,
    reported_gaps: BTreeMap<PartitionId, m::ShareGap>,
    decoder: ShareDecoder,
    client: Client<R>,
    /// The next heartbeat, with the member's ID and epoch.
    heartbeat: m::ShareGroupHeartbeatRequest,
    heartbeat_due: Duration,
    /// The leader of the last fetch, and the number of fetches since the last with records.
    last_leader: i32,
    empty_fetches: usize,
    fetches: u64,
    lock_duration: Duration,
    whole_topic: Option<Uuid>,
    assigned: Vec<m::TopicIdPartitions>,
    names: BTreeMap<Uuid, Arc<str>>,
    sessions: BTreeMap<i32, Session<R>>,
    received: Vec<ShareRecord>,
    unsent: BTreeMap<i32, Acknowledgements>,
}

fn topics_of(acknowledgements: Acknowledgements) -> Vec<m::AcknowledgeTopic> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for ((topic, partition_index), types) in acknowledgements {
        let types = Vec::from_iter(types);
        let runs = types.chunk_by(|a, b| (a.0 + 1, a.1) == *b);
        let batches = runs.map(|run| m::AcknowledgementBatch {
            first_offset: run[0].0,
            last_offset: run[run.len() - 1].0,
            acknowledge_types: vec![run[0].1],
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
            reported_gaps: BTreeMap::new(),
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

    /// Commits, and returns up to `records_max` records, or none after about `wait`. It asks the leaders in turn, and so never
    /// acquires a record that it does not return, which would use up one of its deliveries. A leader that hangs therefore delays it
    /// by up to the client's timeout.
    ///
    /// # Errors
    /// Like [`commit`](Self::commit), or access is denied, or no retry succeeded within the client's timeout.
    pub async fn poll(
        &mut self,
        records_max: usize,
        wait: Duration,
    ) -> Result<Vec<ShareRecord>, Error> {
        let deadline = self.client.runtime.now() + wait;
        let mut backoff = Backoff::new(&self.client);
        loop {
            self.decoder.report.clear();
            Box::pin(self.commit()).await?;
            match Box::pin(self.fetch(records_max, FETCH_WAIT)).await {
                Err(error) if self.received.is_empty() => {
                    backoff.wait(&mut self.client, error).await?
                }
                Ok(_) if self.received.is_empty() && self.client.runtime.now() < deadline => {
                    backoff = Backoff::new(&self.client)
                }
                _ => {
                    return Ok(std::mem::take(&mut self.received));
                }
            }
        }
    }

    /// Asks each leader at most once, for at most `wait` or half a second, and returns the first records. Unlike
    /// [`poll`](Self::poll), it neither commits nor retries. If `records_max` is 0, it only sends a heartbeat that is due.
    ///
    /// # Errors
    /// A request has failed. The consumer remains usable, and continues with the next leader.
    pub async fn poll_once(
        &mut self,
        records_max: usize,
        wait: Duration,
    ) -> Result<Vec<ShareRecord>, Error> {
        self.decoder.report.clear();
        for asked in 1_usize.. {
            let leaders = match records_max {
                0 => Box::pin(self.send_due_heartbeat()).await.map(|()| 0),
                _ => Box::pin(self.fetch(records_max, wait)).await,
            };
            let leaders = leaders.inspect_err(|error| self.client.invalidate(error));
            if !self.received.is_empty() || asked >= leaders? {
                break;
            }
        }
        Ok(std::mem::take(&mut self.received))
    }

    /// Makes a consumer of one topic fetch all its partitions, not only the assigned ones, so that a member that stops
    /// fetching delays no records. Polls fail with `UnknownTopicId` if the topic is recreated.
    pub fn read_whole_topic(&mut self, topic_id: Uuid) {
        self.whole_topic = Some(topic_id);
    }

    /// Protects a process that serves several users from hostile batches, as [`DecodeQueue`] describes. Undecodable
    /// records are then rejected. The caller must use [`poll_once`](Self::poll_once), and read its [`report`](Self::report).
    pub fn limit_decoding(&mut self, queue: Arc<dyn DecodeQueue>) {
        self.decoder.batches.queue = Some(queue);
    }

    /// Lets later fetches move the group past a gap.
    pub fn pass_gap(&mut self, gap: m::ShareGap) {
        self.reported_gaps
            .insert((gap.topic_id, gap.partition), gap);
    }

    /// Frees the decompression buffers and the permit for the last poll's records.
    pub fn release_buffers(&mut self) {
        self.decoder.batches.release();
    }

    /// Returns what the last [`poll_once`](Self::poll_once) found besides its records, also if it failed.
    pub fn report(&self) -> &SharePollReport {
        &self.decoder.report
    }

    /// Returns the duration of the locks that the last fetch reported, or zero before the first.
    pub fn lock_duration(&self) -> Duration {
        self.lock_duration
    }

    /// Returns whether a record's session has ended, or an acknowledgement in its partition has failed since it was fetched.
    ///
    /// Acknowledging such a record can fail the commit of its whole partition. Right after a commit, `false` means that
    /// the record's acknowledgement has succeeded.
    pub fn is_lock_lost(&self, record: &ShareRecord) -> bool {
        let partition = (record.source.1, record.partition);
        self.sessions.get(&record.source.0).is_none_or(|session| {
            let failed_after = session.failed_after.get(&partition);
            record.fetch < session.first_fetch || failed_after.is_some_and(|it| record.fetch <= *it)
        })
    }

    /// Returns whether the group has given this member any partition.
    pub fn has_assignment(&self) -> bool {
        !self.assigned.is_empty()
    }

    /// Adds an acknowledgement to the next commit.
    pub fn acknowledge(&mut self, record: &ShareRecord, outcome: AcknowledgeType) {
        let partitions = self.unsent.entry(record.source.0).or_default();
        partitions
            .entry((record.source.1, record.partition))
            .or_default()
            .insert(record.record.offset, outcome as i8);
    }

    /// Sends the acknowledgements, and waits until they are durable.
    ///
    /// # Errors
    /// A lock has expired, or was lost with its connection or leader. Some of the records may then be delivered again. The consumer
    /// remains usable.
    pub async fn commit(&mut self) -> Result<(), Error> {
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
        self.sessions.clear();
        self.heartbeat.member_epoch = -1;
        // Otherwise the session expires.
        _ = Box::pin(self.send_heartbeat()).await;
        committed
    }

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

    async fn send_heartbeat(&mut self) -> Result<(), Error> {
        let request = &self.heartbeat;
        let response = self
            .client
            .request_coordinator(&request.group_id, 1, |_| Flexible(request.clone()))
            .await?
            .0;
        let removed = [
            ErrorCode::UnknownMemberId,
            ErrorCode::FencedMemberEpoch,
            ErrorCode::GroupIdNotFound,
        ]
        .map(|it| it.code());
        if request.member_epoch <= 0 || !removed.contains(&response.error_code) {
            self.check(response.error_code, &response.error_message)?;
        }
        if self.whole_topic.is_some() {
            // An added partition need not change this member's assignment.
            self.client.clear_cache();
        }
        self.heartbeat.member_epoch = response.member_epoch.max(0);
        self.heartbeat_due = self.client.runtime.now()
            + Duration::from_millis(response.heartbeat_interval_ms.max(0) as u64);
        if let Some(assignment) = response
            .assignment
            .filter(|it| it.topic_partitions != self.assigned)
        {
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
            if self.whole_topic.is_some_and(|id| id != topic.id) {
                self.check(ErrorCode::UnknownTopicId.code(), &None)?;
            }
            let assigned = self.assigned.iter().filter(|it| it.topic_id == topic.id);
            let indexes: Vec<&i32> = match self.whole_topic {
                Some(_) => topic.partitions.iter().map(|it| &it.index).collect(),
                None => assigned.flat_map(|it| &it.partitions).collect(),
            };
            for index in indexes {
                match topic.partition(*index).and_then(|it| it.leader) {
                    Some(leader) => {
                        _ = leaders
                            .entry(leader)
                            .or_default()
                            .insert((topic.id, *index))
                    }
                    None => self.client.clear_cache(),
                }
            }
        }
        Ok(leaders)
    }

    /// Fetches from the next leader, and returns the number of leaders.
    async fn fetch(&mut self, records_max: usize, wait_max: Duration) -> Result<usize, Error> {
        self.send_due_heartbeat().await?;
        let leaders = self.leaders().await?;
        let Some((&node, partitions)) = leaders
            .iter()
            .find(|it| *it.0 > self.last_leader)
            .or(leaders.first_key_value())
        else {
            self.client.runtime.sleep(FETCH_WAIT).await;
            return Ok(0);
        };
        self.fetches += 1;
        (self.last_leader, self.empty_fetches) = (node, self.empty_fetches + 1);
        let wait = match leaders.len() {
            1 => FETCH_WAIT,
            count if self.empty_fetches <= count => Duration::ZERO,
            count => TURN_WAIT / count as u32,
        };
        let session = self
            .send_fetch(node, partitions.clone(), records_max, wait.min(wait_max))
            .await?;
        self.receive(node, session).await?;
        Ok(leaders.len())
    }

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
        if session
            .connection
            .version::<Flexible<m::ShareFetchRequest>>(VERSION)?
            < VERSION
        {
            return Err(Error::Usage(
                "share groups need Kafka 4.2 or later".to_owned(),
            ));
        }
        self.client
            .runtime
            .reauthenticate(&mut session.connection)
            .await?;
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
            share_acquire_mode: 1,
            is_renew_ack: false,
            waive_delivery_limit: self.waives_delivery_limit.then_some(true),
            reported_gaps: self
                .stops_at_gaps
                .then(|| self.reported_gaps.values().copied().collect()),
            topics: topics_of(
                partitions
                    .difference(&session.partitions)
                    .map(|it| (*it, BTreeMap::new()))
                    .collect(),
            ),
            forgotten_topics_data: session
                .partitions
                .difference(&partitions)
                .map(|&(topic_id, index)| m::TopicIdPartitions {
                    topic_id,
                    partitions: vec![index],
                })
                .collect(),
        };
        session
            .connection
            .send(VERSION, &Flexible(request), FETCH_WAIT)
            .await?;
        (session.partitions, session.epoch) = (partitions, session.epoch % i32::MAX + 1);
        Ok(session)
    }

    /// Receives a session's fetch response, and keeps the session unless that fails as a whole.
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
        self.decoder.batches.begin_poll(self.poll_bytes_max);
        let mut result = Ok(());
        for topic in response.responses {
            for partition in topic.partitions {
                result = result.and(self.decode((node, topic.topic_id), partition).await);
            }
        }
        self.decoder.end_fetch(self.received.len());
        result.inspect_err(|_| self.client.clear_cache())
    }

    async fn decode(
        &mut self,
        source: (i32, Uuid),
        found: m::ShareFetchedPartition,
    ) -> Result<(), Error> {
        self.check(found.error_code, &found.error_message)?;
        if found.acquired_records.is_empty() {
            return Ok(());
        }
        self.empty_fetches = 0;
        let topic = self.names.get(&source.1).cloned().unwrap_or_default();
        let partition = found.partition_index;
        let decoded = self.decoder.decode::<R::Stream>(&topic, found).await?;
        for (record, delivery_count) in decoded.records {
            self.received.push(ShareRecord {
                topic: topic.clone(),
                partition,
                delivery_count,
                record,
                source,
                fetch: self.fetches,
            });
        }
        if !decoded.outcomes.is_empty() {
            let partitions = self.unsent.entry(source.0).or_default();
            partitions
                .entry((source.1, partition))
                .or_default()
                .extend(decoded.outcomes);
        }
        Ok(())
    }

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
                .any(|it| *it == AcknowledgeType::Renew as i8),
            topics: topics_of(acknowledgements),
        };
        self.client
            .runtime
            .reauthenticate(&mut session.connection)
            .await?;
        let response = session.connection.call(VERSION, &Flexible(request)).await?;
        self.check(response.error_code, &response.error_message)?;
        session.epoch = session.epoch % i32::MAX + 1;
        for topic in &response.responses {
            for failed in topic.partitions.iter().filter(|it| it.error_code != 0) {
                let partition = (topic.topic_id, failed.partition_index);
                session.failed_after.insert(partition, self.fetches);
            }
        }
        self.sessions.insert(node, session);
        response
            .responses
            .iter()
            .flat_map(|it| &it.partitions)
            .try_for_each(|it| self.check(it.error_code, &it.error_message))
    }
}
