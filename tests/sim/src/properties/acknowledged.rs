//! Property: acknowledged batches stay at their offsets. All of them survive a kill; those acknowledged with acks=all
//! on a topic without `write.caching` also survive a power loss. A partition reported as corrupt may fail reads but
//! never loses records silently. While the broker runs, an offset is never reassigned to another batch.

use super::Property;
use crate::event::{BatchId, Event, Tp};
use crate::facts::Facts;

#[derive(Default)]
pub(crate) struct Acknowledged;

fn answered(facts: &Facts, batch: BatchId, base: i64) -> Result<(), String> {
    let sent = &facts.batches[batch];
    match sent.acks {
        0 => Ok(()),
        _ => still_there(facts, sent.tp, base, batch),
    }
}

/// Checks that no other batch is known at offset `base`.
fn still_there(facts: &Facts, tp: Tp, base: i64, batch: BatchId) -> Result<(), String> {
    let partition = facts.partitions.get(&tp);
    match partition.and_then(|partition| partition.places.get(&base)) {
        Some(place) if place.batch != batch => Err(format!(
            "offset {base} was assigned to {} and then to {}",
            facts.name_of(place.batch),
            facts.name_of(batch)
        )),
        _ => Ok(()),
    }
}

impl Property for Acknowledged {
    fn name(&self) -> &'static str {
        "acknowledged"
    }

    fn observe(&mut self, facts: &Facts, event: &Event) -> Result<(), String> {
        let read = match event {
            Event::Answered {
                batch,
                result: Ok(base),
            } => return answered(facts, *batch, *base),
            Event::Fetched(fetched) if fetched.error.is_none() => {
                let mut found = fetched.batches.iter();
                return found
                    .try_for_each(|found| still_there(facts, fetched.tp, found.base, found.batch));
            }
            Event::FullRead(read) => read,
            _ => return Ok(()),
        };
        let Some(partition) = facts.partitions.get(&read.tp) else {
            return Ok(());
        };
        if !facts.lives(read.tp) {
            return Ok(());
        }
        if let Some(code) = read.error {
            // Unknown data loss can resurrect a deleted topic whose files no longer exist.
            let excused = facts.failing || partition.hurt || facts.unknown_losses;
            return if excused {
                Ok(())
            } else {
                Err(format!("{:?} cannot be read: error {code}", read.tp))
            };
        }
        let promised = partition.promised();
        if read.high_watermark < promised {
            let mut lost = partition.places.range(read.high_watermark..promised);
            let lost = lost
                .next()
                .map(|(base, place)| format!("{} at {base}", facts.name_of(place.batch)));
            return Err(format!(
                "{:?} ends at {} but must reach {promised}; lost: {}",
                read.tp,
                read.high_watermark,
                lost.as_deref().unwrap_or("records that a consumer had fetched"),
            ));
        }
        let found = |base: i64| read.batches.binary_search_by_key(&base, |found| found.base);
        let kept = partition.places.range(read.log_start..read.high_watermark);
        for (base, place) in kept.filter(|(_, place)| place.end <= promised) {
            match found(*base).map(|index| read.batches[index].batch) {
                Ok(batch) if batch == place.batch => {}
                Ok(other) => {
                    return Err(format!(
                        "offset {base} held {} but now holds {}",
                        facts.name_of(place.batch),
                        facts.name_of(other)
                    ));
                }
                Err(_) => return Err(format!("{} is missing at offset {base}", facts.name_of(place.batch))),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tailwater_shards::sim::Simulation;
    use uuid::Uuid;

    use super::*;
    use crate::facts::Batch;

    #[test]
    fn an_offset_that_is_given_to_two_batches_is_seen_at_the_second_answer() {
        let tp = (Uuid::from_u128(1), 0);
        let mut facts = Facts::new(Simulation::new(1).sure_disk(), 0);
        facts.batches = [0, 1]
            .map(|order| Batch {
                client: 0,
                tp,
                acks: -1,
                order,
                forbidden: false,
                timestamps: vec![0],
                value_bytes: 1,
                sent_cached: false,
                body: Bytes::new(),
                acked: None,
            })
            .to_vec();
        let answered = |batch, base| Event::Answered {
            batch,
            result: Ok(base),
        };
        facts.apply(&answered(0, 10));
        assert!(Acknowledged.observe(&facts, &answered(0, 10)).is_ok());
        assert!(Acknowledged.observe(&facts, &answered(1, 11)).is_ok());
        assert!(Acknowledged.observe(&facts, &answered(1, 10)).is_err());
    }
}
