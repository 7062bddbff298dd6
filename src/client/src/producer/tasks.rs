//! The tasks of a background producer: one sender for each leader, and a control task for everything that they need.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::request::Batches;
use super::shared::{Shared, State};
use super::{Acks, coordinator};
use crate::{Address, Client, Connection, Error, Position, Runtime, Tokio};

/// The size at which a request takes no more batches. They are compressed while the state is locked.
const REQUEST_BYTES: usize = 1 << 20;
/// The interval at which batches are checked for expiry.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which an active producer looks for added partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The task that finds leaders, gets producer IDs, adds partitions to transactions, starts senders and expires batches.
pub(super) struct Control {
    shared: Arc<Shared>,
    senders: JoinSet<()>,
    backoff: Duration,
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

fn needs_producer_id(state: &State) -> bool {
    state.session.is_none() && state.accumulator.awaits_producer_id()
}

impl Control {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            senders: JoinSet::new(),
            backoff: BACKOFF_MIN,
            last_backoff: Duration::ZERO,
            last_metadata: Tokio.now(),
        }
    }

    /// Runs until the producer is closed and all its batches have completed.
    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        loop {
            let changed = shared.changed.notified();
            let (is_empty, is_closed, has_work) = {
                let mut state = shared.state();
                state.accumulator.expire(Tokio.now(), shared.config.timeout);
                if state.report_completions() {
                    shared.changed.notify_waiters();
                }
                let is_empty = state.accumulator.is_empty();
                (is_empty, state.is_closed, self.has_work(&state))
            };
            match (is_empty, has_work) {
                (true, _) if is_closed => return,
                (true, _) => changed.await,
                (false, true) => self.step(&shared).await,
                (false, false) => _ = timeout(EXPIRY_INTERVAL, changed).await,
            }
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
        if Tokio.now() > self.last_backoff + 2 * BACKOFF_MAX {
            self.backoff = BACKOFF_MIN;
        }
        sleep(self.backoff).await;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        self.last_backoff = Tokio.now();
    }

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

    /// Adds the waiting partitions to the transaction. Holding the client keeps the transaction from ending meanwhile.
    async fn add_to_transaction(&mut self, shared: &Shared, client: &mut Client<Tokio>) {
        let (partitions, session) = {
            let mut state = shared.state();
            let partitions = state.accumulator.outside_transaction();
            state.is_transaction_started |= !partitions.is_empty();
            (partitions, state.session.clone())
        };
        let Some(session) = session.filter(|_| !partitions.is_empty()) else {
            return;
        };
        match session.add_partitions(client, &partitions).await {
            Ok(()) => {
                // The first attempt often finds the previous transaction still ending, which is no reason to slow down.
                self.backoff = BACKOFF_MIN;
                shared.update(|state| state.accumulator.add_to_transaction(&partitions));
            }
            Err(error) => report(shared, &partitions, &error),
        }
    }
}

fn have_same_topic(a: &Position, b: &Position) -> bool {
    a.0 == b.0
}

fn report(shared: &Shared, partitions: &[Position], error: &Error) {
    shared.update(|state| {
        for partition in partitions {
            state.accumulator.handle_error(partition, error);
        }
    });
}

/// Looks up the leaders of some partitions of one topic.
async fn find_leaders(shared: &Shared, client: &mut Client<Tokio>, partitions: &[Position]) {
    let topic = match client.topic(&partitions[0].0).await {
        Ok(topic) => topic,
        Err(error) => return report(shared, partitions, &error),
    };
    for partition in partitions {
        let leader = client.leader(&partition.0, partition.1).await;
        shared.update(|state| match leader {
            Ok(leader) => state.accumulator.set_leader(partition, leader),
            Err(_) if state.is_removed(&topic, partition.1) => {
                state.update_topic(&topic);
                let (name, index) = partition;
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
    /// The requests in flight, oldest first, each with the time at which it was sent.
    in_flight: VecDeque<(Batches, Duration)>,
}

impl Sender {
    async fn run(mut self, addr: Address) {
        let Err(error) = self.serve(&addr).await;
        self.shared.update(|state| {
            for (batches, _) in &self.in_flight {
                for partition in batches.keys() {
                    let result = Err(error.clone());
                    state.accumulator.handle_response(partition, result);
                }
            }
            state.accumulator.handle_disconnect(self.leader, &error);
            state.senders.remove(&self.leader);
        });
    }

    async fn serve(&mut self, addr: &Address) -> Result<std::convert::Infallible, Error> {
        let shared = Arc::clone(&self.shared);
        let request_timeout = shared.config.request_timeout;
        let mut connection = Tokio.open(addr, &shared.config).await?;
        loop {
            connection.reauthenticate_if_due(Tokio.now()).await?;
            let changed = shared.changed.notified();
            let now = Tokio.now();
            // Re-authentication needs the requests in flight to finish first.
            let has_room = self.in_flight.len() < shared.pipeline.in_flight_max
                && (self.in_flight.is_empty() || !connection.is_reauthentication_due(now));
            let linger = shared.pipeline.linger;
            let due = has_room.then(|| shared.state().accumulator.next_due(self.leader, linger));
            let pause = due.flatten().map(|due| due.saturating_sub(now));
            if pause == Some(Duration::ZERO) {
                self.send(&mut connection).await?;
                continue;
            }
            let waited = self.in_flight.front().map(|(_, sent)| now - *sent);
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
        let sent = self.shared.params.send(connection, &batches).await;
        self.in_flight.push_back((batches, Tokio.now()));
        sent?;
        match self.shared.params.acks {
            Acks::None => self.receive(connection).await,
            Acks::Leader | Acks::All => Ok(()),
        }
    }

    async fn receive(&mut self, connection: &mut TokioConnection) -> Result<(), Error> {
        let (batches, _) = self.in_flight.front().expect("a request is in flight");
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
