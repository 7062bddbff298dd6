//! Transactions, in some histories: two transactional ids that several producers take from one another, one
//! as clients of `transaction.version` 2 do it and one as older ones.
//!
//! Owns what is drawn of them, and the reader of committed records. Each transaction has a number, which its
//! records name and which it commits as the offset of a group.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_broker::offsets::Isolation;
use tailwater_group::{FetchOffsets, GroupError, Reply, Request, TopicRef, WantedOffsets};
use tailwater_record::{BatchHeader, Limits, RecordStream, Workspace, batches};
use tailwater_shards::sleep;

use crate::choices::Choices;
use crate::clients::{name, request};
use crate::event::{Event, Tp, TransactionsRead};
use crate::groups;
use crate::history::{ADMIN, CONSUMERS, Command, PRODUCERS, Step, What};
use crate::world::Shared;

/// The topic that transactions write to. Nobody deletes it.
pub(crate) const TOPIC: u8 = groups::TOPIC + 1;
/// Its partitions.
pub(crate) const PARTITIONS: u8 = 3;
/// How many transactional ids there are; the first is of `transaction.version` 2.
pub(crate) const IDS: u8 = 2;
/// One history in so many has transactions.
const ONE_IN: u64 = 4;
/// A transaction that is open for longer is aborted.
pub(crate) const TIMEOUT_MS: i32 = 300;
/// How long the checker waits until none is open any more.
const PATIENCE: Duration = Duration::from_secs(20);

/// What a producer does with a transactional id, or a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Takes the id: whoever had it is fenced.
    Take,
    /// Writes a record to that partition, modulo their number.
    Write(u8),
    /// The same, and does not wait for the answer before it goes on.
    WriteOn(u8),
    /// Commits an offset with the transaction.
    Offset,
    /// Ends the transaction.
    End {
        /// Whether it is to commit.
        commits: bool,
    },
    /// Reads what is committed.
    Read,
}

/// A step of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct Transact {
    /// Which transactional id.
    pub id: u8,
    /// What is done.
    pub act: Act,
}

/// A transactional id.
pub(crate) fn id_of(id: u8) -> Arc<str> {
    format!("id{id}").into()
}

/// The group whose offsets are committed with its transactions.
pub(crate) fn group_of(id: u8) -> Arc<str> {
    format!("group-of-id{id}").into()
}

/// Puts steps of transactions between those that are there, in some histories.
pub(crate) fn weave(seed: u64, steps: &mut Vec<Step>) {
    let mut choices = Choices::new(seed ^ 0x7472_616e_7361_6374);
    if !choices.one_in(ONE_IN) {
        return;
    }
    let configs = choices.pick(&[
        &[][..],
        &[("segment.ms", "5")],
        &[("write.caching", "true"), ("flush.ms", "60")],
    ]);
    let create = Command::Create {
        topic: TOPIC,
        partitions: PARTITIONS,
        configs: configs.to_vec(),
    };
    let created = Step {
        what: What::Client(ADMIN, create),
        then_us: 3_000,
    };
    let mut woven = vec![created];
    for step in steps.drain(..) {
        woven.push(step);
        for _ in 0..choices.below(4) {
            woven.push(draw(&mut choices));
        }
    }
    *steps = woven;
}

fn draw(choices: &mut Choices) -> Step {
    let partition = choices.u8(PARTITIONS);
    let act = match choices.below(20) {
        0 => Act::Take,
        1..9 => Act::Write(partition),
        9..11 => Act::WriteOn(partition),
        11..13 => Act::Offset,
        13..17 => Act::End { commits: true },
        17..19 => Act::End { commits: false },
        _ => Act::Read,
    };
    // Two producers, neither of them idempotent otherwise, and all readers.
    let client = match act {
        Act::Read => PRODUCERS + choices.u8(CONSUMERS),
        _ => PRODUCERS / 2 + choices.u8(PRODUCERS / 2),
    };
    let id = choices.u8(IDS);
    let then_us = match choices.one_in(3) {
        true => u32::from(choices.u16(300, 6_000)),
        false => 0,
    };
    Step {
        what: What::Client(client, Command::Transact(Transact { id, act })),
        then_us,
    }
}

