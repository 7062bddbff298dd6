//! `tailwater cluster recover`: forms a new metadata quorum from one surviving node, after most
//! voters have lost their disks.
//!
//! [`Recover::run`] works on the data directory of the stopped survivor. It first does a dry run
//! and prints the partitions that may lose records. It changes the data directory only if no other
//! node is running and the user confirms.

#![allow(
    clippy::disallowed_types,
    reason = "this command runs outside the shards"
)]

use std::io::{self, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use serde_json::json;
use tailwater_metadata::{BrokerRegistration, Endpoint, PartitionState};
use tailwater_server::{Survivor, recover_quorum};
use tailwater_storage::{StorageConfig, verify_directory};
use tailwater_terminal::table::{Column, Row, table};
use tailwater_terminal::{TerminalSafe, counted, notice};

use crate::encryption::KeyArgs;
use crate::offline::run_on_shard;
use crate::report_format::{ReportFormat, json_rows};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

const COLUMNS: [Column; 5] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("replicas", "broker IDs of the replicas"),
    Column("isr", "broker IDs of the last known in-sync replicas"),
    Column("loss", "the records that this node lacks"),
];

/// The arguments of `cluster recover`.
#[derive(Debug, Args)]
pub struct Recover {
    /// Data directory of the surviving node, which must be stopped. If several survive, choose the
    /// one with the highest metadata version
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// WAL directory, if the node has a separate one
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Skip the verification, which reads the whole data directory, and recover even if the data is
    /// damaged
    #[arg(long)]
    skip_verify: bool,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    format: ReportFormat,
}

impl Recover {
    /// Prints what may be lost, and recovers the quorum if `confirm` accepts the steps.
    ///
    /// # Errors
    /// The directory is unusable, or another node is still running.
    pub fn run(&self, confirm: impl FnOnce(&[String]) -> io::Result<bool>) -> anyhow::Result<()> {
        let config = StorageConfig {
            encryption: self.keys.load()?,
            wal_dir: self.wal_dir.clone(),
            ..StorageConfig::new(&self.data_dir)
        };

        // Storage code runs on a shard, which is a thread with the broker's async executor. The
        // outer error means that the shard failed, and the inner one that the recovery did.
        let recover = |is_dry_run| -> anyhow::Result<Survivor> {
            let config = config.clone();
            Ok(run_on_shard(async move || {
                recover_quorum(config, is_dry_run).await
            })??)
        };

        // Begin with a dry run, to show the user what the recovery would lose.
        let survivor = recover(true)?;
        if !self.skip_verify {
            check_intact(config.clone())?;
        }
        print_losses(&survivor, self.format.is_json())?;
        if self.skip_verify {
            notice!(
                "warning: the records were not verified; once the node runs, `tailwater cluster \
                 status` lists the damage that it finds"
            );
        }

        // Make sure that every other node is stopped. A node that still runs would continue as a
        // second cluster.
        let id = survivor.node_id;
        let mut other_ids = Vec::new();
        if let Some(cluster) = survivor.image.cluster() {
            for broker in cluster.brokers().filter(|broker| broker.identity.id != id) {
                check_stopped(broker)?;
                other_ids.push(broker.identity.id);
            }
        }

        let steps = [
            format!("make node {id} the only voter, with new epochs and producer IDs"),
            format!("unregister the nodes {other_ids:?}, and reject them until they are wiped"),
            "acknowledge writes with one replica, whatever min.insync.replicas is, until a second \
             is back"
                .to_owned(),
            "take over the bucket, if there is one, unless the node starts with --set \
             remote.storage.conflict=detach"
                .to_owned(),
        ];

        // Once the user has confirmed, repeat the recovery for real.
        if confirm(&steps)? {
            recover(false)?;
            print_next_steps(&survivor);
        }
        Ok(())
    }
}

fn print_next_steps(survivor: &Survivor) {
    let id = survivor.node_id;
    let mut partitions = survivor.image.topics().flat_map(|topic| &topic.states);
    if partitions.any(|state| !state.replicas.contains(&id)) {
        notice!(
            "warning: do not wipe any intact disk until you have rescued the partitions that node \
             {id} lacks; see \"Recover a lost quorum\" in docs/cluster.md"
        );
    }

    notice!(
        "recovered: start node {id} as before, start the others with empty data directories, and \
         run `tailwater cluster add-voter` for each"
    );
}

/// Fails if the verification of the data directory finds a problem.
fn check_intact(config: StorageConfig) -> anyhow::Result<()> {
    notice!("verifying the data directory; --skip-verify saves that time");
    let report = run_on_shard(async move || verify_directory(&config).await)?;
    if let Some(problem) = report.problems.first() {
        bail!(
            "this node's data is damaged: {problem}; `tailwater verify` lists all problems. \
             Recover from another node, or accept the loss with --skip-verify"
        );
    }
    Ok(())
}

/// Fails if something accepts connections at the broker's cluster listener.
fn check_stopped(broker: &BrokerRegistration) -> anyhow::Result<()> {
    let id = broker.identity.id;
    let Endpoint { host, port, .. } = &broker.identity.cluster_endpoint;

    // A host name that does not resolve counts as stopped.
    let mut addresses = (host.as_str(), *port)
        .to_socket_addrs()
        .into_iter()
        .flatten();
    if addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()) {
        bail!(
            "node {id} is running at {host}:{port}; if most voters still have their disks, start \
             them instead, and otherwise stop all nodes first"
        );
    }
    Ok(())
}

/// Describes the records of a partition that node `node_id` lacks. Returns `None` if the node has
/// all committed records.
fn loss(state: &PartitionState, node_id: i32) -> Option<&'static str> {
    if !state.replicas.contains(&node_id) {
        return Some("all: no replica here, so the partition stays offline");
    }

    // A replica in the ISR or among the eligible leader replicas (ELR) has all committed records.
    if state.isr.contains(&node_id) || state.elr.contains(&node_id) {
        return None;
    }
    Some("the newest: this replica was not in sync")
}

/// Prints the partitions that may lose records, followed by a summary.
fn print_losses(Survivor { node_id, image }: &Survivor, is_json: bool) -> io::Result<()> {
    let mut rows: Vec<Row> = Vec::new();
    for topic in image.topics() {
        for (index, state) in topic.states.iter().enumerate() {
            if let Some(loss) = loss(state, *node_id) {
                rows.push(vec![
                    json!(&*topic.name),
                    json!(index),
                    json!(&state.replicas[..]),
                    json!(&state.isr[..]),
                    json!(loss),
                ]);
            }
        }
    }

    let mut out = TerminalSafe::stdout(io::stdout().lock());
    if is_json {
        let report = json!({"node": node_id, "metadata_version": image.version(), "losses": json_rows(&COLUMNS, &rows)});
        writeln!(out, "{report:#}")?;
    } else if !rows.is_empty() {
        out.write_all(table(&COLUMNS, &rows, None).as_bytes())?;
    }

    let total = image.partition_count();
    notice!(
        "at metadata version {}, node {node_id} had all committed records for {} of {}",
        image.version(),
        total - rows.len(),
        counted(total, "partition")
    );
    notice!(
        "if the other nodes ran without it afterwards, their later records, topics and ACL \
         changes are lost too"
    );
    Ok(())
}
