//! Property: a fetch does not return empty if records were visible at its offset when it began.
//! Remote records may still be downloading; the checker, which waits for them, must find them.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{Event, Tp};
use crate::model::Model;

#[derive(Default)]
pub(crate) struct NothingMissed {
    /// For each in-flight fetch that has returned no records yet, the readable offset range of each
    /// partition.
    missed: BTreeMap<u64, BTreeMap<Tp, (i64, i64)>>,
}

impl Property for NothingMissed {
    fn name(&self) -> &'static str {
        "nothing_missed"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::FetchBegan { fetch, wants, .. } => {
                let visible = |tp: &Tp| model.partitions.get(tp).map_or(0, |p| p.visible);
                let spans = wants.iter().map(|(tp, from)| (*tp, (*from, visible(tp))));
                let there = spans.filter(|(_, (from, end))| from < end).collect();
                self.missed.insert(*fetch, there);
            }
            Event::Fetched(fetched) => {
                let Some(missed) = self.missed.get_mut(&fetched.fetch) else {
                    return Ok(());
                };
                if !fetched.batches.is_empty() {
                    self.missed.remove(&fetched.fetch);
                } else if fetched.error.is_some() || fetched.diverging.is_some() {
                    missed.remove(&fetched.tp);
                }
            }
            Event::FetchWasRemote { fetch, tp } => {
                if let Some(missed) = self.missed.get_mut(fetch) {
                    missed.remove(tp);
                }
            }
            Event::FetchEnded { fetch, refused } => {
                let missed = self.missed.remove(fetch).unwrap_or_default();
                let missed = missed.iter().find(|(tp, _)| model.lives(**tp));
                if let Some((tp, (from, end))) = missed.filter(|_| !refused) {
                    return Err(format!(
                        "{tp:?}: offsets {from}..{end} were visible, but fetch {fetch} returned no records"
                    ));
                }
            }
            Event::Ended { .. } => self.missed.clear(),
            _ => {}
        }
        Ok(())
    }
}
