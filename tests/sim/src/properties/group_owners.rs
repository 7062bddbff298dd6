//! Property: a partition is assigned to at most one member at a time. In the classic protocol this
//! holds per generation. With KIP-848, a partition is reassigned only after its previous owner has
//! released it or that owner's session has expired.

use std::collections::BTreeMap;

use super::Property;
use crate::event::Event;
use crate::groups::Protocol;
use crate::model::Model;

/// A safe lower bound for the KIP-848 session timeout of 45 s.
const SESSION_NS: u64 = 40_000_000_000;

#[derive(Default)]
pub(crate) struct GroupOwners {
    /// The owning client, keyed by generation and partition.
    classic: BTreeMap<(i32, i32), u8>,
    /// Per partition, the owning client and the time of its last heartbeat response.
    consumer: BTreeMap<i32, (u8, u64)>,
}

impl Property for GroupOwners {
    fn name(&self) -> &'static str {
        "group_owners"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::GroupReleased {
                protocol: Protocol::Consumer,
                client,
            } => self.consumer.retain(|_, (owner, _)| owner != client),
            Event::GroupAssigned {
                protocol: Protocol::Classic,
                client,
                epoch,
                partitions,
                ..
            } => {
                for partition in partitions {
                    let owner = self.classic.insert((*epoch, *partition), *client);
                    if let Some(owner) = owner.filter(|owner| owner != client) {
                        return Err(format!(
                            "clients {client} and {owner} both own partition {partition} in generation {epoch}"
                        ));
                    }
                }
            }
            Event::GroupAssigned {
                protocol: Protocol::Consumer,
                client,
                epoch,
                partitions,
                ..
            } => {
                self.consumer.retain(|_, (owner, _)| owner != client);
                for partition in partitions {
                    let now = (*client, model.now_ns);
                    let owner = self.consumer.insert(*partition, now);
                    let lives = |(_, heard): &(u8, u64)| model.now_ns < heard + SESSION_NS;
                    if let Some((owner, _)) = owner.filter(lives) {
                        return Err(format!(
                            "client {client} was assigned partition {partition} at epoch {epoch} while client {owner} still owns it"
                        ));
                    }
                }
            }
            Event::Started(started) if started.unknown_losses => {
                self.classic.clear();
                self.consumer.clear();
            }
            _ => {}
        }
        Ok(())
    }
}
