//! Property: leader epochs never decrease along the log and increase with each restart, and the
//! reported epoch end offsets match the log.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{Event, Tp};
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Epochs {
    /// Per partition, the last observed leader epoch and the generation (startup counter) of the
    /// broker process that reported it.
    current: BTreeMap<Tp, (i32, u64)>,
}

impl Property for Epochs {
    fn name(&self) -> &'static str {
        "epochs"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        let Event::FullRead(read) = event else {
            return Ok(());
        };
        if read.error.is_some() {
            return Ok(());
        }
        let (before, generation) = self
            .current
            .insert(read.tp, (read.leader_epoch, model.generation))
            .unwrap_or((-1, 0));
        let rises = generation == model.generation || read.leader_epoch > before;
        if !rises || read.leader_epoch < before {
            return Err(format!(
                "{:?}: the leader epoch did not increase: {before}, then {}",
                read.tp, read.leader_epoch
            ));
        }
        let mut last = -1;
        for found in &read.batches {
            if found.epoch < last || found.epoch > read.leader_epoch {
                return Err(format!(
                    "{:?}: invalid leader epoch {} at offset {}, following epoch {last}",
                    read.tp, found.epoch, found.base
                ));
            }
            last = found.epoch;
        }
        for (requested, (epoch, end)) in &read.epochs {
            let after = read.batches.iter().find(|found| found.epoch > *requested);
            let expected = after.map_or(read.high_watermark, |found| found.base);
            if *epoch != *requested || *end != expected {
                return Err(format!(
                    "{:?}: epoch {requested} ends at {expected}, but the broker returned {end} for epoch {epoch}",
                    read.tp
                ));
            }
        }
        Ok(())
    }
}
