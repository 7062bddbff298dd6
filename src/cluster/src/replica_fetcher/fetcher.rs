//! The task with which the follower replicas of one thread copy their partitions from one leader.
//! [`Fetcher::run`] repeatedly fetches records and appends them, and a later fetch tells the leader
//! which records the followers now have.
//!
//! - A *shard* is one of the broker's per-core threads.
//! - Records are *stored* once they are durable, or just written if their topic uses
//!   `write.caching`.
//! - A *round* has three steps: wait until the last appends are stored, send a fetch that
//!   acknowledges them, and append the response's records.
//! - A replica's *position* is what a fetch says about it, mainly the fetch offset.
//! - The *assignment* holds this fetcher's partitions.
//! - The *session* is this fetcher's incremental fetch session (KIP-227).
//!
//! The disk and the network would thus alternate, so an in-sync fetcher continues its round with a
//! *stream*. The leader sends records as they are appended, within a *window* of bytes, and the
//! fetcher sends a *streaming* fetch whenever it has stored some:
//!
//! ```text
//!   leader     -- records -- records -------- records ---------->
//!                    \          \        /       \      /
//!   follower   ---- append --- append - fetch - append - fetch ->
//! ```
//!
//! As soon as anything other than a plain append happens, the pipeline *drains*: no further fetch
//! is sent, and the round ends with the last response.

use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tailwater_backoff::Backoff;
use tailwater_metadata::config::BrokerSettings;

use futures_util::future::{Either, FutureExt, select};
use tailwater_broker::fetch::{ReplicaId, ThrottleSide, window_bytes_of};
use tailwater_client::kafka_protocol::messages::FetchRequest;
use tailwater_partition::Truncation;
use tailwater_shards::sync::Permit;
use tailwater_shards::{Instant, now, sleep, spawn, timeout, yield_if_due};
use tailwater_wire::fetch::RECORD_BYTES_MAX;

use super::Shared;
use super::assignment::Assignment;
use super::connection::{CompletedFetch, LeaderConnection, RESPONSE_DELAY_MAX, ResponseLimits};
use super::error::{FETCH_BACKOFF, FetchError};
use super::pipeline::{Pipeline, Positions};
use super::replica::{Replica, ReplicaState};
use super::response::{Action, action_for, streamed_action_for};
use super::session::{FetchSession, Fetched, RequestParams, is_streaming};

/// The limit on each of connecting, sending a fetch and receiving a response that has begun to
/// arrive.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a replica that waits for the leader repeats its position.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The pause before each fetch while the disk is full.
const DISK_FULL_DELAY: Duration = Duration::from_millis(500);

/// An upper bound on the bytes of a response per partition, apart from records.
const PARTITION_OVERHEAD_BYTES: usize = 256;

/// The batch size that a follower accepts even if its own limit for producers is lower, because the
/// leader may have more memory. It covers every batch that the default `socket.request.max.bytes`
/// allows, also after recompression.
const BATCH_LIMIT_BYTES_MIN: usize = 160 << 20;

/// The events that a fetcher waits for during a round.
enum RoundEvent {
    /// A response has begun to arrive.
    Response,
    /// The records of the oldest responses are stored.
    Stored(Result<Positions, FetchError>),
    /// The assignment has a partition that the fetch in flight lacks.
    NewReplicas,
}

/// The state of one fetcher's task.
pub(super) struct Fetcher {
    shared: Rc<Shared>,
    assignment: Rc<Assignment>,
    session: FetchSession<Rc<Replica>>,
    connection: Option<LeaderConnection>,
    /// The permit for the part of the last response that exceeds this fetcher's share of the
    /// shard's memory. It is held until the records are stored.
    response_memory: Option<Permit>,
    backoff: Backoff,
    /// When to repeat the positions next; see [`Self::repeat_positions`].
    repeat_at: Instant,
    /// While the replication throttle is exceeded, the time at which to check it again.
    throttled_until: Option<Instant>,
}

impl Fetcher {
    pub(super) fn new(shared: Rc<Shared>, assignment: Rc<Assignment>) -> Self {
        Self {
            shared,
            assignment,
            session: FetchSession::new(),
            connection: None,
            response_memory: None,
            backoff: FETCH_BACKOFF,
            repeat_at: now() + REPEAT_INTERVAL,
            throttled_until: None,
        }
    }

