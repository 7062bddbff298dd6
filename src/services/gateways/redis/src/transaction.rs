//! `MULTI` and `EXEC` on one stream or channel.
//!
//! [`Transaction::queue`] collects the commands. [`Transaction::execute`] first writes all records
//! as one record batch, which the broker appends atomically. It then builds the replies in command
//! order, and lets each query see the stream only up to the query's place in the batch:
//!
//! ```text
//! MULTI, XADD, XLEN, XADD, XLEN, EXEC    on an empty stream gives    ID, 1, ID, 2
//! ```
//!
//! A transaction can instead consist of `XACK` commands, which form one record of another topic.
//! A Kafka transaction could span several partitions, but its records would not become visible in
//! all of them at the same moment.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Record, now_ms};

use crate::batch::write_batch;
use crate::command::Command;
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::group::Acknowledgements;
use crate::memory::PeakReservation;
use crate::resp::{REQUEST_BYTES_MAX, Reply};
use crate::stream::{Added, DueTrims, Query, Snapshot, StreamName, Trim, append};
use crate::write::{Destination, Write, published};

#[cfg(test)]
mod tests;

const QUERIES_MAX: usize = 16;

/// A queued command.
enum Step {
    Write(Option<Trim>),
    Acknowledge,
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
    /// The command of each [`Step::Write`], in order.
    writes: Vec<Write>,
    acknowledgements: Option<Acknowledgements>,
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
                self.set_destination(write.destination.clone(), false)?;
                let step = Step::Write(write.trim);
                self.writes.push(write);
                step
            }
            Command::Acknowledge(later) => {
                self.set_destination(Destination::Stream(later.stream.clone()), true)?;
                match &mut self.acknowledgements {
                    Some(earlier) => earlier.extend(later),
                    None => self.acknowledgements = Some(later),
                }
                Step::Acknowledge
            }
            Command::Query(stream, query) => {
                self.add_query(stream)?;
                Step::Query(query)
            }
            Command::Exists(streams) if streams.len() == 1 => {
                self.add_query(streams[0].clone())?;
                Step::Query(Query::Exists)
            }
            Command::Ping(None) => Step::Constant(Reply::Status("PONG")),
            Command::Ping(Some(text)) | Command::Echo(text) => Step::Constant(Reply::Bulk(text)),
            _ => {
                return Err(RedisError::Invalid(
                    "Command not allowed inside a transaction: send it without MULTI, as with \
                     pipeline(transaction=False)",
                ));
            }
        };
        self.steps.push(step);
        Ok(())
    }

    fn add_query(&mut self, stream: StreamName) -> Result<()> {
        if self.queries == QUERIES_MAX {
            return Err(RedisError::Limit(QUERIES_MAX, "reads fit in a transaction"));
        }
        self.set_destination(Destination::Stream(stream), false)?;
        self.queries += 1;
        Ok(())
    }

    fn set_destination(
        &mut self,
        destination: Destination,
        is_acknowledgement: bool,
    ) -> Result<()> {
        let has_same_kind = self.acknowledgements.is_some() == is_acknowledgement;
        match &self.destination {
            None => self.destination = Some(destination),
            Some(current) if *current == destination && has_same_kind => {}
            Some(_) => return Err(RedisError::CrossSlot),
        }
        Ok(())
    }

    /// Executes the commands, and returns the array of their replies. If the write fails, the whole
    /// transaction fails. A query that fails, or a rejected ID, is only an error in its own reply.
    pub(crate) async fn execute(mut self, user: &Arc<User>) -> Result<Reply> {
        if self.has_failed {
            return Err(RedisError::ExecAbort);
        }

        let mut written = Vec::new();
        match (self.destination.take(), self.acknowledgements.take()) {
            (_, Some(acknowledgements)) => written = acknowledgements.execute(user).await,
            (Some(Destination::Stream(name)), _) => {
                return Box::pin(self.execute_on_stream(user, &name)).await;
            }
            (Some(Destination::Channel(channel)), _) => {
                written = Box::pin(publish_all(user, &channel, self.writes)).await?;
            }
            (None, _) => {}
        }

        let mut written = written.into_iter();
        let replies = self.steps.into_iter().filter_map(|step| match step {
            Step::Constant(reply) => Some(reply),
            _ => written.next(),
        });
        Ok(Reply::Array(replies.collect()))
    }

    async fn execute_on_stream(mut self, user: &Arc<User>, name: &StreamName) -> Result<Reply> {
        // Write first, so that the snapshot for the queries includes the new records.
        let written = add_all(user, name, self.writes).await?;
        let mut snapshot = match self.queries {
            0 => Ok(None),
            _ => Snapshot::take(user, name).await,
        };

        // No query may see beyond the last stable offset, or see the records of later commands.
        let stable_end = match &snapshot {
            Ok(Some(stream)) => stream.offsets.end,
            _ => 0,
        };
        let first_added = written.iter().flatten().flatten().next();
        let mut visible_end = first_added.map_or(stable_end, |added| added.offset);

        let mut written = written.into_iter();
        let mut trims = DueTrims::default();
        let mut replies = Vec::with_capacity(self.steps.len());
        for step in self.steps {
            let reply = match (step, &mut snapshot) {
                (Step::Constant(reply), _) => reply,
                (Step::Write(trim), _) => match written.next().flatten() {
                    Some(outcome) => {
                        visible_end = outcome
                            .as_ref()
                            .map_or(visible_end, |added| added.offset + 1);
                        trims.acknowledge(user, outcome, trim)
                    }
                    None => Reply::NullBulk,
                },
                (Step::Acknowledge, _) => unreachable!("XACK excludes other commands"),
                (Step::Query(_), Err(error)) => Reply::Error(error.clone()),
                (Step::Query(query), Ok(stream)) => {
                    let log_start = trims.run(user, name).await;
                    if let Some(stream) = stream.as_mut() {
                        let start = stream.offsets.start.max(log_start);
                        stream.offsets = start..visible_end.min(stable_end).max(start);
                    }

                    // The reply is held until the last command has run.
                    let reply = Reply::from(query.execute(name, stream.as_mut()).await);
                    self.bytes += reply.unreserved_bytes();
                    let covered = self.memory.cover(&user.caller, self.bytes);
                    covered.map(|()| reply).into()
                }
            };
            replies.push(reply);
        }
        trims.run(user, name).await;
        Ok(Reply::Array(replies))
    }
}

