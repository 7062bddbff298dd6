//! The running GraphQL operations of one WebSocket.
//!
//! [`Operations::start`] spawns a task for each operation. The tasks put their messages into one
//! bounded queue, from which [`Operations::next`] takes them for sending. Operations run
//! concurrently, except that mutations run in the order in which they arrived.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use juniper::{OperationType, Value};
use serde_json::value::RawValue;
use tailwater_feed::api::error::ApiError;
use tokio::sync::{mpsc, watch};
use tokio::task::{self, JoinHandle};
use tokio::time::Instant;

use super::protocol::Protocol;
use crate::error::RequestError;
use crate::gateway::Session;
use crate::operation::{Operation, Output, Request, admit};

const OPERATIONS_MAX: usize = 100;
/// Operations wait while this many messages are unsent.
const QUEUED_MESSAGES_MAX: usize = 8;
/// The time after which a subscription that never has to wait yields its thread, and notices a
/// cancellation.
const TURN_MAX: Duration = Duration::from_millis(10);

/// A message of an operation.
struct Queued {
    id: String,
    /// The operation's task, which distinguishes it from an earlier operation with the same ID.
    task: task::Id,
    json: Bytes,
    is_last: bool,
}

/// An operation's place in the order of mutations, which it holds until this is dropped.
///
/// Every operation gets a place, because its kind is not known until its task has parsed it. A
/// place is a channel that never carries a value, and that closes when the place is dropped.
struct QueuePlace {
    earlier: Vec<watch::Receiver<()>>,
    _own: watch::Sender<()>,
}

impl QueuePlace {
    /// Adds a place at the end of `queue`, and removes the places that have been dropped.
    fn new(queue: &mut Vec<watch::Receiver<()>>) -> Self {
        queue.retain(|place| place.has_changed().is_ok());
        let earlier = queue.clone();
        let own = watch::Sender::new(());
        queue.push(own.subscribe());
        Self { earlier, _own: own }
    }

    /// Waits until all earlier places have been dropped. Waiting for the previous place alone is
    /// not enough. If a query arrives between two mutations, it drops its place while the first
    /// mutation is still running.
    async fn wait(&mut self) {
        while let Some(mut earlier) = self.earlier.pop() {
            _ = earlier.changed().await;
        }
    }
}

/// The operations by their IDs, each in a task. Dropping this cancels them.
pub(super) struct Operations {
    session: Arc<Session>,
    protocol: Protocol,
    running: HashMap<String, JoinHandle<()>>,
    mutation_order: Vec<watch::Receiver<()>>,
    sender: mpsc::Sender<Queued>,
    queue: mpsc::Receiver<Queued>,
}

impl Operations {
    pub(super) fn new(session: Arc<Session>, protocol: Protocol) -> Self {
        let (sender, queue) = mpsc::channel(QUEUED_MESSAGES_MAX);
        Self {
            session,
            protocol,
            running: HashMap::new(),
            mutation_order: Vec::new(),
            sender,
            queue,
        }
    }

    /// Starts an operation, whose ID must not be in use.
    pub(super) fn start(&mut self, id: &str, request: Box<RawValue>) -> Result<(), RequestError> {
        if self.running.len() >= OPERATIONS_MAX {
            return Err(ApiError::limit("operations on this connection").into());
        }
        let memory = admit(&self.session, request.get().len())?;

        let responder = Responder {
            id: id.to_owned(),
            protocol: self.protocol,
            sender: self.sender.clone(),
        };
        let session = Arc::clone(&self.session);
        let place = QueuePlace::new(&mut self.mutation_order);

        let task = tokio::spawn(async move {
            let result = session
                .run(Box::pin(responder.respond(&session, &request, place)))
                .await;

            // Queue the last message, which is `complete` or the error.
            responder
                .send(responder.protocol.last(&responder.id, result), true)
                .await;
            drop(memory);
        });
        self.running.insert(id.to_owned(), task);
        Ok(())
    }

    /// Cancels an operation and its unsent messages. Returns whether it was running.
    pub(super) fn stop(&mut self, id: &str) -> bool {
        let Some(task) = self.running.remove(id) else {
            return false;
        };
        task.abort();
        true
    }

    /// Waits for a message to send. Cancel-safe.
    pub(super) async fn next(&mut self) -> Bytes {
        loop {
            let queued = self.queue.recv().await.expect("this holds a sender");

            // Discard the messages of an operation that has been stopped or replaced.
            let running = self.running.get(&queued.id);
            if running.is_none_or(|task| task.id() != queued.task) {
                continue;
            }

            if queued.is_last {
                self.running.remove(&queued.id);
            }
            return queued.json;
        }
    }
}

impl Drop for Operations {
    fn drop(&mut self) {
        for task in self.running.values() {
            task.abort();
        }
    }
}

/// The sender of one operation's messages.
struct Responder {
    id: String,
    protocol: Protocol,
    sender: mpsc::Sender<Queued>,
}

impl Responder {
    /// Runs an operation and queues its results, except for the last message.
    async fn respond(
        &self,
        session: &Arc<Session>,
        request: &RawValue,
        mut place: QueuePlace,
    ) -> Result<(), RequestError> {
        let request = Request::parse(request.get().as_bytes())?;
        let operation = Operation::new(session, &request)?;

        // A mutation waits for its turn, and keeps its place until it ends. Any other operation
        // gives up its place now.
        let _place = if operation.kind() == OperationType::Mutation {
            place.wait().await;
            Some(place)
        } else {
            drop(place);
            None
        };

        let encode = |output| operation.finish(self.protocol.next(&self.id, output));
        if operation.kind() != OperationType::Subscription {
            let json = encode(operation.execute().await?)?;
            drop(operation);
            self.send(json, false).await;
            return Ok(());
        }

        let Some((name, mut values)) = operation.subscribe().await? else {
            return Ok(());
        };
        let mut turn_started = Instant::now();
        while let Some(value) = values.next().await {
            // End the subscription at an event with errors, because continuing would skip its
            // record.
            let field = (name.as_str(), value.map_err(RequestError::of_document)?);
            let data = Value::Object([field].into_iter().collect());
            let json = encode(Output {
                data,
                errors: Vec::new(),
            })?;
            self.send(json, false).await;

            if turn_started.elapsed() > TURN_MAX {
                task::yield_now().await;
                turn_started = Instant::now();
            }
        }
        Ok(())
    }

    async fn send(&self, json: Bytes, is_last: bool) {
        let queued = Queued {
            id: self.id.clone(),
            task: task::id(),
            json,
            is_last,
        };
        // The queue closes only when this task is aborted.
        _ = self.sender.send(queued).await;
    }
}
