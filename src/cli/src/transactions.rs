//! `transactions`: lists, describes and aborts transactions, and finds hanging ones (KIP-664).
//!
//! A transaction is *hanging* if it is open in a partition, but no coordinator includes that
//! partition in the transaction. Nothing ends a hanging transaction, so it blocks `read_committed`
//! consumers and compaction until it is aborted.
//!
//! `find-hanging` compares the partitions' open transactions with the coordinators' transactions.
//! `abort` either fences a transactional ID, so that its coordinator aborts the transaction, or
//! writes an abort marker directly to one partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use jiff::{Timestamp, ZonedDateTime};
use serde_json::json;
use tailwater_client::{
    Cluster, ErrorCode, OpenTransaction, TopicPartition, TransactionDescription, block_on,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, counted, notice, shell_word};

use crate::dry_run::Execute;
use crate::output::ClusterArgs;
use crate::{completions, times};

/// Tells the user that open transactions hide records from `read_committed` consumers, unless
/// `stable_offsets` is empty. It has the last stable offset of each affected partition.
pub(crate) fn report_hidden_records(stable_offsets: &BTreeMap<TopicPartition, i64>) {
    let Some((partition, offset)) = stable_offsets.first_key_value() else {
        return;
    };

    let others = match stable_offsets.len() - 1 {
        0 => String::new(),
        count => format!(", and records of {}", counted(count, "other partition")),
    };
    notice!(
        "open transactions hide the records of {partition} from offset {offset}{others}; see \
         `tailwater transactions list`"
    );
}

