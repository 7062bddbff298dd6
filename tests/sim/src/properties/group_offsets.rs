//! Property: committed offsets that were acknowledged or fetched are never lost and never regress,
//! every fetched offset was sent in a commit, and commits with a stale generation are rejected.

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct GroupOffsets;

impl Property for GroupOffsets {
    fn name(&self) -> &'static str {
        "group_offsets"
    }

    fn observe(&mut self, _: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::OffsetsRead(read) => {
                for (partition, floor) in &read.floor {
                    let found = read.found.get(partition).copied().unwrap_or(-1);
                    if found < *floor {
                        return Err(format!(
                            "{:?}: {floor} was committed for partition {partition}, but {found} was fetched",
                            read.protocol
                        ));
                    }
                }
                if read.never_sent {
                    return Err(format!(
                        "{:?}: some fetched offsets were never committed: {:?}",
                        read.protocol, read.found
                    ));
                }
                Ok(())
            }
            Event::GroupCommitted {
                protocol,
                epoch,
                late: true,
            } => Err(format!(
                "{protocol:?}: a commit with stale generation {epoch} was accepted"
            )),
            _ => Ok(()),
        }
    }
}
