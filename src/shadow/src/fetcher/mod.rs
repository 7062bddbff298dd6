//! The fetch loop between one shard and one source broker. Each round fetches, appends, and waits until the appends are
//! durable.

mod history;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::{Back, error_code};
use tailwater_client::kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_client::kafka_protocol::messages::{FetchRequest, FetchResponse};
use tailwater_client::{Connection, OnShard, Runtime};
use tailwater_record::BatchRange;
use tailwater_shards::{Instant, Stream, now, sleep, yield_now};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::board::TICK;
use crate::follower::{Ask, Claim, Follower, SourceEnds};
use crate::problem::Problem;
use crate::session::{DIVERGENCE_FROM, IDS_FROM, Session, WAIT};
use crate::shard::ShardShadow;
use crate::vet::{self, Expected};

/// The number of bytes appended before yielding to other tasks on the shard. Each batch counts as `BATCH_COST_BYTES`
/// extra.
const STEP_BYTES: usize = 256 << 10;
const BATCH_COST_BYTES: usize = 2 << 10;

/// The upper limit on a throttle time requested by the source.
const THROTTLE_MAX: Duration = Duration::from_secs(60);

struct Fetcher {
    shard: Rc<ShardShadow>,
    node: i32,
    session: Session,
}

/// The fetched records of one partition.
struct Delivery<'a> {
    ask: &'a Ask,
    _claim: Claim<'a>,
    source: SourceEnds,
    records: Bytes,
    /// The batches of `records` whose offsets and epochs are valid.
    batches: Vec<BatchRange>,
    /// The reason why the remaining batches were rejected.
    problem: Option<Problem>,
}

/// Fetches from the source broker `node` until it leads none of this shard's partitions.
pub(crate) async fn run(shard: Rc<ShardShadow>, node: i32) {
    let mut fetcher = Fetcher {
        shard,
        node,
        session: Session::default(),
    };
    let (mut connection, mut told) = (None, None);
    while let Some(followers) = fetcher.shard.led_by(node) {
        let ask = |follower: Rc<Follower>| {
            Some(Ask {
                position: follower.position()?,
                follower,
            })
        };
        let asks: Vec<Ask> = followers.into_iter().filter_map(ask).collect();
        if asks.is_empty() {
            fetcher.session.begin_anew();
            sleep(TICK).await;
            continue;
        }
        let failure = fetcher.round(&mut connection, &asks).await.err();
        if let Some(problem) = &failure {
            if told != failure {
                tracing::warn!(broker = node, error = %problem, "shadow: fetch from source broker failed");
            }
            connection = None;
            fetcher.session.begin_anew();
            for ask in asks.iter().filter(|ask| ask.is_current()) {
                fetcher.settle(ask, Err(problem.clone()));
            }
        }
        told = failure;
    }
}

impl Fetcher {
    /// Runs one fetch round. An error applies to the connection, and therefore to all of its partitions.
    async fn round(
        &mut self,
        kept: &mut Option<Box<Connection<Stream>>>,
        asks: &[Ask],
    ) -> Result<(), Problem> {
        let connection = match kept {
            Some(connection) => connection,
            None => kept.insert(Box::pin(self.connect()).await?),
        };
        connection.keep_in(OnShard.now()).await?;
        let has_ids = asks.iter().all(|ask| !ask.follower.source_id.is_nil());
        let version =
            connection.version::<FetchRequest>(if has_ids { IDS_FROM } else { IDS_FROM - 1 })?;
        if version < DIVERGENCE_FROM && !self.compare_histories(connection, asks).await? {
            return Ok(());
        }
        let request = self
            .session
            .request(asks, version, self.shard.fetch_bytes_max());
        let asked_at = now();
        connection.send(version, &request, WAIT).await?;
        let response = connection.receive::<FetchRequest>().await?;
        self.session.answered(response.session_id);
        let throttle =
            Duration::from_millis(response.throttle_time_ms.max(0) as u64).min(THROTTLE_MAX);
        if response.error_code != error_code::NONE {
            self.session.begin_anew();
            // The source may evict a fetch session at any time.
            return if self.session.is_incremental() {
                Ok(())
            } else {
                Err(Problem::of_code(response.error_code))
            };
        }
        let answers = answers_to(asks, &response, version);
        let bytes = answers
            .iter()
            .flatten()
            .filter_map(|answer| answer.records.as_ref())
            .map(Bytes::len)
            .sum();
        // A throttled response may also omit partitions that have new data.
        let is_complete = self.session.is_incremental() && throttle.is_zero();
        self.handle_answers(connection, asks, &answers, is_complete, asked_at)
            .await?;
        drop(response);
        self.shard.shadow.pace.pay(bytes).await;
        if !throttle.is_zero() {
            self.session.begin_anew();
            sleep(throttle).await;
        }
        Ok(())
    }

