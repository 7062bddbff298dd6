//! The simulated clients. Each runs commands sequentially on one connection and keeps its state
//! across broker restarts.

mod admin;
mod consumer;
mod keyed;
mod member;
mod producer;
mod session;
mod transactional;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_metadata::Topic;
use tailwater_shards::sync::Notify;

use crate::event::{Event, Tp};
use crate::history::{ADMIN, Command, PRODUCERS};
use crate::world::World;
pub(crate) use consumer::{parse, request};
pub(crate) use keyed::scan;
use producer::Stream;
use session::Session;

/// A sequencer that delivers a connection's responses in request order.
#[derive(Debug, Default)]
struct ResponseOrder {
    asked: Cell<u64>,
    taken: Cell<u64>,
    wakeup: Notify,
}

impl ResponseOrder {
    /// Resets the sequence for a new connection.
    fn begin(&self) {
        self.asked.set(0);
        self.taken.set(0);
    }

    /// Returns the sequence number for the next request.
    fn ask(&self) -> u64 {
        self.asked.replace(self.asked.get() + 1)
    }

    /// Waits until all requests before `turn` have been answered. Returns false if the connection
    /// has closed.
    async fn turn(&self, turn: u64, is_over: impl Fn() -> bool) -> bool {
        loop {
            let woken_up = self.wakeup.notified();
            if is_over() {
                return false;
            }
            if self.taken.get() == turn {
                return true;
            }
            woken_up.await;
        }
    }

    fn take(&self) {
        self.taken.set(self.taken.get() + 1);
        self.wakeup.notify_all();
    }
}

/// A simulated client.
pub(crate) struct Client {
    pub(crate) index: u8,
    world: RefCell<Weak<World>>,
    queue: RefCell<VecDeque<Command>>,
    /// Partitions whose unacknowledged batches must be resent.
    retries: RefCell<VecDeque<Tp>>,
    pub(crate) wakeup: Notify,
    /// The current connection's number. Responses on older connections are not delivered.
    connection: Cell<u64>,
    /// Whether the connection broke and has not been replaced yet.
    wants_connection: Cell<bool>,
    /// The number of times the client has reconnected to a different shard.
    hops: Cell<u16>,
    busy: Cell<bool>,
    sent: Cell<u64>,
    answers: ResponseOrder,
    /// The number of responses that the client has not finished reading.
    unread: Cell<u32>,
    streams: RefCell<BTreeMap<Tp, Stream>>,
    /// Per partition, the next offset to fetch and the leader epoch of the previous record.
    positions: RefCell<BTreeMap<Tp, (i64, i32)>>,
    session: RefCell<Session>,
    /// The highest high watermark that this client has seen for each partition of the compacted
    /// topic.
    keyed_end: RefCell<BTreeMap<Tp, i64>>,
    memberships: RefCell<member::Memberships>,
    transactional: RefCell<transactional::Producers>,
}

impl Client {
    pub(crate) fn all() -> Vec<Rc<Client>> {
        let client = |index| {
            Rc::new(Client {
                index,
                world: RefCell::default(),
                queue: RefCell::default(),
                retries: RefCell::default(),
                wakeup: Notify::new(),
                connection: Cell::new(0),
                wants_connection: Cell::new(false),
                hops: Cell::new(0),
                busy: Cell::new(false),
                sent: Cell::new(0),
                answers: ResponseOrder::default(),
                unread: Cell::new(0),
                streams: RefCell::default(),
                positions: RefCell::default(),
                session: RefCell::default(),
                keyed_end: RefCell::default(),
                memberships: RefCell::default(),
                transactional: RefCell::default(),
            })
        };
        (0..crate::history::CLIENTS).map(client).collect()
    }

    pub(crate) fn join(&self, world: &Rc<World>) {
        *self.world.borrow_mut() = Rc::downgrade(world);
    }

    fn world(&self) -> Rc<World> {
        self.world
            .borrow()
            .upgrade()
            .expect("the shared state outlives the clients")
    }

    /// Returns the shard that the client is connected to.
    pub(crate) fn shard(&self, shards: u16) -> u16 {
        (u16::from(self.index) + self.hops.get()) % shards
    }

    fn is_idempotent(&self) -> bool {
        self.index < PRODUCERS / 2
    }

    pub(crate) fn push(&self, command: Command) {
        // Drop commands once the queue is full, so that a slow broker does not build up a backlog.
        if self.queue.borrow().len() < 8 {
            self.queue.borrow_mut().push_back(command);
            self.wakeup.notify_one();
        }
    }

    /// Breaks the connection. The broker keeps processing in-flight requests, but their responses
    /// are lost.
    pub(crate) fn disconnected(&self) {
        self.connection.set(self.connection.get() + 1);
        self.hops.set(self.hops.get() + 1);
        for stream in self.streams.borrow_mut().values_mut() {
            stream.abandon_in_flight();
        }
        self.answers.wakeup.notify_all();
        self.wants_connection.set(true);
    }

