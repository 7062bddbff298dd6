//! The fetch loop that copies records from one broker of another cluster (the *source*) into the
//! mirror partitions of one shard.
//!
//! Each round first makes sure that the source still has the mirror's records (`verify`). It then
//! fetches, appends the batches that continue the local log, and waits until they are durable. A
//! partition whose response does not continue the log goes to `divergence`.
//!
//! After a leader change in the source, two fetchers may have a response for the same partition. A
//! fetcher therefore takes a *claim*, an exclusive guard, before it touches a partition. The claim
//! fails if the partition's leader or log end has changed since the request.

mod divergence;
mod verify;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::BrokerError;
use tailwater_client::kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_client::kafka_protocol::messages::{FetchRequest, FetchResponse};
use tailwater_client::{Connection, Runtime};
use tailwater_client_shards::{OnShard, ShardStream};
use tailwater_metadata::request::MirrorRequest;
use tailwater_metadata::{SourceEpoch, error_code};
use tailwater_partition::{Acks, Truncation};
use tailwater_record::BatchRange;
use tailwater_shards::{Instant, now, sleep, yield_now};
use uuid::Uuid;

use self::divergence::PlannedTruncation;
use crate::concurrency::run_concurrently;
use crate::error::LinkError;
use crate::fetch_state::{Claim, MirrorFetchState, PartitionFetch, SourceOffsets};
use crate::session::{FETCH_MAX_WAIT, IDS_FROM, Session};
use crate::shard::ShardLink;
use crate::shared_state::TICK;
use crate::tombstones::{TombstoneClock, Tombstones};
use crate::validate::{self, ValidationState};

/// The number of bytes appended before yielding to other tasks on the shard. Each batch counts as
/// `BATCH_COST_BYTES` extra.
const STEP_BYTES: usize = 256 << 10;
const BATCH_COST_BYTES: usize = 2 << 10;

/// The upper limit on a throttle time requested by the source.
const THROTTLE_MAX: Duration = Duration::from_secs(60);

/// The longest wait for the followers before the next fetch. It keeps the leader from outrunning
/// them, and a failed follower from stopping the other partitions.
const REPLICATION_WAIT_MAX: Duration = Duration::from_secs(1);

/// The state of the task that fetches from one source broker.
struct Fetcher {
    shard: Rc<ShardLink>,
    node: i32,
    session: Session,
}

/// The fetched records of one partition.
struct FetchedBatches<'a> {
    fetch: &'a PartitionFetch,
    claim: Claim<'a>,
    source: SourceOffsets,
    records: Bytes,
    /// The batches of `records` whose offsets and epochs are valid.
    batches: Vec<BatchRange>,
    /// The reason why the remaining batches were rejected.
    problem: Option<LinkError>,
}

/// Fetches from the source broker `node` until it leads none of this shard's partitions, or the
/// link is reconfigured.
pub(crate) async fn run(shard: Rc<ShardLink>, node: i32) {
    let mut fetcher = Fetcher {
        shard,
        node,
        session: Session::default(),
    };
    let mut connection = None;
    let mut last_logged = None;
    let config = fetcher.shard.config();
    while let Some(fetch_states) = fetcher.shard.led_by(node)
        && fetcher.shard.routes().is_some()
        && fetcher.shard.config() == config
    {
        // A new connection may reach a source that was restored meanwhile, so verify everything
        // again.
        if connection.is_none() {
            for fetch_state in &fetch_states {
                fetch_state.set_verified(None);
            }
        }

        // Leave out the partitions that are backing off or otherwise must not be fetched.
        let fetch = |fetch_state: Rc<MirrorFetchState>| {
            if !fetch_state.replica.has_room_for_copies() {
                return None;
            }
            Some(PartitionFetch {
                position: fetch_state.position()?,
                fetch_state,
            })
        };
        let fetches: Vec<PartitionFetch> = fetch_states.into_iter().filter_map(fetch).collect();
        if fetches.is_empty() {
            fetcher.session.reset();
            sleep(TICK).await;
            continue;
        }

        // A failed round fails all its partitions. Log each distinct error once.
        let failure = fetcher.round(&mut connection, &fetches).await.err();
        if let Some(problem) = &failure {
            if last_logged != failure {
                tracing::warn!(
                    link = %fetcher.shard.name,
                    broker = node,
                    error = %problem,
                    "link: fetch from source broker failed"
                );
            }
            connection = None;
            fetcher.session.reset();
            for fetch in fetches.iter().filter(|fetch| fetch.is_current()) {
                fetcher.fail(fetch, problem.clone()).await;
            }
        }
        last_logged = failure;
    }
}

