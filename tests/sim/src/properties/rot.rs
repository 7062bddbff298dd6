//! Property: corruption is reported and contained. A startup that fails or finds corruption names the corrupted file.
//! One flipped bit takes at most one partition offline, and none if it is in a snapshot. Other properties check that
//! corrupt data is never served and that nothing else is lost.
//!
//! After data loss of unknown extent, a deleted topic can reappear without its files, which is only discovered when it
//! is read. Later startups may then report missing files in that partition's directory.

use std::collections::BTreeSet;

use super::Property;
use crate::event::{Event, Tp};
use crate::facts::Facts;
use crate::machine::DATA;
use crate::rot::{Kind, Rotten};

#[derive(Default)]
pub(crate) struct Rot {
    /// Partitions that were unreadable after data loss of unknown extent.
    lacking: BTreeSet<Tp>,
}

impl Rot {
    /// Returns whether a message refers to a partition that is known to have missing files.
    fn is_known(&self, sentence: &str) -> bool {
        let in_directory = |(topic, partition): &Tp| {
            let directory = format!("{DATA}/{topic}/{partition}/");
            sentence.contains(&directory)
        };
        self.lacking.iter().any(in_directory)
    }
}

impl Property for Rot {
    fn name(&self) -> &'static str {
        "corruption"
    }

    fn observe(&mut self, facts: &Facts, event: &Event) -> Result<(), String> {
        let unread = match event {
            Event::FullRead(read) if read.error.is_some() => Some(read.tp),
            Event::KeyedRead(read) if read.is_full && read.error.is_some() => Some(read.tp),
            _ => None,
        };
        self.lacking.extend(unread.filter(|_| facts.unknown_losses));
        if facts.failing || facts.full {
            return Ok(());
        }
        let Some(rotten) = facts.rot.last() else {
            return Ok(());
        };
        let path = rotten.path.display();
        match event {
            Event::StartRefused { reason } => {
                if matches!(rotten.kind, Kind::Segment | Kind::Index | Kind::Snapshot) {
                    return Err(format!("corruption in {path} must not prevent startup: {reason}"));
                }
                if !facts.names_rot(reason) {
                    return Err(format!("{path} was corrupted but not reported: {reason}"));
                }
            }
            Event::Started(started) => {
                let damage = started.damage.iter();
                let damage: Vec<_> = damage.filter(|damage| !self.is_known(damage)).collect();
                let named = damage.iter().any(|damage| facts.names_rot(damage));
                if !damage.is_empty() && !named {
                    return Err(format!("{path} was corrupted but not reported: {damage:?}"));
                }
                let taken = started.out_of_service.len();
                let costs = |rotten: &&Rotten| rotten.kind != Kind::Snapshot;
                let most = facts.rot.iter().filter(costs).count();
                if facts.rot.iter().all(Rotten::is_one_bit) && taken > most {
                    return Err(format!(
                        "{} single-bit flips, the last in {path}, took too many partitions offline: {:?}",
                        facts.rot.len(),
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

    /// The WAL batch that deleted a topic is corrupted, and the second startup after that reports the topic's missing
    /// files.
    #[test]
    fn what_a_topic_lacks_that_is_back_may_be_named_in_its_own_directory_and_nothing_else() {
        let sim = Simulation::new(1);
        let mut facts = Facts::new(sim.sure_disk(), 0);
        let mut rot = Rot::default();
        let mut tell = |event: Event| {
            let told = rot.observe(&facts, &event);
            facts.apply(&event);
            told
        };
        let (back, other) = ((Uuid::from_u128(1), 0), (Uuid::from_u128(2), 0));
        let gone = |tp: Tp| {
            let file = format!("{DATA}/{}/{}/00000000000000000000.log", tp.0, tp.1);
            started(false, &format!("{file} is corrupt at byte 0: it is gone"))
        };
        tell(Event::Rotted(Rotten::wal("/data/wal/1.wal"))).unwrap();
        tell(started(true, "/data/wal/1.wal is corrupt at byte 4096")).unwrap();
        tell(gone(back)).unwrap_err();
        tell(started(true, "/data/wal/1.wal is corrupt at byte 4096")).unwrap();
        tell(unread(back)).unwrap();
        tell(gone(back)).unwrap();
        tell(gone(other)).unwrap_err();
    }
}
