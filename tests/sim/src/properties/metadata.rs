//! Property: acknowledged topic changes survive every restart. Created topics keep their partitions
//! and configuration, deleted topics stay deleted, and topic IDs are never reused.

use super::Property;
use crate::event::Event;
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Metadata;

impl Property for Metadata {
    fn name(&self) -> &'static str {
        "metadata"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Created { id, name, .. } => {
                let again = model
                    .topics
                    .get(id)
                    .filter(|topic| topic.is_confirmed || topic.deleted);
                match again {
                    Some(_) => Err(format!("new topic {name} reuses a topic id")),
                    None => Ok(()),
                }
            }
            Event::Started(started) if !started.unknown_losses => {
                for (id, topic) in &model.topics {
                    let found = started.topics.iter().find(|found| found.id == *id);
                    let name = &topic.name;
                    match found {
                        Some(_) if topic.deleted => {
                            return Err(format!("topic {name} ({id}) was deleted but reappeared"));
                        }
                        None if topic.is_confirmed && !topic.maybe_deleted && !topic.deleted => {
                            return Err(format!("topic {name} ({id}) was lost"));
                        }
                        Some(found) if found.partitions < topic.partitions => {
                            return Err(format!("topic {name} has lost partitions"));
                        }
                        Some(found) if topic.is_confirmed => {
                            for (key, value) in &topic.configs {
                                if found.overrides.get(key) != Some(value) {
                                    return Err(format!("topic {name} has lost {key}={value}"));
                                }
                            }
                        }
                        _ => {}
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
