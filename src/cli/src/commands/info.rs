//! `info`: who is there.

use clap::Args;
use serde_json::json;
use tailwater_client::block_on;

use super::output::{Column, Question};
use super::target::Blocking;

/// See the module.
#[derive(Debug, Args)]
pub(crate) struct Info {
    #[command(flatten)]
    question: Question,
}

const COLUMNS: [Column; 6] = [
    Column("broker", "its id"),
    Column("address", "where clients are told that it is"),
    Column("rack", "where it stands"),
    Column("controller", "whether it leads the cluster"),
    Column("leads", "partitions that it leads"),
    Column("cluster", "the cluster's id"),
];

impl Info {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let rows = |client: &mut Blocking| {
            let cluster = block_on(client.describe(None))?;
            let partitions = || cluster.topics.values().flat_map(|topic| &topic.partitions);
            let rows = cluster.brokers.iter().map(|(id, broker)| {
                let leads = partitions().filter(|partition| partition.leader == Some(*id));
                vec![
                    json!(id),
                    json!(broker.addr.to_string()),
                    json!(broker.rack),
                    json!(cluster.controller == Some(*id)),
                    json!(leads.count()),
                    json!(cluster.id),
                ]
            });
            Ok(rows.collect())
        };
        self.question.show(&COLUMNS, rows)
    }
}