    /// Replicates until the assignment is empty.
    pub(super) async fn run(mut self) {
        while !self.assignment.is_empty() {
            if self.shared.broker.is_disk_full() {
                // Keep fetching, slowly and one batch at most, because a new log start offset frees
                // space.
                sleep(DISK_FULL_DELAY).await;
            }

            // Charging zero bytes only asks whether the throttle still applies.
            if self.throttled_until.is_some_and(|until| until <= now()) {
                self.charge_throttle(0).await;
            }

            // This waits until all appended records are stored, so their memory can be released.
            self.update_session().await;
            self.response_memory = None;

            // With all replicas paused or throttled, there is nothing to fetch.
            if self.session.len() == 0 {
                _ = timeout(
                    self.wait_max(REPEAT_INTERVAL),
                    self.assignment.new_replicas(),
                )
                .await;
                continue;
            }
            if let Err(error) = self.run_round().await {
                self.back_off(&error).await;
            }
        }
    }

    /// Shortens a wait so that it ends when the throttle must be checked.
    fn wait_max(&self, wait: Duration) -> Duration {
        let Some(until) = self.throttled_until else {
            return wait;
        };
        // Round up, because a request's wait is in whole milliseconds.
        wait.min(until - now() + Duration::from_millis(1))
    }

    /// Brings the positions of the changed partitions up to date, after waiting until their records
    /// are stored.
    async fn update_session(&mut self) {
        self.assignment.resume_due();
        self.repeat_positions();

        // Take the replicas that cannot be fetched now out of the session.
        let changed = self.assignment.take_changed();
        let mut replicas = Vec::with_capacity(changed.len());
        for tp in changed {
            match self.assignment.active(tp) {
                Some(replica) if self.throttled_until.is_some() && self.is_throttled(&replica) => {
                    replica.state.set(ReplicaState::Throttled);
                    self.session.remove(tp);
                }
                Some(replica) => replicas.push(replica),
                None => self.session.remove(tp),
            }
        }

        // A log start offset can move only once the records below it are stored, and the move must
        // be stored too. Those replicas therefore need a second pass.
        let log_start_moved = self.update_when_stored(replicas).await;
        for replica in self.update_when_stored(log_start_moved).await {
            self.put_position(&replica, now());
        }
    }

    /// Waits until the replicas' logs are stored, adopts the leader's high watermark and log start
    /// offset, and updates the replicas' positions. A replica whose log start offset has moved is
    /// returned instead, because that move must be stored first.
    async fn update_when_stored(&mut self, replicas: Vec<Rc<Replica>>) -> Vec<Rc<Replica>> {
        // Begin all waits before awaiting the first, so that they share one fsync.
        let begin = |replica: &Rc<Replica>| {
            replica
                .check_current()
                .map(|()| replica.partition.wait_stored())
        };
        let waits: Vec<_> = replicas.iter().map(begin).collect();
        let mut results = Vec::with_capacity(waits.len());
        for wait in waits {
            results.push(match wait {
                Ok(wait) => wait.await.map_err(FetchError::from),
                Err(error) => Err(error),
            });
        }

        let mut log_start_moved = Vec::new();
        let at = now();
        for (replica, stored) in replicas.into_iter().zip(results) {
            match stored.and_then(|()| replica.follow_offsets()) {
                Ok(true) => log_start_moved.push(replica),
                Ok(false) => self.put_position(&replica, at),
                Err(error) => self.fail(&replica, &error, at),
            }
        }
        log_start_moved
    }

    /// Lists the replica's current position in the next request.
    fn put_position(&mut self, replica: &Rc<Replica>, at: Instant) {
        match replica.position() {
            Ok(position) => self
                .session
                .put(replica.partition.tp(), position, Rc::clone(replica)),
            Err(error) => self.fail(replica, &error, at),
        }
    }

    /// Pauses a replica. It leaves the session, so the leader reports its state again when it
    /// returns.
    fn fail(&mut self, replica: &Rc<Replica>, error: &FetchError, at: Instant) {
        self.session.remove(replica.partition.tp());
        self.assignment.retry_later(replica, error, at);
    }

