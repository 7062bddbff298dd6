//! The additional clients of a history with tiered storage.

use std::time::Duration;

use tailwater_shards::sleep;

use super::consumers::Consumer;
use super::{Context, Outcome, Workload};
use crate::cluster::history::topics::{PLAIN, SCRATCH, TOGGLED, Tp};
use crate::cluster::{Isolation, RequestError, ResponseError, build_batch};

/// A consumer that often starts again at offset 0, and so reads remote records.
pub(super) struct RestartingConsumer {
    pub(super) tp: Tp,
    pub(super) isolation: Isolation,
    pub(super) consumer: Option<Consumer>,
}

impl Workload for RestartingConsumer {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        let new = || Consumer::new(self.tp, self.isolation, &mut context.ledger());
        self.consumer.get_or_insert_with(new).step(context).await?;
        if context.rng.one_in(25) {
            self.consumer = None;
        }
        Ok(())
    }
}

/// An admin client that makes the transitions of KIP-950.
pub(super) struct TieringAdmin;

impl Workload for TieringAdmin {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        sleep(Duration::from_millis(context.rng.pick(&[0, 300, 1_000]))).await;
        if context.ledger().is_operator_away {
            return Ok(());
        }
        let (topic, configs): (_, &[_]) = match context.rng.below(8) {
            0..4 if context.features.is_diskless => return Ok(()),
            0 => (
                PLAIN.0,
                &[
                    ("remote.log.copy.disable", "true"),
                    ("local.retention.bytes", "-2"),
                ],
            ),
            1..4 => (
                PLAIN.0,
                &[
                    ("remote.log.copy.disable", "false"),
                    ("local.retention.bytes", "0"),
                ],
            ),
            4 => (
                TOGGLED.0,
                &[
                    ("remote.storage.enable", "false"),
                    ("remote.log.delete.on.disable", "true"),
                ],
            ),
            _ => (TOGGLED.0, &[("remote.storage.enable", "true")]),
        };
        let node = context.client.any_node();
        context.client.alter_topic(node, topic, configs).await
    }
}

/// A producer for the topic that is repeatedly created and deleted, so that there are objects to
/// delete.
pub(super) struct ScratchProducer;

impl Workload for ScratchProducer {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        let leader = match context.client.find_leader(SCRATCH, 0).await {
            Err(RequestError::Code(ResponseError::UnknownTopicOrPartition)) => return Ok(()),
            result => result?,
        };
        let batch = build_batch(
            tailwater_record::BatchBuilder::new(),
            [("key", [b'.'; 100])],
        );
        context
            .client
            .produce(leader.node, (SCRATCH, 0), -1, None, batch)
            .await
            .map(drop)
    }
}
