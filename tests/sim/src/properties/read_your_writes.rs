//! Property: a fetch reports a high watermark that covers every record that was acknowledged before
//! the fetch began, also with acks=1. The exceptions are a response that has an error or is cut
//! short by its byte limits, and a slow disk.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{Event, Fetched, Tp};
use crate::model::Model;

/// A fetch in progress.
struct Fetch {
    /// Where the acknowledged records of its partitions ended when it began.
    acknowledged_ends: BTreeMap<Tp, i64>,
    /// The description of a partition whose high watermark was too low.
    stale: Option<String>,
    is_incomplete: bool,
}

impl Fetch {
    fn add_result(&mut self, fetched: &Fetched) {
        let reached = fetched.batches.last().map_or(fetched.from, |last| last.end);
        self.is_incomplete |= fetched.error.is_some()
            || fetched.diverging.is_some()
            || reached < fetched.high_watermark;

        let acknowledged_end = self.acknowledged_ends.get(&fetched.tp);
        if let Some(end) = acknowledged_end.filter(|end| fetched.high_watermark < **end) {
            self.stale = Some(format!(
                "{:?}: a fetch got high watermark {} after an acknowledgement up to {end}",
                fetched.tp, fetched.high_watermark
            ));
        }
    }
}

#[derive(Default)]
pub(crate) struct ReadYourWrites {
    /// Where the records that the current process has acknowledged end, per partition.
    acknowledged_ends: BTreeMap<Tp, i64>,
    fetches: BTreeMap<u64, Fetch>,
}

impl Property for ReadYourWrites {
    fn name(&self) -> &'static str {
        "read_your_writes"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Answered {
                batch,
                result: Ok(base),
            } if model.batches[*batch].acks != 0 => {
                let sent = &model.batches[*batch];
                let end = self.acknowledged_ends.entry(sent.tp).or_default();
                *end = (*end).max(base + sent.timestamps.len() as i64);
            }
            Event::FetchBegan { fetch, wants, .. } => {
                let ends = wants
                    .iter()
                    .filter_map(|(tp, ..)| Some((*tp, *self.acknowledged_ends.get(tp)?)));
                let begun = Fetch {
                    acknowledged_ends: ends.collect(),
                    stale: None,
                    is_incomplete: false,
                };
                self.fetches.insert(*fetch, begun);
            }
            Event::Fetched(fetched) => {
                if let Some(fetch) = self.fetches.get_mut(&fetched.fetch) {
                    fetch.add_result(fetched);
                }
            }
            Event::FetchEnded { fetch, .. } => {
                if let Some(fetch) = self.fetches.remove(fetch)
                    && let Some(stale) = fetch.stale
                    && !fetch.is_incomplete
                    && !model.was_slow_lately()
                {
                    return Err(stale);
                }
            }
            Event::Ended { .. } => *self = Self::default(),
            _ => {}
        }
        Ok(())
    }
}
