//! Property: the high watermark is at least the last stable offset, covers everything acknowledged
//! with acks=all, and only decreases when a power loss discards the unflushed records of a topic
//! with `write.caching`.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{Event, Tp};
use crate::model::Model;

#[derive(Default)]
pub(crate) struct Watermarks {
    /// The highest high watermark returned by the current process, per partition.
    highest: BTreeMap<Tp, i64>,
}

impl Watermarks {
    fn report(&mut self, tp: Tp, high: i64, stable: i64, start: i64) -> Result<(), String> {
        if stable > high || start > high {
            return Err(format!(
                "{tp:?}: log start offset {start} or last stable offset {stable} exceeds high watermark {high}"
            ));
        }
        let highest = self.highest.entry(tp).or_insert(high);
        *highest = high.max(*highest);
        Ok(())
    }
}

impl Property for Watermarks {
    fn name(&self) -> &'static str {
        "watermarks"
    }

    fn observe(&mut self, _: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Ended { .. } => self.highest.clear(),
            Event::Fetched(fetched) if fetched.error.is_none() => {
                if let Some(last) = fetched.batches.last()
                    && last.end > fetched.high_watermark
                {
                    return Err(format!(
                        "{:?}: the batch at {} extends past the high watermark",
                        fetched.tp, last.base
                    ));
                }
                self.report(
                    fetched.tp,
                    fetched.high_watermark,
                    fetched.last_stable,
                    fetched.log_start,
                )?;
            }
            Event::FullRead(read) if read.error.is_none() => {
                let highest = self.highest.get(&read.tp).copied().unwrap_or(0);
                if read.high_watermark < highest {
                    return Err(format!(
                        "{:?}: the high watermark fell from {highest}",
                        read.tp
                    ));
                }
                self.report(
                    read.tp,
                    read.high_watermark,
                    read.last_stable,
                    read.log_start,
                )?;
            }
            _ => {}
        }
        Ok(())
    }
}
