//! Property: a producer ID is never allocated twice, even after metadata corruption.

use std::collections::BTreeSet;

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct ProducerIds {
    given: BTreeSet<i64>,
}

impl Property for ProducerIds {
    fn name(&self) -> &'static str {
        "producer_ids"
    }

    fn observe(&mut self, _: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::ProducerId { id } if !self.given.insert(*id) => {
                Err(format!("producer id {id} was allocated twice"))
            }
            _ => Ok(()),
        }
    }
}
