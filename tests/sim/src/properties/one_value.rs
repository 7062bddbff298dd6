//! Property: within one leader epoch, fetches of an offset always return the same batch. On a topic
//! that never used write caching, this also holds across leader epochs.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{BatchId, Event, FetchedBatch, Tp};
use crate::model::Model;

/// A leader epoch, a batch and the batch's end offset.
type Shown = (i32, BatchId, i64);

#[derive(Default)]
pub(crate) struct OneValue {
    /// The batches fetched so far at each base offset.
    shown: BTreeMap<(Tp, i64), Vec<Shown>>,
}

impl OneValue {
    fn show(&mut self, model: &Model, tp: Tp, found: &FetchedBatch) -> Result<(), String> {
        let cached = model.ever_cached(tp);
        let before = self.shown.entry((tp, found.base)).or_default();
        for (epoch, batch, end) in before.iter() {
            let same = (*batch, *end) == (found.batch, found.end);
            if !same && (*epoch == found.epoch || !cached) {
                return Err(format!(
                    "{tp:?}: offset {} returned {} and then {}, in epochs {epoch} and {}",
                    found.base,
                    model.name_of(*batch),
                    model.name_of(found.batch),
                    found.epoch
                ));
            }
            if same && *epoch != found.epoch && !cached {
                return Err(format!(
                    "{tp:?}: the batch at offset {} changed its leader epoch",
                    found.base
                ));
            }
        }
        let now = (found.epoch, found.batch, found.end);
        if !before.contains(&now) {
            before.push(now);
        }
        Ok(())
    }
}

impl Property for OneValue {
    fn name(&self) -> &'static str {
        "one_value"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        let (tp, found) = match event {
            Event::Fetched(fetched) => (fetched.tp, &fetched.batches),
            Event::FullRead(read) => (read.tp, &read.batches),
            Event::Started(started) if started.unknown_losses => {
                self.shown.clear();
                return Ok(());
            }
            _ => return Ok(()),
        };
        found
            .iter()
            .try_for_each(|found| self.show(model, tp, found))
    }
}
