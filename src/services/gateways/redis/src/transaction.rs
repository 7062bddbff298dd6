//! `MULTI` and `EXEC` on one stream or channel.
//!
//! The writes form one record batch, which a broker appends as a whole. A query sees the stream up to its own place in
//! that batch. A Kafka transaction could span partitions, but its records do not become visible in all at once.

use std::time::Duration;

use tailwater_client::{Client, Producer, ProducerConfig, Record, Tokio};
use tailwater_service::now_ms;

use crate::command::Command;
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::memory::PeakReservation;
use crate::resp::{REQUEST_BYTES_MAX, Reply};
use crate::stream::{Query, Snapshot};
use crate::write::{Destination, Target};

const QUERIES_MAX: usize = 16;

/// Creates a producer that sends nothing before it is flushed, for up to [`REQUEST_BYTES_MAX`].
pub(crate) fn single_batch_producer(client: Client<Tokio>) -> Producer<Tokio> {
    Producer::new(
        client,
        ProducerConfig {
            batch_bytes_max: usize::MAX,
            ..ProducerConfig::default()
        },
    )
}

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
    destination: Option<Destination>,
    steps: Vec<Step>,
    /// One for each [`Step::Write`].
    records: Vec<Record>,
    queries: usize,
    bytes: usize,
    memory: PeakReservation,
}

impl Transaction {
    /// Adds a command whose request has this size.
    pub(crate) fn queue(&mut self, user: &User, command: Command, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > REQUEST_BYTES_MAX {
            return Err(RedisError::Limit(
                REQUEST_BYTES_MAX,
                "bytes fit in a transaction",
            ));
        }
        self.memory.cover(&user.caller, self.bytes)?;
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
        if *self.destination.get_or_insert_with(|| destination.clone()) == destination {
            Ok(())
        } else {
            Err(RedisError::CrossSlot)
        }
    }

    /// Executes the commands. Fails as a whole if the writes do.
    pub(crate) async fn execute(mut self, user: &User) -> Result<Reply> {
        if self.has_failed {
            return Err(RedisError::ExecAbort);
        }
        let mut next_offset = Box::pin(self.write(user)).await?;
        let mut stream = match &self.destination {
            Some(Destination::Stream(name)) if self.queries > 0 => Snapshot::take(user, name).await,
            _ => Ok(None),
        };
        let stable_end = stream
            .iter()
            .flatten()
            .next()
            .map_or(0, |it| it.offsets.end);
        let mut replies = Vec::with_capacity(self.steps.len());
        for step in self.steps {
            replies.push(match (step, &mut stream) {
                (Step::Constant(reply), _) => reply,
                (Step::Write { .. }, _) => {
                    let destination = self
                        .destination
                        .as_ref()
                        .expect("a write sets the destination");
                    let offset = next_offset;
                    next_offset = offset.map(|it| it + 1);
                    destination.acknowledge(user, offset).await
                }
                (Step::Query(_), Err(error)) => Reply::Error(error.clone()),
                (Step::Query(query), Ok(stream)) => {
                    if let Some((stream, end)) = stream.as_mut().zip(next_offset) {
                        stream.offsets.end = end.min(stable_end);
                    }
                    query.execute(stream.as_ref()).await.into()
                }
            });
        }
        Ok(Reply::Array(replies))
    }

    /// Writes the records, and returns the offset of the first.
    async fn write(&mut self, user: &User) -> Result<Option<i64>> {
        let Some(destination) = &self.destination else {
            return Ok(None);
        };
        let mut records = std::mem::take(&mut self.records).into_iter();
        for step in &mut self.steps {
            let Step::Write { may_create } = *step else {
                continue;
            };
            if let Some(target) = destination
                .resolve(user, may_create, Duration::ZERO)
                .await?
            {
                return user.audited(
                    "Write",
                    &target.topic,
                    write_batch(user, &target, records.collect()).await,
                );
            }
            *step = Step::Constant(Reply::NullBulk);
            records.next();
        }
        Ok(None)
    }
}

async fn write_batch(user: &User, target: &Target, records: Vec<Record>) -> Result<Option<i64>> {
    let mut lease = user.gateway.producers.acquire(&user.caller).await?;
    let producer = &mut lease.client;
    let timestamp = now_ms() as i64;
    // The topic may have got more partitions while the producer was idle.
    Box::pin(producer.client().describe(Some(&[&*target.topic]))).await?;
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
    Ok(delivered
        .first()
        .map(|it| it.base_offset)
        .filter(|it| *it >= 0))
}
