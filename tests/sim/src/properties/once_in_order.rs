//! Property: each batch appears in its partition at most once, and each client's batches appear in
//! send order. A batch that skips a sequence number is always rejected.

use std::collections::{BTreeMap, BTreeSet};

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct OnceInOrder;

impl Property for OnceInOrder {
    fn name(&self) -> &'static str {
        "once_in_order"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        if let Event::Answered {
            batch,
            result: Ok(base),
        } = event
        {
            let sent = &model.batches[*batch];
            if sent.forbidden {
                return Err(format!(
                    "{} skipped a sequence number but was accepted",
                    model.name_of(*batch)
                ));
            }
            let before = sent.acked.filter(|before| before != base && sent.acks != 0);
            if before.is_some() && !model.may_have_lost_data(sent.tp) {
                return Err(format!(
                    "{} was acknowledged at {before:?} and at {base}",
                    model.name_of(*batch)
                ));
            }
        }
        let Event::FullRead(read) = event else {
            return Ok(());
        };
        let mut there = BTreeSet::new();
        let mut last: BTreeMap<u8, u64> = BTreeMap::new();
        for found in &read.batches {
            let name = || model.name_of(found.batch);
            if !there.insert(found.batch) {
                return Err(format!("{} is duplicated at offset {}", name(), found.base));
            }
            let sent = &model.batches[found.batch];
            if sent.forbidden {
                return Err(format!(
                    "{} skipped a sequence number but is in the log",
                    name()
                ));
            }
            let before = last.insert(sent.client, sent.order);
            if before.is_some_and(|before| before > sent.order) {
                return Err(format!(
                    "{} at {} follows a batch that was sent later",
                    name(),
                    found.base
                ));
            }
        }
        Ok(())
    }
}
