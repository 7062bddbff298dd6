//! Property: a compacted topic keeps the latest durable record of each key across all crashes, and
//! the mapping between records and offsets never changes. A tombstone stays for at least
//! `delete.retention.ms`, and the records that it deleted do not reappear after it is removed.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{Ended, Event, KeyedRead, KeyedRecord, Tp};
use crate::model::{CrashSinceRead, Model};

/// A record as it was sent.
struct Sent {
    tp: Tp,
    record: KeyedRecord,
    /// The number of wall-clock times in `Compacted::clocks` when the record was sent.
    clocks: usize,
    offset: Option<i64>,
}

/// The model's state for one compacted partition.
#[derive(Default)]
struct Partition {
    /// The record ID at each acknowledged or fetched offset, including superseded records.
    placed: BTreeMap<i64, u64>,
    /// Records below `kill_end` must survive a kill, and records below `power_end` a power loss.
    kill_end: i64,
    power_end: i64,
    since: CrashSinceRead,
}

impl Partition {
    /// Returns the minimum end offset that the log must have, given the crashes since the last full
    /// read.
    fn promised(&self) -> i64 {
        match self.since {
            CrashSinceRead::PowerCut => self.power_end,
            CrashSinceRead::Nothing | CrashSinceRead::Kill => self.kill_end,
        }
    }
}

#[derive(Default)]
pub(crate) struct Compacted {
    sent: BTreeMap<u64, Sent>,
    partitions: BTreeMap<Tp, Partition>,
    /// All reported wall-clock times, in order.
    clocks: Vec<i64>,
}

impl Compacted {
    fn place(&mut self, tp: Tp, id: u64, offset: i64) -> Result<(), String> {
        let Some(sent) = self.sent.get_mut(&id).filter(|sent| sent.tp == tp) else {
            return Err(format!(
                "{tp:?}: record {id} at offset {offset} was never produced"
            ));
        };
        let before = *sent.offset.get_or_insert(offset);
        if before != offset {
            return Err(format!(
                "{tp:?}: record {id} is at {before} and at {offset}"
            ));
        }
        let placed = &mut self.partitions.entry(tp).or_default().placed;
        match *placed.entry(offset).or_insert(id) {
            had if had == id => Ok(()),
            had => Err(format!(
                "{tp:?}: offset {offset} held record {had} but now holds {id}"
            )),
        }
    }

    fn responded(&mut self, tp: Tp, ids: &[u64], acks: i16, base: i64) -> Result<(), String> {
        let mut end = base;
        for id in ids {
            self.place(tp, *id, end)?;
            end += 1;
        }
        let partition = self.partitions.entry(tp).or_default();
        partition.kill_end = partition.kill_end.max(end);
        if acks == -1 {
            partition.power_end = partition.power_end.max(end);
        }
        Ok(())
    }

    fn read(&mut self, model: &Model, read: &KeyedRead) -> Result<(), String> {
        let tp = read.tp;
        if read.error.is_some() {
            if read.is_full {
                self.forget_non_durable_tail(tp);
            }
            let excused = model.failing || model.may_be_offline(tp) || model.unknown_losses;
            return if read.is_full && model.lives(tp) && !excused {
                Err(format!("{tp:?} cannot be read: error {:?}", read.error))
            } else {
                Ok(())
            };
        }
        if read.is_full {
            self.read_after_start(read)?;
        }
        for found in &read.found {
            self.place(tp, found.record.id, found.offset)?;
            let sent = &self.sent[&found.record.id].record;
            if *sent != found.record {
                return Err(format!(
                    "{tp:?}: {sent:?} was produced but {:?} was fetched at offset {}",
                    found.record, found.offset
                ));
            }
        }
        let partition = self.partitions.entry(tp).or_default();
        partition.kill_end = partition.kill_end.max(read.high_watermark);
        partition.power_end = partition.power_end.max(read.high_watermark);
        self.newest_are_there(model, read)
    }

    /// Forgets the non-durable records at the end of a partition that is unreadable after startup
    /// because of a read error or corruption. A crash may have discarded those records, so their
    /// offsets may be reused. Durable records are still checked.
    fn forget_non_durable_tail(&mut self, tp: Tp) {
        let partition = self.partitions.entry(tp).or_default();
        let promised = partition.promised();
        partition.placed.split_off(&promised);
    }

    /// Checks the first full read after a startup, and removes from the model the records that did
    /// not survive.
    fn read_after_start(&mut self, read: &KeyedRead) -> Result<(), String> {
        let tp = read.tp;
        let high = read.high_watermark;
        if read.upto < high {
            return Err(format!(
                "{tp:?}: no records from offset {} to {high}",
                read.upto
            ));
        }
        let partition = self.partitions.entry(tp).or_default();
        let promised = partition.promised();
        if high < promised {
            return Err(format!("{tp:?} ends at {high} but must reach {promised}"));
        }
        partition.since = CrashSinceRead::Nothing;
        partition.kill_end = high;
        for id in partition.placed.split_off(&high).into_values() {
            self.sent.remove(&id);
        }
        Ok(())
    }

