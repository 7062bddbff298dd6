//! Detecting records that were deleted before a share group had received them.
//!
//! A fetch moves the group past them without a trace. So the log start offset is compared with the group's progress at
//! the previous check, plus the member's own deliveries since. Records that another member has received since that check
//! cannot be told from lost ones, and are reported too.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tailwater_client::{Client, Tokio};
use tailwater_service::{Caller, lock};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{sleep, timeout};

use crate::{FeedError, describe};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The check for deleted records of one [`QueueMember`](crate::QueueMember).
pub struct GapDetector {
    caller: Caller,
    group: Arc<str>,
    topic: Arc<str>,
    gaps: Counter,
    client: AsyncMutex<Option<Client<Tokio>>>,
    /// For each partition, the offset before which records are known to be delivered or reported.
    next_offsets: Mutex<BTreeMap<i32, i64>>,
}

impl GapDetector {
    pub(crate) fn new(caller: &Caller, group: &str, topic: &str, gaps: &Counter) -> Self {
        Self {
            caller: caller.clone(),
            group: group.into(),
            topic: topic.into(),
            gaps: gaps.clone(),
            client: AsyncMutex::default(),
            next_offsets: Mutex::default(),
        }
    }

    pub(crate) fn record_delivery(&self, partition: i32, offsets: RangeInclusive<i64>) {
        if let Some(next) = lock(&self.next_offsets).get_mut(&partition)
            && offsets.contains(next)
        {
            *next = offsets.end().saturating_add(1);
        }
    }

    /// Logs and counts a new gap, and returns its description. A failed check is only logged.
    ///
    /// The first call must precede the member's first fetch, and one must follow its last.
    pub async fn check(&self) -> Option<String> {
        let group = &*self.group;
        let error = match timeout(CHECK_TIMEOUT, Box::pin(self.find_gaps())).await {
            Ok(Ok(gaps)) if gaps.is_empty() => return None,
            Ok(Ok(gaps)) => {
                let records = format!("{} were deleted", gaps.join(", "));
                self.gaps.inc();
                tracing::warn!(
                    group,
                    records,
                    "records were deleted that a share group may not have received"
                );
                return Some(records);
            }
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(
            group,
            error,
            "cannot check a share group for deleted records"
        );
        None
    }

    /// Repeats [`Self::check`] until it finds a gap.
    pub async fn next_gap(&self) -> String {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Some(gap) = self.check().await {
                return gap;
            }
        }
    }

    async fn find_gaps(&self) -> Result<Vec<String>, FeedError> {
        // Not a pooled client: a leader that hangs would delay the caller's other requests.
        let mut client = self.client.lock().await;
        let mut connected = match client.take() {
            Some(connected) => connected,
            None => self.caller.connect().await?,
        };
        let topic = describe(&mut connected, &self.topic).await?;
        // In this order, the bounds include every deletion that has moved the group's offsets.
        let offsets = connected.share_offsets(&self.group).await?;
        let bounds = connected.bounds(&topic).await?;
        *client = Some(connected);
        let (mut next_offsets, mut gaps) = (lock(&self.next_offsets), Vec::new());
        for ((name, partition), progress) in offsets {
            if name != self.topic || progress.start_offset < 0 {
                continue;
            }
            let delivered = (progress.status.as_ref())
                .map_or(0, |it| it.finished + it.in_flight + it.pending_dead_letters);
            let reached = progress.start_offset + delivered;
            let next = next_offsets.entry(partition).or_insert(reached);
            if let Some(&(log_start, _)) = bounds.get(&partition) {
                if *next < log_start {
                    let (first, last) = (progress.start_offset.min(*next), log_start - 1);
                    gaps.push(format!("offsets {first} to {last} of {name}-{partition}"));
                }
                *next = reached.max(log_start).max(*next);
            }
        }
        Ok(gaps)
    }
}