/// The `transactions` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Transactions {
    /// List transactional IDs and the state of their latest transactions
    #[command(alias = "ls")]
    List {
        /// Only list transactions in this state, such as Ongoing
        #[arg(long, ignore_case = true, value_parser = STATES)]
        state: Option<String>,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Show the latest transaction of a transactional ID
    Describe {
        /// Transactional ID
        transactional_id: String,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Find transactions that are open in a partition although no coordinator will end them. Exits
    /// with 1 if there are any
    FindHanging(FindHanging),
    /// Abort the ongoing transaction of a transactional ID, or a hanging transaction in one
    /// partition
    Abort(Abort),
}

#[derive(Debug, Args)]
pub(crate) struct FindHanging {
    /// Only search this topic [default: all, including internal topics]
    #[arg(long, add = completions::topics())]
    topic: Option<String>,
    /// Only consider producers that have not written for this long
    #[arg(long, value_name = "TIME", default_value = TRANSACTION_TIMEOUT_MAX)]
    older_than: String,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Abort {
    /// Transactional ID. Its producer is fenced and must be restarted
    #[arg(required_unless_present = "topic", conflicts_with_all = ["topic", "partition", "start_offset", "force"])]
    transactional_id: Option<String>,
    /// Topic of a hanging transaction
    #[arg(long, requires_all = ["partition", "start_offset"], add = completions::topics())]
    topic: Option<String>,
    /// Partition of a hanging transaction
    #[arg(long, value_name = "N")]
    partition: Option<i32>,
    /// Offset of a hanging transaction's first record
    #[arg(long, value_name = "OFFSET")]
    start_offset: Option<i64>,
    /// Skip the check that the transaction is hanging and has been idle for 15 minutes. A
    /// transaction that is not hanging may still commit in its other partitions
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// The default of `transaction.max.timeout.ms`. A transaction with a more recent write may simply
/// be ongoing.
const TRANSACTION_TIMEOUT_MAX: &str = "15m";
const STATE_TOPIC: &str = "__transaction_state";

const ONGOING: &str = "Ongoing";
const STATES: [&str; 7] = [
    "Empty",
    ONGOING,
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
];

const ID: Column = Column("transactional_id", "transactional ID");
const STATE: Column = Column(
    "state",
    "state of the latest transaction: Ongoing, CompleteCommit, ...",
);
const PRODUCER_ID: Column = Column("producer_id", "producer ID");
const PRODUCER_EPOCH: Column = Column("producer_epoch", "producer epoch");

const LIST: [Column; 4] = [
    ID,
    STATE,
    PRODUCER_ID,
    Column("coordinator", "coordinator's broker ID"),
];

const DESCRIBED: [Column; 7] = [
    ID,
    STATE,
    PRODUCER_ID,
    PRODUCER_EPOCH,
    Column(
        "timeout_ms",
        "time after which the coordinator aborts a transaction",
    ),
    Column("open_s", "seconds since an ongoing transaction began"),
    Column("partitions", "partitions in the transaction"),
];

const OPEN: [Column; 6] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("start_offset", "offset of the transaction's first record"),
    PRODUCER_ID,
    PRODUCER_EPOCH,
    Column("idle_s", "seconds since the producer's last write"),
];

fn seconds_since(unix_ms: i64) -> i64 {
    Timestamp::now()
        .as_millisecond()
        .saturating_sub(unix_ms)
        .max(0)
        / 1_000
}

fn described_row(id: &str, found: &TransactionDescription) -> Row {
    let partitions = found.partitions.iter();
    let partitions = partitions.map(TopicPartition::to_string);
    let started_ms = found.started_ms.filter(|_| found.state == ONGOING);
    vec![
        json!(id),
        json!(found.state),
        json!(found.producer_id),
        json!(found.producer_epoch),
        json!(found.timeout_ms),
        json!(started_ms.map(seconds_since)),
        json!(partitions.collect::<Vec<_>>()),
    ]
}

fn open_row(open: &OpenTransaction) -> Row {
    vec![
        json!(&*open.partition.topic),
        json!(open.partition.partition),
        json!(open.start_offset),
        json!(open.producer_id),
        json!(open.producer_epoch),
        json!(seconds_since(open.last_write_ms)),
    ]
}

/// Fails if the metadata shows that a coordinator is unavailable, because that coordinator's
/// transactions would appear to be hanging.
fn require_coordinators(cluster: &Cluster) -> anyhow::Result<()> {
    let Some(topic) = cluster.topics.get(STATE_TOPIC) else {
        return Ok(());
    };

    let problem = match ErrorCode::try_from_code(topic.error) {
        // There are no coordinators, or the user may not see them.
        Some(ErrorCode::UnknownTopicOrPartition | ErrorCode::TopicAuthorizationFailed) => None,
        Some(error) => Some(format!("{STATE_TOPIC} is unavailable ({error})")),
        None => {
            let is_online = |id: i32| cluster.brokers.contains_key(&id);
            let mut partitions = topic.partitions.iter();
            let offline = partitions.find(|partition| !partition.leader.is_some_and(is_online));
            offline.map(|partition| format!("{STATE_TOPIC}-{} has no leader", partition.index))
        }
    };

    match problem {
        Some(problem) => bail!(
            "cannot tell whether a transaction is hanging while {problem}: try again when the \
             cluster has recovered"
        ),
        None => Ok(()),
    }
}

/// Returns, for each open transaction, the transactional ID whose coordinator will end it, or
/// `None` if the transaction is hanging.
fn owners(
    client: &mut BlockingClient,
    open: &[OpenTransaction],
) -> anyhow::Result<Vec<Option<String>>> {
    if open.is_empty() {
        return Ok(Vec::new());
    }

    // Check before and after the listing, because a coordinator may become available or
    // unavailable in between.
    require_coordinators(&block_on(client.describe(Some(&[STATE_TOPIC])))?)?;
    let listed = block_on(client.list_transactions())?.into_iter();
    require_coordinators(&block_on(client.describe(Some(&[STATE_TOPIC])))?)?;

    // A transaction has an owner if its producer is listed, and the producer's current transaction
    // includes the partition.
    let ids: BTreeMap<i64, String> = listed.map(|entry| (entry.producer_id, entry.id)).collect();

    let owner = |open: &OpenTransaction| {
        let Some(id) = ids.get(&open.producer_id) else {
            return Ok(None);
        };
        let partitions = block_on(client.describe_transaction(id))?.partitions;
        Ok(partitions.contains(&open.partition).then(|| id.clone()))
    };
    open.iter().map(owner).collect()
}

/// Returns the transactions that are still open. A transaction that ended while [`owners`] ran
/// would otherwise appear to be hanging.
fn still_open(
    client: &mut BlockingClient,
    mut open: Vec<OpenTransaction>,
) -> anyhow::Result<Vec<OpenTransaction>> {
    let mut partitions: Vec<TopicPartition> = open
        .iter()
        .map(|transaction| transaction.partition.clone())
        .collect();
    partitions.dedup();
    let now = block_on(client.open_transactions(&partitions))?;
    open.retain(|transaction| now.contains(transaction));
    Ok(open)
}

impl Transactions {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Transactions::List {
                state,
                cluster_args,
            } => cluster_args.show(&LIST, |client| {
                let mut all = block_on(client.list_transactions())?;
                all.retain(|transaction| {
                    state
                        .as_ref()
                        .is_none_or(|state| state.eq_ignore_ascii_case(&transaction.state))
                });
                let rows = all.iter().map(|transaction| {
                    vec![
                        json!(transaction.id),
                        json!(transaction.state),
                        json!(transaction.producer_id),
                        json!(transaction.coordinator),
                    ]
                });
                Ok(rows.collect())
            }),
            Transactions::Describe {
                transactional_id: id,
                cluster_args,
            } => cluster_args.show(&DESCRIBED, |client| {
                Ok(vec![described_row(
                    id,
                    &block_on(client.describe_transaction(id))?,
                )])
            }),
            Transactions::FindHanging(find) => find.run(),
            Transactions::Abort(abort) => {
                match (&abort.transactional_id, &abort.topic, abort.partition) {
                    (Some(id), ..) => abort.fence(id),
                    (None, Some(topic), Some(index)) => {
                        abort.write_marker(&TopicPartition::new(&**topic, index))
                    }
                    _ => unreachable!("clap requires an ID, or a topic and a partition"),
                }
            }
        }
    }
}

