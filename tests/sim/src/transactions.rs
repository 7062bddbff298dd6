//! The transaction workload, included in some histories. Several producers compete for two
//! transactional IDs: one uses `transaction.version` 2 and the other the older protocol.
//!
//! This module generates the steps and implements the `read_committed` reader. Each transaction has
//! a number, which it writes into its records and commits as a group offset.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_group::{FetchOffsets, GroupError, OffsetSelection, Reply, Request, TopicRef};
use tailwater_partition::Isolation;
use tailwater_record::{BatchHeader, Limits, RecordStream, Workspace, batches};
use tailwater_shards::sleep;

use crate::checker;
use crate::choices::Rng;
use crate::clients::name;
use crate::event::{Event, Tp, TransactionsRead};
use crate::groups;
use crate::history::{ADMIN, Action, CONSUMERS, Command, PRODUCERS, Step};
use crate::world::World;

/// The topic that transactions write to. It is never deleted.
pub(crate) const TOPIC: u8 = groups::TOPIC + 1;
/// The partition count of the transactional topic.
pub(crate) const PARTITIONS: u8 = 3;
/// The number of transactional IDs. The first uses `transaction.version` 2.
pub(crate) const IDS: u8 = 2;
/// One in this many histories has transactions.
const ONE_IN: u64 = 4;
/// The transaction timeout.
pub(crate) const TIMEOUT_MS: i32 = 300;
/// The time limit for the checker to wait for open transactions to finish.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// An action of a transactional producer or a `read_committed` reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnAction {
    /// Initializes the transactional ID, fencing its previous owner.
    InitProducerId,
    /// Writes a record to this partition, modulo the partition count, and waits for the response.
    Write(u8),
    /// Writes a record without waiting for the response.
    WriteAsync(u8),
    /// Commits an offset with the transaction.
    Offset,
    /// Ends the transaction.
    End {
        /// Whether to commit instead of abort.
        commits: bool,
    },
    /// Reads all committed records.
    Read,
}

/// One step of the transaction workload.
#[derive(Clone, Copy, Debug)]
pub struct Transact {
    /// The index of the transactional ID.
    pub id: u8,
    /// The action to perform.
    pub act: TxnAction,
}

/// Returns the transactional ID with this index.
pub(crate) fn id_of(id: u8) -> Arc<str> {
    format!("id{id}").into()
}

/// Returns the group whose offsets the transactional ID commits.
pub(crate) fn group_of(id: u8) -> Arc<str> {
    format!("group-of-id{id}").into()
}

/// In some histories, interleaves transaction steps with `steps`.
pub(crate) fn interleave(seed: u64, steps: &mut Vec<Step>) {
    let mut choices = Rng::new(seed ^ 0x7472_616e_7361_6374);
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
        what: Action::Client(ADMIN, create),
        then_us: 3_000,
    };
    let mut interleaved = vec![created];
    for step in steps.drain(..) {
        interleaved.push(step);
        for _ in 0..choices.below(4) {
            interleaved.push(draw(&mut choices));
        }
    }
    *steps = interleaved;
}

fn draw(choices: &mut Rng) -> Step {
    let partition = choices.u8(PARTITIONS);
    let act = match choices.below(20) {
        0 => TxnAction::InitProducerId,
        1..9 => TxnAction::Write(partition),
        9..11 => TxnAction::WriteAsync(partition),
        11..13 => TxnAction::Offset,
        13..17 => TxnAction::End { commits: true },
        17..19 => TxnAction::End { commits: false },
        _ => TxnAction::Read,
    };
    // Any consumer may read; only the two otherwise non-idempotent producers write.
    let client = match act {
        TxnAction::Read => PRODUCERS + choices.u8(CONSUMERS),
        _ => PRODUCERS / 2 + choices.u8(PRODUCERS / 2),
    };
    let id = choices.u8(IDS);
    let then_us = if choices.one_in(3) {
        u32::from(choices.u16(300, 6_000))
    } else {
        0
    };
    Step {
        what: Action::Client(client, Command::Transact(Transact { id, act })),
        then_us,
    }
}

/// The committed records of one partition, as (transaction, record) numbers in log order.
struct Committed {
    records: Vec<(u64, u64)>,
    is_settled: bool,
}

/// Reads the committed records of all partitions. If `waits` is set, the clients must be idle, and
/// the read is repeated until no transaction is open.
pub(crate) async fn read_all(broker: &Broker, world: &Rc<World>, waits: bool) {
    let Some(topic) = broker.image().topic(&name(TOPIC)).cloned() else {
        return;
    };
    let until = tailwater_shards::now() + WAIT_MAX;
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
    world.report(Event::TransactionsRead(Box::new(read)));
}

/// Reads a partition like a `read_committed` consumer. Returns `None` if it is unreadable.
async fn committed(broker: &Broker, world: &World, tp: Tp) -> Option<Committed> {
    let mut records = Vec::new();
    let mut from = 0;
    loop {
        let outcome = checker::fetch(broker, world, tp, from, Isolation::ReadCommitted).await;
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
            let is_aborted = part.aborted.iter().any(|aborted| {
                aborted.producer_id == header.producer_id
                    && (aborted.first_offset..=aborted.last_offset).contains(&header.base_offset)
            });
            if !header.attributes.is_control() && !is_aborted {
                take(&bytes[batch.range], &header, &mut records)?;
            }
        }
    }
}

/// Parses the transaction and record number from each record in a batch and appends them to
/// `records`.
fn take(batch: &[u8], header: &BatchHeader, records: &mut Vec<(u64, u64)>) -> Option<()> {
    let mut workspace = Workspace::new();
    let limits = Limits::default();
    let mut stream = RecordStream::new(batch, header, &limits, &mut workspace).ok()?;
    while let Some(record) = stream.next().ok()? {
        let text = std::str::from_utf8(record.value?).ok()?;
        let (transaction, number) = text.split_once(':')?;
        records.push((transaction.parse().ok()?, number.parse().ok()?));
    }
    Some(())
}

/// Returns the offset committed by a transactional ID: -1 if there is none, or `None` if it cannot
/// be fetched.
async fn offset(broker: &Broker, id: u8) -> Option<i64> {
    let group = group_of(id);
    loop {
        let wanted = vec![(TopicRef::Name(name(TOPIC).into()), vec![0])];
        let fetch = Request::Fetch(FetchOffsets {
            group: group.clone(),
            member: None,
            member_epoch: -1,
            wanted: OffsetSelection::Of(wanted),
            require_stable: true,
        });
        let response = broker.call_group_coordinator(group.clone(), fetch).await;
        match response {
            Ok(Reply::Fetched(Ok(fetched))) => {
                let offset = fetched.topics.first()?.1.first()?;
                return offset.error.is_none().then_some(offset.offset);
            }
            Err(GroupError::CoordinatorLoadInProgress) => sleep(Duration::from_millis(1)).await,
            _ => return None,
        }
    }
}