    async fn connect(&self) -> Result<Box<Connection<Stream>>, Problem> {
        let shadow = &self.shard.shadow;
        let routes = shadow.board.routes.load();
        let address = routes.brokers.get(&self.node).ok_or(Problem::NoLeader)?;
        Ok(Box::new(
            Connection::open(&OnShard, address, &shadow.config.source).await?,
        ))
    }

    /// Checks each partition that has a new leader for log divergence, for sources whose Fetch version does not report
    /// it. Returns `true` if no partition needed the check.
    async fn compare_histories(
        &mut self,
        connection: &mut Connection<Stream>,
        asks: &[Ask],
    ) -> Result<bool, Problem> {
        let mut were_known = true;
        for ask in asks
            .iter()
            .filter(|ask| !ask.follower.has_agreed_with(ask.position.leader))
        {
            were_known = false;
            match history::compare(connection, ask).await?.transpose() {
                None => ask.follower.agree_with(ask.position.leader),
                Some(back) => self.go_back(ask, back).await,
            }
        }
        Ok(were_known)
    }

    /// Processes the partitions of a fetch response. If `is_complete`, a partition that is missing from the response is
    /// unchanged.
    async fn handle_answers(
        &mut self,
        connection: &mut Connection<Stream>,
        asks: &[Ask],
        answers: &[Option<&PartitionData>],
        is_complete: bool,
        asked_at: Instant,
    ) -> Result<(), Problem> {
        let (mut deliveries, mut others) = (Vec::new(), Vec::new());
        for (ask, answer) in asks.iter().zip(answers) {
            match (ask.claim(), answer) {
                (None, _) => self.session.begin_anew(),
                (Some(_), None) if is_complete => ask.follower.hear(None, asked_at),
                (Some(_), None) => {}
                (Some(claim), Some(answer)) if history::goes_on(ask, answer) => {
                    deliveries.push(Delivery::new(ask, claim, answer))
                }
                (Some(_), Some(answer)) => others.push((ask, answer)),
            }
        }
        self.deliver(deliveries, asked_at).await?;
        for (ask, answer) in others {
            let back = Box::pin(history::way_back(connection, ask, answer)).await?;
            self.go_back(ask, back).await;
        }
        Ok(())
    }

    async fn deliver(
        &mut self,
        mut deliveries: Vec<Delivery<'_>>,
        asked_at: Instant,
    ) -> Result<(), Problem> {
        let epochs = deliveries.iter().filter_map(Delivery::later_epoch);
        self.shard.broker.raise_epochs(epochs.collect()).await?;
        let mut spent = 0;
        for delivery in &mut deliveries {
            if let Err(problem) = delivery.append(&mut spent).await {
                delivery.problem = Some(problem);
            }
        }
        for delivery in deliveries {
            let follower = &delivery.ask.follower;
            follower.replica.durable().await?;
            follower.hear(Some(delivery.source), asked_at);
            self.settle(delivery.ask, delivery.problem.map_or(Ok(()), Err));
        }
        Ok(())
    }

    async fn go_back(&mut self, ask: &Ask, back: Result<Back, Problem>) {
        self.session.begin_anew();
        let Some(_claim) = ask.claim() else { return };
        let outcome = async { Box::pin(history::go_back(ask, back?)).await }.await;
        // Only a successful fetch resets a partition's backoff.
        if outcome.is_err() {
            self.settle(ask, outcome);
        }
    }