    /// Returns an upper bound on the record's age in ms, over all wall-clock times since it was
    /// sent.
    fn age_ms_max(&self, sent: &Sent, read: &KeyedRead) -> i64 {
        let times = &self.clocks[sent.clocks.saturating_sub(1)..];
        let earliest = times.iter().min().copied().unwrap_or(read.wall_ms);
        let latest = times.iter().max().copied().unwrap_or(0).max(read.wall_ms);
        latest - earliest
    }

    /// Returns whether the record may have been deleted by a later, unacknowledged tombstone for
    /// the same key that has since expired.
    fn may_be_superseded(&self, read: &KeyedRead, id: u64, stays_ms: i64) -> bool {
        let key = &self.sent[&id].record.key;
        let mut later = self.sent.range(id + 1..).map(|(_, later)| later);
        later.any(|later| {
            let is_tombstone = later.record.value.is_none() && later.record.key == *key;
            let is_unplaced = later.tp == read.tp && later.offset.is_none();
            is_tombstone && is_unplaced && self.age_ms_max(later, read) >= stays_ms
        })
    }

    fn newest_are_there(&self, model: &Model, read: &KeyedRead) -> Result<(), String> {
        let Some(partition) = self.partitions.get(&read.tp) else {
            return Ok(());
        };
        // The record that supersedes a missing one may be beyond the end of an incomplete read.
        if read.upto < read.high_watermark {
            return Ok(());
        }
        let mut newest = BTreeMap::new();
        for (offset, id) in partition.placed.range(read.from..read.upto) {
            newest.insert(&self.sent[id].record.key, (*offset, *id));
        }
        for found in &read.found {
            // Remove the keys whose latest record was found.
            if newest.get(&found.record.key) == Some(&(found.offset, found.record.id)) {
                newest.remove(&found.record.key);
            }
        }
        let topic = model.topic(read.tp);
        let stays_ms = topic.map_or(i64::MAX, |topic| topic.delete_retention_ms);
        for (key, (offset, id)) in newest {
            let key = String::from_utf8_lossy(key);
            let sent = &self.sent[&id];
            if self.may_be_superseded(read, id, stays_ms) {
                continue;
            }
            if sent.record.value.is_some() {
                return Err(format!(
                    "{:?}: the latest record of {key} is missing at offset {offset}",
                    read.tp
                ));
            }
            let age_ms_max = self.age_ms_max(sent, read);
            if age_ms_max < stays_ms {
                return Err(format!(
                    "{:?}: the tombstone of {key} at offset {offset} was removed after only {age_ms_max} ms",
                    read.tp
                ));
            }
            let older = |found: &&crate::event::KeyedFound| found.record.key == sent.record.key;
            if read.is_full
                && let Some(older) = read.found.iter().find(older)
            {
                return Err(format!(
                    "{:?}: {key} was deleted at {offset} but reappeared at {}",
                    read.tp, older.offset
                ));
            }
        }
        Ok(())
    }
}

impl Property for Compacted {
    fn name(&self) -> &'static str {
        "compacted"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Clock { wall_ms } => self.clocks.push(*wall_ms),
            Event::KeyedSent { tp, records } => {
                for record in records {
                    let sent = Sent {
                        tp: *tp,
                        record: record.clone(),
                        clocks: self.clocks.len(),
                        offset: None,
                    };
                    self.sent.insert(record.id, sent);
                }
            }
            Event::KeyedAnswered {
                tp,
                ids,
                acks,
                base,
            } => return self.responded(*tp, ids, *acks, *base),
            Event::KeyedRead(read) => return self.read(model, read),
            Event::Ended { how } => {
                let since = match how {
                    Ended::PowerCut => CrashSinceRead::PowerCut,
                    Ended::Stopped | Ended::Killed | Ended::Fatal(_) => CrashSinceRead::Kill,
                };
                for partition in self.partitions.values_mut() {
                    partition.since = partition.since.max(since);
                }
            }
            Event::Started(started) if started.unknown_losses => {
                self.partitions.clear();
                self.sent.values_mut().for_each(|sent| sent.offset = None);
            }
            Event::Started(_) => {
                for partition in self.partitions.values_mut() {
                    // Recovery makes everything it finds durable before the broker serves requests.
                    if partition.since == CrashSinceRead::Kill {
                        partition.power_end = partition.power_end.max(partition.kill_end);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
