//! Property: a fetch from any offset starts with the batch that contains that offset.

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Indexes;

impl Property for Indexes {
    fn name(&self) -> &'static str {
        "indexes"
    }

    fn observe(&mut self, _: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Fetched(fetched) => {
                let mut at = fetched.from;
                for found in &fetched.batches {
                    if found.base > at || found.end <= at {
                        return Err(format!(
                            "{:?}: fetched batch {}..{} does not contain offset {at}",
                            fetched.tp, found.base, found.end
                        ));
                    }
                    at = found.end;
                }
            }
            Event::FullRead(read) => {
                let mut at = read.log_start;
                for found in &read.batches {
                    if read.error.is_none() && found.end > read.log_start {
                        if found.base > at {
                            return Err(format!(
                                "{:?}: no records from offset {at} to {}",
                                read.tp, found.base
                            ));
                        }
                        at = found.end;
                    }
                }
                for (from, base) in &read.probes {
                    let holds = read
                        .batches
                        .iter()
                        .find(|found| (found.base..found.end).contains(from));
                    let holds = holds.map(|found| found.base);
                    if base.is_some() && *base != holds {
                        return Err(format!(
                            "{:?}: a fetch from {from} returned base offset {base:?}, expected {holds:?}",
                            read.tp
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
