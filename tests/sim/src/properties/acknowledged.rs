//! Property: acknowledged batches stay at their offsets. All of them survive a kill; those
//! acknowledged with acks=all on a topic without `write.caching` also survive a power loss. A
//! partition reported as corrupt may fail reads but never loses records silently. While the broker
//! runs, an offset is never reassigned to another batch.

use super::Property;
use crate::event::{BatchId, Event, Tp};
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Acknowledged;

fn responded(model: &Model, batch: BatchId, base: i64) -> Result<(), String> {
    let sent = &model.batches[batch];
    match sent.acks {
        0 => Ok(()),
        _ => still_there(model, sent.tp, base, batch),
    }
}

/// Checks that no other batch is known at offset `base`.
fn still_there(model: &Model, tp: Tp, base: i64, batch: BatchId) -> Result<(), String> {
    let partition = model.partitions.get(&tp);
    match partition.and_then(|partition| partition.places.get(&base)) {
        Some(place) if place.batch != batch => Err(format!(
            "offset {base} was assigned to {} and then to {}",
            model.name_of(place.batch),
            model.name_of(batch)
        )),
        _ => Ok(()),
    }
}

impl Property for Acknowledged {
    fn name(&self) -> &'static str {
        "acknowledged"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        let read = match event {
            Event::Answered {
                batch,
                result: Ok(base),
            } => return responded(model, *batch, *base),
            Event::Fetched(fetched) if fetched.error.is_none() => {
                let mut found = fetched.batches.iter();
                return found
                    .try_for_each(|found| still_there(model, fetched.tp, found.base, found.batch));
            }
            Event::FullRead(read) => read,
            _ => return Ok(()),
        };
        let Some(partition) = model.partitions.get(&read.tp) else {
            return Ok(());
        };
        if !model.lives(read.tp) {
            return Ok(());
        }
        if let Some(code) = read.error {
            // When recovery reports an unknown amount of lost data, a deleted topic can reappear
            // although its files no longer exist.
            let excused = model.failing || partition.maybe_offline || model.unknown_losses;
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
                .map(|(base, place)| format!("{} at {base}", model.name_of(place.batch)));
            return Err(format!(
                "{:?} ends at {} but must reach {promised}; lost: {}",
                read.tp,
                read.high_watermark,
                lost.as_deref()
                    .unwrap_or("records that a consumer had fetched"),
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
                        model.name_of(place.batch),
                        model.name_of(other)
                    ));
                }
                Err(_) => {
                    return Err(format!(
                        "{} is missing at offset {base}",
                        model.name_of(place.batch)
                    ));
                }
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
    use crate::model::Batch;

    #[test]
    fn detects_offset_assigned_to_two_batches() {
        let tp = (Uuid::from_u128(1), 0);
        let mut model = Model::new(Simulation::new(1).durable_view(), 0);
        model.batches = [0, 1]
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
        let responded = |batch, base| Event::Answered {
            batch,
            result: Ok(base),
        };
        model.apply(&responded(0, 10));
        assert!(Acknowledged.observe(&model, &responded(0, 10)).is_ok());
        assert!(Acknowledged.observe(&model, &responded(1, 11)).is_ok());
        assert!(Acknowledged.observe(&model, &responded(1, 10)).is_err());
    }
}
