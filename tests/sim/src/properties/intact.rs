//! Property: fetched data is byte for byte what a client produced to that partition, apart from
//! rewriting required by the topic's configuration.

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Intact;

impl Property for Intact {
    fn name(&self) -> &'static str {
        "intact"
    }

    fn observe(&mut self, _facts: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::InvalidData { message } => Err(message.clone()),
            _ => Ok(()),
        }
    }
}
