//! `connections`: lists client connections with their principal, traffic and memory use.
//!
//! The command fetches the connections from every node's admin API, merges them and sorts them. A
//! *shard* is the broker's thread that serves a connection.

use clap::{Args, ValueEnum};
use serde_json::Value;
use tailwater_settings::client::Target;
use tailwater_terminal::table::Column;

use crate::admin_api::us;
use crate::nodes::NodeArgs;
use crate::output::Output;
use crate::unoptimized;

/// The sort key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SortKey {
    Rate,
    Requests,
    Received,
    Sent,
    Memory,
    Idle,
}

/// Arguments of `connections`.
#[derive(Debug, Args)]
pub(crate) struct Connections {
    /// Sort by this column, in descending order
    #[arg(long, value_enum, default_value = "rate")]
    by: SortKey,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

const COLUMNS: [Column; 14] = [
    Column("peer", "client address"),
    Column("client", "client ID"),
    Column(
        "principal",
        "authenticated principal; empty before authentication",
    ),
    Column("broker", "broker ID"),
    Column("shard", "shard that serves the connection"),
    Column("open_s", "seconds since the connection was opened"),
    Column(
        "idle_s",
        "seconds since the last activity; empty while a request is in flight",
    ),
    Column("requests_per_s", "requests completed in the last second"),
    Column("requests", "total requests completed"),
    Column("bytes_received", "total bytes received"),
    Column("bytes_sent", "total bytes sent"),
    Column(
        "memory_bytes",
        "request and response memory held by the connection",
    ),
    Column(
        "client_slow_requests",
        "number of recent slow requests with this client ID",
    ),
    Column(
        "client_max_us",
        "latency of the slowest of those requests, in microseconds",
    ),
];

impl Connections {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.output.is_help() {
            return self.output.print(&COLUMNS, Vec::new());
        }

        // Warn if a broker is a debug build, because its latencies are not representative.
        let nodes = self.node_args.find(&self.target)?;
        unoptimized::warn_of_nodes(&nodes);
        let all = nodes.query(|node| node.list("/v1/connections", "connections"))?;
        let mut all = all.or_warn().concat();

        // Store each field under the name of its column.
        for connection in &mut all {
            connection["requests_per_s"] = connection["per_second"]["requests"].take();
            connection["principal"] = connection["user"].take();
            connection["client_slow_requests"] = connection["slow_requests"].take();
            connection["client_max_us"] = us(&connection["max_duration_ns"]);
        }

        let by = match self.by {
            SortKey::Rate => "requests_per_s",
            SortKey::Requests => "requests",
            SortKey::Received => "bytes_received",
            SortKey::Sent => "bytes_sent",
            SortKey::Memory => "memory_bytes",
            SortKey::Idle => "idle_s",
        };
        all.sort_by_key(|connection| std::cmp::Reverse(connection[by].as_u64()));

        let row = |connection: &Value| {
            let cells = COLUMNS
                .iter()
                .map(|Column(name, _)| connection[name].clone());
            cells.collect()
        };
        self.output.print(&COLUMNS, all.iter().map(row).collect())
    }
}
