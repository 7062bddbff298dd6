//! Property: a fetch session lasts as long as the broker process, and its responses contain only
//! partitions in the session.

use std::collections::{BTreeMap, BTreeSet};

use super::Property;
use crate::event::{Event, Tp};
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Sessions {
    /// The partitions covered by each in-flight fetch.
    wanted: BTreeMap<u64, BTreeSet<Tp>>,
}

impl Property for Sessions {
    fn name(&self) -> &'static str {
        "sessions"
    }

    fn observe(&mut self, _: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::FetchBegan { fetch, wants, .. } => {
                let wanted = wants.iter().map(|(tp, _)| *tp).collect();
                self.wanted.insert(*fetch, wanted);
            }
            Event::Fetched(fetched) => {
                let wanted = self.wanted.get(&fetched.fetch);
                if wanted.is_some_and(|wanted| !wanted.contains(&fetched.tp)) {
                    return Err(format!(
                        "the response contains unrequested partition {:?}",
                        fetched.tp
                    ));
                }
            }
            Event::FetchEnded { fetch, .. } => {
                self.wanted.remove(fetch);
            }
            Event::SessionLost { code } => {
                return Err(format!(
                    "a fetch session was lost without a restart: error {code}"
                ));
            }
            Event::Ended { .. } => self.wanted.clear(),
            _ => {}
        }
        Ok(())
    }
}