impl FindHanging {
    /// Returns the hanging transactions whose producers last wrote at or before `before_ms`.
    fn find(
        &self,
        client: &mut BlockingClient,
        before_ms: i64,
    ) -> anyhow::Result<Vec<OpenTransaction>> {
        // Collect the partitions that have a leader to ask.
        let topics = match &self.topic {
            Some(name) => vec![block_on(client.topic(name))?],
            None => block_on(client.describe(None))?
                .topics
                .into_values()
                .collect(),
        };
        let mut partitions = Vec::new();
        for topic in &topics {
            for partition in &topic.partitions {
                match partition.leader {
                    Some(_) => partitions.push(TopicPartition::new(
                        Arc::clone(&topic.name),
                        partition.index,
                    )),
                    None => notice!(
                        "warning: skipping {}-{}, which has no leader",
                        topic.name,
                        partition.index
                    ),
                }
            }
        }

        // Keep the idle transactions that no coordinator owns.
        let mut open = block_on(client.open_transactions(&partitions))?;
        open.retain(|transaction| transaction.last_write_ms <= before_ms);

        let owners = owners(client, &open)?;
        let unowned = open
            .into_iter()
            .zip(owners)
            .filter(|(_, owner)| owner.is_none());
        still_open(client, unowned.map(|(open, _)| open).collect())
    }

    fn run(&self) -> anyhow::Result<()> {
        let age = &self.older_than;
        let before_ms = times::time_before(age, &ZonedDateTime::now()).ok_or_else(|| {
            Usage(format!(
                "invalid duration `{age}`: expected a value such as 15m or 2h"
            ))
        })?;

        let mut hanging = Vec::new();
        let client = self.cluster_args.query(&OPEN, |client| {
            hanging = self.find(client, before_ms)?;
            Ok(hanging.iter().map(open_row).collect())
        })?;

        if let Some(first) = hanging.first() {
            bail!(
                "found {}; abort the first with `tailwater transactions abort --topic {} \
                 --partition {} --start-offset {}`",
                counted(hanging.len(), "hanging transaction"),
                shell_word(&first.partition.topic),
                first.partition.partition,
                first.start_offset
            );
        }

        // There is no client with `--format help`, in which case nothing was searched.
        if client.is_some() {
            notice!(
                "no hanging transaction is older than {age}; `tailwater transactions list` shows \
                 the ongoing transactions, which also block consumers"
            );
        }
        Ok(())
    }
}

impl Abort {
    /// Aborts the ongoing transaction of a transactional ID by fencing its producer.
    fn fence(&self, id: &str) -> anyhow::Result<()> {
        let mut timeout_ms = 0;
        let client = self.cluster_args.query(&DESCRIBED, |client| {
            let found = block_on(client.describe_transaction(id))?;
            if found.state != ONGOING {
                bail!(
                    "transactional ID {id} has no ongoing transaction: its state is {}",
                    found.state
                );
            }
            timeout_ms = found.timeout_ms;
            Ok(vec![described_row(id, &found)])
        })?;

        if let Some(mut client) = client
            && self.execute.is_confirmed()
        {
            block_on(client.fence_producer(id, timeout_ms))?;
            // Check the outcome, because the producer may have committed just before it was fenced.
            match &*block_on(client.describe_transaction(id))?.state {
                ONGOING | "PrepareCommit" | "CompleteCommit" => {
                    bail!(
                        "the producer of {id} ended the transaction first: run the command again \
                         to abort its next one"
                    )
                }
                _ => notice!("fenced the producer of {id}, which aborts its open transaction"),
            }
        }
        Ok(())
    }

