//! Consumers, and probes of the latest offset.

use super::{Context, Outcome, Workload};
use crate::cluster::history::ledger::{Ledger, Reading};
use crate::cluster::history::topics::{CACHED, COMPACTED, TRIMMED, Tp, is_diskless};
use crate::cluster::{FetchFrom, Fetched, Isolation, Leader, RequestError, ResponseError};

/// The most redirects that one fetch follows.
const REDIRECTS_MAX: usize = 3;

/// A consumer of one partition that sends leader epochs, and so detects truncation (KIP-320).
pub(super) struct Consumer {
    tp: Tp,
    position: FetchFrom,
    /// The index of its reading in the ledger, if the partition keeps all records.
    reading: Option<usize>,
}

impl Consumer {
    pub(super) fn new(tp: Tp, isolation: Isolation, ledger: &mut Ledger) -> Self {
        let reading = (![TRIMMED, COMPACTED, CACHED].contains(&tp)).then(|| {
            ledger.readings.push(Reading {
                tp,
                isolation,
                offsets: Vec::new(),
            });
            ledger.readings.len() - 1
        });
        let position = FetchFrom {
            wait_ms: 150,
            ..FetchFrom::new(0, isolation)
        };
        Self {
            tp,
            position,
            reading,
        }
    }

    /// Fetches at the position. Most fetches of a diskless partition name a rack, and follow the
    /// redirects to a bucket replica and back.
    async fn fetch(&self, context: &mut Context, leader: Leader) -> Outcome<Fetched> {
        let mut from = self.position;
        if is_diskless(context.features, self.tp.0) {
            from.rack = context.rng.pick(&["", "a", "b", "c"]);
        }

        let mut replica = leader;
        for _ in 0..=REDIRECTS_MAX {
            let fetched = context.client.fetch(replica, self.tp, from).await?;
            match fetched.redirect {
                Some(node) => replica.node = node,
                // A bucket replica that has yet to catch up must not count as progress.
                None if fetched.high_watermark < 0 && replica.node != leader.node => break,
                None => return Ok(fetched),
            }
        }
        Err(RequestError::Code(ResponseError::OffsetNotAvailable))
    }

    /// Handles a position that the leader's log no longer has, by starting again at its earliest
    /// offset.
    async fn reset(&mut self, context: &mut Context, reason: &str) -> Outcome {
        let tp = self.tp;
        let offset = self.position.offset;
        let was_deleted = tp == TRIMMED && offset <= context.ledger().deleted_before;
        if !was_deleted && !context.ledger().may_lose(tp) {
            context.ledger().violate(format!(
                "nothing is lost or moved: a fetch of {tp:?} at {:?} got {reason}",
                self.position
            ));
        }
        let leader = context.leader(tp).await?;
        self.position.offset = context
            .client
            .list_offset(leader, tp, -2, self.position.isolation)
            .await?;
        self.position.last_epoch = -1;
        Ok(())
    }
}

impl Workload for Consumer {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        let leader = context.leader(self.tp).await?;
        self.position.bytes_max = context.rng.pick(&[1, 500, 1 << 20, 1 << 20]);
        let fetched = match self.fetch(context, leader).await {
            Err(RequestError::Code(ResponseError::OffsetOutOfRange)) => {
                return self
                    .reset(context, &format!("OFFSET_OUT_OF_RANGE from {leader:?}"))
                    .await;
            }
            result => result?,
        };
        if let Some(end) = fetched.diverges_at {
            return self
                .reset(context, &format!("a divergence at {end} from {leader:?}"))
                .await;
        }
        let mut ledger = context.ledger();
        for record in &fetched.records {
            ledger.show(self.tp, self.position.isolation, record);
        }
        if let Some(reading) = self.reading {
            ledger.readings[reading]
                .offsets
                .extend(fetched.records.iter().map(|record| record.offset));
        }
        if let Some(last) = fetched.batches.last() {
            self.position.offset = fetched.next_offset;
            self.position.last_epoch = last.header.partition_leader_epoch;
        }
        Ok(())
    }
}

/// A client that checks that the latest offset never decreases (KIP-207).
pub(super) struct LatestOffsetProbe {
    pub(super) tp: Tp,
    pub(super) isolation: Isolation,
    pub(super) latest: i64,
}

impl Workload for LatestOffsetProbe {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        let Self {
            tp,
            isolation,
            latest,
        } = *self;
        let leader = context.leader(tp).await?;
        self.latest = context
            .client
            .list_offset(leader, tp, -1, isolation)
            .await?;
        if self.latest < latest {
            context.ledger().violate(format!("the latest offset never decreases: {tp:?} went from {latest} to {} on {leader:?} at {isolation:?}", self.latest));
        }
        Ok(())
    }
}