    /// Periodically lists the replicas that wait for the leader to act on their position, even if
    /// that position has not changed.
    ///
    /// A leader considers an ISR expansion only when it gets a position. Also, a request that was
    /// delayed on another connection may have replaced the latest position with an older one, if
    /// the leader did not have the replica in the ISR at that time.
    fn repeat_positions(&mut self) {
        if now() < self.repeat_at {
            return;
        }
        self.repeat_at = now() + REPEAT_INTERVAL;

        // A replica waits if it is not in the ISR, or if the high watermark has not reached its log
        // end.
        let is_in_sync = self.assignment.id.is_in_sync;
        let waits = |replica: &Replica| {
            !is_in_sync || replica.partition.high_watermark().0 < replica.partition.log_end()
        };
        for replica in self.assignment.select(ReplicaState::Active, waits) {
            self.session.repeat(replica.partition.tp());
        }
    }

    /// Sends an ordinary fetch and any streaming ones, and applies their responses.
    async fn run_round(&mut self) -> Result<(), FetchError> {
        let (params, limits) = self.request_params().ok_or(FetchError::Stale)?;
        let epoch = self.leader_broker_epoch().ok_or(FetchError::Stale)?;

        // Reuse the connection unless the leader has restarted. A new one needs a new fetch
        // session.
        let open = self
            .connection
            .take()
            .filter(|open| open.broker_epoch == epoch);
        let mut connection = match open {
            Some(connection) => connection,
            None => {
                self.session.reset();
                let opening = LeaderConnection::open(&self.shared, self.assignment.id);
                self.run_network_step(epoch, opening).await?
            }
        };

        let request = self.session.request(params);
        self.run_network_step(epoch, connection.send(request, limits))
            .await?;

        // The window is half of the fetcher's memory. The other half is for the last batch, which
        // may cross the end of the window.
        let half_share = i64::try_from(self.shared.memory.share_bytes() / 2).unwrap_or(i64::MAX);
        let mut pipeline = Pipeline::new(half_share.min(params.response_bytes_max.into()));
        while !(pipeline.is_draining && connection.is_idle()) {
            match self.next_event(&mut connection, &mut pipeline).await? {
                RoundEvent::Response => {
                    self.handle_response(&mut connection, &mut pipeline).await?;
                }
                RoundEvent::Stored(stored) => {
                    if pipeline.is_empty() {
                        self.response_memory = None;
                    }

                    pipeline.is_draining |= !self.may_stream(&connection, params);
                    match self.acknowledgement(stored, params, &pipeline) {
                        Some(request) => {
                            self.run_network_step(epoch, connection.send(request, limits))
                                .await?;
                        }
                        None => pipeline.is_draining = true,
                    }
                }
                // Only an ordinary fetch can add a partition, so end the round.
                RoundEvent::NewReplicas => pipeline.is_draining = true,
            }

            // End the fetch in flight early, so that the next round can begin.
            if pipeline.is_draining {
                self.run_network_step(epoch, connection.interrupt()).await?;
            }
        }

        self.connection = Some(connection);
        Ok(())
    }

    /// Waits for the round's next event.
    async fn next_event(
        &self,
        connection: &mut LeaderConnection,
        pipeline: &mut Pipeline,
    ) -> Result<RoundEvent, FetchError> {
        let epoch = connection.broker_epoch;
        let is_draining = pipeline.is_draining;

        // Leave responses in the socket while the window is full, whatever the leader sends. Do the
        // same while holding a permit, or this fetcher could wait for memory that it holds itself.
        let has_room = !pipeline.is_full() && self.response_memory.is_none();

        // The leader falls silent if it gets no acknowledgement, so allow for a slow disk.
        let delay_max = if pipeline.is_empty() {
            RESPONSE_DELAY_MAX
        } else {
            EXCHANGE_TIMEOUT
        };
        let response = pin!(async {
            if !has_room {
                pending::<()>().await;
            }
            connection.wait_for_response(delay_max).await?;
            Ok(RoundEvent::Response)
        });

        let new_replicas = pin!(async {
            if is_draining {
                pending::<()>().await;
            }
            self.assignment.new_replicas().await;
        });
        let stored = pin!(pipeline.next_stored());
        let local = select(stored, new_replicas).map(|first| match first {
            Either::Left((stored, _)) => Ok(RoundEvent::Stored(stored)),
            Either::Right(_) => Ok(RoundEvent::NewReplicas),
        });

        let first = select(local, response).map(|first| first.factor_first().0);
        self.unless_obsolete(epoch, first).await
    }

