//! Property: offline verification finds no problems in the files of existing topics, unless
//! corruption or a disk error was injected.

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Verified;

impl Property for Verified {
    fn name(&self) -> &'static str {
        "verified"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Verified { problems } if !problems.is_empty() && !model.may_be_damaged() => {
                Err(format!("{problems:?}"))
            }
            _ => Ok(()),
        }
    }
}