impl Fetcher {
    /// Runs one fetch round. An error applies to the connection, and therefore to all of its
    /// partitions.
    async fn round(
        &mut self,
        cached: &mut Option<Box<Connection<ShardStream>>>,
        fetches: &[PartitionFetch],
    ) -> Result<(), LinkError> {
        let connection = match cached {
            Some(connection) => connection,
            None => cached.insert(Box::pin(self.connect()).await?),
        };
        connection.reauthenticate_if_due(OnShard.now()).await?;

        // Fetch by topic ID only if every topic has one.
        let has_ids = fetches
            .iter()
            .all(|fetch| !fetch.fetch_state.source_id().is_nil());
        let version =
            connection.version::<FetchRequest>(if has_ids { IDS_FROM } else { IDS_FROM - 1 })?;

        // A verification may change the positions, so it takes a round of its own.
        if !Box::pin(self.verify(connection, fetches, version)).await? {
            return Ok(());
        }

        let request = self
            .session
            .request(fetches, version, self.shard.fetch_bytes_max());
        let requested_at = now();
        connection.send(version, &request, FETCH_MAX_WAIT).await?;
        let response = connection.receive::<FetchRequest>().await?;
        self.session.set_session_id(response.session_id);
        let throttle =
            Duration::from_millis(response.throttle_time_ms.max(0) as u64).min(THROTTLE_MAX);

        if response.error_code != error_code::NONE {
            self.session.reset();
            // The source may evict a fetch session at any time. An error in an incremental fetch is
            // therefore no failure: the next round sends a full fetch.
            return if self.session.is_incremental() {
                Ok(())
            } else {
                Err(LinkError::of_code(response.error_code))
            };
        }

        let partition_responses = match_responses(fetches, &response, version);
        let bytes = record_bytes(&partition_responses);

        // A fetch by name may have read a topic that was recreated meanwhile, so compare the last
        // batches again before appending.
        if version < IDS_FROM {
            Box::pin(self.verify_again(connection, fetches, &partition_responses, version)).await?;
        }

        // An incremental response omits the unchanged partitions, but a throttled response may also
        // omit partitions that have new data.
        let omitted_are_unchanged = self.session.is_incremental() && throttle.is_zero();
        self.handle_responses(
            connection,
            fetches,
            &partition_responses,
            omitted_are_unchanged,
            requested_at,
        )
        .await?;

        // Release the response's memory, and then obey the link's rate limit and the source's
        // quota.
        drop(response);
        self.shard.throttle(bytes).await;
        if !throttle.is_zero() {
            self.session.reset();
            sleep(throttle).await;
        }
        Ok(())
    }

    async fn connect(&self) -> Result<Box<Connection<ShardStream>>, LinkError> {
        let routes = self.shard.routes().ok_or(LinkError::NoMetadata)?;
        let broker = routes
            .cluster
            .brokers
            .get(&self.node)
            .ok_or(LinkError::NoLeader)?;
        Ok(Box::new(
            Connection::open(&OnShard, &broker.addr, &routes.source.client).await?,
        ))
    }