    /// Receives and applies a response, and begins to wait until it is stored.
    async fn handle_response(
        &mut self,
        connection: &mut LeaderConnection,
        pipeline: &mut Pipeline,
    ) -> Result<(), FetchError> {
        let epoch = connection.broker_epoch;
        let receiving = connection.receive(&self.shared.memory, pipeline.unstored_bytes());
        let Some(completed) = self.run_network_step(epoch, receiving).await? else {
            return Ok(());
        };
        let CompletedFetch {
            request,
            response,
            permit,
        } = completed;
        self.response_memory = permit;

        // The window begins after the round's ordinary response.
        let is_streamed = is_streaming(&request);
        let topics = response.responses.iter();
        let all_data = topics.flat_map(|topic| &topic.partitions);
        let all_records = all_data.filter_map(|data| data.records.as_deref());
        let window_bytes = if is_streamed {
            window_bytes_of(all_records.map(<[u8]>::len).sum())
        } else {
            0
        };

        let fetched = self.session.accept(&request, response)?;
        self.backoff.reset();

        // A replica that leaves the session during the append needs an ordinary fetch. So do
        // replicas outside the ISR, which are throttled and gain nothing from a lower latency.
        let partitions = self.session.len();
        let changed = self.apply(fetched, is_streamed).await;
        pipeline.is_draining |= self.session.len() < partitions || !self.assignment.id.is_in_sync;

        // After the round's last response, the next round waits for the disk instead.
        if !(pipeline.is_draining && connection.is_idle()) {
            pipeline.push(changed, window_bytes);
        }
        yield_if_due().await;
        Ok(())
    }

    /// Returns whether a round that began with `params` may send another streaming fetch.
    fn may_stream(&self, connection: &LeaderConnection, params: RequestParams) -> bool {
        let current = self.request_params();
        current.is_some_and(|(current, _)| current == params)
            && !self.shared.broker.is_disk_full()
            && !self.assignment.has_removals()
            && !connection.is_reauthentication_due()
    }

    /// Builds the streaming fetch that acknowledges `stored`. Returns `None` if the round must end
    /// instead.
    fn acknowledgement(
        &mut self,
        stored: Result<Positions, FetchError>,
        params: RequestParams,
        pipeline: &Pipeline,
    ) -> Option<FetchRequest> {
        if pipeline.is_draining {
            return None;
        }

        self.put_stored(stored.ok()?).ok()?;
        self.repeat_positions();
        self.session
            .streaming_request(params, pipeline.window_end())
    }

    /// Puts the positions that stored responses have reached into the next request. Fails if a
    /// replica needs a new round, because it has changed or its log start offset has moved.
    fn put_stored(&mut self, positions: Positions) -> Result<(), FetchError> {
        for (replica, position) in positions {
            replica.check_stored(position)?;
            if replica.follow_offsets()? {
                return Err(FetchError::Stale);
            }
            self.session.put(replica.partition.tp(), position, replica);
        }
        Ok(())
    }

    fn leader_broker_epoch(&self) -> Option<i64> {
        let image = self.shared.broker.image();
        let leader = image.cluster()?.broker(self.assignment.id.leader_id)?;
        Some(leader.epoch)
    }

