//! A client that moves replicas and leaders, deletes records, and creates and deletes a topic.

use std::time::Duration;

use tailwater_shards::sleep;

use super::{Context, Outcome, Workload};
use crate::cluster::history::topics::{ALL, SCRATCH, TRIMMED, pick_replicas, replication_factor};
use crate::cluster::{Election, Isolation, RequestError, ResponseError};

const INTERNAL: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

pub(super) struct Admin {
    nodes: Vec<i32>,
    scratch_configs: Vec<(&'static str, &'static str)>,
}

impl Admin {
    pub(super) fn new(nodes: Vec<i32>, scratch_configs: Vec<(&'static str, &'static str)>) -> Self {
        Self {
            nodes,
            scratch_configs,
        }
    }
}

async fn delete_records(context: &mut Context) -> Outcome {
    let leader = context.leader(TRIMMED).await?;
    let latest = context
        .client
        .list_offset(leader, TRIMMED, -1, Isolation::ReadUncommitted)
        .await?;
    let offset = latest * context.rng.pick(&[1, 1, 2]) / 2;
    let highest = offset.max(context.ledger().deleted_before);
    context.ledger().deleted_before = highest;
    context
        .client
        .delete_records(leader.node, TRIMMED, offset)
        .await
        .map(drop)
}

impl Workload for Admin {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        sleep(Duration::from_millis(context.rng.below(300))).await;
        if context.ledger().is_operator_away {
            return Ok(());
        }
        let node = context.client.any_node();
        let replicas = pick_replicas(&mut context.rng, &self.nodes);
        let tp = if context.rng.one_in(3) {
            (context.rng.pick(&INTERNAL), context.rng.pick(&[0, 1]))
        } else {
            context.rng.pick(&ALL)
        };
        let features = context.features;
        let replicas_of = |topic| &replicas[..replication_factor(features, topic)];
        let result = match context.rng.below(8) {
            0 => delete_records(context).await,
            1 => {
                context
                    .client
                    .create_topic(
                        node,
                        SCRATCH,
                        &[replicas_of(SCRATCH)],
                        &self.scratch_configs,
                    )
                    .await
            }
            2 => context.client.delete_topic(node, SCRATCH).await,
            3 => context.client.reassign(node, tp, None).await,
            4 => context.client.elect(node, tp, Election::Preferred).await,
            _ => {
                context
                    .client
                    .reassign(node, tp, Some(replicas_of(tp.0)))
                    .await?;
                context.client.elect(node, tp, Election::Preferred).await
            }
        };
        match result {
            Err(RequestError::Code(
                ResponseError::ElectionNotNeeded | ResponseError::TopicAlreadyExists,
            )) => Ok(()),
            result => result,
        }
    }
}
