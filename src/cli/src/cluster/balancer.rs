//! `cluster balancer`: shows the status of the *balancer*, the task on the active controller that
//! moves replicas to keep the brokers even.
//!
//! The command prints the balancer's state and three tables: the *obstacles* that keep it from
//! moving a replica, each broker's load, and the ongoing moves.

use anyhow::Context as _;
use clap::Args;
use serde_json::{Value, json};
use tailwater_client::block_on;
use tailwater_metadata::balancer::{BalancerState, BalancerStatus};
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

use crate::output::{ClusterArgs, Section};

const SUMMARY: [Column; 1] = [Column(
    "state",
    "off, starting, balanced, moving, waiting, or blocked if it needs an operator",
)];

const OBSTACLES: [Column; 4] = [
    Column("kind", "name of the obstacle"),
    Column("is_blocking", "whether the obstacle needs an operator"),
    Column("count", "number of affected partitions or brokers"),
    Column(
        "message",
        "description of the first affected partition or broker",
    ),
];

const BROKERS: [Column; 5] = [
    Column("broker", "node ID"),
    Column("replicas", "number of replicas after the ongoing moves"),
    Column("size_bytes", "local size of those replicas"),
    Column(
        "bytes_per_s",
        "average traffic of those replicas, including replication",
    ),
    Column("disk_percent", "current disk usage"),
];

const MOVES: [Column; 5] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("from", "broker IDs of the replicas being removed"),
    Column("to", "broker IDs of the replicas being added"),
    Column("remaining_bytes", "amount of data still to copy"),
];

/// Arguments of `cluster balancer`.
#[derive(Debug, Args)]
pub(crate) struct Balancer {
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// Returns the fields of `object` that `columns` name.
fn row(object: &Value, columns: &[Column]) -> Row {
    columns
        .iter()
        .map(|Column(name, _)| object[*name].clone())
        .collect()
}

impl Balancer {
    /// Reads the balancer's status, which the controller reports as JSON in a configuration value.
    fn read(&self) -> anyhow::Result<BalancerStatus> {
        let mut client = self.cluster_args.target.connect()?;
        let controller = block_on(client.quorum())?.leader;
        let configs = block_on(client.broker_configs(controller, &[BalancerStatus::CONFIG]))?;
        let status = configs.get(BalancerStatus::CONFIG).with_context(|| {
            format!(
                "node {controller} has no balancer: it is standalone, or has just stopped being \
                 the controller"
            )
        })?;
        serde_json::from_str(status).context("the balancer's status is malformed")
    }

    pub(super) fn run(&self) -> anyhow::Result<()> {
        let output = &self.cluster_args.output;
        let status = if output.is_help() {
            BalancerStatus::default()
        } else {
            self.read()?
        };

        // Each table is an array in the status, whose objects have the columns as their fields.
        let fields = json!(status);
        let sections: [(_, &[Column]); 3] = [
            ("obstacles", &OBSTACLES),
            ("brokers", &BROKERS),
            ("moves", &MOVES),
        ];
        let sections = sections.map(|(name, columns)| {
            let objects = fields[name].as_array().into_iter().flatten();
            let rows = objects.map(|object| row(object, columns)).collect();
            Section {
                name,
                columns,
                rows,
            }
        });

        output.print_sections(&SUMMARY, vec![row(&fields, &SUMMARY)], sections, |_| None)?;
        if status.state == BalancerState::Off {
            notice!("to enable the balancer, run `tailwater configs set balancer.mode=full`");
        }
        Ok(())
    }
}
