//! `info`: lists the cluster's brokers.

use clap::Args;
use serde_json::json;
use tailwater_client::block_on;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::Column;

use crate::output::ClusterArgs;

/// Arguments of `info`.
#[derive(Debug, Args)]
pub(crate) struct Info {
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 6] = [
    Column("broker", "broker ID"),
    Column("address", "advertised address"),
    Column("rack", "rack ID"),
    Column("controller", "whether this broker is the controller"),
    Column(
        "leader_count",
        "number of partitions that this broker leads",
    ),
    Column("cluster", "cluster ID"),
];

impl Info {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let rows = |client: &mut BlockingClient| {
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
        self.cluster_args.show(&COLUMNS, rows)
    }
}