    pub(crate) fn wants_connection(&self) -> bool {
        self.wants_connection.get()
    }

    /// Handles a broker restart, which discards all in-flight requests.
    pub(crate) fn restarted(&self) {
        self.connection.set(self.connection.get() + 1);
        for stream in self.streams.borrow_mut().values_mut() {
            stream.clear_in_flight();
        }
        self.reconnected();
    }

    /// Handles a new connection. Requests pending on the old connection never get a response.
    pub(crate) fn reconnected(&self) {
        self.wants_connection.set(false);
        self.busy.set(false);
        self.answers.begin();
        self.unread.set(0);
        transactional::abandon_in_flight(&mut self.transactional.borrow_mut());
        let mut retries = self.retries.borrow_mut();
        retries.clear();
        for (tp, stream) in self.streams.borrow_mut().iter_mut() {
            if stream.connection_lost() {
                retries.push_back(*tp);
            }
        }
    }

    /// Returns whether the client has no queued commands and no pending requests.
    pub(crate) fn is_idle(&self) -> bool {
        !self.busy.get()
            && !self.wants_connection.get()
            && self.queue.borrow().is_empty()
            && self.streams.borrow().values().all(Stream::is_idle)
    }

    /// Describes the client's pending work, for failure messages.
    pub(crate) fn waits_for(&self) -> String {
        format!(
            "client {}: busy {}, {} queued, streams {:?}",
            self.index,
            self.busy.get(),
            self.queue.borrow().len(),
            self.streams.borrow().values().collect::<Vec<_>>()
        )
    }

    /// Looks up the topic with index `slot` in this shard's metadata image and reports the topic to
    /// the model.
    fn topic(&self, broker: &Broker, slot: u8) -> Option<Arc<Topic>> {
        let topic = broker.image().topic(&name(slot)).cloned()?;
        self.world().report(Event::TopicSeen(topic.clone()));
        self.world()
            .model
            .borrow_mut()
            .apply(&Event::TopicSeen(topic.clone()));
        Some(topic)
    }
}

/// Returns the name of the topic with index `slot`.
pub(crate) fn name(slot: u8) -> String {
    format!("t{slot}")
}

fn tp_of(topic: &Topic, partition: u8) -> Tp {
    (topic.id, i32::from(partition) % topic.partitions)
}

/// Returns whether the command sends a request. A command whose topic is missing sends none.
fn sends_request(broker: &Broker, command: &Command) -> bool {
    let slot = match command {
        Command::Produce(produce) => produce.topic,
        Command::Fetch(fetch) => fetch.topic,
        Command::LeaveGap { topic, .. }
        | Command::Delete { topic }
        | Command::Grow { topic }
        | Command::Configure { topic, .. }
        | Command::DeleteRecords { topic, .. }
        | Command::ListOffsets { topic, .. } => *topic,
        _ => return true,
    };
    broker.image().topic(&name(slot)).is_some()
}

/// Runs a client's commands in order on one connection. After a produce, the next command starts as
/// soon as the broker has fixed the append order, without waiting for the response.
pub(crate) async fn serve(broker: Broker, client: Rc<Client>) {
    let connection = client.connection.get();
    loop {
        let woken_up = client.wakeup.notified();
        if client.connection.get() != connection {
            // Pass the wakeup on to the task that serves the new connection.
            client.wakeup.notify_one();
            return;
        }
        let retry = client.retries.borrow_mut().pop_front();
        if let Some(tp) = retry {
            producer::retry(&broker, &client, tp).await;
            continue;
        }
        let command = client.queue.borrow_mut().pop_front();
        let Some(command) = command else {
            woken_up.await;
            continue;
        };
        client.busy.set(true);
        let world = client.world();
        let asks = u64::from(sends_request(&broker, &command));
        world.operations.set(world.operations.get() + asks);
        match &command {
            Command::Produce(produce) => producer::produce(&broker, &client, produce).await,
            Command::SendAgain => producer::send_again(&broker, &client).await,
            Command::RequestProducerId => {
                let _id = producer::request_producer_id(&broker, &client).await;
            }
            Command::LeaveGap { topic, partition } => {
                producer::leave_gap(&broker, &client, *topic, *partition).await;
            }
            Command::Fetch(fetch) => consumer::fetch(&broker, &client, fetch).await,
            Command::ProduceKeyed(produce) => keyed::produce(&broker, &client, produce).await,
            Command::ReadKeyed(read) => keyed::read(&broker, &client, read).await,
            Command::Transact(step) => transactional::execute(&broker, &client, *step).await,
            Command::Group(step) => member::execute(&broker, &client, *step).await,
            other => {
                assert_eq!(
                    client.index, ADMIN,
                    "only the admin client runs admin commands"
                );
                admin::execute(&broker, &client, other).await;
            }
        }
        if client.connection.get() == connection {
            client.busy.set(false);
        }
    }
}
