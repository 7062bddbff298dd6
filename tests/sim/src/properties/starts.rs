//! Property: startup fails only after an injected disk error, a full disk or injected corruption, and the process
//! aborts only after the first two. Corruption is reported only after a disk error or injected corruption. Generations
//! always increase.

use super::Property;
use crate::event::{Ended, Event};
use crate::facts::Facts;

#[derive(Default)]
pub(crate) struct Starts;

impl Property for Starts {
    fn name(&self) -> &'static str {
        "startup"
    }

    fn observe(&mut self, facts: &Facts, event: &Event) -> Result<(), String> {
        let excused = facts.failing || facts.full;
        match event {
            Event::StartRefused { reason } if !excused && facts.rot.is_empty() => {
                Err(format!("startup failed: {reason}"))
            }
            Event::Ended {
                how: Ended::Fatal(reason),
            } if !excused => Err(format!("the broker aborted: {reason}")),
            Event::Started(started)
                if !started.damage.is_empty() && !facts.failing && facts.rot.is_empty() =>
            {
                Err(format!("corruption was reported but none was injected: {:?}", started.damage))
            }
            Event::Started(started) if started.generation <= facts.generation => Err(format!(
                "generation {} is not greater than the previous generation {}",
                started.generation, facts.generation
            )),
            _ => Ok(()),
        }
    }
}