    /// Processes the partitions of a fetch response. If `omitted_are_unchanged`, a partition that
    /// is missing from the response is unchanged.
    async fn handle_responses(
        &mut self,
        connection: &mut Connection<ShardStream>,
        fetches: &[PartitionFetch],
        partition_responses: &[Option<&PartitionData>],
        omitted_are_unchanged: bool,
        requested_at: Instant,
    ) -> Result<(), LinkError> {
        let mut fetched_batches = Vec::new();
        let mut diverged = Vec::new();
        for (fetch, partition_data) in fetches.iter().zip(partition_responses) {
            // Discard stale or unverified data. The source sends it again only in a new session.
            let Some(claim) = fetch.claim().filter(|_| fetch.is_verified()) else {
                self.session.reset();
                continue;
            };
            let Some(data) = partition_data else {
                if omitted_are_unchanged {
                    fetch.fetch_state.record_response(None, requested_at);
                    fetch.fetch_state.catch_up_log_start();
                }
                continue;
            };

            let has_reached_position = data.high_watermark >= fetch.position.offset;
            if has_reached_position && fetch.fetch_state.resume_comparison() {
                // The source's high watermark was too low for the verification, and has now caught
                // up. Drop this response, because the verification must come before any append.
                self.session.reset();
            } else if divergence::continues(fetch, data) {
                fetched_batches.push(FetchedBatches::new(fetch, claim, data));
            } else {
                diverged.push((fetch, *data));
            }
        }

        self.append_fetched(fetched_batches, requested_at).await?;
        if !diverged.is_empty() {
            let truncations = Box::pin(divergence::truncations_for(connection, &diverged)).await?;
            self.truncate_all(truncations).await;
        }
        Ok(())
    }

    /// Appends the fetched batches of all partitions, and waits until they are durable and
    /// replicated.
    async fn append_fetched(
        &mut self,
        mut fetched_batches: Vec<FetchedBatches<'_>>,
        requested_at: Instant,
    ) -> Result<(), LinkError> {
        // Record newer source leader epochs in the metadata before any batch of such an epoch is
        // appended.
        let epochs = fetched_batches
            .iter()
            .filter_map(FetchedBatches::newer_source_epoch);
        let epochs = Vec::from_iter(epochs);
        if !epochs.is_empty() {
            self.shard
                .broker
                .change_mirrors(MirrorRequest::RaiseEpochs(epochs))
                .await?;
        }

        // Append to all partitions before waiting for any, so that they share one fsync.
        let bytes_since_yield = &Cell::new(0);
        let mut slow_appends = Vec::new();
        for fetched in &mut fetched_batches {
            if fetched.may_wait_before_append() {
                slow_appends.push(async move {
                    if let Err(problem) = fetched.append(bytes_since_yield).await {
                        fetched.problem = Some(problem);
                    }
                });
            } else if let Err(problem) = fetched.append(bytes_since_yield).await {
                fetched.problem = Some(problem);
            }
        }
        run_concurrently(slow_appends).await;

        let deadline = now() + REPLICATION_WAIT_MAX;
        let this = &*self;
        let mut failures = Vec::new();
        for fetched in fetched_batches {
            let fetch_state = &fetched.fetch.fetch_state;
            let replica = &fetched.fetch.fetch_state.replica;
            let synced = replica.sync().await;
            fetch_state.record_response(Some(fetched.source), requested_at);

            // This wait only paces the fetches, so its outcome does not matter. The room in the
            // journal paces a diskless mirror, so that the other mirrors do not wait for the
            // bucket.
            if !replica.is_diskless() {
                _ = replica
                    .wait_committed(replica.log_end(), Acks::All)
                    .with_deadline(deadline)
                    .await;
            }
            match fetched.problem.or(synced.err().map(LinkError::from)) {
                Some(problem) => failures.push(async move {
                    this.fail(fetched.fetch, problem).await;
                    drop(fetched.claim);
                }),
                None => fetch_state.succeed(),
            }
        }
        run_concurrently(failures).await;
        Ok(())
    }

    /// Truncates many partitions at the same time.
    async fn truncate_all(&self, truncations: Vec<PlannedTruncation<'_>>) {
        let steps = truncations.into_iter();
        run_concurrently(steps.map(|(fetch, truncation)| self.truncate(fetch, truncation))).await;
    }

    /// Applies a truncation if it is allowed, or else fails the partition.
    async fn truncate(&self, fetch: &PartitionFetch, truncation: Result<Truncation, LinkError>) {
        self.session.reset();
        let Some(_claim) = fetch.claim() else {
            return;
        };
        let Some(config) = self.shard.config() else {
            return;
        };

        let truncating = async {
            let truncation = truncation?;
            divergence::check_loss(fetch, truncation, config.follows_loss)?;
            Box::pin(divergence::truncate(fetch, truncation)).await
        };
        // Only a successful fetch resets a partition's backoff.
        if let Err(problem) = truncating.await {
            self.fail(fetch, problem).await;
        }
    }

