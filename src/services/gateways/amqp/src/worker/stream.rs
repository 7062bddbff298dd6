//! The worker of a receiver that reads a topic from an offset, without consuming it.

use std::sync::Arc;

use tailwater_client::OffsetQuery;
use tailwater_feed::{Event, Position, RawFormat, Start, Subscriber, Subscription, resume_message};
use tailwater_security::Operation;
use tokio::sync::watch;

use super::{Demand, Worker, WorkerEvent};
use crate::error::{DESCRIPTION_BYTES_MAX, Failure, Result};
use crate::message::{Origin, from_record};
use crate::terminus::{Address, StreamStart};

struct StreamReader {
    worker: Worker,
    address: Address,
    demand: watch::Receiver<Demand>,
    /// The number of messages that the link has been sent.
    sent: u64,
    /// The last request to drain, and the end of the topic at that time.
    drain: Option<(u64, Position)>,
}

/// Sends the topic's records to the link. The starting point is fixed before the link is attached.
pub(crate) async fn run(
    worker: Worker,
    address: Address,
    start: StreamStart,
    demand: watch::Receiver<Demand>,
) -> Result<()> {
    let topic = Box::pin(worker.open(&address, Operation::Read, false)).await?;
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

    async fn locate(&self, query: OffsetQuery) -> Result<Position> {
        Ok(self.subscription(Start::Query(query)).locate().await?)
    }

    fn includes(&self, partition: i32) -> bool {
        self.address.partition.is_none_or(|it| it == partition)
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

    async fn follow(
        &mut self,
        subscription: &Subscription,
        mut subscriber: Subscriber,
    ) -> Result<()> {
        loop {
            let position = subscriber.position().clone();
            // It outlives changes of the demand, because dropping it would abort its fetch.
            let mut next = Box::pin(subscriber.next(subscription));
            let events = loop {
                let demand = *self.demand.borrow_and_update();
                let is_wanted = demand.taken == self.sent && demand.credit > 0;
                if let Some(drain) = demand.drain.filter(|_| is_wanted) {
                    self.complete_drain_at(drain, &position).await?;
                }
                tokio::select! {
                    events = &mut next, if is_wanted => break events,
                    changed = self.demand.changed() => if changed.is_err() {
                        return Ok(());
                    },
                }
            };
            let events = events.map_err(|it| {
                self.worker
                    .audited(it, "Read", "Topic", &self.address.topic)
            })?;
            self.send(events).await?;
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Gives records to the link. Fails at an undecodable one, once the link has sent those before it.
    async fn send(&mut self, events: Vec<Event>) -> Result<()> {
        let mut messages = Vec::new();
        let mut failure = None;
        for Event { position, record } in events {
            match record.map(RawFormat::decode) {
                Some(Ok((partition, record))) if self.includes(partition) => {
                    let origin = Origin {
                        partition,
                        earlier_deliveries: 0,
                        is_last_delivery: false,
                        position: Some(&position),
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
        let sent = self.sent;
        _ = self
            .demand
            .wait_for(|it| it.taken == sent && it.credit > 0)
            .await;
        Err(Failure::malformed(description))
    }

    /// Completes a request to drain, if `position` is past all records that were written before it.
    async fn complete_drain_at(&mut self, drain: u64, position: &Position) -> Result<()> {
        let end = match self.drain.take() {
            Some((known, end)) if known == drain => end,
            _ => self.locate(OffsetQuery::Latest).await?,
        };
        let reached = position.offsets().iter().chain(std::iter::repeat(&0));
        let mut partitions = (0..).zip(reached.zip(end.offsets()));
        if partitions.all(|(index, (at, end))| at >= end || !self.includes(index)) {
            self.worker.emit(WorkerEvent::Drained(drain));
        }
        self.drain = Some((drain, end));
        Ok(())
    }
}
