//! The task behind an AMQP receiver that reads a *stream*: a topic from an offset, without
//! consuming it.
//!
//! [`run`] resolves the starting position and subscribes to the topic's *feed*, a fetch that
//! receivers with the same credentials share. [`StreamReader::follow`] then reads a batch whenever
//! the link has sent the previous batch and has *credit*, which means that the client wants more. A
//! feed always covers the whole topic, so a link to one partition drops the records of the others.
//!
//! A client can ask to *drain* the link. That request is complete once the reader has reached the
//! end that the topic had at the time.

use std::sync::Arc;

use tailwater_client::{OffsetQuery, now_ms};
use tailwater_feed::{
    Event, PartitionRecord, Position, RawFormat, Start, Subscriber, Subscription, resume_message,
};
use tailwater_security::Operation;
use tokio::sync::watch;

use super::{Demand, Worker, WorkerEvent};
use crate::error::{DESCRIPTION_BYTES_MAX, Failure, Result};
use crate::message::{Origin, from_record, is_expired};
use crate::terminus::{Address, StreamStart};

struct StreamReader {
    worker: Worker,
    address: Address,
    demand: watch::Receiver<Demand>,
    /// The number of messages that the link has been sent.
    sent: u64,
    /// The last drain request.
    drain: Option<Drain>,
}

/// A request to drain, which is complete once the reader has reached `end`.
struct Drain {
    number: u64,
    /// The end of the topic when the request was first seen.
    end: Position,
}

/// Sends the topic's records to the link. The starting point is fixed before the link is attached.
pub(crate) async fn run(
    worker: Worker,
    address: Address,
    start: StreamStart,
    demand: watch::Receiver<Demand>,
) -> Result<()> {
    // Check the permission. A subscriber to new messages may be there before the first sender, and
    // then creates the topic. Any other start refers to records that should exist.
    let may_create = matches!(start, StreamStart::Query(OffsetQuery::HighWatermark))
        && address.partition.is_none();
    let topic = Box::pin(worker.open(&address, Operation::Read, may_create)).await?;
    let mut reader = StreamReader {
        worker: worker.clone(),
        address,
        demand,
        sent: 0,
        drain: None,
    };

    let subscription = reader.subscription(Start::Resume(reader.resolve(start).await?));
    let subscriber = subscription.subscribe(subscription.locate().await?)?;
    worker.emit(WorkerEvent::Ready);

    tokio::select! {
        result = Box::pin(reader.follow(&subscription, subscriber)) => result,
        failure = worker.until_unreadable(&topic) => Err(failure),
    }
}

impl StreamReader {
    fn subscription(&self, start: Start) -> Subscription {
        let peer = &self.worker.peer;
        Subscription {
            feeds: Arc::clone(&peer.gateway.feeds),
            caller: peer.caller.clone(),
            topic: Arc::clone(&self.address.topic),
            renderer: Arc::new(RawFormat),
            start,
        }
    }

    /// Returns the offset that `query` finds in each partition.
    async fn locate(&self, query: OffsetQuery) -> Result<Position> {
        Ok(self.subscription(Start::Query(query)).locate().await?)
    }

    /// Returns whether the link's address covers `partition`.
    fn includes(&self, partition: i32) -> bool {
        self.address
            .partition
            .is_none_or(|wanted| wanted == partition)
    }