    fn settle(&mut self, ask: &Ask, outcome: Result<(), Problem>) {
        let Err(problem) = outcome else {
            return ask.follower.succeed();
        };
        if problem.doubts_routes() {
            self.shard
                .shadow
                .board
                .routes_are_stale
                .store(true, Ordering::Relaxed);
        }
        self.session.begin_anew();
        ask.follower.fail(problem);
    }
}

/// Returns the response data, if any, for each partition in `asks`.
fn answers_to<'a>(
    asks: &[Ask],
    response: &'a FetchResponse,
    version: i16,
) -> Vec<Option<&'a PartitionData>> {
    let mut found = BTreeMap::new();
    for topic in &response.responses {
        let (id, name) = (topic.topic_id, topic.topic.as_str());
        for answer in &topic.partitions {
            found.insert((id, name, answer.partition_index), answer);
        }
    }
    let answer = |Ask { follower, .. }: &Ask| {
        let (id, name) = if version >= IDS_FROM {
            (follower.source_id, "")
        } else {
            (Uuid::nil(), &*follower.topic)
        };
        found.get(&(id, name, follower.index())).copied()
    };
    asks.iter().map(answer).collect()
}

impl<'a> Delivery<'a> {
    fn new(ask: &'a Ask, claim: Claim<'a>, answer: &PartitionData) -> Self {
        let Ask { follower, position } = ask;
        let source = SourceEnds {
            log_start: answer.log_start_offset,
            last_stable_offset: answer.last_stable_offset,
            high_watermark: answer.high_watermark,
        };
        let expected = Expected {
            position: *position,
            source,
            is_empty: follower.replica.is_empty(),
            may_have_gaps: follower.may_have_gaps(),
        };
        let records = answer.records.clone().unwrap_or_default();
        let (batches, problem) = vet::placed(&records, expected);
        Self {
            ask,
            _claim: claim,
            source,
            records,
            batches,
            problem,
        }
    }

    /// Returns the source's leader epoch if it is newer than the one advertised to local clients.
    fn later_epoch(&self) -> Option<(TopicPartition, i32)> {
        let replica = &self.ask.follower.replica;
        let last = self
            .batches
            .last()
            .map_or(-1, |batch| batch.header.partition_leader_epoch);
        let epoch = self.ask.position.leader.epoch.max(last);
        (epoch > replica.leader_epoch()).then(|| (replica.topic_partition(), epoch))
    }

    /// Appends the validated batches. `spent` counts the bytes appended since the task last yielded.
    async fn append(&self, spent: &mut usize) -> Result<(), Problem> {
        let (follower, replica) = (&self.ask.follower, &self.ask.follower.replica);
        // Advance the log start offset first, so that a full disk regains the space freed by the source's retention.
        replica.advance_log_start(self.source.log_start)?;
        if replica.is_empty() {
            follower.begin_anew();
        } else if follower.may_miss_tombstones() && vet::are_cleaned(&self.batches, replica.end()) {
            tracing::warn!(topic = %follower.topic, partition = follower.index(), "shadow: partition lagged for longer than delete.retention.ms; mirroring it again from the start");
            let restart = Back::RestartAt(replica.log_start());
            let epoch = self.ask.position.leader.epoch;
            return Ok(replica.go_back(restart, epoch).await?);
        }
        for BatchRange { header, range } in &self.batches {
            let batch = self.records.slice(range.clone());
            vet::check_sum(header, &batch)?;
            let holds_start = header.base_offset < replica.end();
            if holds_start {
                let restart = Back::RestartAt(header.base_offset);
                Box::pin(history::go_back(self.ask, restart)).await?;
            }
            replica.append(batch, header).await?;
            if holds_start {
                replica.advance_log_start(self.source.log_start)?;
            }
            follower.note_newest(header.max_timestamp);
            *spent += range.len() + BATCH_COST_BYTES;
            if *spent >= STEP_BYTES {
                *spent = 0;
                yield_now().await;
            }
        }
        Ok(())
    }
}
