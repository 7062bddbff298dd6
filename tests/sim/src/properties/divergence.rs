//! Property: records that a consumer has fetched never disappear unnoticed. On a topic with
//! `write.caching`, a power loss may discard such records. A fetch that includes the consumer's
//! last fetched epoch must then report a diverging epoch, unless the consumer's copy and the
//! broker's log still agree at the fetch offset.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{BatchId, Event, Fetched, Tp};
use crate::model::Model;

/// One consumer's copy of one partition: (batch, end offset, leader epoch) by base offset.
type Log = BTreeMap<i64, (BatchId, i64, i32)>;

#[derive(Default)]
pub(crate) struct Divergence {
    logs: BTreeMap<(u8, Tp), Log>,
    /// Each partition's batches in the last full read after a startup, which are those that
    /// survived the crash.
    left: BTreeMap<Tp, BTreeMap<i64, BatchId>>,
    ends: BTreeMap<Tp, (i64, i64)>,
}

impl Divergence {
    fn fetched(&mut self, model: &Model, fetched: &Fetched) -> Result<(), String> {
        let log = self.logs.entry((fetched.client, fetched.tp)).or_default();
        if let Some((_, end)) = fetched.diverging {
            log.retain(|_, (_, upto, _)| *upto <= end);
            return Ok(());
        }
        if fetched.error.is_some() || fetched.last_epoch < 0 {
            return Ok(());
        }
        // The broker reported no divergence, so the consumer's last batch must match the broker's
        // log as of startup.
        if let Some(left) = self.left.get(&fetched.tp)
            && let Some((start, end)) = self.ends.get(&fetched.tp)
        {
            let last = log.range(..fetched.from).next_back();
            // Divergence cannot be detected below the log start offset.
            let start = (*start).max(fetched.log_start);
            let judged = last.filter(|(base, (_, upto, _))| **base >= start && *upto <= *end);
            if let Some((base, (batch, upto, _))) = judged
                && *upto == fetched.from
                && left.get(base) != Some(batch)
            {
                return Err(format!(
                    "{:?}: client {} had fetched {} at {base}, which was lost without a diverging epoch being reported",
                    fetched.tp,
                    fetched.client,
                    model.name_of(*batch)
                ));
            }
        }
        for found in &fetched.batches {
            // Stored batches that overlap the newly fetched one have since been truncated from the
            // log, so drop them.
            log.retain(|base, (_, upto, _)| *upto <= found.base || *base >= found.end);
            log.insert(found.base, (found.batch, found.end, found.epoch));
        }
        Ok(())
    }
}

impl Property for Divergence {
    fn name(&self) -> &'static str {
        "divergence"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Fetched(fetched) => {
                if fetched.last_epoch < 0 && fetched.error.is_none() {
                    let log = self.logs.entry((fetched.client, fetched.tp)).or_default();
                    log.split_off(&fetched.from);
                    for found in &fetched.batches {
                        log.insert(found.base, (found.batch, found.end, found.epoch));
                    }
                    return Ok(());
                }
                self.fetched(model, fetched)
            }
            Event::FullRead(read) if read.error.is_none() => {
                let left = read.batches.iter().map(|found| (found.base, found.batch));
                self.left.insert(read.tp, left.collect());
                let first = read
                    .batches
                    .first()
                    .map_or(read.high_watermark, |found| found.base);
                self.ends.insert(read.tp, (first, read.high_watermark));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