    /// Returns the starting position. The partitions that the address excludes start at their ends.
    async fn resolve(&self, start: StreamStart) -> Result<Position> {
        let end = self.locate(OffsetQuery::Latest).await?;
        let mut position = match &start {
            StreamStart::Offset(_)
                if self.address.partition.is_none() && end.offsets().len() > 1 =>
            {
                return Err(Failure::invalid(
                    "the topic has several partitions; an offset needs /topics/TOPIC/partitions/N",
                ));
            }
            StreamStart::Query(query) => self.locate(*query).await?,
            StreamStart::Resume(position) => position.clone(),
            // Begin with the log start offsets, which the loop below uses as lower bounds.
            StreamStart::Last | StreamStart::Offset(_) => {
                self.locate(OffsetQuery::Earliest).await?
            }
        };

        for ((offset, &end), partition) in position
            .offsets_mut()
            .iter_mut()
            .zip(end.offsets())
            .zip(0..)
        {
            *offset = match start {
                _ if !self.includes(partition) => end,
                StreamStart::Last => (end - 1).max(*offset),
                StreamStart::Offset(wanted) if (*offset..=end).contains(&wanted) => wanted,
                StreamStart::Offset(wanted) => {
                    return Err(Failure::invalid(format!(
                        "offset {wanted} is outside the partition's range, {offset} to {end}"
                    )));
                }
                StreamStart::Query(_) | StreamStart::Resume(_) => *offset,
            };
        }
        Ok(position)
    }

    /// Reads the feed and gives its records to the link, until the link detaches.
    async fn follow(
        &mut self,
        subscription: &Subscription,
        mut subscriber: Subscriber,
    ) -> Result<()> {
        loop {
            let position = subscriber.position().clone();

            // Keep this future across changes of the demand, because dropping it would abort its
            // fetch.
            let mut next = Box::pin(subscriber.next(subscription));
            let events = loop {
                let demand = *self.demand.borrow_and_update();
                let is_wanted = demand.taken == self.sent && demand.credit > 0;
                if is_wanted && let Some(drain) = demand.drain {
                    self.complete_drain_at(drain, &position).await?;
                }
                tokio::select! {
                    events = &mut next, if is_wanted => break events,
                    changed = self.demand.changed() => if changed.is_err() {
                        return Ok(());
                    },
                }
            };

            let events = events.map_err(|error| {
                self.worker
                    .audited(error, "Read", "Topic", &self.address.topic)
            })?;
            self.send(events).await?;
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Gives records to the link. Fails at a record that cannot be decoded, once the link has sent
    /// the records before it.
    async fn send(&mut self, events: Vec<Event>) -> Result<()> {
        let mut messages = Vec::new();
        let mut failure = None;
        let now = now_ms();
        for Event { position, record } in events {
            match record.map(RawFormat::decode) {
                Some(Ok(PartitionRecord { partition, record })) if self.includes(partition) => {
                    if is_expired(&record, now) {
                        self.worker.peer.gateway.expired_messages.inc();
                        continue;
                    }

                    let origin = Origin {
                        partition,
                        position: Some(&position),
                        ..Origin::default()
                    };
                    messages.push(from_record(&record, &origin));
                }
                Some(Err(record)) if self.includes(record.partition) => {
                    failure = Some(resume_message(&record, &position, DESCRIPTION_BYTES_MAX));
                    break;
                }
                _ => {}
            }
        }

        if !messages.is_empty() {
            self.sent += messages.len() as u64;
            self.worker.emit_messages(messages)?;
        }
        let Some(description) = failure else {
            return Ok(());
        };

        // Detach only when the client asks for the undecodable record, so that it first gets all
        // earlier messages.
        let sent = self.sent;
        _ = self
            .demand
            .wait_for(|demand| demand.taken == sent && demand.credit > 0)
            .await;
        Err(Failure::malformed(description))
    }

    /// Completes a request to drain, if `position` is past all records that were written before it.
    async fn complete_drain_at(&mut self, drain: u64, position: &Position) -> Result<()> {
        let end = match self.drain.take() {
            Some(Drain { number, end }) if number == drain => end,
            _ => self.locate(OffsetQuery::Latest).await?,
        };

        // A partition that was added after `position` was taken is at offset 0.
        let reached = position.offsets().iter().chain(std::iter::repeat(&0));
        let mut partitions = (0..).zip(reached.zip(end.offsets()));
        if partitions.all(|(index, (at, end))| at >= end || !self.includes(index)) {
            self.worker.emit(WorkerEvent::Drained(drain));
        }
        self.drain = Some(Drain { number: drain, end });
        Ok(())
    }
}
