//! Property: startup fails only after an injected disk error, a full disk or injected corruption.
//! The process aborts only after a disk error or a full disk. Corruption is reported only after a
//! disk error or injected corruption. The broker's generation (startup counter) always increases.

use super::Property;
use crate::event::{Ended, Event};
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Startup;

impl Property for Startup {
    fn name(&self) -> &'static str {
        "startup"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        let excused = model.failing || model.full;
        match event {
            Event::StartupFailed { reason } if !excused && model.corruption.is_empty() => {
                Err(format!("startup failed: {reason}"))
            }
            Event::Ended {
                how: Ended::Fatal(reason),
            } if !excused => Err(format!("the broker aborted: {reason}")),
            Event::Started(started)
                if !started.damage.is_empty() && !model.failing && model.corruption.is_empty() =>
            {
                Err(format!(
                    "corruption was reported but none was injected: {:?}",
                    started.damage
                ))
            }
            Event::Started(started) if started.generation <= model.generation => Err(format!(
                "generation {} is not greater than the previous generation {}",
                started.generation, model.generation
            )),
            _ => Ok(()),
        }
    }
}
