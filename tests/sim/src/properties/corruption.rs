//! Property: corruption is reported and contained. A startup that fails or finds corruption names
//! the corrupted file. One flipped bit takes at most one partition offline, and none if it is in a
//! snapshot. Other properties check that corrupt data is never served and that nothing else is
//! lost.
//!
//! When recovery reports an unknown amount of lost data, a deleted topic can reappear without its
//! files. The missing files are only discovered when a partition of that topic is read. Later
//! startups may then report missing files in that partition's directory.

use std::collections::BTreeSet;

use super::Property;
use crate::corruption::{InjectedCorruption, Kind};
use crate::event::{Event, Tp};
use crate::machine::DATA;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Corruption {
    /// Partitions that were unreadable after recovery reported an unknown amount of lost data.
    lacking: BTreeSet<Tp>,
}

impl Corruption {
    /// Returns whether a message refers to a partition that is known to have missing files.
    fn is_known(&self, message: &str) -> bool {
        let in_directory = |(topic, partition): &Tp| {
            let directory = format!("{DATA}/{topic}/{partition}/");
            message.contains(&directory)
        };
        self.lacking.iter().any(in_directory)
    }
}

impl Property for Corruption {
    fn name(&self) -> &'static str {
        "corruption"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        let unread = match event {
            Event::FullRead(read) if read.error.is_some() => Some(read.tp),
            Event::KeyedRead(read) if read.is_full && read.error.is_some() => Some(read.tp),
            _ => None,
        };
        self.lacking.extend(unread.filter(|_| model.unknown_losses));
        if model.failing || model.full {
            return Ok(());
        }
        let Some(corrupted) = model.corruption.last() else {
            return Ok(());
        };
        let path = corrupted.path.display();
        match event {
            Event::StartupFailed { reason } => {
                if matches!(corrupted.kind, Kind::Segment | Kind::Index | Kind::Snapshot) {
                    return Err(format!(
                        "corruption in {path} must not prevent startup: {reason}"
                    ));
                }
                if !model.mentions_corrupted_file(reason) {
                    return Err(format!("{path} was corrupted but not reported: {reason}"));
                }
            }
            Event::Started(started) => {
                let damage = started.damage.iter();
                let damage: Vec<_> = damage.filter(|damage| !self.is_known(damage)).collect();
                let named = damage
                    .iter()
                    .any(|damage| model.mentions_corrupted_file(damage));
                if !damage.is_empty() && !named {
                    return Err(format!("{path} was corrupted but not reported: {damage:?}"));
                }

                // One checkpoint can record the moves of several logs, which all depend on it.
                let lost_moves = started.damage.iter();
                let lost_moves = lost_moves.filter(|damage| damage.contains("truncation or move"));
                let taken = started
                    .out_of_service
                    .len()
                    .saturating_sub(lost_moves.count());
                let costs = |corrupted: &&InjectedCorruption| corrupted.kind != Kind::Snapshot;
                let most = model.corruption.iter().filter(costs).count();
                // Decryption turns one flipped bit into 16 random bytes.
                let are_single_bits = !model.is_encrypted
                    && model.corruption.iter().all(InjectedCorruption::is_one_bit);
                if are_single_bits && taken > most {
                    return Err(format!(
                        "{} single-bit flips, the last in {path}, took too many partitions offline: {:?}",
                        model.corruption.len(),
                        started.out_of_service
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;
    use uuid::Uuid;

    use super::*;
    use crate::event::{FullRead, Started};

    fn started(unknown_losses: bool, damage: &str) -> Event {
        Event::Started(Started {
            generation: 1,
            topics: Vec::new(),
            damage: vec![damage.to_owned()],
            out_of_service: Vec::new(),
            unknown_losses,
        })
    }

    fn unread(tp: Tp) -> Event {
        Event::FullRead(Box::new(FullRead {
            tp,
            error: Some(56),
            log_start: -1,
            high_watermark: -1,
            last_stable: -1,
            leader_epoch: -1,
            batches: Vec::new(),
            times: Vec::new(),
            epochs: Vec::new(),
            probes: Vec::new(),
        }))
    }

    /// Simulates corruption of the WAL batch that recorded a topic's deletion, so that the topic
    /// reappears. The second startup after the corruption reports the topic's missing files.
    #[test]
    fn allows_missing_files_only_for_resurrected_topic() {
        let sim = Simulation::new(1);
        let mut model = Model::new(sim.durable_view(), 0);
        let mut corruption = Corruption::default();
        let mut report = |event: Event| {
            let reported = corruption.observe(&model, &event);
            model.apply(&event);
            reported
        };
        let back = (Uuid::from_u128(1), 0);
        let other = (Uuid::from_u128(2), 0);
        let gone = |tp: Tp| {
            let file = format!("{DATA}/{}/{}/00000000000000000000.log", tp.0, tp.1);
            started(false, &format!("{file} is corrupt at byte 0: it is gone"))
        };
        report(Event::Corrupted(InjectedCorruption::wal("/data/wal/1.wal"))).unwrap();
        report(started(true, "/data/wal/1.wal is corrupt at byte 4096")).unwrap();
        report(gone(back)).unwrap_err();
        report(started(true, "/data/wal/1.wal is corrupt at byte 4096")).unwrap();
        report(unread(back)).unwrap();
        report(gone(back)).unwrap();
        report(gone(other)).unwrap_err();
    }
}
