//! Property: once all faults are cleared, every request gets a response.

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Liveness;

impl Property for Liveness {
    fn name(&self) -> &'static str {
        "liveness"
    }

    fn observe(&mut self, _facts: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Unanswered { waits } => Err(waits.clone()),
            _ => Ok(()),
        }
    }
}
