//! The checks at the end of a history, which compare the ledger with what consumers can read.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::{Decision, Ledger, RecordId};
use super::topics::{ALL, COMPACTED, PLAIN, TOGGLED, TRIMMED, Tp};
use crate::cluster::{CoordinatorKey, Isolation, SimCluster, WAIT_MAX};

type Log = BTreeMap<i64, RecordId>;

/// The final contents of one partition.
struct Contents {
    all: Log,
    committed: Log,
}

pub(super) fn read(cluster: &mut SimCluster, tp: Tp, isolation: Isolation) -> Log {
    let records = cluster.consume(tp.0, tp.1, isolation);
    records
        .iter()
        .map(|record| (record.offset, RecordId::of(record)))
        .collect()
}

/// Checks all properties. The clients must have stopped.
pub(super) fn verify(cluster: &mut SimCluster, ledger: &Ledger) -> Result<(), String> {
    cluster.wait_until("open transactions to end", WAIT_MAX, |cluster| {
        let mut replicas = cluster.node_ids().flat_map(|node| cluster.replicas(node));
        replicas.all(|of| of.last_stable_offset == of.log_end)
    });
    cluster.check_replicas_agree();
    let mut committed = BTreeSet::new();
    for tp in ALL {
        let contents = Contents {
            all: read(cluster, tp, Isolation::ReadUncommitted),
            committed: read(cluster, tp, Isolation::ReadCommitted),
        };
        check_nothing_lost(ledger, tp, &contents.all)?;
        check_leader_acks(cluster, ledger, tp, &contents.all)?;
        check_once_and_in_order(ledger, tp, &contents.all)?;
        check_readings(ledger, tp, &contents)?;
        committed.extend(contents.committed.into_values());
    }
    if cluster.bucket.is_some() {
        let log = read(cluster, TOGGLED, Isolation::ReadUncommitted);
        check_nothing_lost(ledger, TOGGLED, &log)?;
    }
    for (group, last) in check_transactions(ledger, &committed)? {
        let offset = committed_offset(cluster, group);
        if offset != last {
            return Err(format!(
                "transactions are atomic: {group} has the offset of transaction {offset}, but the records of {last}"
            ));
        }
    }
    for (group, bounds) in &ledger.offsets {
        let offset = committed_offset(cluster, group);
        if !bounds.allows(offset) {
            return Err(format!(
                "committed offsets: {group} has {offset}, expected {bounds:?}"
            ));
        }
    }
    Ok(())
}

fn committed_offset(cluster: &mut SimCluster, group: &str) -> i64 {
    let id = group.to_owned();
    cluster.retry(
        &format!("fetch the offset of {group}"),
        async move |client| {
            let node = client.find_coordinator(CoordinatorKey::Group(&id)).await?;
            client.fetch_offset(node, &id, PLAIN).await
        },
    )
}

pub(super) fn check_nothing_lost(ledger: &Ledger, tp: Tp, log: &Log) -> Result<(), String> {
    for (offset, id) in ledger.confirmed.get(&tp).into_iter().flatten() {
        let is_superseded = || {
            log.range(offset..)
                .any(|(_, later)| later.key() == id.key())
        };
        let found = log.get(offset);
        let is_kept = match found {
            Some(found) => found == id,
            None => {
                tp == TRIMMED && *offset < ledger.deleted_before
                    || tp == COMPACTED && is_superseded()
                    // Disabling tiered storage deletes a prefix, but leaves no gap.
                    || tp == TOGGLED && log.range(..offset).next().is_none()
            }
        };
        if !is_kept && !ledger.may_lose(tp) {
            return Err(format!(
                "nothing is lost or moved: offset {offset} of {tp:?} had {id:?} and finally has {found:?}"
            ));
        }
    }
    Ok(())
}

/// Checks that each acks=1 record is at its offset, or was lost together with its leader.
fn check_leader_acks(
    cluster: &SimCluster,
    ledger: &Ledger,
    tp: Tp,
    log: &Log,
) -> Result<(), String> {
    for (id, ack) in ledger.leader_acks.get(&tp).into_iter().flatten() {
        let found = log.get(&ack.offset);
        let is_deleted = tp == TRIMMED && ack.offset < ledger.deleted_before && found.is_none();
        if found != Some(id) && !is_deleted {
            cluster.check_loss_is_allowed(tp.0, tp.1, ack)?;
        }
    }
    Ok(())
}

fn check_once_and_in_order(ledger: &Ledger, tp: Tp, log: &Log) -> Result<(), String> {
    let mut last = BTreeMap::new();
    for (offset, id) in log
        .iter()
        .filter(|(_, id)| ledger.idempotent_writers.contains(&id.writer))
    {
        if let Some(earlier) = last.insert(id.writer, *id).filter(|earlier| earlier >= id) {
            return Err(format!(
                "idempotence: {id:?} at offset {offset} of {tp:?} follows {earlier:?}"
            ));
        }
    }
    Ok(())
}

/// Checks that each consumer was shown a prefix of the final log, and so missed nothing and saw
/// nothing aborted.
fn check_readings(ledger: &Ledger, tp: Tp, contents: &Contents) -> Result<(), String> {
    for reading in ledger.readings.iter().filter(|reading| reading.tp == tp) {
        let mut expected = match reading.isolation {
            Isolation::ReadUncommitted => contents.all.keys(),
            Isolation::ReadCommitted => contents.committed.keys(),
        };
        for shown in &reading.offsets {
            let next = expected.next();
            if next != Some(shown) {
                return Err(format!(
                    "consumers read the log: at {:?}, {tp:?} showed offset {shown} where {next:?} is next",
                    reading.isolation
                ));
            }
        }
    }
    Ok(())
}

/// Checks that each transaction is visible in full or not at all. Returns the last visible one of
/// each group, or -1.
fn check_transactions<'a>(
    ledger: &'a Ledger,
    committed: &BTreeSet<RecordId>,
) -> Result<BTreeMap<&'a str, i64>, String> {
    let mut last = BTreeMap::new();
    for (index, transaction) in (0..).zip(&ledger.transactions) {
        let visible = transaction
            .records
            .iter()
            .filter(|id| committed.contains(id))
            .count();
        let is_whole = visible == transaction.records.len();
        let is_atomic = match transaction.decision {
            Decision::None => visible == 0,
            Decision::Unknown => visible == 0 || is_whole,
            Decision::Committed => is_whole,
        };
        if !is_atomic {
            return Err(format!(
                "transactions are atomic: {visible} records of transaction {index} are visible: {transaction:?}"
            ));
        }
        let last = last.entry(transaction.group.as_str()).or_insert(-1);
        if visible > 0 {
            *last = index;
        }
    }
    Ok(last)
}
