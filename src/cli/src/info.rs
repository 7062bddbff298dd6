//! `info`: lists the cluster's brokers. A Tailwater broker also reports its I/O engine, its
//! *shards* (per-CPU threads) and their poll mode.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;
use tailwater_client::{BrokerRuntime, Cluster, block_on};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

use crate::cluster::lacks_controller;
use crate::nodes::query_brokers;
use crate::output::ClusterArgs;

/// Arguments of `info`.
#[derive(Debug, Args)]
pub(crate) struct Info {
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 11] = [
    Column("broker", "broker ID"),
    Column("address", "advertised address"),
    Column("rack", "rack ID"),
    Column("controller", "whether this broker is the controller"),
    Column(
        "leader_count",
        "number of partitions that this broker leads",
    ),
    Column("cluster", "cluster ID"),
    Column(
        "engine",
        "I/O engine; this column and the next four need Tailwater brokers, and DescribeConfigs on \
         the cluster",
    ),
    Column("shards", "number of shards"),
    Column("cpus", "CPUs of the shards in shard order, or `unpinned`"),
    Column("poll", "poll mode: park, adaptive or spin"),
    Column(
        "spin_us",
        "microseconds for which an idle shard busy-polls in the adaptive mode",
    ),
];

impl Info {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        self.cluster_args
            .show_present_columns(&COLUMNS, |client| self.rows(client))
    }

    fn rows(&self, client: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
        let cluster = block_on(client.describe(None))?;
        let controller = cluster.controller.filter(|_| !lacks_controller(client));
        let runtimes = self.runtimes(&cluster)?;

        let mut rows = Vec::new();
        for (id, broker) in &cluster.brokers {
            let partitions = cluster.topics.values().flat_map(|topic| &topic.partitions);
            let leads = partitions.filter(|partition| partition.leader == Some(*id));
            let mut row = vec![
                json!(id),
                json!(broker.addr.to_string()),
                json!(broker.rack),
                json!(controller == Some(*id)),
                json!(leads.count()),
                json!(cluster.id),
            ];

            if !runtimes.is_empty() {
                let runtime = runtimes.get(id);
                row.extend([
                    json!(runtime.map(|runtime| &runtime.engine)),
                    json!(runtime.map(|runtime| runtime.shards)),
                    json!(runtime.map(BrokerRuntime::cpu_list)),
                    json!(runtime.map(|runtime| &runtime.poll)),
                    json!(runtime.and_then(|runtime| runtime.spin_us)),
                ]);
            }
            rows.push(row);
        }
        Ok(rows)
    }

    /// Returns the runtimes that the brokers report. A broker that cannot be reached is only a
    /// warning, because users run `info` to find a wrong advertised address.
    fn runtimes(&self, cluster: &Cluster) -> anyhow::Result<BTreeMap<i32, BrokerRuntime>> {
        let config = self.cluster_args.target.config()?;
        let results = query_brokers(&config, &cluster.brokers, |client, id| {
            block_on(client.broker_runtime(id))
        });

        let mut runtimes = BTreeMap::new();
        for (id, result) in results {
            match result {
                Ok(runtime) => runtimes.extend(runtime.map(|runtime| (id, runtime))),
                Err(error) if error.is_unauthorized() => {}
                Err(error) => notice!("warning: partial data: broker {id}: {error}"),
            }
        }
        Ok(runtimes)
    }
}
