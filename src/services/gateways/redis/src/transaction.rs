//! `MULTI` and `EXEC` on one stream or channel.
//!
//! [`Transaction::queue`] collects the commands. [`Transaction::execute`] first writes all records
//! as one record batch, which the broker appends atomically. It then builds the replies in command
//! order, and lets each query see the stream only up to the query's place in the batch:
//!
//! ```text
//! MULTI, XADD, XLEN, XADD, XLEN, EXEC    on an empty stream gives    1-0, 1, 2-0, 2
//! ```
//!
//! A Kafka transaction could span several partitions, but its records would not become visible in
//! all of them at the same moment.

use std::time::Duration;

use tailwater_client::now_ms;
use tailwater_client::{Client, Producer, ProducerConfig, Record, Tokio};

use crate::command::Command;
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::memory::PeakReservation;
use crate::resp::{REQUEST_BYTES_MAX, Reply};
use crate::stream::{Query, Snapshot};
use crate::write::{Destination, Target};

#[cfg(test)]
mod tests;

const QUERIES_MAX: usize = 16;

/// Creates a producer that sends nothing before it is flushed, as long as it is given at most
/// [`REQUEST_BYTES_MAX`].
pub(crate) fn single_batch_producer(client: Client<Tokio>) -> Producer<Tokio> {
    Producer::new(
        client,
        ProducerConfig {
            batch_bytes_max: usize::MAX,
            ..ProducerConfig::default()
        },
    )
}

/// A queued command.
enum Step {
    Write { may_create: bool },
    Query(Query),
    Constant(Reply),
}

/// The commands since `MULTI`.
#[derive(Default)]
pub(crate) struct Transaction {
    /// Whether a command was rejected, so that `EXEC` must fail.
    pub(crate) has_failed: bool,
    /// The one stream or channel that the commands use.
    destination: Option<Destination>,
    steps: Vec<Step>,
    /// The record of each [`Step::Write`], in order.
    records: Vec<Record>,
    queries: usize,
    bytes: usize,
    memory: PeakReservation,
}

impl Transaction {
    /// Queues a command, whose request took `bytes` of memory.
    pub(crate) fn queue(&mut self, user: &User, command: Command, bytes: usize) -> Result<()> {
        self.add_bytes(bytes)?;
        self.memory.cover(&user.caller, self.bytes)?;
        self.add_step(command)
    }

    fn add_bytes(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > REQUEST_BYTES_MAX {
            return Err(RedisError::Limit(
                REQUEST_BYTES_MAX,
                "bytes fit in a transaction",
            ));
        }
        Ok(())
    }

    /// Adds a command, if it is allowed in a transaction and uses the same destination as the rest.
    fn add_step(&mut self, command: Command) -> Result<()> {
        let step = match command {
            Command::Write(write) => {
                self.set_destination(write.destination)?;
                self.records.push(write.record);
                Step::Write {
                    may_create: write.may_create,
                }
            }
            Command::Query(..) if self.queries == QUERIES_MAX => {
                return Err(RedisError::Limit(QUERIES_MAX, "reads fit in a transaction"));
            }
            Command::Query(stream, query) => {
                self.set_destination(Destination::Stream(stream))?;
                self.queries += 1;
                Step::Query(query)
            }
            Command::Ping(None) => Step::Constant(Reply::Status("PONG")),
            Command::Ping(Some(text)) | Command::Echo(text) => Step::Constant(Reply::Bulk(text)),
            _ => {
                return Err(RedisError::Invalid(
                    "Command not allowed inside a transaction",
                ));
            }
        };
        self.steps.push(step);
        Ok(())
    }

    fn set_destination(&mut self, destination: Destination) -> Result<()> {
        match &self.destination {
            None => self.destination = Some(destination),
            Some(current) if *current == destination => {}
            Some(_) => return Err(RedisError::CrossSlot),
        }
        Ok(())
    }

    /// Executes the commands, and returns the array of their replies. If the write fails, the whole
    /// transaction fails. A query that fails only gets an error as its own reply.
    pub(crate) async fn execute(mut self, user: &User) -> Result<Reply> {
        if self.has_failed {
            return Err(RedisError::ExecAbort);
        }

        // Write first, so that the snapshot for the queries includes the new records.
        let mut next_offset = Box::pin(self.write(user)).await?;
        let mut snapshot = match &self.destination {
            Some(Destination::Stream(name)) if self.queries > 0 => Snapshot::take(user, name).await,
            _ => Ok(None),
        };

        // The snapshot ends at the last stable offset, and no query may see beyond it.
        let stable_end = match &snapshot {
            Ok(Some(stream)) => stream.offsets.end,
            _ => 0,
        };

        let mut replies = Vec::with_capacity(self.steps.len());
        for step in self.steps {
            let reply = match (step, &mut snapshot) {
                (Step::Constant(reply), _) => reply,
                (Step::Write { .. }, _) => {
                    let destination = self
                        .destination
                        .as_ref()
                        .expect("a write sets the destination");
                    let offset = next_offset;
                    next_offset = offset.map(|offset| offset + 1);
                    destination.acknowledge(user, offset).await
                }
                (Step::Query(_), Err(error)) => Reply::Error(error.clone()),
                (Step::Query(query), Ok(stream)) => {
                    // Hide the records that come after this query in the transaction.
                    if let Some(stream) = stream.as_mut()
                        && let Some(end) = next_offset
                    {
                        stream.offsets.end = end.min(stable_end);
                    }
                    query.execute(stream.as_ref()).await.into()
                }
            };
            replies.push(reply);
        }
        Ok(Reply::Array(replies))
    }

    /// Writes the records as one batch. Returns the offset of the first record, or `None` if
    /// nothing was written or the broker has not reported the offset.
    async fn write(&mut self, user: &User) -> Result<Option<i64>> {
        let Some(destination) = &self.destination else {
            return Ok(None);
        };

        // Look for the first write that finds or creates the topic. The batch consists of its
        // record and all later records.
        let mut records = std::mem::take(&mut self.records).into_iter();
        for step in &mut self.steps {
            let Step::Write { may_create } = *step else {
                continue;
            };
            let target = destination
                .resolve(user, may_create, Duration::ZERO)
                .await?;
            if let Some(target) = target {
                let written = write_batch(user, &target, records.collect()).await;
                return user.audited("Write", &target.topic, written);
            }

            // This is an `XADD` with `NOMKSTREAM` to a missing stream, which writes nothing.
            *step = Step::Constant(Reply::NullBulk);
            records.next();
        }
        Ok(None)
    }
}

/// Writes `records` in a single record batch, and returns its base offset if the broker reports
/// one.
async fn write_batch(user: &User, target: &Target, records: Vec<Record>) -> Result<Option<i64>> {
    let mut lease = user.gateway.producers.acquire(&user.caller).await?;
    let producer = &mut lease.client;
    let timestamp = now_ms();

    // Refresh the metadata, because the topic may have gained partitions while the producer was
    // idle.
    Box::pin(producer.client().describe(Some(&[&*target.topic]))).await?;

    // Buffer the records. `send` returns the batches that it had to flush, which must be none.
    for record in records {
        let record = Record {
            timestamp,
            ..record
        };
        let sent = Box::pin(producer.send(&target.topic, target.partition, &record)).await?;
        assert!(sent.is_empty(), "a transaction fits in one batch");
    }

    let delivered = Box::pin(producer.flush())
        .await
        .map_err(RedisError::of_write)?;
    user.gateway.producers.release(*lease);
    let base_offset = delivered.first().map(|batch| batch.base_offset);
    Ok(base_offset.filter(|offset| *offset >= 0))
}