/// What one partition has for a reader of committed records: (transaction, record) in their order.
struct Committed {
    records: Vec<(u64, u64)>,
    is_settled: bool,
}

/// Reads all partitions. While no client is at work it waits until no transaction is open any more.
pub(crate) async fn read_all(broker: &Broker, world: &Rc<Shared>, waits: bool) {
    let Some(topic) = broker.image().topic(&name(TOPIC)).cloned() else {
        return;
    };
    let until = tailwater_shards::now() + PATIENCE;
    let mut read = TransactionsRead::default();
    loop {
        read.partitions.clear();
        read.is_settled = true;
        for partition in 0..topic.partitions {
            let Some(found) = committed(broker, world, (topic.id, partition)).await else {
                return;
            };
            read.is_settled &= found.is_settled;
            read.partitions.push(found.records);
        }
        if read.is_settled || !waits || tailwater_shards::now() >= until {
            break;
        }
        sleep(Duration::from_millis(20)).await;
    }
    read.waited = waits;
    if waits && read.is_settled {
        for id in 0..IDS {
            read.offsets.push(offset(broker, id).await);
        }
    }
    world.tell(Event::TransactionsRead(Box::new(read)));
}

/// Reads a partition as a consumer of `read_committed` does. `None`: it cannot be read.
async fn committed(broker: &Broker, world: &Shared, tp: Tp) -> Option<Committed> {
    let mut records = Vec::new();
    let mut from = 0;
    loop {
        let request = request(&[(tp, from, -1)], 1 << 20, 0, Isolation::ReadCommitted);
        let began_ns = tailwater_shards::now().as_nanos();
        let outcome = broker.fetch(request).await;
        world.tell(Event::PartitionScanned {
            took_ns: tailwater_shards::now().as_nanos() - began_ns,
        });
        let part = outcome.partitions.first()?;
        if part.error.is_some() {
            return None;
        }
        let bytes = part.records.concat();
        if bytes.is_empty() {
            return Some(Committed {
                records,
                is_settled: part.last_stable_offset == part.high_watermark,
            });
        }
        for batch in batches(&bytes) {
            let batch = batch.ok()?;
            let header = batch.header;
            from = header.next_offset();
            let is_aborted = part.aborted.iter().any(|one| {
                one.producer_id == header.producer_id
                    && (one.first_offset..=one.last_offset).contains(&header.base_offset)
            });
            if !header.attributes.is_control() && !is_aborted {
                take(&bytes[batch.range], &header, &mut records)?;
            }
        }
    }
}

/// Takes the records of a batch, which name their transaction and themselves.
fn take(batch: &[u8], header: &BatchHeader, records: &mut Vec<(u64, u64)>) -> Option<()> {
    let (mut workspace, limits) = (Workspace::new(), Limits::default());
    let mut stream = RecordStream::new(batch, header, &limits, &mut workspace).ok()?;
    while let Some(record) = stream.next().ok()? {
        let text = std::str::from_utf8(record.value?).ok()?;
        let (transaction, number) = text.split_once(':')?;
        records.push((transaction.parse().ok()?, number.parse().ok()?));
    }
    Some(())
}

/// The offset that transactions of an id have committed; -1 for none, `None` if nobody can say.
async fn offset(broker: &Broker, id: u8) -> Option<i64> {
    let group = group_of(id);
    loop {
        let wanted = vec![(TopicRef::Name(name(TOPIC).into()), vec![0])];
        let fetch = Request::Fetch(FetchOffsets {
            group: group.clone(),
            member: None,
            member_epoch: -1,
            wanted: WantedOffsets::Of(wanted),
            require_stable: true,
        });
        let answer = broker.ask_group(group.clone(), fetch).await;
        match answer {
            Ok(Reply::Fetched(Ok(fetched))) => {
                let offset = fetched.topics.first()?.1.first()?;
                return offset.error.is_none().then_some(offset.offset);
            }
            Err(GroupError::CoordinatorLoadInProgress) => sleep(Duration::from_millis(1)).await,
            _ => return None,
        }
    }
}