    /// Runs a step of network I/O like [`Self::unless_obsolete`], for at most [`EXCHANGE_TIMEOUT`].
    async fn run_network_step<T>(
        &self,
        broker_epoch: i64,
        step: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, FetchError> {
        timeout(EXCHANGE_TIMEOUT, self.unless_obsolete(broker_epoch, step))
            .await
            .map_err(|_| FetchError::TimedOut)?
    }

    /// Runs `step`, but gives up at once if the assignment becomes empty or the leader registers
    /// again.
    async fn unless_obsolete<T>(
        &self,
        broker_epoch: i64,
        step: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, FetchError> {
        let obsolete = self.assignment.wait_until(|| {
            self.assignment.is_empty() || self.leader_broker_epoch() != Some(broker_epoch)
        });
        match select(pin!(obsolete), pin!(step)).await {
            Either::Left(_) => Err(FetchError::Stale),
            Either::Right((result, _)) => result,
        }
    }

    /// Returns the parameters of the next request and the size limit of its response, or `None` if
    /// this broker is not registered.
    fn request_params(&self) -> Option<(RequestParams, ResponseLimits)> {
        let shared = &self.shared;
        let image = self.shared.broker.image();
        let settings = image.settings();
        let broker_id = shared.broker.local_broker_id();

        // The response's size is limited by the fetcher's memory share, the throttle and the
        // setting. A limit of zero, for a full disk, still returns one batch.
        let share = if shared.broker.is_disk_full() {
            0
        } else {
            shared.memory.share_bytes()
        };
        let config = &settings.replica_fetch;
        let allowed_bytes = share.min(
            self.throttled_response_bytes_max(settings)
                .unwrap_or(u64::MAX),
        );
        let response_bytes_max = config
            .response_bytes_max
            .min(i32::try_from(allowed_bytes).unwrap_or(i32::MAX));

        let params = RequestParams {
            replica: ReplicaId {
                broker_id,
                broker_epoch: image.cluster()?.broker(broker_id)?.epoch,
            },
            wait_max: self.wait_max(config.wait_max),
            partition_bytes_max: config.partition_bytes_max,
            response_bytes_max,
        };

        // The leader always returns the first batch whole, so accept more than was requested.
        let own_limit = settings
            .batch_bytes_max
            .max(response_bytes_max)
            .unsigned_abs() as usize;
        let limits = ResponseLimits {
            record_bytes_max: own_limit.clamp(BATCH_LIMIT_BYTES_MIN, RECORD_BYTES_MAX),
            overhead_bytes: (self.session.len() + 1) * PARTITION_OVERHEAD_BYTES,
            is_in_sync: self.assignment.id.is_in_sync,
        };
        Some((params, limits))
    }

    /// Returns one second's worth of the replication throttle, if the next response can have
    /// throttled records. They are charged only after they arrive, so the response must be small.
    fn throttled_response_bytes_max(&self, settings: &BrokerSettings) -> Option<u64> {
        let rate = ThrottleSide::Follower.bytes_per_s(settings)?;

        // Without a configured rate, both sides use the balancer's. The leader then limits the
        // response, because only it knows when it withholds throttled records.
        let config = &settings.replica_fetch;
        let is_configured =
            config.follower_bytes_per_s.is_some() || config.leader_bytes_per_s.is_some();
        let is_limited = !self.assignment.id.is_in_sync
            && is_configured
            && self
                .session
                .values()
                .any(|replica| self.is_throttled(replica));
        is_limited.then_some(rate)
    }

    /// Logs a failed round, and waits before the next one unless the partitions change.
    async fn back_off(&mut self, error: &FetchError) {
        let assignment = &self.assignment;
        let delay = self.backoff.next_delay();
        if let Some(suppressed) = assignment.log_limiter.admit(error, delay, now()) {
            let leader = assignment.id.leader_id;
            tracing::warn!(leader, %error, suppressed, "cannot fetch from leader; retrying");
        }
        _ = timeout(delay, assignment.new_replicas()).await;
    }

    /// Appends the records of a response, and starts the truncations that it calls for. Returns the
    /// replicas whose position has changed.
    async fn apply(
        &mut self,
        fetched: Vec<Fetched<Rc<Replica>>>,
        is_streamed: bool,
    ) -> Vec<Rc<Replica>> {
        let mut changed = Vec::new();
        let at = now();
        let mut spent_bytes = 0;
        let mut throttled_bytes = 0;
        for Fetched {
            replica,
            position,
            data,
        } in fetched
        {
            if self.is_throttled(&replica) {
                throttled_bytes += data.records.as_ref().map_or(0, bytes::Bytes::len);
            }

            let before = replica.end_position();
            let action = replica.check_current().and_then(|()| {
                if is_streamed {
                    streamed_action_for(before, data)
                } else {
                    action_for(position, replica.may_have_gaps(), data)
                }
            });
            let applied = match action {
                Ok(action) => {
                    self.apply_partition(&replica, action, &mut spent_bytes)
                        .await
                }
                Err(error) => Err(error),
            };
            match applied {
                Ok(()) if replica.end_position() != before => changed.push(replica),
                Ok(()) => {}
                Err(error) => self.fail(&replica, &error, at),
            }
        }

        if throttled_bytes > 0 {
            self.charge_throttle(throttled_bytes).await;
        }
        changed
    }

    /// Carries out the action for one partition. `spent_bytes` counts the work since the last
    /// yield.
    async fn apply_partition(
        &mut self,
        replica: &Rc<Replica>,
        action: Action,
        spent_bytes: &mut usize,
    ) -> Result<(), FetchError> {
        let partition = &replica.partition;
        let tp = replica.partition.tp();

        // A replica that lacks the space to catch up skips the records that have been uploaded.
        let action = match action {
            Action::Append { leader, .. } if partition.take_attach_request() => Action::Attach {
                log_start: leader.log_start,
            },
            action => action,
        };

        let truncation = match action {
            Action::Append {
                leader,
                records,
                batches,
            } => {
                self.assignment.mark_changed(tp);
                replica
                    .append(&self.shared.broker, leader, &records, &batches, spent_bytes)
                    .await?;
                replica.backoff.borrow_mut().reset();
                return Ok(());
            }
            Action::Diverged { epoch, end_offset } => {
                let leader_compacts = false;
                partition.truncation_for(epoch, end_offset, leader_compacts)
            }
            Action::Restart { offset } => Truncation::RestartAt(offset),
            // The leader has moved the next records to tiered storage. *Attach* the replica:
            // replace its log by the remote records, and continue at their end.
            Action::Attach { log_start } => {
                let shared = Rc::clone(&self.shared);
                self.change_log(Rc::clone(replica), async move |replica| {
                    replica.attach(&shared, log_start).await
                });
                return Ok(());
            }
        };

        self.change_log(Rc::clone(replica), async move |replica| {
            replica.truncate(truncation).await
        });
        Ok(())
    }

    /// Truncates or attaches a replica in a task of its own, so that these changes run concurrently
    /// and other partitions do not wait for them. There is at most one such task per partition.
    fn change_log(
        &mut self,
        replica: Rc<Replica>,
        change: impl AsyncFnOnce(&Replica) -> Result<(), FetchError> + 'static,
    ) {
        self.session.remove(replica.partition.tp());
        self.assignment.pause(&replica, ReplicaState::Paused);
        let assignment = Rc::clone(&self.assignment);
        let task = async move {
            match change(&replica).await {
                Ok(()) => assignment.resume(&replica),
                Err(error) => assignment.retry_later(&replica, &error, now()),
            }
        };
        spawn("replica truncation", task).detach();
    }

    fn is_throttled(&self, replica: &Replica) -> bool {
        !self.assignment.id.is_in_sync && replica.is_throttled(&self.shared.broker)
    }

    /// Charges the broker's throttle, and pauses or resumes the throttled replicas accordingly.
    async fn charge_throttle(&mut self, bytes: usize) {
        let wait = self
            .shared
            .broker
            .charge_replication(ThrottleSide::Follower, bytes)
            .await;
        let was_throttled = self.throttled_until.is_some();
        self.throttled_until = wait.map(|wait| now() + wait);

        let assignment = &self.assignment;
        if wait.is_some() && !was_throttled {
            for replica in
                assignment.select(ReplicaState::Active, |replica| self.is_throttled(replica))
            {
                assignment.pause(&replica, ReplicaState::Throttled);
            }
        } else if was_throttled {
            let is_released = |replica: &Replica| wait.is_none() || !self.is_throttled(replica);
            for replica in assignment.select(ReplicaState::Throttled, is_released) {
                assignment.resume(&replica);
            }
        }
    }
}