    /// Makes a partition back off after `problem`.
    ///
    /// Some problems would disappear from view if the fetcher just retried. A source that has lost
    /// records, for example, soon has new records at the same offsets. For those problems, this
    /// also *holds* the topic, which stops its mirroring until an operator decides.
    async fn fail(&self, fetch: &PartitionFetch, problem: LinkError) {
        // A replica that is moving to another shard, or has stopped leading, is not fetched anyway.
        // If it continues here, nothing is wrong with it.
        if problem == LinkError::Local(BrokerError::NotLeaderOrFollower) {
            self.session.reset();
            return;
        }

        let fetch_state = &fetch.fetch_state;
        let must_hold = match problem {
            LinkError::SourceLoss(_) | LinkError::TombstonesMissed => true,
            // A fork means that the source has another batch at the mirror's last offset. No
            // checksum covers a batch's offset and epoch, so hold only when the fork is seen twice.
            LinkError::Forked { .. } => fetch_state.has_failed_with(&problem),
            _ => false,
        };
        if must_hold {
            fetch_state.set_verified(None);
            let reason = format!("partition {}: {problem}", fetch_state.index());
            // Ignore a failure. The next attempt then finds the problem again.
            _ = self
                .shard
                .broker
                .change_mirrors(MirrorRequest::Hold(fetch_state.replica.tp().topic, reason))
                .await;
        }

        if problem.indicates_stale_metadata() {
            self.shard.shared.mark_routes_stale();
        }
        self.session.reset();
        fetch_state.fail(problem);
    }
}

fn record_bytes(responses: &[Option<&PartitionData>]) -> usize {
    responses
        .iter()
        .flatten()
        .filter_map(|data| data.records.as_ref())
        .map(Bytes::len)
        .sum()
}

/// Returns the response data, if any, for each partition in `fetches`.
fn match_responses<'a>(
    fetches: &[PartitionFetch],
    response: &'a FetchResponse,
    version: i16,
) -> Vec<Option<&'a PartitionData>> {
    let mut found = BTreeMap::new();
    for topic in &response.responses {
        let id = topic.topic_id;
        let name = topic.topic.as_str();
        for partition_data in &topic.partitions {
            found.insert((id, name, partition_data.partition_index), partition_data);
        }
    }

    // Depending on the version, the response has either topic IDs or topic names.
    let partition_data = |PartitionFetch { fetch_state, .. }: &PartitionFetch| {
        let (id, name) = if version >= IDS_FROM {
            (fetch_state.source_id(), "")
        } else {
            (Uuid::nil(), &*fetch_state.source_topic)
        };
        found.get(&(id, name, fetch_state.index())).copied()
    };
    fetches.iter().map(partition_data).collect()
}

impl<'a> FetchedBatches<'a> {
    fn new(fetch: &'a PartitionFetch, claim: Claim<'a>, partition_data: &PartitionData) -> Self {
        let PartitionFetch {
            fetch_state,
            position,
        } = fetch;
        let source = SourceOffsets {
            log_start: partition_data.log_start_offset,
            last_stable_offset: partition_data.last_stable_offset,
            high_watermark: partition_data.high_watermark,
        };
        let expected = ValidationState {
            position: *position,
            source,
            is_empty: fetch_state.replica.is_empty(),
            may_have_gaps: fetch_state.may_have_gaps(),
        };
        let records = partition_data.records.clone().unwrap_or_default();
        let (batches, problem) = validate::valid_prefix(&records, expected);
        Self {
            fetch,
            claim,
            source,
            records,
            batches,
            problem,
        }
    }

    /// Returns the source's leader epoch if it is newer than the one in the local metadata.
    fn newer_source_epoch(&self) -> Option<SourceEpoch> {
        let replica = &self.fetch.fetch_state.replica;
        let last = self
            .batches
            .last()
            .map_or(-1, |batch| batch.header.partition_leader_epoch);
        let epoch = self.fetch.position.leader.epoch.max(last);
        (epoch > replica.source_epoch()).then(|| replica.epoch_change(epoch))
    }

