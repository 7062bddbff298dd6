//! Reads the log back and checks it against the acknowledged and consumed records.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::Message;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};

use crate::admin::Admin;
use crate::failure::{Failure, fail};
use crate::ledger::Ledger;
use crate::load::consumer;
use crate::record::{RecordId, identify};
use crate::workload::{Topic, WorkloadPlan, WriterSpec};

/// Read timeout, long enough for a machine so loaded that the broker and the client are scheduled
/// only every few seconds.
const READ_MAX: Duration = Duration::from_secs(120);

/// Timeout for a record acknowledged with acks=1 to become durable and visible to consumers.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a partition's start and end offsets, after waiting a limited time for all records in
/// `claims` to become visible.
fn shown(
    consumer: &BaseConsumer,
    topic: Topic,
    partition: i32,
    claims: &BTreeMap<i64, RecordId>,
    is_durable: impl Fn(&RecordId) -> bool,
) -> Result<(i64, i64), Failure> {
    let requested = Instant::now();
    loop {
        let (start, end) = consumer.fetch_watermarks(&topic.name(), partition, READ_MAX)?;
        // Records acknowledged with acks=all must be visible immediately.
        let mut missing = claims.range(end..).map(|(_, id)| id).peekable();
        let is_shown = missing.peek().is_none();
        if is_shown || missing.any(&is_durable) || requested.elapsed() > VISIBILITY_TIMEOUT {
            return Ok((start, end));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The read position in each partition and the record expected next from each writer.
#[derive(Debug, Clone)]
pub(crate) struct Checker {
    seed: u64,
    topics: Vec<Topic>,
    writers: BTreeMap<u32, WriterSpec>,
    /// The next offset to read, by topic and partition.
    next: BTreeMap<(u32, i32), i64>,
    /// The number that the next record must have, by writer and partition.
    due: BTreeMap<(u32, i32), u64>,
}

impl Checker {
    pub(crate) fn new(seed: u64, plan: &WorkloadPlan) -> Self {
        let writers = plan.writers.iter().map(|writer| (writer.id, *writer));
        Self {
            seed,
            topics: plan.topics.clone(),
            writers: writers.collect(),
            next: BTreeMap::new(),
            due: BTreeMap::new(),
        }
    }

    /// Reads the records added since the last check and returns their count. They must match the
    /// records that the ledger lists as acknowledged or consumed at those offsets.
    pub(crate) fn check(&mut self, bootstrap: &str, ledger: &Ledger) -> Result<u64, Failure> {
        let mut names: Vec<String> = self.topics.iter().map(|topic| topic.name()).collect();
        names.sort();
        let listed = Admin::new(bootstrap)?.topics()?;
        if listed != names {
            return fail(format!("the topics are {listed:?}, expected {names:?}"));
        }
        let consumer = consumer(bootstrap)?;
        let mut checked = 0;
        for topic in self.topics.clone() {
            for partition in 0..topic.partitions {
                checked += self.check_partition(&consumer, topic, partition, ledger)?;
            }
        }
        let observed = ledger.lock();
        if observed.violation_count > 0 {
            return fail(format!(
                "{} guarantee violations, including: {}",
                observed.violation_count,
                observed.broken.join("; ")
            ));
        }
        Ok(checked)
    }

    /// Reads and checks everything from offset 0, after all writers have finished. `sent` holds
    /// each writer's record count.
    pub(crate) fn check_all(
        &self,
        bootstrap: &str,
        ledger: &Ledger,
        sent: &[(u32, u64)],
    ) -> Result<u64, Failure> {
        let mut fresh = self.clone();
        fresh.next.clear();
        fresh.due.clear();
        let checked = fresh.check(bootstrap, ledger)?;
        for (id, sent) in sent {
            let acknowledged = ledger.lock().acknowledged.get(id).copied();
            if acknowledged.unwrap_or_default() != *sent {
                return fail(format!(
                    "writer {id} sent {sent} records, {acknowledged:?} are acknowledged"
                ));
            }
            let writer = &fresh.writers[id];
            for partition in 0..writer.topic.partitions {
                let due = fresh.due.get(&(*id, partition)).copied();
                let due = due.unwrap_or(u64::try_from(partition).expect("positive"));
                if due < *sent {
                    return fail(format!(
                        "record {due} of writer {id} is missing; the writer sent {sent}"
                    ));
                }
            }
        }
        Ok(checked)
    }

    fn check_partition(
        &mut self,
        consumer: &BaseConsumer,
        topic: Topic,
        partition: i32,
        ledger: &Ledger,
    ) -> Result<u64, Failure> {
        let place = format!("{}-{partition}", topic.name());
        let from = *self.next.entry((topic.number, partition)).or_default();
        let claims = ledger.lock().claims_from(topic.number, partition, from);
        let (start, end) = shown(consumer, topic, partition, &claims, |id| {
            let writer = self.writers.get(&id.writer);
            writer.is_none_or(|writer| writer.acks == "all")
        })?;
        if start != 0 || end < from {
            return fail(format!(
                "{place} has offsets {start}..{end}, but offsets 0..{from} were read earlier"
            ));
        }
        if let Some((offset, id)) = claims.range(end..).next() {
            return fail(format!(
                "LOST: {} acknowledged or consumed records of {place} from offset {offset} ({id:?}); the log ends at {end}",
                claims.range(end..).count()
            ));
        }
        if from == end {
            return Ok(0);
        }
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(&topic.name(), partition, Offset::Offset(from))?;
        consumer.assign(&list)?;
        let mut offset = from;
        let mut heard = Instant::now();
        while offset < end {
            let Some(message) = consumer.poll(Duration::from_millis(100)) else {
                if heard.elapsed() > READ_MAX {
                    return fail(format!(
                        "timed out reading {place} at offset {offset}; the log ends at {end}"
                    ));
                }
                continue;
            };
            let message = message?;
            heard = Instant::now();
            if message.offset() != offset {
                return fail(format!(
                    "{place} returned offset {}, expected {offset}",
                    message.offset()
                ));
            }
            let Some(id) = identify(self.seed, message.payload().unwrap_or_default()) else {
                return fail(format!(
                    "CHANGED: {place} offset {offset} matches no record that was sent"
                ));
            };
            if let Some(claim) = claims.get(&offset).filter(|claim| **claim != id) {
                return fail(format!(
                    "CHANGED: {place} offset {offset} was {claim:?}, is {id:?}"
                ));
            }
            self.check_order(topic, partition, id)
                .map_err(|Failure(what)| Failure(format!("{place} offset {offset}: {what}")))?;
            offset += 1;
        }
        self.next.insert((topic.number, partition), end);
        Ok(u64::try_from(end - from).expect("end is not below from"))
    }

    /// Checks that the record was sent to this partition and follows its writer's ordering
    /// guarantees.
    fn check_order(&mut self, topic: Topic, partition: i32, id: RecordId) -> Result<(), Failure> {
        let Some(writer) = self.writers.get(&id.writer) else {
            return fail(format!("{id:?} is from a writer of an earlier workload"));
        };
        if writer.topic.number != topic.number || writer.partition(id.number) != partition {
            return fail(format!("{id:?} was not sent to this partition"));
        }
        let first = u64::try_from(partition).expect("positive");
        let due = self.due.entry((id.writer, partition)).or_insert(first);
        let after = id.number + writer.stride();
        if writer.idempotent {
            if id.number < *due {
                return fail(format!("DUPLICATE: {id:?}, expected {due}"));
            }
            if id.number > *due {
                return fail(format!("MISSING or out of order: {id:?}, expected {due}"));
            }
        } else if writer.ordered && id.number > *due {
            return fail(format!("out of order: {id:?}, expected at most {due}"));
        }
        // A non-idempotent producer's retry may duplicate a record.
        *due = after.max(*due);
        Ok(())
    }
}
