//! The tasks of a background producer: one sender for each leader, and one control task.
//!
//! The tasks communicate only through the *accumulator* in [`Shared`], which holds the buffered
//! batches, and wake each other after every change. [`Control`] finds out what the batches are
//! waiting for, such as a leader or a producer ID, and makes the requests that unblock them. A
//! [`Sender`] pipelines Produce requests on one connection. If the connection fails, the sender
//! returns its batches to the accumulator and ends, and the control task starts another sender.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tailwater_backoff::Backoff;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::request::Batches;
use super::shared::{Shared, State};
use super::{Acks, coordinator};
use crate::{Address, Client, Connection, Error, Runtime, Tokio, TopicPartition};

/// The size at which a request takes no more batches. This limits the time for which the state is
/// locked while they are compressed.
const REQUEST_BYTES: usize = 1 << 20;
/// The interval at which batches are checked for expiry.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which an active producer looks for added partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The task that finds leaders, gets producer IDs, adds partitions to transactions, starts senders
/// and expires batches.
pub(super) struct Control {
    shared: Arc<Shared>,
    senders: JoinSet<()>,
    backoff: Backoff,
    last_backoff: Duration,
    last_metadata: Duration,
}

impl Drop for Control {
    /// Fails the remaining records, in case the runtime is shutting down.
    fn drop(&mut self) {
        self.shared.update(|state| {
            state.is_closed = true;
            state.accumulator.fail_all(&Error::Closed);
        });
    }
}

/// Returns whether the control task must get a producer ID. A transactional producer gets its own.
fn needs_producer_id(state: &State) -> bool {
    state.session.is_none() && state.accumulator.awaits_producer_id()
}

impl Control {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            senders: JoinSet::new(),
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            last_backoff: Duration::ZERO,
            last_metadata: Tokio.now(),
        }
    }

    /// Runs until the producer is closed and all its batches have completed.
    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        loop {
            // Register for wake-ups before reading the state, so that no change is missed.
            let changed = shared.changed.notified();

            // Expire old batches, and find out what remains to be done.
            let is_empty;
            let is_closed;
            let has_work;
            {
                let mut state = shared.state();
                state.accumulator.expire(Tokio.now(), shared.config.timeout);
                if state.report_completions() {
                    shared.changed.notify_waiters();
                }
                is_empty = state.accumulator.is_empty();
                is_closed = state.is_closed;
                has_work = self.has_work(&state);
            }

            if is_empty && is_closed {
                return;
            } else if is_empty {
                changed.await;
            } else if has_work {
                self.step(&shared).await;
            } else {
                // The senders have all they need. Wake up in time to expire batches.
                _ = timeout(EXPIRY_INTERVAL, changed).await;
            }

            // Stop if a sender has panicked or was cancelled. Dropping `self` fails the remaining
            // records.
            while let Some(ended) = self.senders.try_join_next() {
                if ended.is_err() {
                    return;
                }
            }
        }
    }

    fn is_metadata_due(&self) -> bool {
        Tokio.now() >= self.last_metadata + METADATA_INTERVAL
    }

    /// Returns whether [`Control::step`] has anything to do.
    fn has_work(&self, state: &State) -> bool {
        let accumulator = &state.accumulator;
        self.is_metadata_due()
            || needs_producer_id(state)
            || !accumulator.without_leader().is_empty()
            || !accumulator.outside_transaction().is_empty()
            || !accumulator.leaders().is_subset(&state.senders)
    }

    /// Makes one attempt at everything that batches are waiting for.
    async fn step(&mut self, shared: &Shared) {
        // After an error, pause and then forget the cached leaders.
        let is_stale = std::mem::take(&mut shared.state().accumulator.is_metadata_stale);
        if is_stale {
            self.back_off().await;
        }
        let mut client = shared.client.lock().await;
        if is_stale {
            client.clear_cache();
        }

        if self.is_metadata_due() {
            self.last_metadata = Tokio.now();
            update_partition_counts(shared, &mut client).await;
        }

        // Find the missing leaders, with one lookup per topic, and start their senders.
        let partitions = shared.state().accumulator.without_leader();
        for of_topic in partitions.chunk_by(have_same_topic) {
            find_leaders(shared, &mut client, of_topic).await;
        }
        self.start_senders(&client);

        if needs_producer_id(&shared.state()) {
            let granted = coordinator::new_producer_id(&mut client).await;
            shared.update(|state| match granted {
                Ok(id) => state.accumulator.set_producer_id(id),
                Err(error) => state.accumulator.handle_producer_id_error(&error),
            });
        }
        self.add_to_transaction(shared, &mut client).await;
    }

    /// Pauses after an error, for longer while errors keep coming.
    async fn back_off(&mut self) {
        // Start again with the shortest pause if there has been no error for a while.
        if Tokio.now() > self.last_backoff + 2 * BACKOFF_MAX {
            self.backoff.reset();
        }
        sleep(self.backoff.next_delay()).await;
        self.last_backoff = Tokio.now();
    }

    /// Starts a sender for each leader that has batches and no sender.
    fn start_senders(&mut self, client: &Client<Tokio>) {
        self.shared.update(|state| {
            for leader in &state.accumulator.leaders() - &state.senders {
                let Some(addr) = client.broker_address(leader) else {
                    let error = Error::UnknownBroker(leader);
                    state.accumulator.handle_disconnect(leader, &error);
                    continue;
                };
                state.senders.insert(leader);
                let sender = Sender {
                    shared: Arc::clone(&self.shared),
                    leader,
                    in_flight: VecDeque::new(),
                };
                self.senders.spawn(sender.run(addr.clone()));
            }
        });
    }

    /// Adds the waiting partitions to the transaction. The caller holds the client's lock, which
    /// EndTxn also needs, so the transaction cannot end meanwhile.
    async fn add_to_transaction(&mut self, shared: &Shared, client: &mut Client<Tokio>) {
        let (partitions, session) = {
            let mut state = shared.state();
            let partitions = state.accumulator.outside_transaction();
            if partitions.is_empty() {
                return;
            }
            // Set this before sending. Even a request that fails may have started the transaction.
            state.is_transaction_started = true;
            (partitions, state.session.clone())
        };
        let Some(session) = session else {
            return;
        };

        match session.add_partitions(client, &partitions).await {
            Ok(()) => {
                // Reset the backoff. A first attempt often fails only because the previous
                // transaction is still ending, and such failures should not add up to long pauses.
                self.backoff.reset();
                shared.update(|state| state.accumulator.add_to_transaction(&partitions));
            }
            Err(error) => fail_or_retry(shared, &partitions, &error),
        }
    }
}

