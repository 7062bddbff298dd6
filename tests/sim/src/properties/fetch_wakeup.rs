//! Property: a long-polling fetch completes soon after a matching record is acknowledged with
//! acks=all, and never long after its maximum wait time.

use std::collections::BTreeMap;

use super::Property;
use crate::event::{Event, Tp};
use crate::model::Model;

/// The allowed response delay without disk faults. Includes waiting for slow readers that hold
/// response memory.
const SLACK_NS: u64 = 100_000_000;

/// The same on a volume that the history saturates. Each read of old data then waits for the WAL's
/// writes, and a fetch may need dozens of reads, one after the other.
const SATURATED_VOLUME_SLACK_NS: u64 = 1_000_000_000;

struct Parked {
    wants: Vec<(Tp, i64)>,
    /// The deadline for the response.
    due_ns: u64,
    /// The earlier deadline of each partition that has had an acknowledged record.
    woken_ns: BTreeMap<Tp, u64>,
}

#[derive(Default)]
pub(crate) struct FetchWakeup {
    parked: BTreeMap<u64, Parked>,
}

impl Property for FetchWakeup {
    fn name(&self) -> &'static str {
        "fetch_wakeup"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        let slack_ns = if model.is_volume_limited {
            SATURATED_VOLUME_SLACK_NS
        } else {
            SLACK_NS
        };

        match event {
            Event::FetchBegan {
                fetch,
                wants,
                wait_ms,
            } => {
                let due_ns = model.now_ns + u64::from(*wait_ms) * 1_000_000 + slack_ns;
                let wants = wants.clone();
                self.parked.insert(
                    *fetch,
                    Parked {
                        wants,
                        due_ns,
                        woken_ns: BTreeMap::new(),
                    },
                );
            }
            Event::Answered {
                batch,
                result: Ok(base),
            } => {
                let sent = &model.batches[*batch];
                let wanted = |parked: &Parked| {
                    parked
                        .wants
                        .iter()
                        .any(|(tp, from)| *tp == sent.tp && base >= from)
                };
                for parked in self.parked.values_mut().filter(|parked| wanted(parked)) {
                    if sent.acks == -1 {
                        parked
                            .woken_ns
                            .entry(sent.tp)
                            .or_insert(model.now_ns + slack_ns);
                    }
                }
            }
            // New records do not help a fetch that waits for a download.
            Event::FetchWasRemote { fetch, tp } => {
                if let Some(parked) = self.parked.get_mut(fetch) {
                    parked.woken_ns.remove(tp);
                }
            }
            Event::FetchEnded { fetch, .. } => {
                let parked = self.parked.remove(fetch);
                let due_ns = parked.map(|of| of.woken_ns.into_values().fold(of.due_ns, u64::min));
                if let Some(due_ns) = due_ns
                    && model.now_ns > due_ns
                    && !model.was_slow_lately()
                {
                    return Err(format!(
                        "a fetch completed {} ms late",
                        (model.now_ns - due_ns) / 1_000_000
                    ));
                }
            }
            // Extend the waiting fetches' deadlines by the scan's duration: after a restart, a full
            // partition scan takes hundreds of WAL reads and may hold all response memory.
            Event::PartitionScanned { took_ns } => {
                for parked in self.parked.values_mut() {
                    parked.due_ns += took_ns;
                    parked.woken_ns.values_mut().for_each(|due| *due += took_ns);
                }
            }
            Event::Ended { .. } => self.parked.clear(),
            _ => {}
        }
        Ok(())
    }
}
