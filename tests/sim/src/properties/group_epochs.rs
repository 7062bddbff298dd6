//! Property: group generations and epochs never decrease. A response never has a lower epoch than
//! any member had received before the request. An existing KIP-848 member may lag behind other
//! members, but not behind its own previous epoch.

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct GroupEpochs;

impl Property for GroupEpochs {
    fn name(&self) -> &'static str {
        "group_epochs"
    }

    fn observe(&mut self, _: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::GroupAssigned {
                protocol,
                client,
                floor,
                epoch,
                ..
            } if epoch < floor => Err(format!(
                "{protocol:?}: client {client} received epoch {epoch} after {floor}"
            )),
            _ => Ok(()),
        }
    }
}