fn have_same_topic(partition: &TopicPartition, other: &TopicPartition) -> bool {
    partition.topic == other.topic
}

/// Passes `error` to each of `partitions`, which retries or fails its batches.
fn fail_or_retry(shared: &Shared, partitions: &[TopicPartition], error: &Error) {
    shared.update(|state| {
        for partition in partitions {
            state.accumulator.handle_error(partition, error);
        }
    });
}

/// Looks up the leaders of some partitions of one topic.
async fn find_leaders(shared: &Shared, client: &mut Client<Tokio>, partitions: &[TopicPartition]) {
    let name = &partitions[0].topic;
    let topic = match client.topic(name).await {
        Ok(topic) => topic,
        Err(error) => return fail_or_retry(shared, partitions, &error),
    };

    for partition in partitions {
        let TopicPartition {
            topic: name,
            partition: index,
        } = partition;
        let leader = client.leader(name, *index).await;
        shared.update(|state| match leader {
            Ok(leader) => state.accumulator.set_leader(partition, leader),
            // The partition will not come back, so fail its batches instead of retrying them.
            Err(_) if state.is_removed(&topic, *index) => {
                state.update_topic(&topic);
                let reason = format!("topic {name} has been recreated without partition {index}");
                state
                    .accumulator
                    .handle_error(partition, &Error::Usage(reason));
            }
            Err(error) => state.accumulator.handle_error(partition, &error),
        });
    }
}

/// Refreshes the partition counts. After an error the old counts remain in use.
async fn update_partition_counts(shared: &Shared, client: &mut Client<Tokio>) {
    let topics: Vec<Arc<str>> = shared.state().accumulator.topics().cloned().collect();
    let names: Vec<&str> = topics.iter().map(|name| &**name).collect();
    let Ok(cluster) = client.metadata(Some(&names), false).await else {
        return;
    };

    let mut state = shared.state();
    for name in &topics {
        let found = cluster.topics.get(name);
        if let Some(topic) = found.filter(|topic| !topic.partitions.is_empty()) {
            state.update_topic(topic);
        }
    }
}