/// Writes messages as one batch, and returns their replies.
async fn publish_all(user: &User, channel: &str, writes: Vec<Write>) -> Result<Vec<Reply>> {
    let destination = Destination::Channel(channel.to_owned());
    destination.resolve(user, true, Duration::ZERO).await?;

    let count = writes.len();
    let timestamp = now_ms();
    let stamp = |write: Write| Record {
        timestamp,
        ..write.entry.record
    };
    let records = Vec::from_iter(writes.into_iter().map(stamp));
    write_batch(user, &user.gateway.topic_of(channel)?, None, records).await?;

    let mut replies = Vec::with_capacity(count);
    for _ in 0..count {
        replies.push(published(user, channel).await);
    }
    Ok(replies)
}

/// Writes entries as one batch, and returns the outcome of each. An `XADD` with `NOMKSTREAM` has
/// none if the stream does not exist.
async fn add_all(
    user: &Arc<User>,
    name: &StreamName,
    writes: Vec<Write>,
) -> Result<Vec<Option<Result<Added>>>> {
    let Some(first) = writes.first() else {
        return Ok(Vec::new());
    };
    if let Some(trimming) = writes.iter().find(|write| write.trim.is_some()) {
        trimming.authorize(user).await?;
    }

    // A missing stream begins with the first write that may create it.
    let destination = &first.destination;
    let mut skipped = 0;
    let mut topic = destination.resolve(user, false, Duration::ZERO).await?;
    if topic.is_none() {
        skipped = writes.iter().take_while(|write| !write.may_create).count();
        let may_create = skipped < writes.len();
        topic = destination
            .resolve(user, may_create, Duration::ZERO)
            .await?;
    }

    let mut outcomes = vec![None; skipped];
    let entries = Vec::from_iter(writes.into_iter().skip(skipped).map(|write| write.entry));
    if let Some(topic) = topic.filter(|_| !entries.is_empty()) {
        let added = append(user, name, topic, entries).await?;
        outcomes.extend(added.into_iter().map(Some));
    }
    Ok(outcomes)
}