    /// Returns the open transaction that starts at `--start-offset`. Without `--force`, fails
    /// unless the transaction is hanging.
    fn find(
        &self,
        client: &mut BlockingClient,
        partition: &TopicPartition,
    ) -> anyhow::Result<OpenTransaction> {
        let TopicPartition {
            topic,
            partition: index,
        } = partition;
        if block_on(client.topic(topic))?.partition(*index).is_none() {
            bail!("topic {topic} has no partition {index}");
        }

        let mut open = block_on(client.open_transactions(std::slice::from_ref(partition)))?;
        open.retain(|transaction| Some(transaction.start_offset) == self.start_offset);

        // Aborting a live transaction in one partition would break its atomicity.
        if !self.force {
            if let Some(id) = owners(client, &open)?.into_iter().flatten().next() {
                bail!(
                    "the transaction is not hanging: its coordinator will end it. To abort it \
                     now, run `tailwater transactions abort {}`",
                    shell_word(&id)
                );
            }
            open = still_open(client, open)?;

            // The listing omits the transactional IDs that the user may not describe, so a recent
            // write suggests an owner that the user cannot see.
            let before_ms = times::time_before(TRANSACTION_TIMEOUT_MAX, &ZonedDateTime::now());
            if open
                .iter()
                .any(|transaction| Some(transaction.last_write_ms) > before_ms)
            {
                bail!(
                    "the transaction may not be hanging: its producer wrote less than \
                     {TRANSACTION_TIMEOUT_MAX} ago, and may use a transactional ID that you lack \
                     permission to describe. Try again later, or pass --force"
                );
            }
        }

        open.pop().with_context(|| {
            format!(
                "no open transaction starts at that offset of {topic}-{index}: see `tailwater \
                 transactions find-hanging`"
            )
        })
    }

    /// Aborts a hanging transaction by writing an abort marker to its partition.
    fn write_marker(&self, partition: &TopicPartition) -> anyhow::Result<()> {
        let mut found = None;
        let client = self.cluster_args.query(&OPEN, |client| {
            Ok(vec![open_row(found.insert(self.find(client, partition)?))])
        })?;

        if let Some(mut client) = client
            && let Some(open) = found
            && self.execute.is_confirmed()
        {
            block_on(client.write_abort_marker(&open))?;
            let offset = open.start_offset;
            notice!("aborted the transaction that starts at offset {offset} of {partition}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::{Broker, Partition, Topic};

    use super::*;

    #[test]
    fn requires_a_leader_for_every_visible_coordinator() {
        for (error, leader, is_accepted) in [
            (None, Some(1), true),
            (None, None, false),
            (None, Some(2), false),
            (Some(ErrorCode::LeaderNotAvailable), Some(1), false),
            (Some(ErrorCode::TopicAuthorizationFailed), None, true),
            (Some(ErrorCode::UnknownTopicOrPartition), None, true),
        ] {
            let partition = |index, leader| Partition {
                index,
                leader,
                leader_epoch: 0,
                replicas: Vec::new(),
                isr: Vec::new(),
            };
            let topic = Topic {
                name: Arc::from(STATE_TOPIC),
                id: uuid::Uuid::nil(),
                is_internal: true,
                error: error.map_or(0, |error| error.code()),
                partitions: vec![partition(0, Some(1)), partition(1, leader)],
            };
            let addr = "localhost:9092".parse().unwrap();
            let cluster = Cluster {
                brokers: BTreeMap::from([(1, Broker { addr, rack: None })]),
                topics: BTreeMap::from([(Arc::from(STATE_TOPIC), Arc::new(topic))]),
                ..Cluster::default()
            };
            assert_eq!(
                require_coordinators(&cluster).is_ok(),
                is_accepted,
                "{error:?}, {leader:?}"
            );
        }
    }
}
