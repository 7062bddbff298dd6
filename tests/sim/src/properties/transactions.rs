//! Property: transactions are atomic, including their offset commit. A transaction is visible only
//! if its producer requested the commit before being fenced, and no transaction blocks the last
//! stable offset forever.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_broker::transaction::ProducerIdAndEpoch;

use super::Property;
use crate::event::{Event, TransactionsRead};
use crate::model::Model;

/// The model's state for one transaction.
#[derive(Debug, Default)]
struct TxnModel {
    id: u8,
    /// The producer ID and epoch at the start of the transaction.
    given: ProducerIdAndEpoch,
    /// Acknowledged records by partition.
    wrote: BTreeMap<i32, BTreeSet<u64>>,
    has_offset: bool,
    /// Whether the producer requested a commit before being fenced.
    may_commit: bool,
    /// Whether the commit was acknowledged.
    is_committed: bool,
    /// Whether another producer has since initialized the transactional ID.
    is_fenced: bool,
}

#[derive(Default)]
pub(crate) struct Transactions {
    known: BTreeMap<u64, TxnModel>,
    /// Whether checks are disabled because corruption may have destroyed any data.
    checks_disabled: bool,
}

impl Property for Transactions {
    fn name(&self) -> &'static str {
        "transactions"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Corrupted(_) => self.checks_disabled = true,
            Event::Started(started) if started.unknown_losses => self.checks_disabled = true,
            Event::TransactionBegan {
                id,
                transaction,
                given,
            } => {
                let known = self.known.entry(*transaction).or_default();
                known.id = *id;
                known.given = *given;
            }
            Event::TransactionWrote {
                transaction,
                partition,
                record,
            } => {
                let known = self.known.entry(*transaction).or_default();
                known.wrote.entry(*partition).or_default().insert(*record);
            }
            Event::TransactionOffset { transaction } => {
                self.known.entry(*transaction).or_default().has_offset = true;
            }
            Event::CommitRequested { transaction } => {
                let known = self.known.entry(*transaction).or_default();
                known.may_commit = !known.is_fenced;
            }
            Event::TransactionCommitted { transaction } => {
                self.known.entry(*transaction).or_default().is_committed = true;
            }
            Event::TransactionalIdInitialized { id, given } => {
                // Responses can be reordered, so use the producer ID and epoch to decide which
                // producer is newer.
                let own = self.known.values_mut().filter(|known| known.id == *id);
                for known in own.filter(|known| known.given < *given) {
                    known.is_fenced = true;
                }
            }
            Event::TransactionsRead(read) if !self.checks_disabled => self.check(model, read)?,
            _ => {}
        }
        Ok(())
    }
}

impl Transactions {
    fn check(&self, model: &Model, read: &TransactionsRead) -> Result<(), String> {
        let all = read.partitions.iter().flatten();
        let visible: BTreeSet<u64> = all.map(|(transaction, _)| *transaction).collect();
        for transaction in &visible {
            if !self
                .known
                .get(transaction)
                .is_some_and(|known| known.may_commit)
            {
                return Err(format!(
                    "transaction {transaction} is visible, but no unfenced producer committed it"
                ));
            }
        }
        if !read.waited {
            return Ok(());
        }
        if !read.is_settled {
            let is_disturbed = model.full || model.failing || model.slow_until_ns.is_some();
            let message = "a hanging transaction blocks the last stable offset".to_owned();
            return if is_disturbed { Ok(()) } else { Err(message) };
        }
        for (transaction, known) in &self.known {
            if known.is_committed || visible.contains(transaction) {
                is_whole(*transaction, known, read)?;
            }
        }
        self.check_offsets(read, &visible)
    }

    /// Checks that each transactional ID's group has the offset of the last committed transaction
    /// that included one.
    fn check_offsets(
        &self,
        read: &TransactionsRead,
        visible: &BTreeSet<u64>,
    ) -> Result<(), String> {
        for (id, offset) in (0..).zip(&read.offsets) {
            let Some(offset) = offset else { continue };
            let own = self.known.iter();
            let own = own.filter(|(_, known)| known.id == id && known.has_offset);
            let counts = own
                .filter(|(transaction, known)| known.is_committed || visible.contains(transaction));
            let last =
                counts.map(|(transaction, _)| i64::try_from(*transaction).expect("value fits"));
            let last = last.max().unwrap_or(-1);
            let found = u64::try_from(*offset)
                .ok()
                .and_then(|offset| self.known.get(&offset));
            // A transaction without records may have committed without an acknowledgement.
            let may_be = found.is_some_and(|known| known.may_commit && known.wrote.is_empty());
            if *offset != last && !(may_be && *offset > last) {
                return Err(format!(
                    "the offset of id {id} is {offset}, but the last committed transaction with an offset is {last}"
                ));
            }
        }
        Ok(())
    }
}

/// Checks that all acknowledged records of a transaction are visible, exactly once and in order.
fn is_whole(transaction: u64, known: &TxnModel, read: &TransactionsRead) -> Result<(), String> {
    for (partition, records) in (0..).zip(&read.partitions) {
        let found = records.iter().filter(|(of, _)| *of == transaction);
        let found: Vec<u64> = found.map(|(_, record)| *record).collect();
        let wrote = known.wrote.get(&partition);
        let wrote: Vec<u64> = wrote.into_iter().flatten().copied().collect();
        if found != wrote {
            return Err(format!(
                "transaction {transaction} committed {wrote:?} to partition {partition}, but {found:?} was fetched"
            ));
        }
    }
    Ok(())
}