    /// Returns whether [`Self::append`] may first have to truncate the log or record a warning.
    fn may_wait_before_append(&self) -> bool {
        let replica = &self.fetch.fetch_state.replica;
        let end = self.fetch.position.offset;
        self.batches.first().is_some_and(|first| {
            first.header.base_offset < end
                || replica.last_epoch() > Some(first.header.partition_leader_epoch)
                || validate::are_compacted(&self.batches, end)
        })
    }

    /// Returns whether the mirror has lagged for longer than `delete.retention.ms`, so that the
    /// source may have removed tombstones that were never copied. If that is uncertain, records a
    /// warning and returns `false`.
    async fn have_tombstones_expired(&self) -> Result<bool, LinkError> {
        let fetch_state = &self.fetch.fetch_state;
        let end = self.fetch.position.offset;
        let tombstones = fetch_state.tombstone_clock().check(&fetch_state.replica);
        if matches!(tombstones, Tombstones::Uncertain) {
            fetch_state
                .warn(|marks| marks.compacted = Some(end))
                .await?;
            fetch_state.tombstone_clock().mark_reported();
        }
        Ok(matches!(tombstones, Tombstones::Expired))
    }

    /// Appends the validated batches. `bytes_since_yield` counts the bytes appended since the task
    /// last yielded.
    async fn append(&self, bytes_since_yield: &Cell<usize>) -> Result<(), LinkError> {
        let fetch_state = &self.fetch.fetch_state;
        let replica = &self.fetch.fetch_state.replica;
        let mut end = self.fetch.position.end();
        replica.check_at(end)?;

        // Advance the log start offset first, so that a full disk regains the space freed by the
        // source's retention.
        replica.follow_log_start(self.source.log_start)?;

        // If the source has compacted the records, check that no tombstone can be missing.
        if replica.is_empty() {
            *fetch_state.tombstone_clock() = TombstoneClock::start(replica);
        } else if validate::are_compacted(&self.batches, replica.log_end())
            && Box::pin(self.have_tombstones_expired()).await?
        {
            // The remedy is to copy the partition again, which is not possible in three cases. If
            // the first copy is still running, a second would take just as long. In a cluster,
            // followers could not tell the new copy from the old. Nor could tiered storage.
            let is_initial_copy = fetch_state.tombstone_clock().is_initial_copy;
            let is_clustered = replica.state().is_some();
            if is_initial_copy || is_clustered || replica.uses_tiering() {
                return Err(LinkError::TombstonesMissed);
            }
            tracing::warn!(
                topic = %fetch_state.topic,
                partition = fetch_state.index(),
                "link: partition lagged for longer than delete.retention.ms; mirroring it again \
                 from the start"
            );
            let restart = Truncation::RestartAt(replica.log_start());
            let epoch = self.fetch.position.leader.epoch;
            return Ok(replica.truncate(end, restart, epoch).await?);
        }

        for BatchRange { header, range } in &self.batches {
            let batch = self.records.slice(range.clone());
            validate::verify_crc(header, &batch).await?;

            // If the source's log starts inside this batch, restart the empty log at the batch's
            // start, and move the log start offset back afterwards. A diskless partition does both
            // in its append.
            let holds_start = header.base_offset < end.offset && !replica.is_diskless();
            if holds_start {
                let restart = Truncation::RestartAt(header.base_offset);
                Box::pin(divergence::truncate(self.fetch, restart)).await?;
                end.offset = header.base_offset;
            }

            let remaining_bytes = self.records.len() - range.start;
            replica.append(end, batch, header, remaining_bytes).await?;
            end = replica.end();
            if holds_start {
                replica.follow_log_start(self.source.log_start)?;
            }
            fetch_state.set_newest_timestamp(header.max_timestamp);

            bytes_since_yield.update(|bytes| bytes + range.len() + BATCH_COST_BYTES);
            if bytes_since_yield.get() >= STEP_BYTES {
                bytes_since_yield.set(0);
                yield_now().await;
            }
        }
        Ok(())
    }
}