/// The task that owns the connection to one leader. It ends at the first connection error.
struct Sender {
    shared: Arc<Shared>,
    leader: i32,
    /// The requests in flight, oldest first.
    in_flight: VecDeque<SentRequest>,
}

/// A Produce request that awaits its response.
struct SentRequest {
    batches: Batches,
    sent_at: Duration,
}

impl Sender {
    /// Serves the leader until the connection fails, and then passes the error to the leader's
    /// partitions.
    async fn run(mut self, addr: Address) {
        let Err(error) = self.serve(&addr).await;
        self.shared.update(|state| {
            for request in &self.in_flight {
                for partition in request.batches.keys() {
                    let result = Err(error.clone());
                    state.accumulator.handle_response(partition, result);
                }
            }
            state.accumulator.handle_disconnect(self.leader, &error);
            state.senders.remove(&self.leader);
        });
    }

    /// Connects, and then sends requests and reads responses until an error occurs.
    async fn serve(&mut self, addr: &Address) -> Result<std::convert::Infallible, Error> {
        let shared = Arc::clone(&self.shared);
        let request_timeout = shared.config.request_timeout;
        let mut connection = Tokio.open(addr, &shared.config).await?;

        loop {
            connection.reauthenticate_if_due(Tokio.now()).await?;
            let changed = shared.changed.notified();
            let now = Tokio.now();

            // Send a request if one is due and there is room for it. A due re-authentication leaves
            // no room, because it needs the requests in flight to finish first.
            let has_room = self.in_flight.len() < shared.pipeline.in_flight_max
                && (self.in_flight.is_empty() || !connection.is_reauthentication_due(now));
            let due = if has_room {
                shared
                    .state()
                    .accumulator
                    .next_due(self.leader, shared.pipeline.linger)
            } else {
                None
            };
            let pause = due.map(|due| due.saturating_sub(now));
            if pause == Some(Duration::ZERO) {
                self.send(&mut connection).await?;
                continue;
            }

            // Otherwise wait for the oldest request's response or timeout, for a change of the
            // state, or for the end of a batch's linger time.
            let waited = self.in_flight.front().map(|request| now - request.sent_at);
            let time_left = request_timeout.saturating_sub(waited.unwrap_or_default());
            tokio::select! {
                biased;
                arrived = connection.wait_for_response(request_timeout), if waited.is_some() => {
                    arrived?;
                    self.receive(&mut connection).await?;
                }
                () = sleep(time_left), if waited.is_some() => {
                    return Err(Error::TimedOut { addr: addr.clone(), after: request_timeout });
                }
                () = changed => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    /// Sends the batches that are ready as one request.
    async fn send(&mut self, connection: &mut TokioConnection) -> Result<(), Error> {
        let batches = {
            let mut state = self.shared.state();
            let batches = state.accumulator.take_request(self.leader, REQUEST_BYTES);
            state.sent_bytes += batches.values().map(|batch| batch.len()).sum::<usize>();
            batches
        };
        if batches.is_empty() {
            return Ok(());
        }

        // Record the request even if sending fails, so that `run` gives its batches their outcome.
        let sent = self.shared.params.send(connection, &batches).await;
        self.in_flight.push_back(SentRequest {
            batches,
            sent_at: Tokio.now(),
        });
        sent?;

        match self.shared.params.acks {
            // No response will come, so complete the batches now.
            Acks::None => self.receive(connection).await,
            Acks::Leader | Acks::All => Ok(()),
        }
    }

    /// Reads the response to the oldest request, and passes each batch's outcome to the
    /// accumulator.
    async fn receive(&mut self, connection: &mut TokioConnection) -> Result<(), Error> {
        let SentRequest { batches, .. } = self.in_flight.front().expect("a request is in flight");
        let results = self.shared.params.receive(connection, batches).await?;
        self.shared.update(|state| {
            for (partition, result) in batches.keys().zip(results) {
                state.accumulator.handle_response(partition, result);
            }
        });
        self.in_flight.pop_front();
        Ok(())
    }
}

type TokioConnection = Connection<<Tokio as Runtime>::Stream>;
